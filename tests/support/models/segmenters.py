"""A manifest and an ONNX file of models that give a class to each pixel."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import ImageInput, Manifest
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.messages import TensorSpec
from tests.support.core.machines import tiny_manifest
from tests.support.models.onnx_files import write


def make_segmenter_manifest(output: TensorSpec) -> Manifest:
    """The small manifest for images of 64 x 32 pixels, with this output at each exit."""
    manifest = tiny_manifest()
    variant = manifest.variants["fp32"]
    cuts = ((TensorSpec(shape=(1, 3, 32, 64), dtype="uint8"),), *variant.cuts[1:])
    outputs = ((output,),) * len(manifest.exit_ends)
    return replace(
        manifest,
        prediction_type="map",
        classes=(),
        images=ImageInput(),
        output_names=("logits",),
        own_outputs=(TensorType(name="logits", dtype=output.dtype, shape=output.shape),),
        variants={"fp32": replace(variant, cuts=cuts, outputs=outputs)},
    )


def write_segmenter(folder: Path) -> Path:
    """Write net.onnx, whose class of each 2 x 2 pixels is their strongest colour."""
    return write(
        folder,
        "(float[1,3,64,64] x) => (float[1,3,32,32] logits) { kept = Conv(x, eye)"
        "  logits = AveragePool<kernel_shape=[2,2], strides=[2,2]>(kept) }",
        eye=np.eye(3, dtype=np.float32)[:, :, None, None],
    )
