"""The machines of the site: groups of processes with a home folder, a core, and a CPU quota.

The first server has the last core of this host. The other machines, the links and the client share
the first.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from benchmarks.network.namespaces import Network
from benchmarks.serving.busy_site.quotas import keep_speeds, set_quota
from benchmarks.serving.busy_site.situations import SPEEDS

CGROUPS = Path("/sys/fs/cgroup")
START_S = 300.0


def make_environment(home: Path) -> dict[str, str]:
    """The variables of a machine that has all its files in this folder.

    It keeps bytecode, as an installed package has.
    """
    home.mkdir(parents=True, exist_ok=True)
    dropped = ("XDG_", "DRLCTL_", "PYTHONDONTWRITEBYTECODE")
    return {name: value for name, value in os.environ.items() if not name.startswith(dropped)} | {
        "HOME": str(home)
    }


class Machines:
    """Starts and signals processes. `stack` ends everything."""

    def __init__(
        self, stack: ExitStack, work: Path, probes_per_s: float, stretch: float = 1.0
    ) -> None:
        """`probes_per_s`: the speed of the first server (quotas.py); 0 for no quotas."""
        self.work = work
        self.stretch = stretch
        """The real duration of one second of a situation."""
        self.has_quotas = probes_per_s > 0
        self._probes_per_s = probes_per_s
        self._keepers: list[multiprocessing.process.BaseProcess] = []
        self.cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, self.cores[:1])
        self._groups: dict[str, Path] = {}
        self._processes: dict[str, list[subprocess.Popen[bytes]]] = defaultdict(list)
        for name in SPEEDS if self.has_quotas else ():
            root = CGROUPS / "cpu" if (CGROUPS / "cpu").exists() else CGROUPS
            self._groups[name] = root / f"busy-site-{os.getpid()}-{name}"
            self._groups[name].mkdir()
            stack.callback(self._remove_group, self._groups[name])

        self.network = Network(stack)
        stack.callback(self.stop, *SPEEDS)
        stack.callback(self.lift_quotas)

    def _remove_group(self, group: Path) -> None:
        self.wait_until(
            lambda: not (group / "cgroup.procs").read_text(), f"the end of the processes in {group}"
        )
        group.rmdir()

    def enforce_quotas(self, speeds: dict[str, float]) -> None:
        """Keep each machine at its speed from now on."""
        self.lift_quotas()
        by_core: dict[int, dict[Path, float]] = defaultdict(dict)
        for name, group in self._groups.items():
            by_core[self._find_core(name)][group] = speeds[name] * self._probes_per_s

        for core, of_groups in by_core.items():
            self._keepers.append(
                multiprocessing.get_context("fork").Process(
                    target=keep_speeds, args=(core, of_groups)
                )
            )
            self._keepers[-1].start()

    def lift_quotas(self) -> None:
        """Without quotas, machines are installed faster."""
        while self._keepers:
            keeper = self._keepers.pop()
            keeper.kill()
            keeper.join()
        for group in self._groups.values():
            set_quota(group, 1.0)

    def _find_core(self, name: str) -> int:
        return self.cores[-1 if name == "first" else 0]

    def start(self, name: str, *command: object, is_read: bool = False) -> subprocess.Popen[bytes]:
        """Start a process, whose output goes into the machine's log unless it `is_read`."""
        host = "device" if name.startswith("camera") else "edge"
        enter = f"echo $$ > {self._groups[name]}/cgroup.procs; " if self._groups else ""
        home = self.work / name
        with (self.work / f"{name}.log").open("ab") as log:
            streams = {
                "stdin": subprocess.DEVNULL,
                "stdout": subprocess.PIPE if is_read else log,
                "stderr": log,
            }
            line = (
                "sh",
                "-ec",
                enter + 'exec "$@"',
                "-",
                "taskset",
                "-c",
                self._find_core(name),
                *command,
            )
            process = self.network.spawn(
                host, *line, env=make_environment(home), cwd=home, **streams
            )

        self._processes[name].append(process)
        return process

    def _list_processes(self, name: str) -> list[psutil.Process]:
        parents = [
            psutil.Process(process.pid)
            for process in self._processes[name]
            if process.poll() is None
        ]
        return parents + [child for parent in parents for child in parent.children(recursive=True)]

    def read_cpu_s(self, *names: str) -> float:
        """The CPU time so far of these machines' processes, with their ended children."""
        return float(
            sum(
                sum(process.cpu_times()[:4])
                for name in names
                for process in self._list_processes(name)
            )
        )

    def signal(self, name: str, number: int) -> list[psutil.Process]:
        """Send a signal to all processes of a machine, and return them."""
        processes = self._list_processes(name)
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        return processes

    def stop(self, *names: str) -> None:
        for name in names:
            self.signal(name, signal.SIGKILL)
            for process in self._processes.pop(name, ()):
                process.wait()

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Freeze all processes, so that another system has the machines during the block."""
        frozen = [process for name in SPEEDS for process in self.signal(name, signal.SIGSTOP)]
        before = self._processes
        self._processes = defaultdict(list)
        try:
            yield
        finally:
            self.stop(*SPEEDS)
            self._processes = before
            for process in frozen:
                with suppress(psutil.NoSuchProcess):
                    process.resume()

    def wait_until(self, is_ready: Callable[[], object], what: str) -> None:
        until_s = time.monotonic() + START_S
        while not is_ready():
            if time.monotonic() > until_s:
                sys.exit(f"error: waited {START_S:g} s for {what}; the logs are in {self.work}")
            time.sleep(0.2)
