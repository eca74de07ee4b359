"""The files in which each running `drlctl cameras` leaves its report for `drlctl status`.

They are not in the folder of a site, which may come and go while the cameras run. A report counts
only while its process holds the lock beside it.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec

from drlctl.frontends.cameras.reports import CamerasStates
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.storage.files import get_log_dir, hold_lock, write_json

log = logging.getLogger(__name__)


def get_reports_dir() -> Path:
    """The folder of this user's reports."""
    return get_log_dir().with_name("cameras")


@contextmanager
def keep_report_file(config_path: Path) -> Iterator[Callable[[CamerasStates], None]]:
    """A function that replaces the report of this configuration. The block's end deletes it.

    Raises InvalidConfig if another process runs the configuration. A bad disk stops no camera.
    """
    name = hashlib.sha256(os.fsencode(config_path.resolve())).hexdigest()[:16]
    file = get_reports_dir() / f"{name}.json"
    lock = file.with_suffix(".lock")

    def write(report: CamerasStates) -> None:
        try:
            write_json(file, report)
        except OSError as exc:
            log.warning("`drlctl status` cannot show the cameras: %s", exc)

    with ExitStack() as stack:
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            stack.enter_context(hold_lock(lock, wait=False))
        except BlockingIOError:
            raise InvalidConfig(
                f"another process already reads the cameras of {config_path}, perhaps as a service;"
                " `drlctl status` shows it"
            ) from None
        except OSError as exc:
            log.warning("`drlctl status` cannot show the cameras: %s", exc)

        try:
            yield write
        finally:
            with suppress(OSError):
                file.unlink()
                lock.unlink()


def read_running_reports() -> list[CamerasStates]:
    """The reports of this user's processes, without their counts, which would be out of date."""
    reports = []
    for file in sorted(get_reports_dir().glob("*.json")):
        with suppress(OSError, msgspec.DecodeError):  # its process has just ended, or is newer
            if _is_locked(file.with_suffix(".lock")):
                reports.append(msgspec.json.decode(file.read_bytes(), type=CamerasStates))
    return reports


def _is_locked(lock: Path) -> bool:
    try:
        with hold_lock(lock, wait=False):
            return False
    except BlockingIOError:
        return True
