"""The folder of a site, which is the whole state of its controller.

keys/           the controller's keyring
members.json    machines and tokens
releases/       signed releases, and the state of the rollout
files/          model files and bundles, by their hashes
models/         the folder of each released model, with its examples
measured/       speeds, links and load, as the nodes have reported them
jobs/           the rounds of each model's last training job
node/           the node beside the controller, as the folder of any other machine
up/site/        the site of `drlctl up` while that runs, with further nodes in node-NAME/

Commands on the controller's host write into it, and a running controller notices that.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.files import locked, models_dir

NODE_NAME = "node"
RELEASES_NAME = "releases"


def lasting_site_dir() -> Path:
    """The default folder of `drlctl init` and `serve`: $DRLCTL_SITE, else `site` beside the folder of the user's models."""
    return Path(os.environ.get("DRLCTL_SITE") or models_dir().with_name("site"))


def temporary_site_dir() -> Path:
    """The folder of the site of `drlctl up`, which occupies the folder above it."""
    return lasting_site_dir() / "up" / "site"


def site_dir() -> Path:
    """The site that other commands mean: the lasting one, unless only that of `drlctl up` runs."""
    if is_occupied(temporary_site_dir().parent) and not is_served(lasting_site_dir()):
        return temporary_site_dir()
    return lasting_site_dir()


def measured_dir(site: Path) -> Path:
    """The folder of a site's recorded requests (drlctl/controller/recorder.py)."""
    return site / "measured"


@contextlib.contextmanager
def occupy(folder: Path, refusal: str) -> Iterator[None]:
    """Be the one process that runs in a folder, until the block or the process ends.  Raises InvalidConfig with `refusal` if another is.

    `is_occupied` tries a second lock, so that a look at the folder cannot make a start fail.
    """
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(locked(folder / ".running.lock", wait=False))
        except BlockingIOError:
            raise InvalidConfig(refusal) from None
        stack.enter_context(locked(folder / ".alive.lock"))
        yield


def is_occupied(folder: Path) -> bool:
    """Whether a process occupies the folder now."""
    try:
        with (folder / ".alive.lock").open("rb") as lock:
            import fcntl  # Windows has neither that module nor this file

            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as exc:
        return isinstance(exc, BlockingIOError)
    return False


def is_served(site: Path) -> bool:
    """Whether the controller of a site runs."""
    return is_occupied(site / RELEASES_NAME)
