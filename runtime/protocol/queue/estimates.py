"""Estimates of message sizes: known in advance without compression, else from earlier messages."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.messages import Decision, Result, Span
from drlctl.runtime.messages.common import WantsObjects
from drlctl.runtime.protocol.identity import HostedModel
from drlctl.runtime.transport.codecs import find_codec, is_for_pictures
from drlctl.runtime.transport.codecs.payload import IDENTITY, pack
from drlctl.runtime.transport.frames import HEADER_BYTES, BytesOf, count_sealed_bytes

SMOOTHING = 0.2
"""Weight of the latest message in the expected size of a compressed cut."""


def expect_result_bytes(manifest: Manifest, wants_objects: WantsObjects, bytes_of: BytesOf = count_sealed_bytes) -> int:
    """Size of a Result message with the outputs of the last exit, or with ten objects."""
    answer = [np.zeros(spec.shape, spec.dtype) for spec in next(iter(manifest.variants.values())).outputs[-1]]
    if wants_objects:
        answer = [np.zeros((10, 6), np.float32)]
    return bytes_of(Result(request_id=1 << 30, exit=0, spans=(Span(queue_s=0.1),) * 2), pack(answer))


class PayloadSizes:
    """Expected size of a Work message by version of the model, variant, cut and codec."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, str, int, str], float] = {}

    def estimate_bytes(self, hosted: HostedModel, decision: Decision, cut: int, file_bytes: int = 0) -> int:
        """Expected size of the message at this cut: an average of earlier ones, at first the codec's estimate.

        `file_bytes`: size of the input if it is a picture file, which is sent as it is unless the codec is one for pictures.
        """
        if file_bytes and hosted.manifest.is_input(cut) and not is_for_pictures(decision.codec):
            return file_bytes + HEADER_BYTES
        key = (hosted.key, decision.variant, cut, decision.codec)
        if key not in self._known:
            specs = hosted.manifest.variants[decision.variant].cuts[cut]
            codec = find_codec(decision.codec)
            self._known[key] = sum(codec.bytes_estimate(spec) for spec in specs) + HEADER_BYTES
        return round(self._known[key])

    def record(self, hosted: HostedModel, decision: Decision, uplink_bytes: int, wan_bytes: int) -> None:
        """Record the sizes of a request's messages (0: none was sent). Sizes without compression are known already."""
        if decision.codec == IDENTITY:
            return
        for cut, sent_bytes in zip(decision.cuts, (uplink_bytes, wan_bytes), strict=True):
            key = (hosted.key, decision.variant, cut, decision.codec)
            if sent_bytes and key in self._known:
                self._known[key] += SMOOTHING * (sent_bytes - self._known[key])
