"""The folder of a site, which is the whole state of its controller.

keys/           the controller's keyring
members.json    machines and tokens
init.json       the arguments that `drlctl init` has already applied
releases/       signed releases, and the state of the rollout
files/          model files and bundles, by their hashes
models/         the folder of each released model, with its examples
measured/       speeds, links and load, as the nodes have reported them
jobs/           the rounds of each model's last training job
node/           the node beside the controller, as the folder of any other machine
pid             the process id of `drlctl init` while that runs in the foreground
up/site/        the site of `drlctl up` while that runs, with further nodes in node-NAME/

A file NAME.spare is a second copy of NAME.json. Commands on the controller's host write into the
site's folder, and a running controller notices their changes. inventory.py must know each file.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.storage.files import find_unmoved_dir, get_data_dir

NODE_NAME = "node"
RELEASES_NAME = "releases"
UP_NAME = "up"
LEAST_FREE_BYTES = 16 << 20


def get_lasting_site_dir() -> Path:
    """The default folder of `drlctl init`.

    It is $DRLCTL_SITE, or else `site` in `get_data_dir`.
    """
    return Path(
        os.environ.get("DRLCTL_SITE") or find_unmoved_dir("site") or get_data_dir() / "site"
    )


def get_temporary_site_dir() -> Path:
    """The folder of the site of `drlctl up`, which occupies the folder above it."""
    return get_lasting_site_dir() / UP_NAME / "site"


def find_site_dir() -> Path:
    """The site that commands use by default.

    It is the lasting one, unless only the temporary site of `drlctl up` is running.
    """
    if is_occupied(get_temporary_site_dir().parent) and not is_served(get_lasting_site_dir()):
        return get_temporary_site_dir()
    return get_lasting_site_dir()


def get_measured_dir(site: Path) -> Path:
    """The folder of a site's recorded requests (drlctl/controller/recorder.py)."""
    return site / "measured"


@contextlib.contextmanager
def occupy(folder: Path, refusal: str) -> Iterator[None]:
    """Lock a folder for this process, until the block or the process ends.

    Raises InvalidConfig with `refusal` if another has the lock.

    The lock is on the folder itself, so it needs no writable disk.
    """
    import fcntl

    folder.mkdir(parents=True, exist_ok=True)
    while not is_occupied(folder):
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(_lock_folder(folder, fcntl.LOCK_EX))
            except BlockingIOError:  # another process may only be looking
                time.sleep(0.01)
                continue
            yield
            return
    raise InvalidConfig(refusal)


def is_occupied(folder: Path) -> bool:
    """Whether a process occupies the folder now."""
    try:
        import fcntl

        with _lock_folder(folder, fcntl.LOCK_SH):
            return False
    except (OSError, ImportError) as exc:  # Windows runs no nodes
        return isinstance(exc, BlockingIOError)


@contextlib.contextmanager
def _lock_folder(folder: Path, kind: int) -> Iterator[None]:
    import fcntl

    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)


def describe_disk(folder: Path, error: str) -> str:
    """A sentence about the fault of a folder's disk; empty if it has none.

    `error`: the error of the last attempt to write.
    """
    with contextlib.suppress(OSError):
        if not os.access(folder, os.W_OK):
            error = "it is read-only or missing"
        elif shutil.disk_usage(folder).free < LEAST_FREE_BYTES:
            error = "the disk is full"
    return error and (
        f"cannot save changes in {folder}, and loses them at its next start: {error}; make"
        " room, or replace the disk"
    )


def is_served(site: Path) -> bool:
    """Whether the controller of a site runs."""
    return is_occupied(site / RELEASES_NAME)
