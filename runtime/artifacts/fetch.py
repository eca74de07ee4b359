"""Blocking downloads of a release's files from the controller, and of a manifest from a device.

The download of a file resumes after an interruption. The connection is not emulated, so downloads
take the time of the real network.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from drlctl.runtime.artifacts.manifest import Manifest, StoredFile, parse_manifest
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.errors import MissingFile, NotAllowed, PeerLost, UnknownModel, WrongContent
from drlctl.runtime.messages import (
    CHUNK_BYTES,
    Chunk,
    ChunkQuery,
    ManifestFound,
    ManifestQuery,
    NotHere,
    Refused,
)
from drlctl.runtime.messages.artifacts import MAX_ASKED_CHUNKS
from drlctl.runtime.transport.session import Session

REPLY_TIMEOUT_S = 10.0
"""Longest wait for a reply from the controller."""
AGAIN_S = 1.0
"""First wait before the open queries are repeated. It adapts to slow links."""
QUEUE_S = 0.03
"""The delay that a download may add to its link."""
SMALLEST_WINDOW_BYTES = 4096


class DownloadWindow:
    """The number of bytes that may be in flight.

    The window grows until they begin to queue, so a download yields to requests.

    Source: LEDBAT (RFC 6817, section 2.4), with round-trip times, and with steps in proportion to
    the window.
    """

    def __init__(self) -> None:
        self.num_bytes = 4.0 * SMALLEST_WINDOW_BYTES
        self._least_s = math.inf
        """The round-trip time without a queue."""
        self._recent_s: deque[float] = deque(maxlen=2)

    @property
    def chunk_bytes(self) -> int:
        """The size of the next chunk."""
        return min(max(SMALLEST_WINDOW_BYTES, int(self.num_bytes / 8)), CHUNK_BYTES)

    def adapt(self, num_bytes: int, round_trip_s: float, *, was_alone: bool) -> None:
        """Resize the window after a chunk of `num_bytes` has arrived.

        In one round trip, the window at most doubles or halves.

        `was_alone`: no other chunk arrived between this chunk's query and its reply, so it did
        not wait behind the download itself.
        """
        # The route may have become longer.
        self._least_s = round_trip_s if was_alone else min(self._least_s, round_trip_s)
        self._recent_s.append(round_trip_s)
        # `room` is 1 without a queue, 0 if the queue delays chunks by QUEUE_S, and negative if it
        # is longer.
        room = min(max(-0.5, 1 - (min(self._recent_s) - self._least_s) / QUEUE_S), 1)
        self.num_bytes = min(
            max(SMALLEST_WINDOW_BYTES, self.num_bytes + room * num_bytes),
            MAX_ASKED_CHUNKS * CHUNK_BYTES,
        )


def fetch_manifest(session: Session, model: str) -> Manifest:
    """Ask a device for the manifest of a model.

    Raises the errors of `Session.ask`, and UnknownModel for an invalid reply.
    """
    _, tensors = session.ask(
        ManifestQuery(request_id=0, model=model), ManifestFound, REPLY_TIMEOUT_S
    )
    manifest = parse_manifest(
        b"".join(tensor.tobytes() for tensor in tensors),
        f"the manifest of {model!r} from {session.address}",
    )
    if manifest.model != model:
        raise UnknownModel(
            f"expected the manifest of {model!r} from {session.address}, got that of"
            f" {manifest.model!r}"
        )
    return manifest


def fetch_parts(
    session: Session,
    files: Iterable[StoredFile],
    store: ArtifactStore,
    on_progress: Callable[[int, int], None] = lambda *_: None,
) -> None:
    """Bring what is missing of these files onto the disk, with little memory.

    `ensure_file` verifies each, and has the same errors. `on_progress` gets the bytes that are
    there, and the total, of the files that were incomplete. So does the controller.
    """
    by_hash = {file.sha256: file for file in files}
    lacking = [file for file in by_hash.values() if store.count_bytes(file.sha256) < file.num_bytes]
    total_bytes = sum(file.num_bytes for file in lacking)
    before_bytes = 0
    for file in lacking:
        start = store.count_bytes(file.sha256)
        for offset, data in _receive_chunks(session, file, start, before_bytes, total_bytes):
            store.add_part(file.sha256, offset, data)
            on_progress(before_bytes + offset + len(data), total_bytes)
        before_bytes += file.num_bytes


def ensure_file(session: Session | None, file: StoredFile, store: ArtifactStore) -> None:
    """Fetch a file into the store, unless that has it intact. It needs little memory.

    `session`: None to fetch nothing.

    Raises UnknownModel if it is unavailable, PeerLost, WrongContent if its bytes are wrong twice,
    NotStored.
    """

    def receive(source: Session) -> None:
        fetch_parts(source, [file], store)
        try:
            store.keep_parts(file.sha256)
        except WrongContent as exc:
            if not store.verify(file.sha256):  # another node with this store may have finished it
                raise WrongContent(f"{source.address}: {exc}") from exc

    if not store.verify(file.sha256):
        _download(session, file, receive)


def fetch_file(session: Session | None, file: StoredFile, store: ArtifactStore) -> bytes:
    """The verified content of a file. Fetches and raises like `ensure_file`."""
    ensure_file(session, file, store)
    if (data := store.read(file.sha256)) is None:  # another process has evicted it
        raise _make_missing_error(file)
    return data


def fetch_small(session: Session | None, file: StoredFile, store: ArtifactStore) -> bytes:
    """Like `fetch_file`, for a file that is needed only in memory. A full disk is no error here."""
    if not file.num_bytes:
        return b""
    if (data := store.unsaved.get(file.sha256) or store.read(file.sha256)) is None:
        data = store.unsaved[file.sha256] = _download(session, file, partial(_receive, file))
        store.keep_unsaved()
    return data


def _download[T](session: Session | None, file: StoredFile, receive: Callable[[Session], T]) -> T:
    """Download a file with `receive`, and a second time if its bytes are wrong."""
    if session is None:
        raise _make_missing_error(file)
    try:
        return receive(session)
    except WrongContent:
        return receive(session)


def _make_missing_error(file: StoredFile) -> MissingFile:
    return MissingFile(f"file {file.path} (sha256 {file.sha256[:12]}) is missing or corrupt")


def _receive(file: StoredFile, session: Session) -> bytes:
    data = b"".join(chunk for _, chunk in _receive_chunks(session, file, 0))
    if (digest := hashlib.sha256(data).hexdigest()) != file.sha256:
        raise WrongContent(
            f"expected a file with sha256 {file.sha256[:12]} from {session.address}, got one with"
            f" {digest[:12]}"
        )
    return data


def _receive_chunks(
    session: Session, file: StoredFile, offset: int, before_bytes: int = 0, total_bytes: int = 0
) -> Iterator[tuple[int, bytes]]:
    """The chunks from `offset` on, in order and with their offsets.

    After a silence, it asks again from the first missing one. If the file is a part of a download
    of `total_bytes`, `before_bytes` of those come before it.
    """
    window = DownloadWindow()
    # The bytes before `offset` have arrived. Those from there to `next_offset` are asked for, and
    # must fit into the window.
    asked_at_s: dict[int, float] = {}
    next_offset = offset
    wait_s = AGAIN_S
    heard_at_s = time.perf_counter()
    while offset < file.num_bytes:
        if time.perf_counter() - heard_at_s > REPLY_TIMEOUT_S:
            raise PeerLost(
                f"{session.address} did not deliver file {file.sha256[:12]}"
                f" within {REPLY_TIMEOUT_S:g} s"
            )

        while (
            next_offset < file.num_bytes
            and next_offset + window.chunk_bytes <= offset + window.num_bytes
        ):
            done_bytes = before_bytes + min(next_offset + window.chunk_bytes, file.num_bytes)
            session.send(
                ChunkQuery(
                    sha256=file.sha256,
                    offset=next_offset,
                    max_bytes=window.chunk_bytes,
                    done_bytes=done_bytes,
                    total_bytes=total_bytes,
                )
            )
            asked_at_s.setdefault(next_offset, time.perf_counter())
            next_offset += window.chunk_bytes

        match session.receive(wait_s):
            case None:  # silence
                window.num_bytes = SMALLEST_WINDOW_BYTES
                next_offset = offset
                wait_s *= 2
            # Only a chunk with the first missing byte counts. It may begin earlier, because a
            # repeated query can have another size.
            case Chunk(sha256=file.sha256) as chunk, [tensor] if (
                chunk.offset <= offset < chunk.offset + tensor.nbytes
            ):
                if chunk.num_bytes != file.num_bytes:
                    raise WrongContent(
                        f"expected a file of {file.num_bytes} bytes from {session.address}, got one"
                        f" of {chunk.num_bytes}"
                    )
                sent_at_s = asked_at_s.pop(chunk.offset, -math.inf)
                round_trip_s = min(time.perf_counter() - sent_at_s, REPLY_TIMEOUT_S)
                window.adapt(tensor.nbytes, round_trip_s, was_alone=sent_at_s >= heard_at_s)
                heard_at_s = time.perf_counter()
                wait_s = min(AGAIN_S + round_trip_s, REPLY_TIMEOUT_S)
                yield offset, tensor.tobytes()[offset - chunk.offset :]
                offset = chunk.offset + tensor.nbytes
                next_offset = max(next_offset, offset)
            case Refused(message=text), _:
                raise NotAllowed(f"{session.address}: {text}")
            case NotHere(sha256=file.sha256), _:
                raise UnknownModel(
                    f"file {file.sha256[:12]} is missing or damaged on the controller; restore it"
                    " in files/ there"
                )
