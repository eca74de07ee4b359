"""Measures the privacy of the tensors at each cut.

The measures are the distance correlation with the input, and the quality of reconstructed inputs.

Needs the `train` extra. See reconstruction.py for the attack and its assumptions, and similarity.py
for the measures.
"""

from __future__ import annotations

import math
import time

import msgspec
import numpy as np

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress, ignore_progress
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.networks.pixels import WHITE
from drlctl.runtime.models.privacy.reconstruction import Attacker, AttackSpec, Method
from drlctl.runtime.models.privacy.similarity import distance_correlation, nmse, ssim

LEAKAGE_IMAGES = 200
"""Largest number of images for the distance correlation. Its bias depends on this number."""
MAX_UNSEEN = 400
"""Largest number of images to attack."""
THUMBNAIL = 64
"""The approximate side, in pixels, of the thumbnails as which larger images are reconstructed.

Thumbnails of this size still show what is in the images.
"""


class CutPrivacy(msgspec.Struct, frozen=True, kw_only=True):
    """Privacy of one cut of one variant."""

    cut: int
    leakage: float
    """Distance correlation between the raw input and the sent tensors; 1 at cut 0."""
    nmse: float
    """The normalised mean squared error of the reconstruction.

    0 is perfect, and 1 (0 dB) is no better than the mean image.
    """
    ssim: float
    """Structural similarity of the reconstruction: 1 is perfect."""
    attack_s: float
    """Duration of the attacker's training."""
    method: Method | None = None
    """Method of the best attack; None at cut 0."""
    guesses: np.ndarray
    """Reconstructions of the unseen images, float32 [N, C, H, W] in 0..1."""


def measure_privacy(
    engine: Engine,
    variant: str,
    own: np.ndarray,
    unseen: np.ndarray,
    spec: AttackSpec,
    *,
    progress: Progress = ignore_progress,
) -> tuple[CutPrivacy, ...]:
    """Train and evaluate an attacker for every cut 0..S of a variant.

    The attacker trains on its `own` images, and is evaluated on `unseen` ones. Both are uint8
    [N, 1, C, H, W], and disjoint. At cut 0 the device sends the image itself. For thumbnails, the
    values of large feature maps are averaged too, to maps of at most THUMBNAIL a side.

    Raises InvalidInput if the inputs are not images.
    """
    if own.ndim != 5 or own.dtype != np.uint8:
        raise InvalidInput(
            "reconstruction needs a model of images, uint8 [N, 1, C, H, W], got"
            f" {own.dtype}{list(own.shape)}"
        )

    own = own[: spec.max_images]
    unseen = unseen[:MAX_UNSEEN]
    targets, images = (downsample(some[:, 0] / np.float32(WHITE)) for some in (own, unseen))
    cuts = [CutPrivacy(cut=0, leakage=1.0, nmse=0.0, ssim=1.0, attack_s=0.0, guesses=images)]
    for cut in range(1, engine.manifest.num_stages + 1):
        progress(f"attacking cut {cut} of {variant}", (cut - 1) / engine.manifest.num_stages)
        seen, victims = (_compute_cut_tensors(engine, variant, cut, some) for some in (own, unseen))
        started_s = time.perf_counter()
        attacker = Attacker(seen, targets, spec)
        attack_s = time.perf_counter() - started_s
        guesses = attacker.guess(victims)
        cuts.append(
            CutPrivacy(
                cut=cut,
                leakage=_measure_leakage(images, victims),
                nmse=nmse(images, guesses, targets.mean(axis=0)),
                ssim=ssim(images, guesses),
                attack_s=attack_s,
                method=attacker.method,
                guesses=guesses,
            )
        )
    return tuple(cuts)


def _compute_cut_tensors(
    engine: Engine, variant: str, cut: int, images: np.ndarray
) -> list[np.ndarray]:
    """The tensors at a cut for all images, [N, ...] each.

    They are computed from the images for every cut, so that only the tensors of one cut are in
    memory.
    """

    def run_to_cut(image: np.ndarray) -> list[np.ndarray]:
        tensors = engine.run(variant, 0, cut, None, [image])
        if [tensor.shape for tensor in tensors] != [
            spec.shape for spec in engine.manifest.variants[variant].cuts[cut]
        ]:
            raise InvalidInput(
                f"reconstruction needs tensors of one size, but those at cut {cut} depend on the"
                " image"
            )

        return [
            downsample(tensor)
            if tensor.ndim > 1 and len(tensor) == 1
            else tensor.reshape(1, tensor.size)
            for tensor in tensors
        ]

    return [
        np.concatenate(parts) for parts in zip(*map_in_threads(run_to_cut, images), strict=True)
    ]


def downsample(maps: np.ndarray) -> np.ndarray:
    """Shrink maps [N, C, H, W] to sides of at most THUMBNAIL by averaging square blocks.

    Other tensors stay as they are.
    """
    if maps.ndim != 4 or (block := math.ceil(max(maps.shape[2:]) / THUMBNAIL)) < 2:
        return maps
    # Else a short axis would vanish, with all values.
    rows, columns = (block if side >= block else 1 for side in maps.shape[2:])
    height = maps.shape[2] // rows
    width = maps.shape[3] // columns
    cropped = maps[:, :, : height * rows, : width * columns]
    return cropped.reshape(*maps.shape[:2], height, rows, width, columns).mean(
        axis=(3, 5), dtype=np.float32
    )


def _measure_leakage(images: np.ndarray, victims: list[np.ndarray]) -> float:
    num = min(LEAKAGE_IMAGES, len(images))
    crossing = np.concatenate(
        [tensor[:num].reshape(num, -1).astype(np.float64) for tensor in victims], axis=1
    )
    return distance_correlation(images[:num], crossing)
