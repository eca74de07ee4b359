"""Atomic writes, typed JSON files, locks, and the folders for drlctl's own files.

Some file systems, such as those of memory sticks and network shares, have no permissions, no locks,
or no fsync for folders. Files are written there without these.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePath
from typing import BinaryIO, Literal

import msgspec

from drlctl.runtime.errors import DrlctlError, InvalidConfig, InvalidInput
from drlctl.runtime.storage.newer_data import check_format
from drlctl.runtime.storage.text import report_skipped

_NOT_SUPPORTED = frozenset(
    {
        errno.EACCES,
        errno.EBADF,
        errno.EINVAL,
        errno.ENOLCK,
        errno.ENOSYS,
        errno.ENOTSUP,
        errno.EPERM,
    }
)
"""Errors of file systems for operations that they do not support."""
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
SYSTEM_FOLDERS = frozenset(
    {
        *("__MACOSX", "$RECYCLE.BIN", "System Volume Information", "lost+found"),
        *("@eaDir", "#recycle", "#snapshot"),  # Synology
        *("@Recycle", "@Recently-Snapshot", "@__thumb"),  # QNAP
    }
)
"""Folders in which operating systems and NAS keep thumbnails and deleted files."""


def write_atomically(path: Path, data: bytes) -> None:
    """Write a file that only its owner can read.

    It is written through a temporary file, fsync and rename, so that readers see either the old or
    the new content.

    Raises OSError (disk full, permissions); the old file is then intact and the temporary one
    removed.
    """
    with replace_atomically(path) as temporary:
        temporary.write_bytes(data)


@contextlib.contextmanager
def replace_atomically(path: Path) -> Iterator[Path]:
    """Like `write_atomically`, for a writer that takes a path. The block gets the temporary one."""
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    os.close(descriptor)
    temporary = Path(name)
    try:
        yield temporary
        rename_durably(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def rename_durably(temporary: Path, path: Path) -> None:
    """The last step of `write_atomically`, for a finished file beside `path`. Raises OSError."""
    with _ignore_unsupported():
        temporary.chmod(0o600)  # the writer may have put a file of its own there
    with temporary.open("r+b") as file, _ignore_unsupported():
        os.fsync(file.fileno())
    os.replace(temporary, path)
    _sync(path.parent)


def open_regular(path: Path, mode: Literal["rb", "ab"]) -> BinaryIO:
    """Open a file in a folder that others can write to.

    Raises OSError for a pipe or a device, and for a link that would be written.
    """
    # Windows has neither.
    more = getattr(os, "O_NONBLOCK", 0) | (getattr(os, "O_NOFOLLOW", 0) if mode == "ab" else 0)
    # The caller closes it.
    file = open(path, mode, opener=lambda name, flags: os.open(name, flags | more, 0o640))  # noqa: SIM115
    if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
        file.close()
        raise OSError(errno.EINVAL, "not a regular file", str(path))
    return file


def resolve_below(folder: Path, name: str) -> Path | None:
    """The path of a file or folder that `name` means inside `folder`, which need not exist.

    None for a name that leads out of the folder: an absolute one, one with `..`, or one through a
    symbolic link.
    """
    relative = PurePath(name)
    if relative.is_absolute() or ".." in relative.parts:
        return None
    try:
        root = folder.resolve()
        path = Path(os.path.realpath(root / relative, strict=os.path.ALLOW_MISSING))
    except OSError, ValueError:  # circular links, a null byte
        return None
    return path if root in path.parents else None


def list_visible(folder: Path, pattern: str = "*") -> list[Path]:
    """The sorted paths in a folder of data that match a pattern, which may begin with "**/".

    Empty if the folder does not exist. Links are followed, unless they lead back up.

    Hidden files and folders are left out, such as `.ipynb_checkpoints` and `._0.png`, and so are
    SYSTEM_FOLDERS.
    """
    own_pattern = pattern.removeprefix("**/")
    found = [path for path in folder.glob(own_pattern) if _is_visible(path)]
    if own_pattern != pattern:
        for inner in list_visible(folder, "*/"):
            found += list_visible(inner, pattern)
    return sorted(found)


def _is_visible(path: Path) -> bool:
    if path.name.startswith(".") or path.name in SYSTEM_FOLDERS:
        return False
    if not path.is_symlink():
        return True

    if not path.exists():
        report_skipped(f"{path.absolute()}, which is a link to nothing")
        return False
    target = path.resolve()
    above = path.absolute().parents
    return not any(each.resolve().is_relative_to(target) for each in above)


def replace_directory(path: Path, files: Mapping[str, bytes]) -> None:
    """Replace a folder by one with exactly these files, in a single rename.

    On file systems that cannot exchange two folders, the old one is moved aside first, and moved
    back if the second step fails.
    Raises OSError; the old folder is then intact.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    staging = Path(tempfile.mkdtemp(dir=path.parent, prefix=f".{path.name}."))
    try:
        for name, data in files.items():
            write_atomically(staging / name, data)
        if not path.exists():
            os.rename(staging, path)
        elif not _exchange(staging, path):
            _swap_in_two_steps(staging, path)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    _sync(path.parent)


@contextlib.contextmanager
def hold_lock(path: Path, *, wait: bool = True) -> Iterator[None]:
    """Hold the lock file `path`, which is created if needed.

    The system releases the lock when this process ends.

    Raises BlockingIOError if another process has the lock and `wait` is false; OSError if the file
    cannot be opened.
    """
    import filelock  # few commands need it, and it imports asyncio

    with contextlib.ExitStack() as stack:
        with _ignore_unsupported():
            try:
                stack.enter_context(filelock.FileLock(path, mode=0o600, blocking=wait))
            except filelock.Timeout:
                raise BlockingIOError(
                    errno.EAGAIN, "another process has the lock", str(path)
                ) from None
            except OSError as exc:
                # On such a disk, the block can still read.
                if exc.errno not in (errno.EROFS, errno.ENOSPC, errno.EDQUOT, errno.EIO):
                    raise
        yield


def read_file_state(path: Path) -> object:
    """A value that changes when the file is written, replaced or removed."""
    try:
        status = path.stat()
    except OSError as exc:
        return exc.errno
    return status.st_mtime_ns, status.st_ino, status.st_size


def encode_json(value: object) -> bytes:
    """Indented JSON of structs, mappings, sequences and scalars."""
    return msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n"


def write_json(path: Path, value: object) -> None:
    """Write indented JSON atomically. Raises OSError."""
    write_atomically(path, encode_json(value))


def read_json[T](
    path: Path, kind: type[T], what: str, *, error: type[DrlctlError] = InvalidInput, fix: str = ""
) -> T:
    """Read a JSON file as `kind`. `what` names the content in error messages, such as "a profile".

    Raises `error` if the file is missing, corrupt or of another kind; `fix` is the advice in its
    message.
    """
    advice = f"; {fix}" if fix else ""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except OSError as exc:
        raise error(f"cannot read {what} from {path}: {exc.strerror}{advice}") from exc
    except (msgspec.MsgspecError, ValueError, RecursionError) as exc:
        raise error(f"{path} is not {what}: {exc}{advice}") from exc


def get_spare_path(path: Path) -> Path:
    """The path of a file's spare copy. Files that a machine needs for its start have one."""
    return path.with_suffix(".spare")


def write_if_changed(path: Path, data: bytes) -> None:
    """Write a file atomically, unless it has this content. Raises OSError."""
    with contextlib.suppress(OSError):
        if path.read_bytes() == data:
            return
    write_atomically(path, data)


def copy_files(source: Path, target: Path) -> None:
    """Copy the files below a folder, each with `write_if_changed`. Raises OSError."""
    for path in source.rglob("*"):
        if path.is_file():
            write_if_changed(target / path.relative_to(source), path.read_bytes())


def write_with_spare(path: Path, data: bytes) -> None:
    """Write a file and its second copy. Raises OSError."""
    write_if_changed(path, data)
    write_if_changed(get_spare_path(path), data)


def read_with_spare[T](
    path: Path, kind: type[T], what: str, error: type[DrlctlError], fix: str
) -> T | None:
    """Like `read_json`, but from the second copy if the first is damaged.

    None if both are missing.
    """
    copies = [each for each in (path, get_spare_path(path)) if os.path.exists(each)]
    for each in copies:
        with contextlib.suppress(error):
            return read_json(each, kind, what, error=error)
    if copies:  # all are damaged, so this raises the error of the first
        return read_json(copies[0], kind, what, error=error, fix=fix)
    return None


def check_format_with_spare(path: Path, supported: int) -> None:
    """Raise NewerFormat if a file or its second copy has a later format than `supported`."""
    for each in (path, get_spare_path(path)):
        with contextlib.suppress(OSError):
            check_format(each.read_bytes(), supported, each)


def get_cache_dir() -> Path:
    """The folder of files that can be made again.

    It is $DRLCTL_CACHE, or else $XDG_CACHE_HOME/drlctl, or else ~/.cache/drlctl.
    """
    return Path(
        os.environ.get("DRLCTL_CACHE")
        or get_user_dir("XDG_CACHE_HOME", "~/.cache")
        or make_private_temporary_dir() / "cache"
    )


def get_machine_dir() -> Path:
    """The folder of a machine or person that has joined a site.

    It is $DRLCTL_MACHINE, or else `machine` in `get_data_dir`.
    """
    return Path(
        os.environ.get("DRLCTL_MACHINE")
        or find_unmoved_dir("machine")
        or get_data_dir() / "machine"
    )


def get_models_dir(cache: Path | None = None) -> Path:
    """The folder of the user's own models.

    It is $DRLCTL_MODELS, or else `models` in `get_data_dir`. With `cache`, it is `models` there.
    """
    if cache is not None:
        return cache / "models"
    return Path(os.environ.get("DRLCTL_MODELS") or get_data_dir() / "models")


def get_data_dir() -> Path:
    """The folder that has the user's models, site and machine by default.

    It is $XDG_DATA_HOME/drlctl, or else ~/.local/share/drlctl. But it is the cache if $DRLCTL_CACHE
    is set, and for users without a home folder.
    """
    if os.environ.get("DRLCTL_CACHE"):
        return get_cache_dir()
    return get_user_dir("XDG_DATA_HOME", "~/.local/share") or get_cache_dir()


def find_unmoved_dir(name: str) -> Path | None:
    """The user's `site` or `machine` beside $DRLCTL_MODELS, where version 0.4.0 has stored them.

    None if there is none, or once it is in `get_data_dir` (drlctl/operate/relocation.py).
    """
    models = os.environ.get("DRLCTL_MODELS")
    if not models:
        return None

    folder = Path(models).parent / name
    has_state = any(os.path.exists(folder / mark) for mark in ("keys/own.key", "first-boot.json"))
    if not has_state or get_user_id() not in (None, folder.stat().st_uid):
        return None
    if folder.resolve() == (get_data_dir() / name).resolve():
        return None
    return folder


def get_log_dir() -> Path:
    """The folder of logs: $XDG_STATE_HOME/drlctl/logs, else ~/.local/state/drlctl/logs."""
    state_dir = get_user_dir("XDG_STATE_HOME", "~/.local/state") or make_private_temporary_dir()
    return state_dir / "logs"


def get_user_dir(variable: str, default: str) -> Path | None:
    """The folder `drlctl` in the folder that an XDG variable names, else in `default`.

    The rule is the same on every system.

    None for users without a home folder, such as the user ids that clusters assign to containers.
    """
    bases = (os.environ.get(variable, ""), os.path.expanduser(default))
    return next((Path(base) / "drlctl" for base in bases if os.path.isabs(base)), None)


def get_user_id() -> int | None:
    """The number of this process's user.

    The result is None on Windows, where files have no such owner and no permission bits.
    """
    if hasattr(os, "getuid"):
        return os.getuid()
    return None


def make_private_temporary_dir() -> Path:
    """Make a folder for temporary files that only this user can write to.

    All of the user's processes get the same folder. Raises InvalidConfig if it belongs to another
    user, and OSError if there is no folder for temporary files.
    """
    user = get_user_id()
    # TEMP is private on Windows.
    path = Path(tempfile.gettempdir()) / ("drlctl" if user is None else f"drlctl-{user}")
    path.mkdir(mode=0o700, exist_ok=True)
    if path.is_symlink() or user not in (None, path.stat().st_uid):
        raise InvalidConfig(
            f"{path} belongs to another user: remove it, or set TMPDIR to a folder of your own"
        )
    return path


# ----------------------------------------------------------------


@contextlib.contextmanager
def _ignore_unsupported() -> Iterator[None]:
    """Ignore errors about operations that the file system does not support."""
    try:
        yield
    except OSError as exc:
        if exc.errno not in _NOT_SUPPORTED:
            raise


def _sync(directory: Path) -> None:
    """Flush a folder to the disk, so that its new names survive a power failure."""
    with _ignore_unsupported():
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def _exchange(first: Path, second: Path) -> bool:
    """Exchange two folders in one system call, renameat2(2).

    The result is False if the kernel or the file system does not support it.
    """
    if sys.platform == "linux":
        renameat2 = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)
    else:
        renameat2 = None
    if renameat2 is None:
        return False
    if (
        renameat2(_AT_FDCWD, os.fsencode(first), _AT_FDCWD, os.fsencode(second), _RENAME_EXCHANGE)
        == 0
    ):
        return True

    code = ctypes.get_errno()
    if code in _NOT_SUPPORTED:
        return False
    raise OSError(code, os.strerror(code), str(second))


def _swap_in_two_steps(staging: Path, path: Path) -> None:
    aside = Path(tempfile.mkdtemp(dir=path.parent, prefix=f".{path.name}.old."))
    try:
        os.rename(path, aside / path.name)
        os.rename(staging, path)
    finally:
        if not path.exists():
            os.rename(aside / path.name, path)
        shutil.rmtree(aside, ignore_errors=True)
