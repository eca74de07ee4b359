"""Tests of downloads that break."""

from __future__ import annotations

import hashlib
import math
import random
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pytest

from drlctl.runtime.artifacts.fetch import fetch_file, fetch_small
from drlctl.runtime.artifacts.manifest import StoredFile
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.errors import NotStored, PeerLost, UnknownModel
from drlctl.runtime.messages import CHUNK_BYTES, Chunk, ChunkQuery, NotHere

DATA = random.Random(0).randbytes(4 * CHUNK_BYTES + 1)
FILE = StoredFile(path="file", sha256=hashlib.sha256(DATA).hexdigest(), num_bytes=len(DATA))


@dataclass
class Source:
    """A session with a node that has FILE, and is lost after some chunks."""

    num_chunks: float = math.inf
    asked: list[int] = field(default_factory=list)
    address = "the source"

    def send(self, query: ChunkQuery) -> None:
        if len(self.asked) >= self.num_chunks:
            raise PeerLost("lost")
        self.asked.append(query.offset // CHUNK_BYTES)

    def receive(self, timeout_s: float) -> tuple[Chunk, list[np.ndarray]]:
        offset = self.asked[-1] * CHUNK_BYTES
        return Chunk(sha256=FILE.sha256, offset=offset, num_bytes=len(DATA)), [np.frombuffer(DATA[offset:][:CHUNK_BYTES], np.uint8)]


@pytest.mark.parametrize(("is_damaged", "asked"), [(False, [3, 4]), (True, [3, 4, 0, 1, 2, 3, 4])])
def test_another_process_goes_on_where_a_download_broke(tmp_path: Path, is_damaged: bool, asked: list[int]) -> None:
    with pytest.raises(PeerLost):
        fetch_file(Source(num_chunks=3), FILE, ArtifactStore(tmp_path, len(DATA)))
    store, source = ArtifactStore(tmp_path, len(DATA)), Source()
    if is_damaged:
        store.add_part(FILE.sha256, 5, b"wrong")
    assert (fetch_file(source, FILE, store), source.asked) == (DATA, asked)
    assert [path.name for path in tmp_path.iterdir()] == [FILE.sha256]


def test_a_file_that_is_needed_only_in_memory_needs_no_disk(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    store = ArtifactStore(tmp_path / "file" / "store", len(DATA))
    assert fetch_small(Source(), FILE, store) == DATA
    with pytest.raises(NotStored):
        fetch_file(Source(), FILE, store)


def test_a_lost_answer_is_asked_for_again_and_other_answers_are_skipped(tmp_path: Path) -> None:
    source = Source()
    answer = source.receive
    before = [None, (NotHere(sha256="0" * 64), []), (Chunk(sha256=FILE.sha256, offset=1, num_bytes=0), [])]
    source.receive = lambda timeout_s: before.pop() if before else answer(timeout_s)
    assert fetch_file(source, FILE, ArtifactStore(tmp_path, len(DATA))) == DATA
    assert source.asked == [0, 0, 1, 2, 3, 4]


def test_a_file_that_the_controller_lacks_is_an_error(tmp_path: Path) -> None:
    source = Source()
    source.receive = lambda timeout_s: (NotHere(sha256=FILE.sha256), [])
    with pytest.raises(UnknownModel, match="missing or damaged on the controller"):
        fetch_file(source, FILE, ArtifactStore(tmp_path, len(DATA)))
