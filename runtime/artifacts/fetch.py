"""Blocking downloads: the files of a release from the controller, which resume after a break, and a manifest from a device.

The connection is not emulated, so downloads take the time of the real network.
"""

from __future__ import annotations

import hashlib
import time
from contextlib import suppress
from typing import Any

import numpy.typing as npt

from drlctl.runtime.artifacts.manifest import Manifest, StoredFile, parse_manifest
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.errors import MissingFile, NotAllowed, NotStored, PeerLost, UnknownModel, WrongContent
from drlctl.runtime.messages import (
    CHUNK_BYTES,
    Chunk,
    ChunkQuery,
    ManifestFound,
    ManifestQuery,
    NotHere,
    Refused,
)
from drlctl.runtime.transport.retry import RetransmissionTimer
from drlctl.runtime.transport.session import Session

ANSWER_S = 10.0
"""Longest wait for an answer of the controller."""
AGAIN_S = 0.2
"""First wait before a query is repeated. It adapts to slow links (runtime/transport/retry.py)."""

Array = npt.NDArray[Any]


def fetch_manifest(session: Session, model: str) -> Manifest:
    """Ask a device for the manifest of a model. Raises the errors of `Session.ask`, and UnknownModel for an invalid answer."""
    _, tensors = session.ask(ManifestQuery(request_id=0, model=model), ManifestFound, ANSWER_S)
    manifest = parse_manifest(b"".join(tensor.tobytes() for tensor in tensors), f"the manifest of {model!r} from {session.address}")
    if manifest.model != model:
        raise UnknownModel(f"expected the manifest of {model!r} from {session.address}, got that of {manifest.model!r}")
    return manifest


def fetch_file(session: Session | None, file: StoredFile, store: ArtifactStore) -> bytes:
    """The verified content of a file, which is fetched into the store unless that has it. `session`: None to fetch nothing.

    Raises UnknownModel if it is unavailable, PeerLost, WrongContent if its bytes are wrong twice, NotStored.
    """
    if (data := store.read(file.sha256)) is None:
        data = _download(session, file, store)
        store.keep(file.sha256, data)
    return data


def fetch_small(session: Session | None, file: StoredFile, store: ArtifactStore) -> bytes:
    """The same for a file that is needed only in memory, so that a full disk is no error."""
    if not file.num_bytes:
        return b""
    if (data := store.read(file.sha256)) is None:
        data = _download(session, file, None)
        with suppress(NotStored):
            store.keep(file.sha256, data)
    return data


def _download(session: Session | None, file: StoredFile, parts: ArtifactStore | None) -> bytes:
    """`parts`: the store that keeps the parts until the file is complete."""
    if session is None:
        raise MissingFile(f"file {file.path} (sha256 {file.sha256[:12]}) is missing or corrupt", file.sha256)
    try:
        return _receive(session, file, parts)
    except WrongContent:
        return _receive(session, file, parts)


def _receive(session: Session, file: StoredFile, parts: ArtifactStore | None) -> bytes:
    data = bytearray(parts.beginning(file.sha256)[: file.num_bytes] if parts is not None else b"")
    timer = RetransmissionTimer(AGAIN_S)
    while len(data) < file.num_bytes:
        chunk, tensors = _ask(session, ChunkQuery(sha256=file.sha256, offset=len(data)), timer)
        due = min(CHUNK_BYTES, file.num_bytes - len(data))
        if chunk.num_bytes != file.num_bytes or len(tensors) != 1 or tensors[0].nbytes != due:
            raise WrongContent(f"expected a file of {file.num_bytes} bytes from {session.address}, got a part of one of {chunk.num_bytes}")
        if parts is not None and len(data) + due < file.num_bytes:
            parts.add_part(file.sha256, len(data), tensors[0].tobytes())
        data += tensors[0].tobytes()
    if parts is not None:
        parts.drop_parts(file.sha256)
    if (digest := hashlib.sha256(data).hexdigest()) != file.sha256:
        raise WrongContent(f"expected a file with sha256 {file.sha256[:12]} from {session.address}, got one with {digest[:12]}")
    return bytes(data)


def _ask(session: Session, query: ChunkQuery, timer: RetransmissionTimer) -> tuple[Chunk, list[Array]]:
    """Send a query, repeat it until it is answered, and return the answer."""
    until_s = time.perf_counter() + ANSWER_S
    timer.send(time.perf_counter())
    session.send(query)
    while (now_s := time.perf_counter()) < until_s:
        match session.receive(min(timer.wait_s, until_s - now_s)):
            case None:
                timer.send_again(time.perf_counter())
                session.send(query)
            case Chunk(sha256=query.sha256, offset=query.offset) as chunk, tensors:
                timer.answered(time.perf_counter())
                return chunk, tensors
            case Refused(message=text), _:
                raise NotAllowed(f"{session.address}: {text}")
            case NotHere(sha256=query.sha256), _:
                raise UnknownModel(f"file {query.sha256[:12]} is missing or damaged on the controller; `drlctl release` copies it again")
    raise PeerLost(f"{session.address} did not deliver file {query.sha256[:12]} within {ANSWER_S:g} s")
