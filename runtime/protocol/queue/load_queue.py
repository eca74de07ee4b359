"""Requests and measurements that wait until their model segments are in memory, before they enter the compute queue."""

from __future__ import annotations

from collections.abc import Mapping

from drlctl.runtime.artifacts.segments import Segment, segments_of
from drlctl.runtime.messages import Decision
from drlctl.runtime.protocol.events import Instruction, RunMeasure
from drlctl.runtime.protocol.identity import HostedModels, Identity
from drlctl.runtime.protocol.loading.downloads import Trouble
from drlctl.runtime.protocol.loading.segments import Ended, Loading, Waiting
from drlctl.runtime.protocol.queue.measurements import Measurements
from drlctl.runtime.protocol.queue.scheduler import Scheduler
from drlctl.runtime.protocol.task import Task


class LoadQueue:
    """Finds the segments that a request needs, and the segments in use. If `loading` is None, all models are in memory."""

    def __init__(
        self, loading: Loading | None, identity: Identity, models: HostedModels, scheduler: Scheduler, measurements: Measurements
    ) -> None:
        self._loading, self._identity, self._models = loading, identity, models
        self._scheduler, self._measurements = scheduler, measurements

    def enter(self, task: Task, decision: Decision, at_s: float) -> Trouble | None:
        """Let the task wait, in the state `loading`, unless its segments are in memory. A Trouble if it cannot wait."""
        if self._loading is None:
            return None
        segments = segments_of(self._models.of(decision), decision, self._identity.tier)
        if self._loading.ready(segments):
            task.segments = segments
            return None
        trouble = self._loading.wait(task, segments, self._identity.max_waiting)
        if trouble is None:
            task.state = "loading"
            task.wanted_at_s = at_s
        return trouble

    @property
    def num_waiting(self) -> int:
        """Requests and measurements that wait."""
        return self._loading.num_waiting if self._loading is not None else 0

    def step(self, tasks: Mapping[int, Task]) -> tuple[list[Instruction], list[Ended]]:
        """Load segments for which there is space; returns also the requests that stop waiting. `tasks`: all unfinished requests."""
        if self._loading is None:
            return [], []

        def is_alive(token: Waiting) -> bool:
            if isinstance(token, RunMeasure):
                return token.request_id in self._measurements.waiting
            return tasks.get(token.request_id) is token

        return self._loading.step(is_alive, lambda: self._in_use(tasks)), self._loading.take_ended()

    def reset(self) -> list[Instruction]:
        """Remove all that wait, and unload segments that were not in memory at the start of the node and are not in use."""
        return self._loading.reset(self._in_use({})) if self._loading is not None else []

    def _in_use(self, tasks: Mapping[int, Task]) -> set[Segment]:
        """Segments of accepted requests and measurements, and of the job that runs."""
        needed = {segment for task in tasks.values() for segment in task.segments}
        return needed | self._measurements.segments | set(self._scheduler.running_segments)
