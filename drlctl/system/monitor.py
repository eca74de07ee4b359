"""Monitor a published system until it is stopped."""

from __future__ import annotations

import contextlib
import queue
from collections.abc import Callable
from pathlib import Path

from drlctl.console.output import note
from drlctl.envs.system import JobReport
from drlctl.runtime.host.signals import stopping_on_signals
from drlctl.runtime.node.launch import Process
from drlctl.system.cluster import PublishedSystem
from drlctl.system.restarts import restarters_of
from drlctl.system.state import restore_state

CHECK_PERIOD_S = 0.5


class SystemHealth:
    """The status pages of a system on this host.  Its controller, if it has one, has better ones for /status and /metrics."""

    def __init__(self) -> None:
        self.system: PublishedSystem | None = None
        """None while it starts or stops."""

    def live(self) -> bool:
        """True, because its processes are started again."""
        return True

    def ready(self) -> bool:
        """Whether the device of the clients runs."""
        return self.system is not None and not self.system.nodes.has_ended(self.system.state.chain[0])

    def status(self) -> dict[str, object]:
        """The content of /status."""
        return {"ready": self.ready(), "addresses": self.system.state.addresses if self.system is not None else {}}

    def exposition(self) -> bytes:
        """The content of /metrics."""
        return b"# Only a controller has metrics, and this system has none.\n"


class Watch:
    """A periodic check of the processes and the training job.  If the job fails, that is printed once, and requests go on."""

    def __init__(self, system: PublishedSystem, path: Path, controller: Process | None = None) -> None:
        """`path`: its state file.  `controller`: the daemon that was started with the system."""
        self._system = system
        self._reported = False
        self._path = path
        self._restarters = restarters_of(system.nodes, controller)

    def __call__(self) -> None:
        """Start processes again that have ended, and write the state file again if it is gone."""
        for restarter in self._restarters:
            restarter.check()
        restore_state(self._system.state, self._path)
        failure = self._system.job.failure if self._system.job is not None else ""
        if failure and not self._reported:
            note(f"the training job beside the requests failed: {failure}; requests go on without it")
            self._reported = True


def job_line(report: JobReport) -> str:
    """A line of text about the result of the training job."""
    if not report.num_rounds:
        return "training job beside the requests: no round was finished"
    return (
        f"training job beside the requests: {report.num_rounds} rounds of {report.num_steps / report.num_rounds:.1f} local steps,"
        f" test loss {report.initial_loss:.3f} to {report.final_loss:.3f}"
    )


def until_stopped(check: Callable[[], None]) -> None:
    """Block until SIGINT or SIGTERM, and call `check` every `CHECK_PERIOD_S`.  Its exceptions are raised."""
    stops: queue.SimpleQueue[None] = queue.SimpleQueue()  # an Event has a lock, which a signal handler must not take
    with stopping_on_signals(lambda: stops.put(None)):
        while True:
            with contextlib.suppress(queue.Empty):
                return stops.get(timeout=CHECK_PERIOD_S)
            check()
