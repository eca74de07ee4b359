"""A clip's footage with the reference's objects, kept in the benchmark's folder."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import av
import numpy as np
from PIL import Image

from benchmarks.serving.cameras.detector import Detector, fit_input
from benchmarks.serving.cameras.footage import film, list_packet_bytes, read_pixels
from benchmarks.serving.cameras.scores import Reference

SAMPLE_STRIDE = 10
"""One in so many frames becomes a sample for `drlctl models add`."""


class Recording:
    """One clip. What has been computed for it once is read from `work`."""

    def __init__(self, clip: Path, detector: Detector, work: Path) -> None:
        self.footage = work / f"{clip.stem}.mp4"
        self._detector = detector
        if not self.footage.exists():
            unfinished = self.footage.with_suffix(".part.mp4")
            film(clip, unfinished)
            _write_samples(unfinished, work / "samples")
            unfinished.rename(self.footage)

        self.packet_bytes = list_packet_bytes(self.footage)
        with av.open(self.footage) as footage:
            decoder = footage.streams.video[0].codec_context
            self.size = decoder.width, decoder.height
        self.reference = Reference(self.detect("exact", map(fit_input, read_pixels(self.footage))))

    def detect(self, name: str, inputs: Iterable[np.ndarray]) -> list[np.ndarray]:
        """The objects of each input. They are kept under this name."""
        file = self.footage.with_suffix(f".{name}.npz")
        if not file.exists():
            np.savez(file, *[self._detector.detect(fitted, self.size) for fitted in inputs])
        with np.load(file) as kept:
            return list(kept.values())


def _write_samples(footage: Path, folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    for number, pixels in enumerate(read_pixels(footage)):
        if number % SAMPLE_STRIDE == 0:
            Image.fromarray(pixels).save(folder / f"{footage.stem}-{number}.png", compress_level=1)
