"""The threads of a node for model files: one reads and stores files, the other creates ONNX Runtime sessions from them.

Creating sessions may take seconds, and nodes below should not wait that long for a chunk. Both threads put their results into `done`
and wake the poll loop.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping

from drlctl.runtime.artifacts.segments import Segment, files_of
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.errors import DrlctlError, MissingFile, NotStored, WrongContent
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import CHUNK_BYTES
from drlctl.runtime.protocol.events import FileKept, KeepFile, Load, Loaded, PartRead, ReadPart, Unload

Job = Load | Unload | KeepFile | ReadPart
Done = Loaded | FileKept | PartRead


class ModelLoader:
    """Performs instructions about model files. The first job of each thread starts it; `close` stops both."""

    def __init__(self, engines: Mapping[str, Engine], store: ArtifactStore, wake: Callable[[], None]) -> None:
        self._engines = engines
        self._store = store
        self.done: deque[Done] = deque()
        self._files: JobThread[Job, Done] = JobThread("files", self._perform, wake, self.done)
        self._sessions: JobThread[Job, Done] = JobThread("sessions", self._perform, wake, self.done)

    def submit(self, job: Job) -> None:
        """Queue a job. Its result, if any, appears in `done`."""
        (self._sessions if isinstance(job, Load | Unload) else self._files).submit(job)

    def close(self) -> None:
        """Stop after the running jobs. Safe to call twice."""
        self._files.close()
        self._sessions.close()

    def _perform(self, job: Job) -> Done | None:
        match job:
            case Load(segment=segment):
                return self._load(segment)
            case Unload(segment=segment):
                self._engines[segment.model].unload(segment.variant, segment.start, segment.stop, segment.exit)
                self._store.release(segment)
                return None
            case KeepFile():
                return self._keep(job)
            case ReadPart():
                part = self._store.read_part(job.sha256, job.offset, CHUNK_BYTES)
                data, num_bytes = (part.data, part.num_bytes) if part is not None else (None, 0)
                return PartRead(part=job, at_s=time.perf_counter(), data=data, num_bytes=num_bytes)

    def _load(self, segment: Segment) -> Loaded:
        """Load a segment. While some of its files are missing, the others stay in the store, so that fetching does not evict them."""
        engine = self._engines[segment.model]
        files = files_of(engine.manifest, segment)
        self._store.hold(segment, [file.sha256 for file in files])
        missing = tuple(file for file in files if not self._store.has(file.sha256))
        error = ""
        try:
            if not missing:
                engine.load(segment.variant, segment.start, segment.stop, segment.exit)
        except MissingFile as exc:
            missing = tuple(file for file in files if file.sha256 == exc.sha256)
        except Exception as exc:  # noqa: BLE001  # any error of ONNX Runtime must end the waiting requests only, not the node
            error = str(exc) if isinstance(exc, DrlctlError) else f"{type(exc).__name__}: {exc}"
        if not missing:
            self._store.release(segment)
        return Loaded(segment=segment, at_s=time.perf_counter(), missing=missing, error=error)

    def _keep(self, job: KeepFile) -> FileKept:
        try:
            self._store.keep(job.sha256, b"".join(job.chunks))
        except WrongContent as exc:
            return FileKept(sha256=job.sha256, at_s=time.perf_counter(), reason="corrupt", error=str(exc))
        except NotStored as exc:
            return FileKept(sha256=job.sha256, at_s=time.perf_counter(), reason="storage", error=str(exc))
        return FileKept(sha256=job.sha256, at_s=time.perf_counter())
