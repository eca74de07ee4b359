"""A site of one edge and one device, as `drlctl init` and `join` make it."""

from __future__ import annotations

import shutil
import sys

from benchmarks.serving.busy_site.machines import Machines
from benchmarks.serving.busy_site.situations import Situation
from benchmarks.serving.busy_site.systems import PORTS, make_url, wait_for_response

EDGE, DEVICE = "first", "camera0"
COMMAND = (sys.executable, "-m", "drlctl")


class Site:
    """Each `deploy` makes a new site. `options`: those of `init`."""

    def __init__(self, machines: Machines, options: str) -> None:
        self.ports = PORTS
        self._machines = machines
        self._options = options.split()

    def name_model(self, situation: Situation) -> str:
        return situation.model

    def deploy(self, situation: Situation) -> None:
        machines = self._machines
        machines.stop(EDGE, DEVICE)
        machines.lift_quotas()
        for folder in (f"{EDGE}/.local/share/drlctl/site", f"{DEVICE}/node"):
            shutil.rmtree(machines.work / folder, ignore_errors=True)
        machines.enforce_quotas(situation.speeds)  # nodes measure their speed when they start

        options = ("--name", EDGE, "--address", machines.network.place("edge"), *self._options)
        edge = machines.start(EDGE, *COMMAND, "init", situation.model, *options, is_read=True)
        if not any(b"drlctl status" in line for line in edge.stdout or ()):
            sys.exit(f"error: the site did not start; see {machines.work}/{EDGE}.log")

        token = self.run("token", "new", "device").split("drlctl join ")[1].split()[0]
        addresses = (
            "--listen",
            f"tcp://0.0.0.0:{PORTS[DEVICE] + 1}",
            "--http",
            f"127.0.0.1:{PORTS[DEVICE]}",
        )
        machines.start(
            DEVICE, *COMMAND, "join", token, "--name", DEVICE, "--folder", "node", *addresses
        )
        wait_for_response(machines, make_url(PORTS[DEVICE], situation.model), b"")
        machines.wait_until(lambda: DEVICE in self.run("status"), "the device")

    def start_server(self, name: str, situation: Situation) -> None:
        self._machines.start(name, *COMMAND, "init")

    def run(self, *arguments: object) -> str:
        """Run a command on the edge, and return what it prints."""
        return (
            self._machines.start(EDGE, *COMMAND, *arguments, is_read=True).communicate()[0].decode()
        )
