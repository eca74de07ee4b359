"""A recording's real bytes, detections and motion, for simulated cameras."""

from __future__ import annotations

import io
from collections.abc import Iterator
from functools import cache, partial

import av
import numpy as np
from PIL import Image

from benchmarks.serving.cameras.detector import fit_input
from benchmarks.serving.cameras.footage import NUM_FRAMES, read_pixels
from benchmarks.serving.cameras.recordings import Recording
from drlctl.runtime.media.h264 import H264Encoder, read_input
from drlctl.runtime.media.motion import MotionEstimator, move_boxes
from drlctl.runtime.media.video_image import VideoImage


class Replay:
    """A recording in a loop. Codecs are named `camera`, `jpegQUALITY` and `h264-QP`.

    A frame's objects under H.264 are those of a stream that has all frames.
    """

    def __init__(self, recording: Recording) -> None:
        self.recording = recording
        self._inputs = [fit_input(pixels) for pixels in read_pixels(recording.footage)]
        estimator = MotionEstimator()
        with av.open(recording.footage) as footage:
            self.motions = [estimator.follow(VideoImage(each)) for each in footage.decode(video=0)]

        self.list_bytes = cache(self._list_bytes)
        self._detect = cache(self._detect_all)
        self._move = cache(self._move_objects)

    def open_encoder(self, codec: str) -> partial[bytes]:
        """A function that gives the next packet of an H.264 stream for the number of a frame."""
        qp = int(codec.removeprefix("h264-"))
        return partial(self._encode, H264Encoder(self._get_tensor(0).shape, qp))

    def _encode(self, encoder: H264Encoder, frame: int) -> bytes:
        return encoder.encode(self._get_tensor(frame))

    def _get_tensor(self, frame: int) -> np.ndarray:
        return self._inputs[frame % NUM_FRAMES].transpose(2, 0, 1)[None]

    def _write_jpeg(self, codec: str, frame: int) -> bytes:
        file = io.BytesIO()
        quality = int(codec.removeprefix("jpeg"))
        Image.fromarray(self._inputs[frame]).save(file, "jpeg", quality=quality, optimize=True)
        return file.getvalue()

    def _list_bytes(self, codec: str, skip: int) -> list[int]:
        """The size of each frame that is sent, if that is one in `skip`."""
        if codec.startswith("h264"):
            encode = self.open_encoder(codec)
            return [len(encode(frame)) for frame in range(0, NUM_FRAMES, skip)]
        if skip > 1:
            return self.list_bytes(codec, 1)[::skip]
        return [len(self._write_jpeg(codec, frame)) for frame in range(NUM_FRAMES)]

    def _receive(self, codec: str) -> Iterator[np.ndarray]:
        """Each input as the server decodes it."""
        if codec.startswith("jpeg"):
            for frame in range(NUM_FRAMES):
                yield np.asarray(Image.open(io.BytesIO(self._write_jpeg(codec, frame))))
            return

        encode = self.open_encoder(codec)
        decoder = av.CodecContext.create("h264", "r")
        for frame in range(NUM_FRAMES):
            (decoded,) = decoder.decode(av.Packet(encode(frame)))
            yield read_input(decoded, self._get_tensor(0).shape)[0].transpose(1, 2, 0)

    def _detect_all(self, codec: str) -> list[np.ndarray]:
        if codec == "camera":
            return self.recording.reference.objects
        return self.recording.detect(codec, self._receive(codec))

    def get_objects(self, codec: str, frame: int) -> np.ndarray:
        return self._detect(codec)[frame % NUM_FRAMES]

    def carry(self, codec: str, source: int, frame: int) -> np.ndarray:
        """The objects of one frame, moved to an earlier or later one."""
        return self._move(codec, source % NUM_FRAMES, frame - source)

    def _move_objects(self, codec: str, source: int, steps: int) -> np.ndarray:
        if not steps:
            return self.get_objects(codec, source)

        direction = 1 if steps > 0 else -1
        objects = self._move(codec, source, steps - direction)
        field = self.motions[(source + steps + (steps < 0)) % NUM_FRAMES].field
        if field is None:  # a cut
            return objects[:0]

        scale = np.array([*self.recording.size, *self.recording.size, 1, 1], np.float32)
        return move_boxes(objects / scale, direction * field) * scale
