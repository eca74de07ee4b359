"""Frame filters for the streams that clients name.

A stream is a sequence of frames, such as those of a camera. Its filter (runtime/inference/filter.py) compares each frame's thumbnail with
that of the last processed frame. The device calls `check`, and repeats the kept `answer` if the frame is unchanged.
Otherwise it computes the frame, and calls `record_answer`. This module keeps the filters, and limits their number and memory.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from typing import NamedTuple

import msgspec
import numpy as np

from drlctl.runtime.inference.filter import FilterConfig, FilterResult, StreamFilter
from drlctl.runtime.messages.common import WantsObjects
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload
from drlctl.runtime.transport.frames import count_frame_bytes

MAX_STREAMS = 256
"""Most streams, because names come from clients. The one that has been silent for longest is removed first."""
MAX_OUTPUT_BYTES = 64 << 20
"""Total size of the outputs that streams keep."""


class ExitAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The meaning of an exit's output. Only a classifier has a prediction."""

    prediction: int | None
    confidence: float | None
    exit: int
    outputs: Payload = NO_PAYLOAD
    """The output tensors. Set only in the answer that a stream keeps, and only if the client has asked for them."""


class StreamName(NamedTuple):
    """Streams of different clients, tenants, models or versions are separate, even if they have the same name."""

    client: int
    tenant: str
    model: str
    """`HostedModel.key`."""
    stream: str
    wants_objects: WantsObjects = False


class Streams:
    """The frame filters of a device, one for each stream."""

    def __init__(self, config: FilterConfig) -> None:
        self.config = config
        self._filters: OrderedDict[StreamName, StreamFilter[ExitAnswer]] = OrderedDict()
        self._counts: Counter[str] = Counter()
        self._output_bytes = 0

    def check(self, name: StreamName, thumbnail: np.ndarray, at_s: float) -> FilterResult:
        """Check the next frame of a stream."""
        result = self._get_filter(name).check(thumbnail, at_s)
        self._counts[result.reason] += 1
        return result

    def answer(self, name: StreamName) -> ExitAnswer | None:
        """The answer to the last processed frame; None if there is none."""
        return self._get_filter(name).answer

    def record_answer(self, name: StreamName, result: FilterResult, answer: ExitAnswer) -> None:
        """Record the answer to a frame, `result` being that of `check`."""
        stream = self._get_filter(name)
        self._output_bytes -= _count_kept_bytes(stream)
        stream.record_answer(result, answer)
        self._output_bytes += _count_kept_bytes(stream)
        while self._output_bytes > MAX_OUTPUT_BYTES:
            self._remove(next(iter(self._filters)))

    def forget(self, client: int) -> None:
        """Reset all streams of this client."""
        for name in [name for name in self._filters if name.client == client]:
            self._remove(name)

    def get_counters(self) -> dict[str, int]:
        """Number of checked frames since the start by reason, as `filter_*`."""
        return {f"filter_{reason}": count for reason, count in self._counts.items()}

    def _get_filter(self, name: StreamName) -> StreamFilter[ExitAnswer]:
        if name not in self._filters:
            self._filters[name] = StreamFilter(self.config)
            if len(self._filters) > MAX_STREAMS:
                self._remove(next(iter(self._filters)))
        self._filters.move_to_end(name)
        return self._filters[name]

    def _remove(self, name: StreamName) -> None:
        self._output_bytes -= _count_kept_bytes(self._filters.pop(name))


def _count_kept_bytes(stream: StreamFilter[ExitAnswer]) -> int:
    if stream.answer is None:
        return 0
    return count_frame_bytes(stream.answer.outputs.frames)
