"""Three hosts in network namespaces, on links that drlctl does not emulate.

They are deployed as in docs/deploy/machines.md.

    device --wire-- modem --rate and buffer--> edge, controller --wire-- cloud

The kernel limits the uplink (tbf) and runs TCP (CUBIC). The wires delay and lose packets (wire.py).
Each host has its own keys and cache. The process that uses this module is the device's host, so it
must first call `become_device`.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.learned.bundle import Bundle
from drlctl.envs.scenario import load_scenario
from drlctl.operate.founding import issue_token, prepare_site
from drlctl.releases.publishing import publish
from drlctl.runtime.keys.keyring import Keyring
from drlctl.runtime.messages import Tier
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.site.members import has_members

UNSHARE = ("unshare", "--map-root-user", "--net")
PREFIXES = {4: "10.23.{}.{}", 6: "fd23:{}::{}"}
"""IP version -> the address of a host on a link."""
PLACES = {"device": (1, 1), "edge": (2, 2), "cloud": (3, 2)}
"""Host -> its link, and its number there."""
PORTS = {"device": 7000, "edge": 7000, "cloud": 7000, "controller": 7003}
WAN_DELAY_S = 0.01
LEAST_BUFFER_BYTES = 30_000
FRAME_BYTES = 1514
"""What the limit of the rate counts of a full packet."""


def why_impossible() -> str:
    """What this machine lacks for the network; empty if nothing."""
    if missing := [
        tool for tool in ("unshare", "nsenter", "ip", "tc") if shutil.which(tool) is None
    ]:
        return f"needs Linux with {', '.join(missing)}"

    probe = (
        "ip tuntap add dev probe mode tun && tc qdisc add dev probe root tbf rate 1mbit burst"
        " 1600 limit 30000"
    )
    done = subprocess.run(
        [*UNSHARE, "sh", "-c", probe], capture_output=True, text=True, check=False
    )
    return (
        f"needs network namespaces with TUN and tbf: {done.stderr.strip()}"
        if done.returncode
        else ""
    )


def become_device() -> None:
    """Start this program again in a network namespace of its own, unless it is there."""
    if "DRLCTL_IS_DEVICE" not in os.environ:
        if reason := why_impossible():
            sys.exit(f"error: this {reason}")
        os.execvpe(
            UNSHARE[0],
            [*UNSHARE, *sys.orig_argv],
            {
                **os.environ,
                "DRLCTL_IS_DEVICE": "1",
                "OMP_NUM_THREADS": "1",
                "PYTHONUNBUFFERED": "1",
            },
        )


class Network:
    """The hosts and their links, with only this version of IP. `stack` ends all processes."""

    def __init__(self, stack: ExitStack, ip_version: int = 4) -> None:
        self._stack = stack
        self._version = ip_version
        self._pids = {"device": os.getpid()}
        for host in ("device", "modem", "edge", "cloud"):
            self._add_host(host)

        self._uplink = self._wire("modem", "device")
        wan = self._wire("edge", "cloud")
        self.shell(
            "modem", f"ip link add name neck type veth peer name neck netns {self._pids['edge']}"
        )
        ends = (
            ("device", "far", 1, 1),
            ("modem", "near", 1, 2),
            ("modem", "neck", 2, 1),
            ("edge", "neck", 2, 2),
        )
        for host, interface, link, number in (
            *ends,
            ("edge", "near", 3, 1),
            ("cloud", "far", 3, 2),
        ):
            self.shell(
                host,
                f"ip address add {self._on(link, number)} dev {interface}; ip link set {interface}"
                " up txqueuelen 10000",
            )

        for host, link, number in (
            ("device", 1, 2),
            ("modem", 2, 2),
            ("edge", 2, 1),
            ("cloud", 3, 1),
        ):
            self.shell(
                host,
                f"ip -{ip_version} route add default via {self.ip(link, number)} congctl cubic",
            )

        self._set(wan, WAN_DELAY_S, 0.0)
        self.set_link(20)

    def _add_host(self, host: str) -> None:
        if host not in self._pids:
            holder = self.spawn(
                "device",
                "unshare",
                "--net",
                "sh",
                "-c",
                "echo; read line",
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
            assert holder.stdout is not None
            holder.stdout.readline()
            self._pids[host] = holder.pid

        self.shell(
            host,
            "ip link set lo up; echo 1 | tee /proc/sys/net/ipv4/ip_forward"
            " /proc/sys/net/ipv6/conf/all/forwarding",
        )
        self.shell(host, "echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad")

    def add_device(self, host: str, mbit: float) -> None:
        """A further host with a cable to the edge.

        The kernel limits its uplink, and nothing delays it.
        """
        link = len(self._pids)
        self._add_host(host)
        self.shell(
            "edge", f"ip link add name to{link} type veth peer name far netns {self._pids[host]}"
        )
        for side, interface, number in (("edge", f"to{link}", 2), (host, "far", 1)):
            self.shell(
                side,
                f"ip address add {self._on(link, number)} dev {interface}; ip link set {interface}"
                " up",
            )

        self.shell(
            host, f"ip -{self._version} route add default via {self.ip(link, 2)} congctl cubic"
        )
        self.shell(
            host,
            f"tc qdisc add dev far root tbf rate {mbit * 1e3:.0f}kbit burst 1600 limit"
            f" {LEAST_BUFFER_BYTES}",
        )

    def on(self, host: str, *command: object) -> list[str]:
        """The command line that runs a command on a host."""
        return ["nsenter", "--target", str(self._pids[host]), "--net", *map(str, command)]

    def ip(self, link: int, number: int) -> str:
        return PREFIXES[self._version].format(link, number)

    def _on(self, link: int, number: int) -> str:
        return f"{self.ip(link, number)}/{24 if self._version == 4 else 64}"

    def place(self, host: str) -> str:
        """The host's address, as it stands before a port."""
        return self.ip(*PLACES[host]) if self._version == 4 else f"[{self.ip(*PLACES[host])}]"

    @property
    def everywhere(self) -> str:
        """The same for all interfaces of a host."""
        return "0.0.0.0" if self._version == 4 else "[::]"

    def spawn(self, host: str, *command: object, **options: Any) -> subprocess.Popen[bytes]:
        """Start a process on a host."""
        process = self._stack.enter_context(subprocess.Popen(self.on(host, *command), **options))
        self._stack.callback(process.kill)
        return process

    def shell(self, host: str, script: str) -> None:
        subprocess.run(self.on(host, "sh", "-ec", script), check=True, stdout=subprocess.DEVNULL)

    def _wire(self, near: str, far: str) -> subprocess.Popen[bytes]:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        wire = self.spawn(
            near, sys.executable, Path(__file__).with_name("wire.py"), "near", "far", **pipes
        )
        assert wire.stdout is not None
        wire.stdout.readline()
        self.shell(near, f"ip link set far netns {self._pids[far]}")
        return wire

    def _set(self, wire: subprocess.Popen[bytes], delay_s: float, loss: float) -> None:
        assert wire.stdin is not None
        wire.stdin.write(f"{delay_s} {loss}\n".encode())

    def set_link(
        self, mbit: float, round_trip_s: float = 0.03, buffer_s: float = 0.1, loss: float = 0.0
    ) -> None:
        """Set the uplink. The downlink has the same delay and loss, and no limit."""
        self.set_rate(mbit, max(LEAST_BUFFER_BYTES, mbit * 125_000 * buffer_s))
        self._set(self._uplink, round_trip_s / 2, loss)

    def set_rate(self, mbit: float, buffer_bytes: float) -> None:
        burst_bytes = max(1600, mbit * 40)
        self.shell(
            "modem",
            f"tc qdisc replace dev neck root tbf rate {mbit * 1e3:.0f}kbit burst {burst_bytes:.0f}"
            f" limit {buffer_bytes:.0f}",
        )

    def change_address(self) -> None:
        """The device gets another address, and its connections are not told."""
        route = f"ip -{self._version} route replace default via {self.ip(1, 2)} congctl cubic"
        self.shell(
            "device",
            f"ip address del {self._on(1, 1)} dev far; ip address add {self._on(1, 77)} dev far;"
            f" {route}",
        )


class Site:
    """A site on a network, with its controller on the edge's host.

    `work` keeps the machines' folders and logs.
    """

    def __init__(self, network: Network, work: Path, model_dir: Path, site_config: str) -> None:
        self.network = network
        self.work = work
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.folder = work / "controller"
        if not has_members(self.folder):
            (work / "my.toml").write_text(site_config)
            prepare_site(
                self.folder,
                f"tcp://{network.everywhere}:{PORTS['controller']}",
                "localhost:0",
                [network.ip(*PLACES["edge"])],
            )
            publish(self.folder, [model_dir], site_config=load_scenario(work / "my.toml"))

    def keys(self, user: str) -> Path:
        return self.work / user / "keys"

    def _key(self, user: str) -> str:
        return Keyring(self.keys(user)).own.public

    def address(self, name: str) -> str:
        """Of a node or the controller, as the device's host reaches it."""
        host = "edge" if name == "controller" else name
        place = "localhost" if name == "device" else self.network.place(host)
        return f"tcp://{self._key(name)}@{place}:{PORTS[name]}"

    def drlctl(self, host: str, *arguments: object, **options: Any) -> subprocess.Popen[bytes]:
        """Start a command."""
        command = ("env", f"DRLCTL_SITE={self.folder}", sys.executable, "-m", "drlctl", *arguments)
        return self.network.spawn(host, *command, cwd=self.work, **options)

    def release(self, bundle: Bundle, rule: str = "") -> str:
        """Order a policy without a canary, and return its digest."""
        release, _ = publish(
            self.folder,
            policies=[ModelPolicy(bundle, rule, bundle.manifest.cost_model if rule else None)],
            mode="direct",
        )
        return release.policies[bundle.manifest.cost_model.model].digest

    def start_node(self, tier: Tier) -> None:
        """Start a machine again. The first time, it joins."""
        token = [] if self.keys(tier).exists() else [issue_token(self.folder, tier, 3600.0)[0]]
        listen = f"tcp://{self.network.everywhere}:{PORTS[tier]}"
        self.start(
            tier,
            tier,
            "join",
            *token,
            "--folder",
            tier,
            "--name",
            tier,
            "--listen",
            listen,
            "--http",
            "",
        )

    def start_controller(self) -> None:
        self.start("controller", "edge", "serve")

    def start(self, name: str, host: str, *arguments: object) -> None:
        """Start a node or the controller again, and wait until it is ready."""
        self.kill(name)
        with (self.work / f"{name}.log").open("ab") as log:
            process = self.processes[name] = self.drlctl(
                host, *arguments, stdout=subprocess.PIPE, stderr=log
            )
        assert process.stdout is not None
        assert json.loads(process.stdout.readline() or "{}").get("ready"), self.log(name)[-2000:]

    def kill(self, name: str) -> None:
        if (process := self.processes.pop(name, None)) is not None:
            process.kill()
            process.wait()

    def log(self, name: str) -> str:
        return (self.work / f"{name}.log").read_text()

    @contextmanager
    def client(self, name: str = "device", user: str = "controller") -> Iterator[Session]:
        with (
            Context(str(self.keys(user))) as context,
            Session(context, self.address(name)) as session,
        ):
            yield session
