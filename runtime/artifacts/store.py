"""A store of the files of releases, by SHA-256.

    <directory>/<sha256>      one file each; its modification time is that of its last use
    <directory>/.<sha256>     the beginning of a file whose download has not ended

Engines add optimised networks under names of the same form (runtime/inference/shared_weights.py),
which are evicted like other files.

The directory is the whole state. Several nodes of a host may share it, and a file that another
process evicts counts as missing. Files are written atomically, and verified when they are read as a
whole.
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import threading
import time
from collections.abc import Callable, Collection, Hashable, Iterator
from contextlib import suppress
from pathlib import Path

from drlctl.runtime.artifacts.manifest import Manifest, StoredFile
from drlctl.runtime.errors import MissingFile, NotStored, WrongContent
from drlctl.runtime.storage.files import rename_durably, write_atomically

log = logging.getLogger(__name__)

_NAME = re.compile(r"\.?[0-9a-f]{64}")
LEFT_BEHIND_S = 86400.0
"""Temporary files older than this are left over from interrupted writes and downloads."""


class ArtifactStore:
    """Verified files. Thread-safe. `max_bytes` limits their total size."""

    def __init__(
        self, directory: Path, max_bytes: int, clock_ns: Callable[[], int] = time.time_ns
    ) -> None:
        self.directory = directory
        self._max_bytes = max_bytes
        self._clock_ns = clock_ns
        self._held: dict[Hashable, frozenset[str]] = {}
        self.unsaved: dict[str, bytes] = {}
        """Hash -> a small file that fetch.py has downloaded, and that waits for room on the disk.
        """
        self._lock = threading.Lock()
        _remove_temporary_files(directory, clock_ns())

    # ------------------------------------------------------------ reading

    def read(self, sha256: str) -> bytes | None:
        """The whole file, verified; None if it is missing.

        A corrupt file is removed and counts as missing.
        """
        path = self.directory / sha256
        try:
            data = path.read_bytes()
        except OSError:
            return None
        if hashlib.sha256(data).hexdigest() != sha256:
            _remove(path)
            return None
        self._touch(path)
        return data

    def verify(self, sha256: str) -> bool:
        """Whether `read` would return the file. It needs little memory."""
        path = self.directory / sha256
        try:
            digest = _hash_file(path)
        except OSError:
            return False
        if digest != sha256:
            _remove(path)
            return False
        self._touch(path)
        return True

    def read_part(self, sha256: str, offset: int, num_bytes: int) -> tuple[bytes, int] | None:
        """At most `num_bytes` bytes from `offset` on, and the size of the whole file.

        The result is None if it is missing.
        Only the first part verifies the file, because receivers verify it after the last part.
        """
        if offset == 0 and not self.verify(sha256):
            return None

        try:
            with (self.directory / sha256).open("rb") as file:
                file.seek(offset)
                return file.read(num_bytes), file.seek(0, os.SEEK_END)
        except OSError:
            return None

    # ------------------------------------------------------------ keeping

    def keep(self, sha256: str, data: bytes) -> None:
        """Verify and store a file. Evicts the least recently used files that are not held.

        Raises WrongContent if the data do not match the hash, NotStored if the disk or this store
        has no space for them. Nothing is written then.
        """
        digest = hashlib.sha256(data).hexdigest()
        if digest != sha256:
            raise WrongContent(
                f"expected a file with sha256 {sha256[:12]}, got {len(data)} bytes with"
                f" {digest[:12]}"
            )

        path = self.directory / sha256
        with self._lock:
            try:
                self._make_room(sha256, len(data))
                write_atomically(path, data)
            except OSError as exc:
                raise NotStored(
                    f"cannot store a file of {len(data)} bytes in {self.directory}: {exc.strerror}"
                ) from exc
        self._touch(path)

    def keep_unsaved(self) -> None:
        """Store the files in `unsaved` for which there is room now."""
        for sha256, data in list(self.unsaved.items()):
            with suppress(NotStored):
                self.keep(sha256, data)
                del self.unsaved[sha256]

    def count_bytes(self, sha256: str) -> int:
        """The size of a file, or else of its beginning. It is not verified."""
        for name in (sha256, f".{sha256}"):
            with suppress(OSError):
                return (self.directory / name).stat().st_size
        return 0

    def add_part(self, sha256: str, offset: int, data: bytes) -> None:
        """Store a part of a file, so that its download can go on after a break.

        Raises NotStored, and then frees all parts.
        """
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            with os.fdopen(
                os.open(self.directory / f".{sha256}", os.O_WRONLY | os.O_CREAT, 0o600), "wb"
            ) as file:
                file.seek(offset)
                file.write(data)
        except OSError as exc:
            self.drop_parts(sha256)
            raise NotStored(
                f"cannot store file {sha256[:12]} in {self.directory}: {exc.strerror}"
            ) from exc

    def keep_parts(self, sha256: str) -> None:
        """Verify what `add_part` has stored of a file, and make it that file.

        Evicts and raises like `keep`. No parts remain.
        """
        parts = self.directory / f".{sha256}"
        path = self.directory / sha256
        try:
            # An empty file has no parts, and another node may have taken them.
            self.add_part(sha256, 0, b"")
            if (digest := _hash_file(parts)) != sha256:
                raise WrongContent(
                    f"expected a file with sha256 {sha256[:12]}, got one with {digest[:12]}"
                )
            with self._lock:
                self._make_room(sha256, parts.stat().st_size)
                rename_durably(parts, path)
        except OSError as exc:
            raise NotStored(
                f"cannot store file {sha256[:12]} in {self.directory}: {exc.strerror}"
            ) from exc
        finally:
            self.drop_parts(sha256)
        self._touch(path)

    def drop_parts(self, sha256: str) -> None:
        """Remove what `add_part` has stored of a file."""
        _remove(self.directory / f".{sha256}")

    def hold(self, holder: Hashable, hashes: Collection[str]) -> None:
        """Protect these files from eviction until `holder` holds others.

        The files need not exist yet.
        """
        with self._lock:
            self._held[holder] = frozenset(hashes)

    def evict_all(self) -> bool:
        """Evict every file that is not held, to make room on a full disk.

        Returns whether there was one.
        """
        with self._lock:
            held = frozenset[str]().union(*self._held.values())
            victims = [
                path for _, _, path in self._list_kept() if path.name.lstrip(".") not in held
            ]
            for path in victims:
                _remove(path)
        return bool(victims)

    # ------------------------------------------------------------ details

    def _make_room(self, sha256: str, num_bytes: int) -> None:
        """Evict files until the new one fits.

        Raises NotStored, without evicting any, if that is impossible.
        """
        kept = [entry for entry in self._list_kept() if entry[2].name.lstrip(".") != sha256]
        held = frozenset[str]().union(*self._held.values())
        excess = sum(size for _, size, _ in kept) + num_bytes - self._max_bytes
        victims = []
        for _, size, path in sorted(kept):
            if excess <= 0:
                break
            if path.name.lstrip(".") not in held:
                victims.append(path)
                excess -= size

        if excess > 0:
            raise NotStored(
                f"no space for {num_bytes} bytes in the store {self.directory}, which is limited to"
                f" {self._max_bytes} bytes and in use: set a larger store_bytes"
            )

        for path in victims:
            path.unlink(missing_ok=True)

    def _list_kept(self) -> Iterator[tuple[int, int, Path]]:
        """(last use in ns, bytes, path) of each file, and of each beginning of one."""
        for path in self.directory.iterdir() if os.path.isdir(self.directory) else ():
            if _NAME.fullmatch(path.name):
                try:
                    status = path.stat()
                except FileNotFoundError:
                    continue  # another process evicted it
                yield status.st_mtime_ns, status.st_size, path

    def _touch(self, path: Path) -> None:
        at_ns = self._clock_ns()
        # Another process evicted or owns it; it then only seems to be used less recently.
        with suppress(OSError):
            os.utime(path, ns=(at_ns, at_ns))


class StoredModel:
    """A model whose files are in a store, as the source of an Engine."""

    def __init__(self, manifest: Manifest, store: ArtifactStore) -> None:
        self.manifest = manifest
        self.store = store

    def read(self, file: StoredFile) -> bytes:
        """The verified content of a file. Raises MissingFile."""
        data = self.store.read(file.sha256)
        if data is None:
            what = f"file {file.path} of {self.manifest.model} (sha256 {file.sha256[:12]})"
            raise MissingFile(f"{what} is missing or corrupt")
        return data


def list_stored_files(manifest: Manifest) -> list[StoredFile]:
    """All files that a manifest names."""
    return [
        file
        for info in manifest.variants.values()
        for file in (*info.segments.values(), info.weights)
        if file is not None
    ]


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _remove(path: Path) -> None:
    try:
        path.unlink(missing_ok=True)
    except OSError as exc:  # it belongs to another user, and is verified at every reading
        log.warning("cannot remove %s: %s", path, exc)


def _remove_temporary_files(directory: Path, now_ns: int) -> None:
    """Remove temporary files of interrupted writes."""
    for path in directory.glob(".*") if os.path.isdir(directory) else ():
        try:
            if now_ns - path.stat().st_mtime_ns > LEFT_BEHIND_S * 1e9:
                path.unlink()
        except OSError as exc:  # another process removed or owns it
            log.debug("cannot remove the temporary file %s: %s", path, exc)
