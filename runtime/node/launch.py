"""Starts the nodes of a topology as processes on this host, and stops them all."""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import signal
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import msgspec

from drlctl.runtime.artifacts.losses import DEFAULT_ALLOWANCE, Allowance
from drlctl.runtime.config import locate_files
from drlctl.runtime.errors import InvalidConfig, SystemFailure
from drlctl.runtime.host.platforms import require_posix
from drlctl.runtime.node.config import NodeConfig, node_configs
from drlctl.runtime.topology import Topology
from drlctl.runtime.training.access import TrainingAccess

MOST_DEVICES = 64
"""Most devices with requests that one host starts."""
START_S = 60.0
"""A node starts within 2 s on an idle core. On busy cores, at the lowest priority, it took more than 30 s. A process that ends while it
starts is detected at once."""
STOP_S = 5.0
MAX_LOG_BYTES = 10_000_000
NO_OUTPUT = "no error output"
THREAD_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")

_PIPES: weakref.WeakSet[IO[bytes]] = weakref.WeakSet()
"""The standard inputs of the child processes. A child ends when no process has its pipe open."""


def _close_pipes() -> None:
    """In a fork of this process, such as a data loader, close the inherited pipes, which would keep the children running."""
    for pipe in _PIPES:
        pipe.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_pipes)


@contextlib.contextmanager
def _interrupt_deferred() -> Iterator[None]:
    """Handle a SIGINT that arrives in the block only at its end. Python handles signals only in the main thread."""
    handler = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(handler):
        yield
        return
    arrived: list[int] = []
    signal.signal(signal.SIGINT, lambda number, _: arrived.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
        if arrived:
            signal.raise_signal(signal.SIGINT)


class Process:
    """A child process that reports on standard output that it is ready, and that ends when its parent ends."""

    def __init__(self, argv: list[str], name: str, timeout_s: float = START_S, log: Path | None = None, *, shows_log: bool = False) -> None:
        """`log`: file for its standard error output; None: a temporary file.  With `shows_log`, that output goes to this process's."""
        require_posix()
        self.name = name
        self._argv = argv
        self._timeout_s = timeout_s
        self._log = log
        self._shows_log = shows_log
        self._start()

    def _start(self) -> None:
        self._errors = _open_log(self._log) if self._log is not None else tempfile.TemporaryFile()  # noqa: SIM115  # stop() closes it
        self._errors_from = self._errors.seek(0, os.SEEK_END)
        environment = {**os.environ, **dict.fromkeys(THREAD_VARIABLES, "1")}
        with contextlib.ExitStack() as undo:
            with _interrupt_deferred():  # or else nobody would stop a child that Ctrl-C meets half-started
                self._popen = subprocess.Popen(
                    self._argv,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=None if self._shows_log else self._errors,
                    env=environment,
                    process_group=0,
                )
                undo.callback(self.stop)
            assert self._popen.stdin is not None
            _PIPES.add(self._popen.stdin)
            self.ready = self._read_ready(self._timeout_s)
            undo.pop_all()

    def restart(self) -> None:
        """Start the program again. Raises SystemFailure."""
        self.stop()
        self._start()

    @property
    def pid(self) -> int:
        """Process id."""
        return self._popen.pid

    @property
    def alive(self) -> bool:
        """Whether the process runs."""
        return self._popen.poll() is None

    @property
    def exit_reason(self) -> str:
        """Exit code or signal of the ended process."""
        return _exit_reason(self._popen.returncode)

    def check(self) -> None:
        """Raise SystemFailure if the process has ended, with its error output. A killed process cannot explain its end there."""
        if not self.alive:
            errors = "" if self._popen.returncode == -signal.SIGKILL else f": {self.errors() or NO_OUTPUT}"
            raise SystemFailure(f"{self.name} ended {self.exit_reason}{errors}")

    def errors(self) -> str:
        """The end of its standard error output."""
        if self._shows_log:
            return "its log is above"
        if self._errors.closed:
            return ""
        size = self._errors.seek(0, os.SEEK_END)
        self._errors.seek(max(self._errors_from, size - 4000))
        return self._errors.read().decode(errors="replace").strip()

    def signal(self, number: int) -> None:
        """Send a signal, if the process runs."""
        if self.alive:
            self._popen.send_signal(number)

    def stop(self, grace_s: float = STOP_S) -> int:
        """Send SIGTERM, after `grace_s` SIGKILL, and return the exit code. Safe to call twice."""
        self.signal(signal.SIGTERM)
        self.signal(signal.SIGCONT)
        try:
            self._popen.wait(grace_s)
        except subprocess.TimeoutExpired:
            self._popen.kill()
            self._popen.wait()
        for stream in (self._popen.stdin, self._popen.stdout):
            if stream is not None:
                stream.close()
        self._errors.close()
        return self._popen.returncode

    def _read_ready(self, timeout_s: float) -> dict[str, object]:
        assert self._popen.stdout is not None
        until_s = time.perf_counter() + timeout_s
        with selectors.DefaultSelector() as selector:
            selector.register(self._popen.stdout, selectors.EVENT_READ)
            if not selector.select(max(0.0, until_s - time.perf_counter())):
                raise SystemFailure(
                    f"{self.name} was not ready within {timeout_s:g} s: {self.errors() or NO_OUTPUT}"
                    f" (this host's load is {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores)"
                )
        line = self._popen.stdout.readline()
        if not line:
            self._popen.wait()
            ended = f"{self.name} ended {_exit_reason(self._popen.returncode)} before it was ready"
            raise SystemFailure(f"{ended}: {self.errors() or NO_OUTPUT}")
        ready = json.loads(line)
        if not (isinstance(ready, dict) and ready.get("ready")):
            raise SystemFailure(f"expected a JSON object with ready=true from {self.name}, got {line!r}")
        return ready


def _open_log(path: Path) -> IO[bytes]:
    """Open a log to append to it. A long one is renamed first, so that there are two files of at most this length, and the last run."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    if path.exists() and path.stat().st_size > MAX_LOG_BYTES:
        path.replace(path.with_suffix(".old.log"))
    return path.open("a+b")


def _exit_reason(returncode: int) -> str:
    """Exit code or signal of a process. Signals have negative return codes."""
    return f"with exit code {returncode}" if returncode >= 0 else f"by signal {-returncode} ({signal.strsignal(-returncode)})"


class RunningNodes:
    """The running nodes of a topology by name. Leaving its `with` block stops them all."""

    def __init__(self, entry: str = "drlctl.runtime.node") -> None:
        self.processes: dict[str, Process] = {}
        """By name, from the cloud down."""
        self.addresses: dict[str, str] = {}
        self.upstreams: dict[str, str] = {}
        """Name -> name of the node above; empty for the cloud."""
        self._configs: dict[str, NodeConfig] = {}
        self._entry = entry
        self.keys = ""
        """The folder of the keys with which to connect to the nodes of a site; empty for others."""
        self._directory = tempfile.TemporaryDirectory(prefix="drlctl-")

    @property
    def directory(self) -> Path:
        """A temporary folder for their files."""
        return Path(self._directory.name)

    @property
    def device_address(self) -> str:
        """Address of the first device, for clients."""
        return self._first("device")

    @property
    def edge_address(self) -> str:
        """Address of the first edge, for devices."""
        return self._first("edge")

    def _first(self, tier: str) -> str:
        return next(self.addresses[name] for name, config in self._configs.items() if config.tier == tier)

    @property
    def pids(self) -> dict[str, int]:
        """Process ids by node."""
        return {name: process.pid for name, process in self.processes.items()}

    def start(self, config: NodeConfig, above: str = "") -> None:
        """Start one more node below the node `above`. Its `other_edges` may be names. Raises SystemFailure."""
        other_edges = tuple(self.addresses.get(edge, edge) for edge in config.other_edges)
        config = msgspec.structs.replace(config, upstream=self.addresses.get(above, ""), other_edges=other_edges)
        self.add(config, launch_node(config, self.directory, self._entry), above)

    def add(self, config: NodeConfig, process: Process, above: str) -> None:
        """Count a process among the nodes, below the node `above`."""
        self.processes[config.name] = process
        self.addresses[config.name] = str(process.ready["address"])
        self.upstreams[config.name] = above
        self._configs[config.name] = msgspec.structs.replace(config, listen=self.addresses[config.name])

    def restart(self, name: str) -> None:
        """Stop a node if it runs, and start it again at the same address. Raises SystemFailure."""
        self.processes[name].stop()
        self.start(self._configs[name], self.upstreams[name])

    def has_ended(self, name: str) -> bool:
        """Whether that node's process has ended."""
        return not self.processes[name].alive

    def check(self) -> None:
        """Raise SystemFailure if a node has ended."""
        for process in self.processes.values():
            process.check()

    def stop(self) -> None:
        """Stop all nodes at the same time. Safe to call twice."""
        for process in reversed(self.processes.values()):
            process.signal(signal.SIGTERM)
        for process in reversed(self.processes.values()):
            process.stop()
        self._directory.cleanup()

    def __enter__(self) -> RunningNodes:
        return self

    def __exit__(self, *exc: object) -> None:
        self.stop()


def check_fits_host(topology: Topology, num_devices: int) -> None:
    """Raise InvalidConfig for more than MOST_DEVICES, and for a shared cell."""
    if min(num_devices, topology.num_devices) > MOST_DEVICES:
        raise InvalidConfig(
            f"each device is a process on this host, so at most {MOST_DEVICES} run live, got {num_devices};"
            " lower topology.num_devices, or use `drlctl evaluate --simulated`"
        )
    for name, group in topology.devices.items():
        if group.per_cell > 1:
            raise InvalidConfig(
                f"live devices cannot share an emulated link; remove topology.devices.{name}.per_cell, or use `--simulated`"
            )


def launch_nodes(
    topology: Topology,
    *model_dirs: Path,
    entry: str = "drlctl.runtime.node",
    cost_model: str = "",
    max_similarity: float = 1.0,
    allowance: Allowance = DEFAULT_ALLOWANCE,
    num_devices: int = 1,
    preload: bool = True,
    training: TrainingAccess | None = None,
) -> RunningNodes:
    """Start cloud, edges and devices as processes that communicate over loopback TCP.

    Devices are distributed evenly over the edges. All use `cost_model` for their fallback. `preload` as in
    NodeConfig. `training`: permissions of training jobs; None: drlctl's own networks and built-in data, without state on disk.
    `max_similarity` and `allowance`: the devices' limits for privacy and for losses.

    `entry` is the module that runs a node: `drlctl.runtime.node`, or one with a fallback policy for the device.
    Raises InvalidConfig for more than MOST_DEVICES or a shared cell, and SystemFailure if a node does not start, after stopping the others.
    """
    check_fits_host(topology, num_devices)
    nodes = RunningNodes(entry)
    try:
        device = NodeConfig(
            name="device",
            tier="device",
            cost_model=cost_model,
            model_dirs=tuple(map(str, model_dirs)),
            max_similarity=max_similarity,
            allowance=allowance,
            topology=topology,
            preload=preload,
            training=training or TrainingAccess(),
            exit_with_parent=True,
        )
        for config in node_configs(device, num_devices):
            nodes.start(config, config.upstream)
    except BaseException:
        nodes.stop()
        raise
    return nodes


def launch_node(config: NodeConfig, directory: Path, entry: str = "drlctl.runtime.node") -> Process:
    """Start one node from its configuration, which is written to `directory`.

    Like all processes of drlctl, it runs with -P, so that Python modules in the current folder cannot replace its own.
    """
    path = directory / f"{config.name}.json"
    path.write_bytes(msgspec.json.encode(locate_files(config, Path.cwd())))
    return Process([sys.executable, "-P", "-m", entry, "--config", str(path)], name=f"{config.name} node")
