"""Brings new releases from the disk to the supervisor, and its state back to the disk.

The saved state lets a rollout survive a restart.

An order is the operator's instruction to bring a release into use. Commands write it into the
site's folder, each with a higher id. The supervisor is the part of the controller that rolls a
release out. The controller calls `check` to find and load a new order's release, `take_loaded` to
pass it on, and `save` to keep the progress.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import msgspec

from drlctl.controller.supervisor import Supervisor
from drlctl.releases.canary import CanaryState
from drlctl.releases.candidate import LoadedRelease
from drlctl.releases.release_source import ReleaseSource
from drlctl.runtime.errors import DrlctlError, InvalidRelease
from drlctl.runtime.host.job_thread import JobThread
from drlctl.site.releases import Order, RolloutState

log = logging.getLogger(__name__)


class ReleaseKeeper:
    """Loads ordered releases in a thread, which calls `wake` when `take_loaded` is due.

    One other thread calls the methods.
    """

    def __init__(
        self, source: ReleaseSource, supervisor: Supervisor, wake: Callable[[], None]
    ) -> None:
        self._source = source
        self._supervisor = supervisor
        self._thread = JobThread("releases", self._load, wake)
        self._seen_id = source.state.order_id
        """The id of the last order that was read."""
        self._taken_id = source.state.order_id
        """The id of the last order that was passed to the supervisor."""
        self._error = ""
        supervisor.restore(source.state)
        if source.state.view.candidate:
            self._resume(source.state)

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
            self._supervisor.set_limits(self._source.read_limits())
            self._thread.submit(order)

    def take_loaded(self) -> None:
        """Give the supervisor the releases that are loaded."""
        while self._thread.done:
            order, loaded = self._thread.done.popleft()
            self._taken_id = order.id
            try:
                if isinstance(loaded, Exception):
                    raise loaded
                self._supervisor.offer(loaded, order.mode)
            # Serving goes on with any content of those folders.
            except Exception as exc:  # noqa: BLE001
                self._supervisor.refuse(f"release {order.number}", _explain(exc))

    def save(self) -> None:
        """Write the supervisor's state if it has changed.

        On a full disk the rollout goes on, and a restart repeats a part of it.
        """
        try:
            self._source.folder.save(self._supervisor.state(self._taken_id))
        except OSError as exc:
            self._warn(
                f"the state of the rollout is not saved in {self._source.folder.path}:"
                f" {exc.strerror}"
            )

    def _load(self, order: Order) -> tuple[Order, LoadedRelease | Exception]:
        try:
            return order, self._source.load_ordered(order.number)
        except Exception as exc:  # noqa: BLE001  # `take_loaded` reports it
            return order, exc

    def _resume(self, state: RolloutState) -> None:
        """Offer the candidate from before the restart."""
        try:
            canary = msgspec.json.decode(state.canary, type=CanaryState | None)
        # Another version of drlctl has written it, and the canary begins again.
        except msgspec.MsgspecError:
            canary = None
        try:
            self._supervisor.offer(self._source.load(state.view.candidate), state.mode, canary)
        except Exception as exc:  # noqa: BLE001  # as in `take_loaded`
            self._supervisor.refuse(f"release {state.view.candidate}", _explain(exc))

    def _warn(self, error: str) -> None:
        if error != self._error:
            self._error = error
            log.warning("%s", error)


def _explain(error: Exception) -> str:
    if isinstance(error, DrlctlError):
        return str(error)
    return f"it cannot be used: {type(error).__name__}: {error}"
