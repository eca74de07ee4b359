"""Bytes, time and accuracy of each wire codec at every partition point of digits-cnn.

    python -m benchmarks.performance.codecs [NUM_IMAGES]

`share` is relative to the uncompressed bytes. Times are medians over images of the fastest of three
runs. `points` is the change of the last exit's accuracy in percentage points when inference
continues from the decoded activations.
"""

from __future__ import annotations

import os

os.environ.setdefault("OMP_NUM_THREADS", "1")

import sys
from collections.abc import Iterator

import numpy as np

from drlctl.runtime.artifacts.examples import Examples, load_examples
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.profiling.codecs import time_codec
from drlctl.runtime.transport.codecs import CODECS
from drlctl.runtime.transport.codecs.payload import IDENTITY, pack, unpack
from drlctl.runtime.transport.frames import count_frame_bytes

LOSSLESS = [name for name in CODECS if name.startswith(IDENTITY)]
"""The codecs to compare on integer tensors, which lossy codecs do not change."""
HEAD = (
    f"{'variant':8}{'cut':>4}{'dtype':>9}{'zeros':>7}{'raw B':>8}"
    f"  {'codec':14}{'share':>7}{'encode us':>11}{'decode us':>11}{'points':>8}"
)


def main(num_images: int = 300) -> None:
    directory = ensure_model("digits-cnn")
    engine, examples = Engine(directory), load_examples(directory, "test")
    examples = Examples(images=examples.images[:num_images], labels=examples.labels[:num_images])
    print(f"digits-cnn, {len(examples.labels)} test images")
    print(HEAD)
    for variant in engine.manifest.variants:
        for cut in range(engine.manifest.num_stages):
            for line in lines(engine, variant, cut, examples):
                print(line, flush=True)


def lines(engine: Engine, variant: str, cut: int, examples: Examples) -> Iterator[str]:
    """The rows of one partition point, one per codec."""
    last = len(engine.manifest.exit_ends) - 1
    samples = [
        engine.run(variant, 0, cut, None, [image]) if cut else [image] for image in examples.images
    ]

    def accuracy(codec: str) -> float:
        responses = [
            engine.run(
                variant, cut, engine.manifest.num_stages, last, unpack(pack(sample, codec)).tensors
            )
            for sample in samples
        ]
        return float(
            np.mean(
                [
                    logits.argmax() == label
                    for (logits,), label in zip(responses, examples.labels, strict=True)
                ]
            )
        )

    reference = accuracy(IDENTITY)
    zeros = np.mean([np.mean(tensor == 0) for sample in samples for tensor in sample])
    dtypes = "+".join(sorted({tensor.dtype.name for tensor in samples[0]}))
    raw_bytes = mean_bytes(IDENTITY, samples)
    for codec in CODECS if "float" in dtypes else LOSSLESS:
        points = 100.0 * (accuracy(codec) - reference)
        yield f"{variant:8}{cut:4}{dtypes:>9}{zeros:7.0%}{raw_bytes:8.0f}  {codec:14}" + columns(
            codec, samples, points
        )


def columns(codec: str, samples: list[list[np.ndarray]], points: float) -> str:
    """The codec's columns of a row."""
    share = mean_bytes(codec, samples) / mean_bytes(IDENTITY, samples)
    encode_s, decode_s = time_codec(codec, samples)
    return f"{share:7.1%}{encode_s * 1e6:11.1f}{decode_s * 1e6:11.1f}{points:+8.2f}"


def mean_bytes(codec: str, samples: list[list[np.ndarray]]) -> float:
    """Mean size of a sample's frames, without the header of the message."""
    return float(np.mean([count_frame_bytes(pack(sample, codec).frames) for sample in samples]))


if __name__ == "__main__":
    main(*(int(text) for text in sys.argv[1:2]))
