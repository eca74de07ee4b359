"""Starts the nodes of a topology as processes on this host, and stops them all."""

from __future__ import annotations

import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.runtime.config.parsing import locate_files
from drlctl.runtime.core.policy import DEFAULT_LIMITS, RequestLimits
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.child import Process
from drlctl.runtime.node.config import NodeConfig, make_node_configs
from drlctl.runtime.training.access import TrainingAccess

MOST_DEVICES = 64
"""Largest number of devices with requests that one host starts."""


class RunningNodes:
    """The running nodes of a topology by name. Leaving its `with` block stops them all."""

    def __init__(self, entry: str = "drlctl.runtime.node") -> None:
        self.processes: dict[str, Process] = {}
        """The process of each node by name, from the cloud down."""
        self.addresses: dict[str, str] = {}
        self.upstreams: dict[str, str] = {}
        """Name -> name of the upstream node; empty for the cloud."""
        self._configs: dict[str, NodeConfig] = {}
        self._entry = entry
        self.keys = ""
        """The folder of the keys with which to connect to the nodes of a site; empty for others."""
        self.helpers = ExitStack()
        """What must be closed after the nodes have stopped."""
        self._directory = tempfile.TemporaryDirectory(prefix="drlctl-")

    @property
    def directory(self) -> Path:
        """A temporary folder for the nodes' files."""
        return Path(self._directory.name)

    @property
    def device_address(self) -> str:
        """Address of the first device, for clients."""
        return self._find_first_address("device")

    @property
    def edge_address(self) -> str:
        """Address of the first edge, for devices."""
        return self._find_first_address("edge")

    def _find_first_address(self, tier: str) -> str:
        return next(
            self.addresses[name] for name, config in self._configs.items() if config.tier == tier
        )

    @property
    def pids(self) -> dict[str, int]:
        """Process ids by node."""
        return {name: process.pid for name, process in self.processes.items()}

    def start(self, config: NodeConfig, upstream: str = "") -> None:
        """Start one more node downstream of the node `upstream`.

        Its `other_edges` may be names. Raises SystemFailure.
        """
        other_edges = tuple(self.addresses.get(edge, edge) for edge in config.other_edges)
        config = replace(config, upstream=self.addresses.get(upstream, ""), other_edges=other_edges)
        # Neighbours must know each other's addresses before any of them has started.
        sockets = {name: f"ipc://{self.directory / name}.ipc" for name in config.neighbours}
        config = replace(config, neighbours=sockets)
        self.add(config, launch_node(config, self.directory, self._entry), upstream)

    def add(self, config: NodeConfig, process: Process, upstream: str) -> None:
        """Register a running process as a node downstream of the node `upstream`."""
        self.processes[config.name] = process
        self.addresses[config.name] = str(process.ready["address"])
        self.upstreams[config.name] = upstream
        self._configs[config.name] = replace(config, listen=self.addresses[config.name])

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
        self.helpers.close()
        self._directory.cleanup()

    def __enter__(self) -> RunningNodes:
        return self

    def __exit__(self, *exc: object) -> None:
        self.stop()


def check_fits_host(topology: Topology, num_devices: int) -> None:
    """Raise InvalidConfig for more than MOST_DEVICES, and for a shared cell."""
    if min(num_devices, topology.num_devices) > MOST_DEVICES:
        raise InvalidConfig(
            f"each device is a process on this host, so at most {MOST_DEVICES} run live, got"
            f" {num_devices}; lower topology.num_devices, or use `drlctl evaluate --simulated`"
        )

    for name, group in topology.devices.items():
        if group.per_cell > 1:
            raise InvalidConfig(
                "live devices cannot share an emulated link; remove"
                f" topology.devices.{name}.per_cell, or use `--simulated`"
            )


def launch_nodes(
    topology: Topology,
    *model_dirs: Path,
    entry: str = "drlctl.runtime.node",
    cost_model: str = "",
    limits: RequestLimits = DEFAULT_LIMITS,
    num_devices: int = 1,
    preload: bool = True,
    training: TrainingAccess | None = None,
) -> RunningNodes:
    """Start cloud, edges and devices as processes that communicate over loopback TCP.

    Devices are distributed evenly over the edges. All keep to `limits`, and use `cost_model` for
    their fallback.
    `preload`: whether nodes load and measure their models before they serve.
    `training`: permissions of training jobs; None: drlctl's own networks and built-in data, without
    state on disk.

    `entry` is the module that runs a node: `drlctl.runtime.node`, or one with a fallback policy for
    the device.
    Raises InvalidConfig for more than MOST_DEVICES or a shared cell, and SystemFailure if a node
    does not start, after stopping the others.
    """
    check_fits_host(topology, num_devices)
    nodes = RunningNodes(entry)
    try:
        device = NodeConfig(
            name="device",
            tier="device",
            cost_model=cost_model,
            model_dirs=tuple(map(str, model_dirs)),
            limits=limits,
            topology=topology,
            preload=preload,
            training=training or TrainingAccess(),
            exit_with_parent=True,
        )
        for config in make_node_configs(device, num_devices):
            nodes.start(config, config.upstream)
    except BaseException:
        nodes.stop()
        raise
    return nodes


def launch_node(config: NodeConfig, directory: Path, entry: str = "drlctl.runtime.node") -> Process:
    """Start one node from its configuration, which is written to `directory`.

    Like all processes of drlctl, it runs with -P, so that Python modules in the current folder
    cannot replace its own.
    """
    path = directory / f"{config.name}.json"
    path.write_bytes(msgspec.json.encode(locate_files(config, Path.cwd())))
    return Process(
        [sys.executable, "-P", "-m", entry, "--config", str(path)], name=f"{config.name} node"
    )
