"""Measures what each partition point of a model reveals.

It reconstructs the input from the tensors there, as an attacker would.

`drlctl profile --privacy` calls it, and so does `publish` if the site's privacy limit needs the
measurements.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import store_similarities
from drlctl.runtime.errors import UnknownModel
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.host.progress import Progress, divide_progress
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.datasets.sample import SIZES, examples_of
from drlctl.runtime.models.registry import find_spec
from drlctl.runtime.profiling.profile import Profile

with needs_extra("train", "the attack network that measures privacy"):
    from drlctl.runtime.models.privacy.leakage import CutPrivacy, measure_privacy
    from drlctl.runtime.models.privacy.reconstruction import AttackSpec

Privacy = dict[str, tuple[CutPrivacy, ...]]
"""Variant -> the result of the attack at each partition point."""


class Attacked(msgspec.Struct, frozen=True, kw_only=True):
    """Results of the attack on a model."""

    unseen: np.ndarray
    """The attacked images, uint8 [N, 1, C, H, W]."""
    privacy: Privacy

    def fill_in(self, profile: Profile) -> Profile:
        """The profile with `reconstruction_nmse` of every variant."""
        variants = {
            name: replace(info, reconstruction_nmse=tuple(cut.nmse for cut in self.privacy[name]))
            for name, info in profile.variants.items()
        }
        return replace(profile, variants=variants)

    @property
    def similarities(self) -> dict[str, tuple[float, ...]]:
        """Variant -> the SSIM of the reconstruction at each partition point."""
        return {name: tuple(cut.ssim for cut in cuts) for name, cuts in self.privacy.items()}

    def store(self, directory: Path) -> None:
        """Write the `similarities` into the manifest of the model in this folder."""
        store_similarities(directory, self.similarities)

    def format_rows(self) -> list[tuple[str, ...]]:
        """The rows of a table, one for each variant and partition point.

        The columns are the partition point, the distance correlation, NMSE, SSIM, the method of the
        attack, and the seconds of training.
        """
        return [
            (
                f"{variant} {cut.cut}",
                f"{cut.leakage:.3f}",
                f"{cut.nmse:.3f}",
                f"{cut.ssim:.3f}",
                cut.method or "itself",
                f"{cut.attack_s:.1f}",
            )
            for variant, cuts in self.privacy.items()
            for cut in cuts
        ]


def attack_model(
    directory: Path,
    progress: Progress,
    spec: AttackSpec | None = None,
    variants: Sequence[str] = (),
) -> Attacked:
    """Attack every partition point of these variants, or of all.

    The attacker learns from the training split and attacks the test split.

    Raises UnknownModel for a model that was not trained on images.
    """
    engine = Engine(directory)
    manifest = engine.manifest
    if not manifest.dataset:
        raise UnknownModel(
            f"{manifest.model!r} was not trained on images, so there are none to reconstruct"
        )

    spec = spec or AttackSpec()
    _, splits = examples_of(find_spec(manifest.model), dict.fromkeys(SIZES, spec.max_images))
    own = splits["train"].array
    unseen = splits["test"].array
    privacy: Privacy = {}
    for variant, part in divide_progress(progress, variants or manifest.variants):
        privacy[variant] = measure_privacy(engine, variant, own, unseen, spec, progress=part)
    return Attacked(unseen=unseen, privacy=privacy)
