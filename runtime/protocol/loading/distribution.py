"""Model files and segments of one node: downloads from above, uploads to nodes below, loading into memory."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from drlctl.runtime.artifacts.manifest import Manifest, StoredFile
from drlctl.runtime.messages import Chunk, ChunkQuery, DistributionMessage, ManifestFound, ManifestQuery, NotHere
from drlctl.runtime.protocol.events import FileKept, Instruction, Loaded, PartRead, Received
from drlctl.runtime.protocol.identity import HostedModels
from drlctl.runtime.protocol.loading.downloads import Downloads, Trouble
from drlctl.runtime.protocol.loading.model_memory import ModelMemory
from drlctl.runtime.protocol.loading.segments import Loading
from drlctl.runtime.protocol.loading.uploads import Uploads
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.peers.table import Peers

DistributionEvent = Loaded | FileKept | PartRead


class Distribution:
    """Dispatches messages and events about model files. `loading` is None if all models were loaded at the start."""

    def __init__(
        self,
        models: HostedModels,
        manifests: Mapping[str, StoredFile],
        model_memory: ModelMemory | None,
        peers: Peers,
        downstream: Downstream,
    ) -> None:
        self._models = models
        self._peers = peers
        self._manifests = dict(manifests)
        self._model_memory = model_memory
        self._downloads = Downloads(peers)
        self._uploads = Uploads(self._manifests, peers, downstream, self._downloads)
        self._everything = _variants(models)
        self.loading = Loading(model_memory, self._downloads) if model_memory is not None else None

    def update(self) -> None:
        """The node uses other models now: distribute and load those."""
        self._everything = _variants(self._models)
        for name in self._manifests.keys() - self._models.in_use.keys():
            del self._manifests[name]
        for name, hosted in self._models.in_use.items():
            if hosted.file is not None:
                self._manifests[name] = hosted.file
            if self._model_memory is not None:
                self._model_memory.add_model(hosted.manifest)

    @property
    def loaded(self) -> tuple[str, ...]:
        """Variants in memory, as `model/variant`."""
        return self.loading.loaded if self.loading is not None else self._everything

    def on_message(self, event: Received, message: DistributionMessage) -> list[Instruction]:
        """Handle queries from below and answers from above; ignore others."""
        at_s = event.at_s
        out = list[Instruction]()
        match message:
            case ManifestQuery() if event.source == "down":
                out = self._uploads.on_manifest_query(event.peer, message)
            case ChunkQuery() if event.source == "down":
                out = self._uploads.on_chunk_query(event.peer, message)
            case ManifestFound() if event.source == "up":
                out = self._uploads.on_manifest_found(message)
            case Chunk() if event.source == "up":
                out = self._downloads.on_chunk(message, event.payload, at_s)
            case NotHere() if event.source == "up":
                trouble = Trouble(reason=message.reason, message=message.message)
                out = self._uploads.on_not_here(message) + self._downloads.on_not_here(message.name, trouble, at_s)
        return out + self._settle()

    def on_event(self, event: DistributionEvent) -> list[Instruction]:
        """Handle the results of the threads that read, store and load files."""
        match event:
            case Loaded():
                out = self.loading.on_loaded(event) if self.loading is not None else []
            case FileKept():
                out = self._downloads.on_kept(event)
            case PartRead():
                out = self._uploads.on_part_read(event)
        return out + self._settle()

    def tick(self, at_s: float) -> list[Instruction]:
        """Repeat overdue requests, or give up if the node above is unreachable."""
        out = self._downloads.tick(at_s)
        if self._peers.up is not None and not self._peers.up.is_reachable:
            out += self._uploads.lost()
        return out + self._settle()

    @property
    def next_tick_at_s(self) -> float:
        """When `tick` is due."""
        return self._downloads.next_tick_at_s

    def counters(self) -> dict[str, int]:
        """Totals since the start."""
        loads = self.loading.counters if self.loading is not None else {}
        return {**self._downloads.counters, **self._uploads.counters, **loads}

    def _settle(self) -> list[Instruction]:
        """Continue what waits for downloads that have ended, which may end others."""
        out: list[Instruction] = []
        while ended := self._downloads.take_ended():
            for sha256, trouble in ended:
                out += self._uploads.on_file(sha256, trouble)
                if self.loading is not None:
                    out += self.loading.on_file(sha256, trouble)
        return out


def _variants(manifests: Iterable[Manifest]) -> tuple[str, ...]:
    return tuple(sorted(f"{manifest.model}/{variant}" for manifest in manifests for variant in manifest.variants))
