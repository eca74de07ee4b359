"""Small video files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest


def write_video(path: Path, frames: Sequence[np.ndarray], fps: int = 10) -> Path:
    """Write RGB frames without loss. The path ends in .mkv."""
    av = pytest.importorskip("av", reason="needs the extra `video`")
    with av.open(str(path), "w") as container:
        track = container.add_stream("ffv1", rate=fps)
        track.codec_context.height, track.codec_context.width = frames[0].shape[:2]
        track.codec_context.pix_fmt = "bgr0"
        for pixels in frames:
            container.mux(track.encode(av.VideoFrame.from_ndarray(pixels, "rgb24")))
        container.mux(track.encode())
    return path
