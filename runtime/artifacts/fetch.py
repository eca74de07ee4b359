"""Blocking download of model files, for a node that starts, or for a thread beside its loop. It resumes after a break.

The connection is not emulated, so downloads take the time of the real network.
"""

from __future__ import annotations

import hashlib
import time
from contextlib import suppress
from typing import Any, TypeVar

import numpy.typing as npt

from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, Manifest, StoredFile, parse_manifest
from drlctl.runtime.artifacts.segments import Segment, files_of
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.errors import MissingFile, NotAllowed, NotStored, PeerLost, UnknownModel, WrongContent
from drlctl.runtime.messages import (
    CHUNK_BYTES,
    MAX_NAME_CHARS,
    Chunk,
    ChunkQuery,
    ManifestFound,
    ManifestQuery,
    NotHere,
    NotHereReason,
    Refused,
)
from drlctl.runtime.transport.retry import RetransmissionTimer
from drlctl.runtime.transport.session import Session

ANSWER_S = 10.0
"""Longest wait for an answer of the node above, which may have to fetch the file itself."""
AGAIN_S = 0.2
"""First wait before a query is repeated. It adapts to slow links (runtime/transport/retry.py)."""
TEMPORARY: tuple[NotHereReason, ...] = ("peer_lost", "overload")
"""Reasons after which a query is repeated. A node that has just started may not have reached the node above it yet."""

Answer = TypeVar("Answer", ManifestFound, Chunk)
Array = npt.NDArray[Any]


def fetch_manifest(session: Session, model: str, store: ArtifactStore) -> tuple[Manifest, StoredFile]:
    """Fetch the manifest of a model from the node above into the store. Returns the manifest and its file.

    Raises UnknownModel if no node above has the model, PeerLost without an answer, NotAllowed if the key lacks the role,
    and the errors of `fetch_file`.
    """
    found, _ = _ask(session, ManifestQuery(model=model), ManifestFound, model, RetransmissionTimer(AGAIN_S))
    file = StoredFile(path=MANIFEST_NAME, sha256=found.sha256, num_bytes=found.num_bytes)
    manifest = parse_manifest(fetch_file(session, file, store), f"the manifest of {model!r} from {session.address}")
    if manifest.model != model:
        raise UnknownModel(f"expected the manifest of {model!r} from {session.address}, got that of {manifest.model!r}")
    return manifest, file


def fetch_segments(session: Session | None, manifest: Manifest, segments: list[Segment], store: ArtifactStore) -> None:
    """Fetch all files of these segments that are not in the store. Raises like `fetch_file`."""
    files = {file.sha256: file for segment in segments for file in files_of(manifest, segment)}
    for file in files.values():
        fetch_file(session, file, store)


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
        chunk, tensors = _ask(session, ChunkQuery(sha256=file.sha256, offset=len(data)), Chunk, file.sha256, timer, len(data))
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


def _ask(
    session: Session, query: ManifestQuery | ChunkQuery, kind: type[Answer], name: str, timer: RetransmissionTimer, offset: int = 0
) -> tuple[Answer, list[Array]]:
    """Send a query and return the answer. Repeat it without an answer, or while the file is temporarily unavailable."""
    until_s = time.perf_counter() + ANSWER_S
    timer.send(time.perf_counter())
    session.send(query)
    trouble = "did not answer"
    refused = False
    while (now_s := time.perf_counter()) < until_s:
        received = session.receive(min(AGAIN_S if refused else timer.wait_s, until_s - now_s))
        if received is None:
            (timer.send if refused else timer.send_again)(time.perf_counter())
            refused = False
            session.send(query)
            continue
        answer, tensors = received
        if isinstance(answer, kind) and _is_about(answer, name, offset):
            timer.answered(time.perf_counter())
            return answer, tensors
        if isinstance(answer, Refused):
            raise NotAllowed(f"{session.address}: {answer.message}")
        if isinstance(answer, NotHere) and answer.name == name:
            trouble = answer.message
            refused = True
            if answer.reason not in TEMPORARY:
                raise UnknownModel(f"{session.address} cannot deliver {name[:MAX_NAME_CHARS]}: {trouble}")
    raise PeerLost(f"{session.address} did not deliver {name[:MAX_NAME_CHARS]} within {ANSWER_S:g} s: {trouble}")


def _is_about(answer: ManifestFound | Chunk, name: str, offset: int) -> bool:
    return answer.model == name if isinstance(answer, ManifestFound) else (answer.sha256, answer.offset) == (name, offset)
