"""Loading of model segments into limited memory, for requests and measurements that wait for them.

    wait ──► space? ──► Load ──► Loaded ──► ready          without space: wait in order of arrival until other segments are unused
                        ▲         │ files missing
                        └─ fetch ◄┘                        if a segment cannot be loaded, all that wait for it fail

Loading continues when the request that started it has ended.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.protocol.events import Instruction, Load, Loaded, RunMeasure, Unload
from drlctl.runtime.protocol.loading.downloads import Downloads, Trouble
from drlctl.runtime.protocol.loading.model_memory import ModelMemory
from drlctl.runtime.protocol.task import Task

Waiting = Task | RunMeasure
"""A request or a measurement that waits for segments."""
Ended = tuple[Waiting, tuple[Segment, ...], Trouble | None]
"""A request or measurement that stops waiting, its segments, and the reason if they cannot be loaded."""


@dataclass(slots=True, eq=False)
class _InLine:
    token: Waiting
    segments: tuple[Segment, ...]
    admitted: bool = False
    trouble: Trouble | None = None


@dataclass(slots=True)
class _Pending:
    """A segment that is being loaded."""

    awaited: set[str] = field(default_factory=set)
    """Hashes of files that are being fetched; empty while a Load is carried out."""
    fetched: set[str] = field(default_factory=set)
    """Hashes of files that were fetched for it, and are not fetched again."""


class Loading:
    """Segments in memory, segments being loaded, and the queue of requests and measurements that wait for them."""

    def __init__(self, model_memory: ModelMemory, downloads: Downloads) -> None:
        self._model_memory = model_memory
        self._downloads = downloads
        self._from_the_start = frozenset(model_memory)
        self._line: list[_InLine] = []
        self._pending: dict[Segment, _Pending] = {}
        self._names: tuple[str, ...] | None = None
        self.counters: Counter[str] = Counter()
        self.errors: dict[Segment, str] = {}
        """Why the latest attempt to load a segment has failed."""

    # ------------------------------------------------------------ waiting

    def ready(self, segments: Iterable[Segment]) -> bool:
        """Whether all segments are in memory. If so, they count as used now."""
        segments = tuple(segments)
        if not all(segment in self._model_memory and segment not in self._pending for segment in segments):
            return False
        self._model_memory.use(segments)
        return True

    def wait(self, token: Waiting, segments: tuple[Segment, ...], max_waiting: int) -> Trouble | None:
        """Append to the queue; `step` continues. Returns a Trouble if it is full, or if the segments are larger than the memory."""
        if self.num_waiting >= max_waiting:
            return Trouble(reason="overload", message=f"{self.num_waiting} requests and measurements wait for models already")
        needed = self._model_memory.needed_bytes(segments)
        most = self._model_memory.max_bytes
        if most is not None and needed > most:
            return Trouble(reason="overload", message=f"the model files need {needed} bytes, model_memory_bytes is {most}")
        self._line.append(_InLine(token, segments))
        return None

    def reset(self, in_use: Collection[Segment]) -> list[Instruction]:
        """Clear the queue, and unload segments that were not in memory at the start, are not in use and are not being loaded."""
        self._line.clear()
        gone = [
            segment
            for segment in self._model_memory
            if not (segment in self._from_the_start or segment in in_use or segment in self._pending)
        ]
        for segment in gone:
            self._model_memory.remove(segment)
        self._names = None
        return [Unload(segment=segment) for segment in gone]

    @property
    def num_waiting(self) -> int:
        """Requests and measurements that wait."""
        return len(self._line)

    @property
    def loaded(self) -> tuple[str, ...]:
        """Variants in memory, as `model/variant`."""
        if self._names is None:
            forms = {segment.variant_key for segment in self._model_memory if segment not in self._pending}
            self._names = tuple(sorted(f"{model}/{variant}" for model, variant in forms))
        return self._names

    # ------------------------------------------------------------ loading

    def step(self, is_alive: Callable[[Waiting], bool], in_use: Callable[[], Collection[Segment]]) -> list[Instruction]:
        """Load segments in order of arrival while there is space. `in_use` returns the segments that accepted work needs."""
        if not self._line:
            return []
        self._line = [entry for entry in self._line if is_alive(entry.token)]
        out: list[Instruction] = []
        for entry in self._line:
            if not entry.admitted:
                kept = {*in_use(), *self._pending, *(segment for other in self._line if other.admitted for segment in other.segments)}
                absent = [segment for segment in entry.segments if segment not in self._model_memory]
                evicted = self._model_memory.admit(entry.segments, kept)
                if evicted is None:
                    break
                entry.admitted = True
                out += self._begin(absent, evicted)
        return out

    def preload(self, segments: Iterable[Segment]) -> tuple[list[Instruction], list[Segment]]:
        """Load those segments that fit without evicting any, and return them too."""
        before = set(self._model_memory)
        fitting = [segment for segment in segments if self._model_memory.add_if_free(segment)]
        return self._begin([segment for segment in fitting if segment not in before], ()), fitting

    def is_loading(self, segments: Iterable[Segment]) -> bool:
        """Whether one of the segments is being loaded."""
        return any(segment in self._pending for segment in segments)

    def take_ended(self) -> list[Ended]:
        """Remove and return those whose segments are all in memory, or cannot be loaded."""
        ended = [entry for entry in self._line if entry.trouble is not None or (entry.admitted and self.ready(entry.segments))]
        self._line = [entry for entry in self._line if entry not in ended]
        return [(entry.token, entry.segments, entry.trouble) for entry in ended]

    def on_loaded(self, event: Loaded) -> list[Instruction]:
        """A segment is loaded, lacks files that must be fetched, or cannot be loaded."""
        pending = self._pending.get(event.segment)
        if pending is None:
            return []
        missing = {file.sha256: file for file in event.missing}
        if event.error or missing.keys() & pending.fetched:
            return self._give_up(event.segment, Trouble(reason="storage", message=event.error or "a fetched file was evicted"))
        if not missing:
            del self._pending[event.segment]
            self.errors.pop(event.segment, None)
            self._names = None
            self.counters["loads"] += 1
            return []
        pending.awaited = set(missing)
        return [one for file in missing.values() for one in self._downloads.want(file.sha256, file.num_bytes, event.at_s)]

    def on_file(self, sha256: str, trouble: Trouble | None) -> list[Instruction]:
        """A download has ended: load segments whose files are complete, and give up those whose files are unavailable."""
        out: list[Instruction] = []
        for segment, pending in list(self._pending.items()):
            if sha256 not in pending.awaited:
                continue
            if trouble is not None:
                out += self._give_up(segment, trouble)
                continue
            pending.awaited.discard(sha256)
            pending.fetched.add(sha256)
            if not pending.awaited:
                out.append(Load(segment=segment))
        return out

    # ------------------------------------------------------------ details

    def _begin(self, absent: Sequence[Segment], evicted: Sequence[Segment]) -> list[Instruction]:
        self._names = None
        self.counters["evictions"] += len(evicted)
        self._pending.update((segment, _Pending()) for segment in absent)
        return [*(Unload(segment=segment) for segment in evicted), *(Load(segment=segment) for segment in absent)]

    def _give_up(self, segment: Segment, trouble: Trouble) -> list[Instruction]:
        del self._pending[segment]
        self._model_memory.remove(segment)
        self._names = None
        self.counters["failed_loads"] += 1
        self.errors[segment] = trouble.message
        for entry in self._line:
            if entry.admitted and segment in entry.segments and entry.trouble is None:
                entry.trouble = trouble
        return [Unload(segment=segment)]
