"""The files that drlctl makes in the folder of a site or a machine.

Users may keep files of their own there, also in subfolders such as `models/`. So a file counts as
drlctl's only by its whole path, and an unknown one is never deleted.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from drlctl.runtime.errors import InvalidConfig

_HASH = "[0-9a-f]{64}"
_COPIES = r"\.(json|spare)"
_STATE = rf"(members|machine){_COPIES}|first-boot\.json"
"""The files by which commands recognise the folder."""
_OWN_FILE = re.compile(
    rf"""(node/)? (
        {_STATE}
      | (init|ledger){_COPIES} | description\.toml | pid | quarantine-[0-9a-f]+
      | (joining/)? keys/ (own\.key | allowed\.json | (http|metrics)\.(token|crt|pem) | \.lock)
      | (releases/)? \.(members\.|joining\.)?lock
      | releases/ ([0-9]+|order|rollout){_COPIES}
      | files/ (\.?{_HASH} | (device|edge|cloud)-[0-9a-f]+\.(json|spare|limits))
      | models/{_HASH}/.+
      | measured/requests/[^/]+/[^/]+\.(jsonl|old)
      | jobs/.+/ (
            (rounds|releases|last)\.json
          | ([0-9]+\.)? (state|trained|local|compressor|optimiser|base)\.safetensors
          | [^/]+\.(half|examples)\.safetensors
        )
      | cache/ (datasets/[^/]+-[0-9a-f]{{16}}\.npz | measurements/[0-9a-f]+\.msgpack)
      | cache/tensorrt/{_HASH}/.+
      | up/ (pid | site/.+)
    )""",
    re.VERBOSE | re.DOTALL,
)
_OWN_FOLDER = re.compile(
    r"(node/)?(node|joining|keys|releases|files|models|measured|jobs|cache|up)(/.+)?", re.DOTALL
)
_TEMPORARY = re.compile(r"(^|/)\.([^/]+)\.[a-z0-9_]{8}$")
"""The name under which `write_atomically` writes a file, which a killed process leaves behind."""


def delete_own_files(folder: Path) -> None:
    """Delete drlctl's files in a folder, and the folders that are empty then. Raises OSError.

    It follows no link inside the folder.
    """
    root = folder.resolve()
    own = filter(_is_own, _list_files(root))
    # The state goes last, so that an interrupted command can be repeated.
    for name in sorted(own, key=lambda name: re.fullmatch(_STATE, name) is not None):
        (root / name).unlink(missing_ok=True)

    for parent, _, _ in os.walk(root, topdown=False):
        name = Path(parent).relative_to(root).as_posix()
        if name == "." or _OWN_FOLDER.fullmatch(name):
            with contextlib.suppress(OSError):  # it has other files, or is a mount point
                os.rmdir(parent)
    if folder.is_symlink() and not root.exists():
        folder.unlink()


def has_foreign_files(folder: Path) -> bool:
    """Whether a folder has a file that drlctl has not made."""
    return not all(map(_is_own, _list_files(folder)))


def check_no_clash(folder: Path) -> None:
    """Raise InvalidConfig if a new site would overwrite one of the user's files in this folder."""
    for pattern in ("pid", "init.*", "ledger.*", "description.toml", "releases/*"):
        for path in folder.glob(pattern):
            if _is_own(path.relative_to(folder).as_posix()) and not path.name.startswith("."):
                raise InvalidConfig(
                    f"{path} exists, and a new site would overwrite it; move it away, or name"
                    " another folder with --site"
                )


def _list_files(folder: Path) -> Iterator[str]:
    for parent, _, names in os.walk(folder):
        yield from (Path(parent, name).relative_to(folder).as_posix() for name in names)


def _is_own(name: str) -> bool:
    return any(map(_OWN_FILE.fullmatch, (name, _TEMPORARY.sub(r"\1\2", name))))
