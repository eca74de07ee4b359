"""The specification of a model's next version, whose weights a training job has fitted.

A specification (ModelSpec) says how a model is built: from which network, weights and data, and
with which variants and exits.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.models.datasets import check_exists
from drlctl.runtime.models.spec.fingerprints import hash_data
from drlctl.runtime.models.spec.zoo import ModelSpec

ORIGIN = "training job"
"""`ModelSpec.origins` tells the user where each setting comes from.

This is its entry for the class names of a fitted model.
"""


def check_fittable(spec: ModelSpec) -> None:
    """Raise an error unless the model can be built with newly trained weights.

    Raises:
        InvalidModel: The model is an ONNX file.
        InvalidDataset: The data that calibrate the model's variants are gone.
    """
    if spec.factory is None:
        raise InvalidModel(
            f"{spec.name} is an ONNX file, which takes no PyTorch weights; add its PyTorch network"
            " with `drlctl models add`"
        )
    # Only a data set that is a path has a hash.
    if spec.dataset is not None and spec.data_sha256 is not None:
        check_exists(Path(spec.dataset))


def make_fitted_spec(spec: ModelSpec, weights: Path, classes: Sequence[str]) -> ModelSpec:
    """The specification with other weights and classes.

    Preprocessing, cuts, variants and exits stay.

    `weights`: safetensors with the state dict of the factory's network, whose logits have one value
    for each of `classes`.
    Raises like `check_fittable`.
    """
    check_fittable(spec)
    # A user's network declares its outputs, and `reading.outputs[0]` is the index of the logits.
    # Their axis 1 gets the new classes.
    outputs = list(spec.own_outputs)
    if outputs and (shape := (logits := outputs[spec.reading.outputs[0]]).shape):
        outputs[spec.reading.outputs[0]] = replace(
            logits, shape=(*shape[:1], len(classes), *shape[2:])
        )

    return replace(
        spec,
        weights=str(weights),
        fitted_classes=tuple(classes),
        arguments=spec.arguments
        | ({"num_classes": len(classes)} if "num_classes" in spec.arguments else {}),
        other_models=spec.other_models if tuple(classes) == spec.classes else {},
        own_outputs=tuple(outputs),
        # Without labelled data, nothing could train them.
        num_exits=spec.num_exits if spec.has_labels else 0,
        origins=spec.origins | ({"classes": ORIGIN} if spec.origins else {}),
        data_sha256=hash_data(Path(spec.dataset)) if spec.dataset and spec.data_sha256 else None,
    )
