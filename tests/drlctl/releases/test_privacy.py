"""Tests of `drlctl profile --privacy` with a short reconstruction attack."""

from __future__ import annotations

from pathlib import Path

import pytest
from PIL import Image

from drlctl.experiments.output.reconstructions import NUM_SHOWN, write_reconstructions
from drlctl.releases import privacy
from drlctl.releases.privacy import attack_model
from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.models.datasets.sample import examples_of
from drlctl.runtime.models.privacy.reconstruction import AttackSpec
from drlctl.runtime.models.spec.zoo import ModelSpec
from drlctl.runtime.profiling.profile import load_profile, save_profile
from tests.support.envs.profiles import make_profile


def with_few_test_images(
    spec: ModelSpec, limit: int
) -> tuple[tuple[str, ...], dict[str, Examples]]:
    """Like `examples_of`, with only as many images to attack as are shown."""
    classes, splits = examples_of(spec, limit)
    test = splits["test"]
    return classes, splits | {
        "test": Examples(images=test.array[:NUM_SHOWN], labels=test.labels[:NUM_SHOWN])
    }


@pytest.mark.long
def test_a_profile_gets_reconstruction_errors(
    digits_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The profile gets a reconstruction error for each cut and variant, and an image is written for
    each variant.
    """
    monkeypatch.setattr(privacy, "examples_of", with_few_test_images)
    # Large systems of equations take seconds.
    monkeypatch.setattr("drlctl.runtime.models.privacy.reconstruction.MAX_NEIGHBOURS", 0)
    phases: list[str] = []
    hasty = AttackSpec(epochs=1, batch_size=16, max_images=32, width=2)
    attacked = attack_model(digits_model, lambda text, share: phases.append(text), hasty)
    save_profile(attacked.fill_in(make_profile()), tmp_path / "profile.json")
    for variant in load_profile(tmp_path / "profile.json").variants.values():
        assert len(variant.reconstruction_nmse) == 8
        assert variant.reconstruction_nmse[0] == 0.0
        assert all(error > 0 for error in variant.reconstruction_nmse[1:])

    assert len(attacked.format_rows()) == 16
    assert phases[-1] == "attacking cut 7 of int8"
    images = write_reconstructions(tmp_path / "profile.json", attacked.unseen, attacked.privacy)
    assert [path.name for path in images] == [
        "profile-reconstructed-fp32.png",
        "profile-reconstructed-int8.png",
    ]
    for path in images:
        with Image.open(path) as image:
            assert image.width > 100 * NUM_SHOWN


def test_reconstruction_errors_are_optional(tmp_path: Path) -> None:
    """Without `--privacy`, the profile has no reconstruction errors."""
    save_profile(make_profile(), tmp_path / "profile.json")
    assert load_profile(tmp_path / "profile.json").variants["fp32"].reconstruction_nmse == ()
