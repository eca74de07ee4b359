"""A site of one edge and one device, as `drlctl init` and `join` make it."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

from benchmarks.busy_site.machines import Machines
from benchmarks.busy_site.situations import Situation
from benchmarks.busy_site.systems import PORTS, make_url, wait_for_answer
from benchmarks.learned_exit.inputs import describe_model
from drlctl.runtime.node.workers.learner import LOWEST_PRIORITY

EDGE, DEVICE = "first", "camera0"


class Site:
    """Each `deploy` makes a new site. `options`: those of `init`."""

    def __init__(self, machines: Machines, options: str, *, learned: Path | None = None, checkout: Path | None = None) -> None:
        """`learned`: a folder of learned exits, with which the device starts. `checkout`: another version of drlctl."""
        self.ports = PORTS
        self.learned_dir = machines.work / DEVICE / "node" / "learned"
        self._machines = machines
        self._options = options.split()
        self._learned = learned
        self._home = machines.work / EDGE
        self._command = [sys.executable, "-m", "drlctl"]
        if checkout is not None:
            self._home = machines.work / "other-version"
            self._command = ["env", f"PYTHONPATH={checkout}", f"HOME={self._home}", *self._command]

    def name_model(self, situation: Situation) -> str:
        return situation.model

    def deploy(self, situation: Situation) -> None:
        machines = self._machines
        machines.stop(EDGE, DEVICE)
        machines.lift_quotas()
        if not self._home.exists():
            self.run("models", "add", *describe_model(machines.work, situation.model).split())
        for folder in (self._home / ".local/share/drlctl/site", self.learned_dir.parent):
            shutil.rmtree(folder, ignore_errors=True)
        machines.enforce_quotas(situation.speeds)  # nodes measure their speed when they start

        options = ("--name", EDGE, "--address", machines.network.place("edge"), *self._options)
        edge = machines.start(EDGE, *self._command, "init", situation.model, *options, is_read=True)
        if not any(b"drlctl status" in line for line in edge.stdout or ()):
            sys.exit(f"error: the site did not start; see {machines.work}/{EDGE}.log")

        token = self.run("token", "new", "device").split("drlctl join ")[1].split()[0]
        addresses = ("--listen", f"tcp://0.0.0.0:{PORTS[DEVICE] + 1}", "--http", f"127.0.0.1:{PORTS[DEVICE]}")
        machines.start(DEVICE, *self._command, "join", token, "--name", DEVICE, "--folder", "node", *addresses)
        if self._learned is not None:
            machines.wait_until(lambda: any(self.learned_dir.parent.glob("*.json")), "the device's folder")
            shutil.copytree(self._learned, self.learned_dir)
        is_slower = machines.has_quotas and situation.speeds[DEVICE] < situation.speeds[EDGE] and self._learned is None
        wait_for_answer(machines, make_url(PORTS[DEVICE], situation.model), b'"edge"' if is_slower else b"")
        if self._learned is not None:
            machines.wait_until(lambda: "is in use" in self.run("status"), "the learned exit")

    def start_server(self, name: str, situation: Situation) -> None:
        self._machines.start(name, *self._command, "init")

    def run(self, *arguments: object) -> str:
        """Run a command on the edge, and return what it prints."""
        return self._machines.start(EDGE, *self._command, *arguments, is_read=True).communicate()[0].decode()

    def read_learning_s(self) -> float:
        """The CPU time of the device's threads with the lowest priority, which take the lessons."""
        threads = [thread for process in self._machines.list_processes(DEVICE) for thread in process.threads()]
        return sum(each.user_time + each.system_time for each in threads if os.getpriority(os.PRIO_PROCESS, each.id) == LOWEST_PRIORITY)
