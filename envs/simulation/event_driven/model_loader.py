"""Loading and storing of model files in virtual time, in place of the threads of runtime/node/workers/model_loader.py."""

from __future__ import annotations

from collections.abc import Callable

from drlctl.envs.simulation.event_driven.clock import Clock
from drlctl.runtime.artifacts.manifest import Manifest, StoredFile, segment_key
from drlctl.runtime.artifacts.segments import Segment, files_of
from drlctl.runtime.messages import CHUNK_BYTES
from drlctl.runtime.profiling.profile import LoadingProfile
from drlctl.runtime.protocol.events import FileKept, KeepFile, Load, Loaded, PartRead, ReadPart, Unload

Job = Load | Unload | KeepFile | ReadPart
Done = Callable[[Loaded | FileKept | PartRead], None]

_NOTHING = bytes(CHUNK_BYTES)
"""Contents of all simulated files.  State machines only use their length."""


class SimulatedModelLoader:
    """Executes jobs on model files.  As in the two threads, sessions are loaded one after another, and so are files."""

    def __init__(self, clock: Clock, loading: LoadingProfile, manifest: Manifest, has_files: bool, done: Done) -> None:
        """`has_files`: whether the node has all files from the start, or none.  `done`: called with the result of each job."""
        self._clock = clock
        self._loading = loading
        self._manifest = manifest
        self._done = done
        self._size = {file.sha256: file.num_bytes for file in stored_files(manifest)}
        self._here = set(self._size) if has_files else set[str]()
        self._with_weights: set[Segment] = set()
        self._sessions_free_s = self._files_free_s = 0.0

    def perform(self, job: Job) -> None:
        """Start or queue a job."""
        match job:
            case Load(segment=segment):
                self._load(segment)
            case Unload(segment=segment):
                self._with_weights.discard(segment)
            case KeepFile(sha256=name):
                at_s = self._after_files(self._loading.keep_s + self._loading.keep_s_per_byte * self._size[name])
                self._clock.at(at_s, self._keep, FileKept(sha256=name, at_s=at_s))
            case ReadPart():
                self._read(job)

    def _load(self, segment: Segment) -> None:
        """Load a segment.  If files are missing, the result comes without delay and lists them."""
        files = files_of(self._manifest, segment)
        missing = tuple(file for file in files if file.sha256 not in self._here)
        took_s = 0.0 if missing else self._load_s(segment)
        self._sessions_free_s = at_s = max(self._clock.now_s, self._sessions_free_s) + took_s
        self._clock.at(at_s, self._done, Loaded(segment=segment, at_s=at_s, missing=missing))

    def _load_s(self, segment: Segment) -> float:
        info = self._loading.variants[segment.variant]
        load_s = info.load_s(segment.start, segment.stop)
        if info.weights_bytes and segment_key(segment.start, segment.stop, segment.exit) not in info.standalone:
            if all(other.variant != segment.variant for other in self._with_weights):
                load_s += info.weights_s
            self._with_weights.add(segment)
        return load_s

    def _keep(self, kept: FileKept) -> None:
        self._here.add(kept.sha256)
        self._done(kept)

    def _read(self, job: ReadPart) -> None:
        """Read a part of a file.  Reading the first part takes the time of the whole file, because it is verified."""
        size = self._size[job.sha256] if job.sha256 in self._here else 0
        at_s = self._after_files(0.0 if job.offset else self._loading.read_s_per_byte * size)
        data = _NOTHING[: max(0, size - job.offset)] if size else None
        self._clock.at(at_s, self._done, PartRead(part=job, at_s=at_s, data=data, num_bytes=size))

    def _after_files(self, took_s: float) -> float:
        self._files_free_s = max(self._clock.now_s, self._files_free_s) + took_s
        return self._files_free_s


def stored_files(manifest: Manifest) -> list[StoredFile]:
    """All files from which segments of the model are loaded."""
    return [
        file
        for info in manifest.variants.values()
        for file in (*info.segments.values(), *((info.weights,) if info.weights is not None else ()))
    ]
