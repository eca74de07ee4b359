"""Names of variants, such as `fp32`, `pruned` and `pruned+int8`.

A name consists of a form of the network, "+", and a form of its graph. `int8-160` is the variant
`int8` for images whose longer side has 160 pixels.

To add a variant, add its name here, and a function to `compression.FORMS` or
`graph_variants.VARIANTS`. This module does not import torch or onnx, because the command line
checks names without them.
"""

from __future__ import annotations

import re

import msgspec

from drlctl.runtime.errors import InvalidConfig, describe_unknown_name

FORM_NAMES = (
    "dense",  # the network as it is
    "robust",  # fine-tuned on images that went through lossy codecs
    "narrow",  # with a narrow layer, behind which the image can hardly be rebuilt
    "lowres",  # on images of half the resolution
    "pruned",  # with fewer channels
    "slim",  # narrower, and trained by distillation; needs a factory with a parameter `width`
)
"""Forms of the network. The first is left out of a variant's name."""
DENSE = FORM_NAMES[0]
GRAPH_NAMES = (
    "fp32",  # the graph as it was exported
    "fp16",  # weights and activations in float16
    "int8",  # quantised convolutions, matrix products and embeddings
)
"""Forms of the exported graph.

The first is left out of a variant's name, unless the name would be empty.
"""
STUDENT = "student"
"""The variant that `--student` adds: another network, with a head that is fitted to the model."""
SHARED_FORMS = ("pruned", "slim")
"""Forms for which the share of remaining FLOPs can be set."""
VARIANT_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+-]{0,31}")
"""Valid names, also those that a user gives to other models. They are names of folders too."""


class VariantName(msgspec.Struct, frozen=True):
    """The parts of a variant's name."""

    form: str
    graph: str
    side: int = 0
    """0 for the model's own resolution."""


def parse_variant(name: str) -> VariantName:
    """Split a variant's name into the forms of network and graph.

    Raises InvalidConfig for an invalid name.
    """
    if (match := re.fullmatch(r"(\w+)-([1-9]\d{0,3})", name)) and match[1] in GRAPH_NAMES:
        return VariantName(DENSE, match[1], int(match[2]))
    first, _, second = name.partition("+")
    if first in GRAPH_NAMES and not second and name == first:
        return VariantName(DENSE, first)
    if first in FORM_NAMES[1:] and name == first:
        return VariantName(first, GRAPH_NAMES[0])
    if first in FORM_NAMES[1:] and second in GRAPH_NAMES[1:]:
        return VariantName(first, second)

    raise InvalidConfig(
        f"{describe_unknown_name('variant', name, (*GRAPH_NAMES, *FORM_NAMES[1:]))}, pairs like"
        " pruned+int8, and resolutions like int8-160"
    )
