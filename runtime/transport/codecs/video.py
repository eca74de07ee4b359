"""Codecs `camera` and `h264-QP`, which send an input as the next packets of a video.

    camera     the packets of the frame's own source, from which the server gets the same input
    h264-30    H.264 at the model's size, with the quantiser 30

They have state, which nodes keep (runtime/core/video). `VideoCodec` has none. It stands for them
where still images are measured, and makes each a key frame.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.runtime.errors import InvalidTensor, MalformedMessage
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.media.h264 import H264Encoder, read_input
from drlctl.runtime.media.images import is_image
from drlctl.runtime.media.video_packets import PacketDecoder
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.messages.video import Packets, Track
from drlctl.runtime.transport.codecs.interface import EncodedTensor, encode_as_is, get_parameters
from drlctl.runtime.transport.codecs.raw import AsIs, Frame, TensorHeader, count_raw_bytes, read_raw

CAMERA = "camera"
QUANTISERS = {"h264-24": 24, "h264-30": 30, "h264-36": 36}
"""Each step of 6 about halves the bytes."""
VIDEO_CODECS = (CAMERA, *QUANTISERS)


def takes_video(inputs: Sequence[TensorSpec]) -> bool:
    """Whether a model with these inputs can use the codecs: it must take only an image."""
    return len(inputs) == 1 and is_image(inputs[0].shape, inputs[0].dtype)


class VideoCodec:
    """Encodes an image uint8 [1, C, H, W] as a key frame with the quantiser `qp`.

    Other tensors are unchanged, and so are all without a quantiser.
    """

    def __init__(self, qp: int | None) -> None:
        self._qp = qp

    def encode(self, tensor: np.ndarray) -> EncodedTensor:
        """The packet of the key frame. Raises MissingExtra."""
        if self._qp is None or not is_image(tensor.shape, tensor.dtype.name):
            return encode_as_is(tensor)

        with needs_extra("video", "H.264"):
            import av
        try:
            packet = H264Encoder(tensor.shape, self._qp).encode(tensor)
        except av.FFmpegError as exc:
            raise InvalidTensor(f"H.264 cannot encode uint8{list(tensor.shape)}: {exc}") from exc
        header = TensorHeader(parameters=Packets(sizes=(len(packet),)))
        return EncodedTensor(header=header, frame=packet)

    def decode(self, header: TensorHeader, frame: Frame, spec: TensorSpec) -> np.ndarray:
        """The image in a key frame."""
        if isinstance(header.parameters, AsIs):
            get_parameters(header, AsIs)  # refuses a compressed frame
            return read_raw(frame, spec)

        get_parameters(header, Packets)
        if not is_image(spec.shape, spec.dtype) or not frame:
            raise MalformedMessage(f"expected an image, got {spec.dtype}{list(spec.shape)}")
        try:
            decoder = PacketDecoder(Track("h264", spec.shape[3], spec.shape[2]), 0)
            decoder.decode(bytes(frame))
            if (decoded := decoder.find(0)) is None:
                raise ValueError("it has no key frame")
            return read_input(decoded, spec.shape)
        except Exception as exc:  # FFmpeg's errors have no base that exists without PyAV
            raise MalformedMessage(f"cannot decode the packet: {exc}") from exc

    def bytes_estimate(self, spec: TensorSpec) -> int:
        """An upper bound. Nodes predict sizes from a stream's last packets."""
        return count_raw_bytes(spec)
