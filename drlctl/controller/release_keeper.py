"""Brings new releases from the disk to the supervisor, and its state back to the disk, so that a rollout survives a restart.

An order is the operator's instruction to bring a release into use.  Commands write it into the site's folder, each with a higher id.
The supervisor is the part of the controller that rolls a release out.  It gets each one as a Proposal: loaded, with its mode of rollout.
The controller calls `check` to find and load a new order's release, `take_loaded` to pass it on, and `save` to keep the progress.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from drlctl.controller.release_source import Proposal, ReleaseSource
from drlctl.controller.supervisor import Supervisor
from drlctl.runtime.errors import DrlctlError, InvalidRelease
from drlctl.runtime.host.job_thread import JobThread

log = logging.getLogger(__name__)


class _Job(NamedTuple):
    load: Callable[[], Proposal]
    name: str
    """The release's name in messages."""
    order_id: int = 0
    """0 for the candidate that was under way before a restart."""


class ReleaseKeeper:
    """Loads ordered releases in a thread, which calls `wake` when `take_loaded` is due.  One other thread calls the methods."""

    def __init__(self, source: ReleaseSource, supervisor: Supervisor, wake: Callable[[], None]) -> None:
        self._source = source
        self._supervisor = supervisor
        self._thread = JobThread("releases", _load, wake)
        self._seen_id = self._taken_id = source.state.order_id
        """The ids of the last order that was read, and of the last one that was passed to the supervisor."""
        self._error = ""
        supervisor.restore(source.state)
        supervisor.limits = source.read_limits()
        if number := source.state.view.candidate:
            self._offer(*_load(_Job(source.load_resumed, f"release {number}")))

    def close(self) -> None:
        """Save the state, and stop the thread."""
        self._thread.close()
        self.save()

    def check(self) -> None:
        """Look for a new order."""
        try:
            order = self._source.folder.read_last_order()
        except InvalidRelease as exc:
            self._warn(str(exc))
            return
        if order.id > self._seen_id:
            self._seen_id = order.id
            self._supervisor.limits = self._source.read_limits()
            self._thread.submit(_Job(partial(self._source.ordered, order.number, order.mode), f"release {order.number}", order.id))

    def take_loaded(self) -> None:
        """Give the supervisor the releases that are loaded."""
        while self._thread.done:
            self._offer(*self._thread.done.popleft())

    def save(self) -> None:
        """Write the supervisor's state if it has changed.  On a full disk the rollout goes on, and a restart repeats a part of it."""
        try:
            self._source.folder.save(self._supervisor.state(self._taken_id))
        except OSError as exc:
            self._warn(f"the state of the rollout is not saved in {self._source.folder.path}: {exc.strerror}")

    def _offer(self, job: _Job, proposal: Proposal | DrlctlError) -> None:
        self._taken_id = job.order_id or self._taken_id
        try:
            if isinstance(proposal, DrlctlError):
                raise proposal
            self._supervisor.offer(*proposal)
        except DrlctlError as exc:
            self._supervisor.refuse(job.name, str(exc), is_ordered=bool(job.order_id))

    def _warn(self, error: str) -> None:
        if error != self._error:
            self._error = error
            log.warning("%s", error)


def _load(job: _Job) -> tuple[_Job, Proposal | DrlctlError]:
    try:
        return job, job.load()
    except DrlctlError as exc:
        return job, exc
    except Exception as exc:  # noqa: BLE001  # serving goes on with any content of those folders
        return job, InvalidRelease(f"it cannot be used: {type(exc).__name__}: {exc}")
