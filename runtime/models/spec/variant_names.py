"""Names of variants, such as `fp32`, `pruned` and `pruned+int8`: a form of the network, "+", and a form of its graph.

To add a variant, add its name here, and a function to `compression.FORMS` or `graph_variants.VARIANTS`.  This module does not import torch
or onnx, because the command line checks names without them.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from drlctl.runtime.errors import InvalidConfig, unknown_name
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.spec.settings import Settings

FORM_NAMES = (
    "dense",  # the network as it is
    "robust",  # fine-tuned on pictures that went through lossy codecs
    "narrow",  # with a narrow layer, behind which the picture can hardly be rebuilt
    "lowres",  # on pictures of half the resolution
    "pruned",  # with fewer channels
    "slim",  # narrower, and trained by distillation; needs a factory with a parameter `width`
)
"""Forms of the network.  The first is left out of a variant's name."""
GRAPH_NAMES = (
    "fp32",  # the graph as it was exported
    "fp16",  # weights and activations in float16
    "int8",  # quantised convolutions
)
"""Forms of the exported graph.  The first is left out of a variant's name, unless the name would be empty."""
SHARED_FORMS = ("pruned", "slim")
"""Forms for which the share of remaining FLOPs can be set."""


class VariantName(msgspec.Struct, frozen=True):
    """The two parts of a variant's name."""

    form: str
    graph: str


def parse_variant(name: str) -> VariantName:
    """Split a variant's name into the forms of network and graph.  Raises InvalidConfig for an invalid name."""
    first, _, second = name.partition("+")
    if first in GRAPH_NAMES and not second and name == first:
        return VariantName(FORM_NAMES[0], first)
    if first in FORM_NAMES[1:] and name == first:
        return VariantName(first, GRAPH_NAMES[0])
    if first in FORM_NAMES[1:] and second in GRAPH_NAMES[1:]:
        return VariantName(first, second)
    raise InvalidConfig(f"{unknown_name('variant', name, (*GRAPH_NAMES, *FORM_NAMES[1:]))}, and pairs like pruned+int8")


class BuildOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options for a model of a user's own data.  Empty values use the defaults of the architecture."""

    name: str = ""
    """Default: `ARCHITECTURE@FOLDER`."""
    variants: tuple[str, ...] = ()
    num_exits: int = 0
    epochs: int = 0
    flip: bool = False
    weights: str = ""
    """File with the parameters of the factory's network, which is then fine-tuned with a new last layer."""
    freeze: float | None = None
    """Share of the pretrained network's FLOPs, from the input on, in layers that are not trained."""
    shape: tuple[int, ...] = ()
    """Of the input, with a batch of one.  Pictures are resized and cropped to it."""
    resize: int = 0
    mean: tuple[float, ...] = ()
    std: tuple[float, ...] = ()
    seed: int = 0


class AddOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options for a user's trained network."""

    name: str = ""
    """Default: the name of the factory or file."""
    weights: str = ""
    """File with the parameters of the factory's network."""
    data: str = ""
    """Folder of pictures with labels, a file of arrays, or a built-in data set."""
    unlabelled: str = ""
    """Folder of pictures, or a file of arrays, whose labels are not used."""
    example: str = ""
    """File of arrays."""
    settings: Settings = Settings()
    """The preprocessing and the meaning of the outputs, as far as the user gives them."""
    has_exits: bool = False
    """Whether the network's outputs are exits, the shallowest first."""
    shape: tuple[int, ...] = ()
    """Of the first input, with a batch of one."""
    further_inputs: dict[str, TensorSpec] = {}
    """Name -> shape and dtype of the other inputs."""
    dtype: str = "float32"
    """Of the first input, if it is not a picture."""
    variants: tuple[str, ...] = ()
    """Default: fp32, and int8 if there are pictures and the network has convolutions."""
    epochs: int = 0


def default_name(target: str, source: str, num_exits: int = 0) -> str:
    """The default name of a model: `resnet-small@fashion_mnist`, or `Rooms+2@rooms` with two added exits."""
    exits = f"+{num_exits}" if num_exits else ""
    return f"{target.rpartition(':')[2]}{exits}@{Path(source).resolve().name}"
