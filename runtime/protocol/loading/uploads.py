"""Upload of model files to the nodes below. Missing files are first fetched from the node above."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import msgspec
import numpy as np

from drlctl.runtime.artifacts.manifest import StoredFile
from drlctl.runtime.messages import CHUNK_BYTES, MAX_FILE_BYTES, Chunk, ChunkQuery, ManifestFound, ManifestQuery, NotHere, NotHereReason
from drlctl.runtime.protocol.events import Instruction, PartRead, ReadPart
from drlctl.runtime.protocol.loading.downloads import MAX_ACTIVE, Downloads, Trouble
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.peers.table import Peers
from drlctl.runtime.transport.codecs.payload import pack

MAX_ASKED_FOR = 64
"""Most files, and most models, that nodes below may wait for at once."""
MAX_READS = 2 * MAX_ACTIVE
"""Most parts that are read for one peer at once. Its further queries are dropped, so that other peers need not wait behind them."""


class Uploads:
    """Answers queries from nodes below. `manifests`: model -> its manifest file."""

    def __init__(self, manifests: Mapping[str, StoredFile], peers: Peers, downstream: Downstream, downloads: Downloads) -> None:
        self._manifests = manifests
        self._peers = peers
        self._down = downstream
        self._downloads = downloads
        self._asking_models: dict[str, set[bytes]] = {}
        self._asking_files: dict[str, dict[bytes, ReadPart]] = {}
        self._num_reads = Counter[bytes]()
        self.counters: Counter[str] = Counter()

    # ------------------------------------------------------------ manifests

    def on_manifest_query(self, peer: bytes, query: ManifestQuery) -> list[Instruction]:
        """Answer with the manifest file of a model, or ask the node above."""
        file = self._manifests.get(query.model)
        if file is not None:
            found = ManifestFound(model=query.model, sha256=file.sha256, num_bytes=file.num_bytes)
            return [self._down.control(peer, found)]
        if self._peers.up is None or not self._peers.up.is_reachable:
            reason: NotHereReason = "unknown" if self._peers.up is None else "peer_lost"
            return [self._refuse(peer, query.model, Trouble(reason=reason, message=self._unknown(query.model)))]
        if query.model not in self._asking_models and len(self._asking_models) >= MAX_ASKED_FOR:
            return [self._refuse(peer, query.model, Trouble(reason="overload", message=f"{MAX_ASKED_FOR} models are being looked up"))]
        self._asking_models.setdefault(query.model, set()).add(peer)
        return [self._peers.up.control(query)]

    def on_manifest_found(self, found: ManifestFound) -> list[Instruction]:
        """The node above has the model: forward its answer."""
        return [self._down.control(peer, found) for peer in self._asking_models.pop(found.model, ())]

    def on_not_here(self, answer: NotHere) -> list[Instruction]:
        """The node above does not have the model: forward its answer."""
        return [self._down.control(peer, answer) for peer in self._asking_models.pop(answer.name, ())]

    def lost(self) -> list[Instruction]:
        """The node above is unreachable: refuse the queries that wait for it."""
        asked = self._asking_models
        self._asking_models = {}
        trouble = Trouble(reason="peer_lost", message="lost the node above")
        return [self._refuse(peer, model, trouble) for model, peers in asked.items() for peer in peers]

    # ------------------------------------------------------------ files

    def on_chunk_query(self, peer: bytes, query: ChunkQuery) -> list[Instruction]:
        """Read a part of a file. A peer repeats a query that has no answer."""
        if self._num_reads[peer] >= MAX_READS:
            self.counters["dropped_queries"] += 1
            return []
        self._num_reads[peer] += 1
        return [ReadPart(peer=peer, sha256=query.sha256, offset=query.offset)]

    def on_part_read(self, event: PartRead) -> list[Instruction]:
        """Send the part that was read. A missing file is fetched once; files too large for distribution are refused."""
        part = event.part
        at_s = event.at_s
        if not part.fetched:
            self._num_reads -= Counter([part.peer])  # which also removes a count of 0
        if event.num_bytes > MAX_FILE_BYTES:
            trouble = Trouble(reason="storage", message=f"the file has {event.num_bytes} bytes, at most {MAX_FILE_BYTES} are distributed")
            return [self._refuse(part.peer, part.sha256, trouble)]
        if event.data is not None:
            return [self._send(part, event.data, event.num_bytes)]
        if part.fetched:
            return [self._refuse(part.peer, part.sha256, Trouble(reason="storage", message="the fetched file was evicted"))]
        if part.sha256 not in self._asking_files and len(self._asking_files) >= MAX_ASKED_FOR:
            return [self._refuse(part.peer, part.sha256, Trouble(reason="overload", message=f"{MAX_ASKED_FOR} files are being fetched"))]
        self._asking_files.setdefault(part.sha256, {})[part.peer] = part
        return self._downloads.want(part.sha256, None, at_s)

    def on_file(self, sha256: str, trouble: Trouble | None) -> list[Instruction]:
        """A download has ended: read the parts that wait for the file, or refuse them."""
        parts = self._asking_files.pop(sha256, {}).values()
        if trouble is not None:
            return [self._refuse(part.peer, sha256, trouble) for part in parts]
        return [msgspec.structs.replace(part, fetched=True) for part in parts]

    # ------------------------------------------------------------ details

    def _send(self, part: ReadPart, data: bytes, num_bytes: int) -> Instruction:
        self.counters["shared_bytes"] += len(data)
        chunk = Chunk(sha256=part.sha256, offset=part.offset, num_bytes=num_bytes)
        payload = pack([np.asarray(memoryview(data))])
        return self._down.payload(part.peer, -1 - part.offset // CHUNK_BYTES, chunk, payload)

    def _refuse(self, peer: bytes, name: str, trouble: Trouble) -> Instruction:
        self.counters["refused_files"] += 1
        return self._down.control(peer, NotHere(name=name, reason=trouble.reason, message=trouble.message))

    def _unknown(self, model: str) -> str:
        return f"model {model!r} does not exist; this node has {', '.join(self._manifests) or 'none'}"
