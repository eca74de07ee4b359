"""A deep classifier of colours, which is far cheaper at a lower resolution."""

from __future__ import annotations

import io
from pathlib import Path

import numpy as np
from PIL import Image

from tests.support.models.onnx_files import write

SIDE, WIDTH, DEPTH = 128, 32, 10
PALETTE = np.array(
    [(200, 60, 60), (60, 200, 60), (60, 60, 200), (200, 200, 60), (200, 60, 200), (60, 200, 200)]
)


def write_classifier(folder: Path) -> Path:
    """Write net.onnx, and a folder `samples`.

    The class is the nearest colour to the image's mean.
    """
    same = np.pad(
        np.eye(WIDTH, dtype=np.float32)[:, :, None, None], [(0, 0), (0, 0), (1, 1), (1, 1)]
    )
    weights = {f"w{layer}": same * np.float32(1 + layer * 1e-4) for layer in range(1, DEPTH)}
    weights["w0"] = np.eye(WIDTH, 3, dtype=np.float32)[:, :, None, None]
    colours = np.float32(PALETTE / 255)
    weights |= {
        "head": 40 * np.eye(WIDTH, 3, dtype=np.float32) @ colours.T,
        "bias": -20 * np.square(colours).sum(axis=1),
    }

    layers = [
        f"c{layer} = Conv<pads=[1,1,1,1]>(r{layer - 1}, w{layer})  r{layer} = Relu(c{layer})"
        for layer in range(1, DEPTH)
    ]
    tail = (
        f"pooled = GlobalAveragePool(r{DEPTH - 1})  flat = Flatten(pooled)"
        "  y = Gemm(flat, head, bias)"
    )
    body = f"c0 = Conv(x, w0)  r0 = Relu(c0)  {'  '.join(layers)}  {tail}"

    (folder / "samples").mkdir()
    for seed in range(90):
        (folder / "samples" / f"{seed}.jpg").write_bytes(draw_photo(seed, seed % len(PALETTE)))
    return write(
        folder,
        f"(float[1,3,{SIDE},{SIDE}] x) => (float[1,{len(PALETTE)}] y) {{ {body} }}",
        **weights,
    )


def draw_photo(seed: int, colour: int) -> bytes:
    """A JPEG file of about this colour."""
    rng = np.random.default_rng(seed)
    pixels = rng.normal(PALETTE[colour] + rng.normal(0, 15, 3), 10, (SIDE, SIDE, 3))
    file = io.BytesIO()
    Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(file, "JPEG")
    return file.getvalue()
