"""The options of `drlctl models add`, `build` and `compress`."""

from __future__ import annotations

import os
import re
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidConfig, InvalidModel
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.models.spec.variant_names import parse_variant
from drlctl.runtime.models.spec.zoo import ZOO, ModelSpec

NO_SAMPLES = os.devnull
"""The value for `--samples ""`, which deletes a model's samples. An empty value keeps them."""


class ModelOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for a user's model. Empty values use the defaults of the network."""

    name: str = ""
    """Name of the model.

    Default: the name of the factory or file for an already trained network, else
    `ARCHITECTURE@FOLDER`.
    """
    data: str = ""
    """Folder of images with labels, a file of arrays, or a built-in data set."""
    weights: str = ""
    """File with the parameters of the factory's network."""
    shape: tuple[int, ...] = ()
    """Shape of the first input, with a batch size of one."""
    settings: Settings = Settings()
    """The preprocessing and the meaning of the outputs, as far as the user gives them.

    A training uses `resize`, `mean` and `std`.
    """
    variants: tuple[str, ...] = ()
    epochs: int = 0

    # Only for a trained network (runtime/models/added/spec.py)
    samples: str = ""
    """Folder of images, or a file of arrays, whose labels are not used."""
    example: str = ""
    """File of arrays with example inputs."""
    other_models: tuple[str, ...] = ()
    """Further variants, each as NAME=MODEL."""
    student: str = ""
    """A small pretrained network: an ONNX file, a hub model, or the name of an added model."""
    has_exits: bool = False
    """Whether the network's outputs are exits, the shallowest first."""
    further_inputs: dict[str, TensorSpec] = {}
    """Name -> shape and dtype of the other inputs."""
    dtype: str = "float32"
    """Dtype of the first input, if it is not an image."""

    # Only for a network that is trained here (runtime/models/added/training_spec.py)
    num_exits: int = 0
    flip: bool = False
    freeze: float | None = None
    """Share of a pretrained network's FLOPs, counted from the input, whose layers are frozen."""


_OPTION_NAMES = {
    "colours": "--bgr or --rgb",
    "sampling_rate_hz": "--sampling-rate",
    "has_exits": "--exits",
    "other_models": "--variant",
    **dict.fromkeys(("shape", "size", "further_inputs"), "--input"),
}


def name_option(field: str) -> str:
    """The command-line option for a field of ModelOptions or Settings."""
    return _OPTION_NAMES.get(field, "--" + field.replace("_", "-"))


def parse_inputs(text: str, dtype: str) -> tuple[TensorSpec, dict[str, TensorSpec]]:
    """Read the first input, and the others by name, from a text like "1x16,mask=1x16:int64".

    `dtype`: type of the first one.

    Raises InvalidModel for another text.
    """
    first, *others = text.split(",")
    if not first:
        raise InvalidModel(
            "the shape of the input is missing; give it, batch first, like --input 1x3x64x64"
        )

    further = {}
    for other in others:
        name, _, about = other.strip().partition("=")
        shape, _, kind = about.partition(":")
        if not name or not about:
            raise InvalidModel(
                "a further input must be like mask=1x16:int64, with the name of an input of the"
                f" network; got {other!r}"
            )
        further[name] = _parse_tensor_spec(shape, kind or "float32")
    return _parse_tensor_spec(first, dtype), further


def _parse_tensor_spec(shape: str, dtype: str) -> TensorSpec:
    """Read a shape like "1x3x64x64".

    Raises InvalidModel for another text, and for a type that cannot be sent.
    """
    if not re.fullmatch(r"[1-9]\d*(x[1-9]\d*)*", shape):
        raise InvalidModel(
            f"a shape is whole numbers joined by x, batch first, like 1x3x64x64; got {shape!r}"
        )
    try:
        return msgspec.convert(
            {"shape": [int(extent) for extent in shape.split("x")], "dtype": dtype}, TensorSpec
        )
    except msgspec.ValidationError as exc:
        raise InvalidModel(f"an input of {dtype} [{shape}] cannot be sent: {exc}") from exc


def make_default_name(target: str, source: str, num_exits: int = 0) -> str:
    """The default name of a model.

    Examples are `resnet@fashion_mnist`, and `Rooms+2@rooms` with two added exits.
    """
    exits = f"+{num_exits}" if num_exits else ""
    return f"{target.rpartition(':')[2]}{exits}@{Path(source).resolve().name}"


def add_variant(
    spec: ModelSpec, variant: str, flops_share: float | None, name: str = ""
) -> ModelSpec:
    """Add a variant to a trained model's specification, or change a variant's share of FLOPs.

    Without `name`, a model of the zoo gets a new name and others keep theirs. Raises InvalidConfig
    for a model that is not trained, and for a share of FLOPs with a variant that takes none.
    """
    if spec.dataset is None:
        raise InvalidConfig(
            f"{spec.name!r} is not trained, so it cannot be compressed; build it with --data first"
        )

    form = parse_variant(variant).form
    shares = spec.flops_shares | ({form: flops_share} if flops_share is not None else {})
    return replace(
        spec,
        name=name or (f"{spec.name}-{variant}" if spec.name in ZOO else spec.name),
        variants=tuple(dict.fromkeys((*spec.variants, variant))),
        flops_shares=shares,
    )
