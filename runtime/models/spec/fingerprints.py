"""The hash of a data set's files."""

from __future__ import annotations

import hashlib
from pathlib import Path

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.storage.files import list_visible


def hash_data(source: Path) -> str:
    """SHA-256 over the names and contents of all files below a folder, or over one file.

    Hidden ones, such as git's, do not count.

    Raises InvalidDataset if they cannot be read.
    """
    digest = hashlib.sha256()
    try:
        for path in (
            filter(Path.is_file, list_visible(source, "**/*")) if source.is_dir() else [source]
        ):
            with path.open("rb") as file:
                content = hashlib.file_digest(file, "sha256").digest()
            digest.update(path.relative_to(source).as_posix().encode() + b"\0" + content)
    except OSError as exc:
        raise InvalidDataset(f"cannot read {exc.filename}: {exc.strerror}") from exc
    return digest.hexdigest()
