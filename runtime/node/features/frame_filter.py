"""Frame filters for the streams that clients name.

A stream is a sequence of frames, such as those of a camera. Its filter
(runtime/inference/filter.py) compares each frame's thumbnail with that of the last processed frame.
FrameFilter calls `check`, and repeats the kept `prediction` if the frame is unchanged. Otherwise
the device computes the frame, and `record_response` keeps the response. Streams keeps the filters,
and limits their number and memory.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.events import Inspect, Instruction
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.plugins import EpisodeBegan, Extension, Notice, RequestHook
from drlctl.runtime.core.request import Attempt, Response
from drlctl.runtime.inference.filter import FilterConfig, FilterResult, StreamFilter
from drlctl.runtime.messages import Decision, StatusReport
from drlctl.runtime.messages.common import OmittedOutputs, WantsObjects
from drlctl.runtime.transport.frames import count_frame_bytes

MAX_STREAMS = 256
"""Most streams, because names come from clients.

The one that has been silent for longest is removed first.
"""
MAX_OUTPUT_BYTES = 64 << 20
"""Total size of the outputs that streams keep."""


class StreamName(NamedTuple):
    """The identity of a stream.

    Streams of different clients, tenants, models or versions are separate, even if they have the
    same name.
    """

    client: int
    tenant: str
    model: str
    """`HostedModel.key`."""
    stream: str
    wants_objects: WantsObjects = False
    omitted: OmittedOutputs = ()
    wants_map: bool = False


class Streams:
    """The frame filters of a device, one for each stream."""

    def __init__(self, config: FilterConfig) -> None:
        self.config = config
        self._filters: OrderedDict[StreamName, StreamFilter[Response]] = OrderedDict()
        self._counts: Counter[str] = Counter()
        self._output_bytes = 0

    def check(self, name: StreamName, thumbnail: np.ndarray, at_s: float) -> FilterResult:
        """Check the next frame of a stream."""
        result = self._get_filter(name).check(thumbnail, at_s)
        self._counts[result.reason] += 1
        return result

    def answer(self, name: StreamName) -> Response | None:
        """The prediction for the last processed frame; None if there is none."""
        return self._get_filter(name).prediction

    def record_response(self, name: StreamName, result: FilterResult, prediction: Response) -> None:
        """Record the prediction for a frame, `result` being that of `check`."""
        stream = self._get_filter(name)
        self._output_bytes -= _count_kept_bytes(stream)
        stream.record_response(result, prediction)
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

    def _get_filter(self, name: StreamName) -> StreamFilter[Response]:
        if name not in self._filters:
            self._filters[name] = StreamFilter(self.config)
            if len(self._filters) > MAX_STREAMS:
                self._remove(next(iter(self._filters)))
        self._filters.move_to_end(name)
        return self._filters[name]

    def _remove(self, name: StreamName) -> None:
        self._output_bytes -= _count_kept_bytes(self._filters.pop(name))


def _count_kept_bytes(stream: StreamFilter[Response]) -> int:
    if stream.prediction is None:
        return 0
    return count_frame_bytes(stream.prediction.outputs.frames)


class FrameFilter(Extension, RequestHook[DeviceRequest]):
    """Answers a frame that has not changed with the response to the last processed one."""

    handles = (EpisodeBegan,)

    def __init__(self, streams: Streams, node: NodeMachine) -> None:
        self._node = node
        self.streams = streams
        self._checked: dict[DeviceRequest, FilterResult] = {}
        """The unfinished frames that were not skipped."""

    def prepare(self, request: DeviceRequest, inspection: Inspect) -> Inspect:
        """Ask for the thumbnail of a frame, unless the request is `fresh`.

        A client that carries responses skips unchanged frames itself, and must know their age.
        """
        if request.submit.num_carried is not None and self._node.limits.allowance.degrades:
            return inspection

        is_allowed = self.streams.config.threshold <= self._node.limits.filter_threshold
        if is_allowed and request.submit.stream and not request.fresh and request.has_typical_input:
            return replace(inspection, thumbnail_side=self.streams.config.side)
        return inspection

    def answer(
        self, request: DeviceRequest, decision: Decision | None, at_s: float
    ) -> Response | None:
        """The last response of the stream, if the frame is unchanged. It needs no decision."""
        if decision is not None or request.inspected is None or request.inspected.thumbnail is None:
            return None
        name = _name_stream(request)
        frame_at_s = (
            request.arrived_at_s if request.submit.frame_at_s is None else request.submit.frame_at_s
        )
        result = self.streams.check(name, request.inspected.thumbnail, frame_at_s)
        if result.skip and (last := self.streams.answer(name)) is not None:
            return replace(last, reused="filter-unchanged", reused_at="device")

        self._checked[request] = result
        return None

    def on_end(self, request: DeviceRequest, computed: Attempt | None, at_s: float) -> None:
        """Keep a frame's response.

        One that was cached for a similar input is not kept, because its error would spread.
        """
        result = self._checked.pop(request, None)
        if (
            result is not None
            and request.response is not None
            and request.response.reused != "cache-similar"
        ):
            self.streams.record_response(_name_stream(request), result, request.response)

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Reset the streams of a client that starts an episode."""
        if isinstance(event, EpisodeBegan):
            self.streams.forget(event.client)
        return ()

    def describe(self, status: StatusReport, at_s: float) -> StatusReport:
        """Add the numbers of checked frames to the counters."""
        return replace(status, counters=status.counters | self.streams.get_counters())


def _name_stream(request: DeviceRequest) -> StreamName:
    return StreamName(
        request.caller.number,
        request.tenant,
        request.hosted.key,
        request.submit.stream,
        request.wants_objects,
        request.omitted,
        request.wants_map,
    )
