"""The variants of an added network whose user names none: int8 and lower resolutions."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from drlctl.runtime.artifacts.reading import CLASS, TENSORS
from drlctl.runtime.models.spec.zoo import ModelSpec

RESOLUTIONS, SIDE_STEP = (5 / 7, 4 / 7, 3 / 7), 32
"""The sides of lower resolutions, relative to the model's.

They are rounded to a multiple of SIDE_STEP, which is the stride of most networks.
"""
CLASSIFIER_RESOLUTIONS = (*RESOLUTIONS, 2 / 7)
"""The last takes less than a tenth of the time. It is of use only with a fitted head."""
MIN_INT8_LAYERS, LARGE_MATRIX = 2, 1 << 16
"""int8 is built for so many convolutions, or matrix products with so many weights.

Smaller ones gain less than the conversions cost.
"""


def add_default_variants(
    spec: ModelSpec, num_convolutions: int, matrix_sizes: Sequence[int], precision: str = ""
) -> ModelSpec:
    """The specification with the variants that are likely to save time.

    `precision`: that of a file which is not in float32. A note says why there is no int8.
    """
    is_convolutional = num_convolutions >= MIN_INT8_LAYERS
    has_large_products = sum(size >= LARGE_MATRIX for size in matrix_sizes) >= MIN_INT8_LAYERS

    reason = ""
    if precision:
        reason = f"the file is {precision} already; the variant fp32 is the file as it is"
    elif spec.dataset is None:
        reason = "there are no data to calibrate it"
    elif not (is_convolutional or has_large_products):
        reason = (
            f"it has fewer than {MIN_INT8_LAYERS} convolutions or large matrix products; --variants"
            " fp32,int8 tries all the same"
        )
    spec = (
        replace(spec, notes=(f"no int8 variant, because {reason}",))
        if reason
        else replace(spec, variants=("fp32", "int8"))
    )

    # A vision transformer has learned the positions of one resolution.
    if has_large_products and not is_convolutional:
        return spec
    return _add_resolutions(spec)


def _add_resolutions(spec: ModelSpec) -> ModelSpec:
    """Add lower resolutions of the last variant, if there are images to test them on."""
    if (
        spec.images is None
        or spec.dataset is None
        or not spec.is_untouched
        or spec.prediction_type == TENSORS
    ):
        return spec

    is_classifier = spec.prediction_type == CLASS
    sides = dict.fromkeys(
        SIDE_STEP * round(share * max(spec.input.shape[2:]) / SIDE_STEP)
        for share in (CLASSIFIER_RESOLUTIONS if is_classifier else RESOLUTIONS)
    )
    names = tuple(f"{spec.variants[-1]}-{side}" for side in sides if side > SIDE_STEP)
    return replace(
        spec, variants=(*spec.variants, *names), trial_variants=names if is_classifier else ()
    )
