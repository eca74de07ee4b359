"""The simulated nodes of a topology, connected like the processes of runtime/node/launch.py."""

from __future__ import annotations

from collections.abc import Callable

from drlctl.envs.simulation.event_driven.clock import Clock
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.envs.simulation.event_driven.device import VirtualDevice
from drlctl.envs.simulation.event_driven.inspector import Pictures
from drlctl.envs.simulation.event_driven.links import VirtualConnection, VirtualDownstream
from drlctl.envs.simulation.event_driven.model_loader import SimulatedModelLoader
from drlctl.envs.simulation.event_driven.node import Receiver, Route, SimulatedNode
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.node.server import EdgeMachine
from drlctl.runtime.protocol.events import Source
from drlctl.runtime.protocol.identity import Identity
from drlctl.runtime.protocol.loading.model_memory import ModelMemory
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.reuse.streams import Streams
from drlctl.runtime.topology import LinkConfig
from drlctl.runtime.transport.links import EmulatedLink

DEVICE, EDGE, CLOUD = (tier.encode() for tier in TIERS)


class SimulatedNodes:
    """Device, edges and cloud before their start."""

    def __init__(self, constants: SimulationConstants, clock: Clock, pictures: Pictures, receiver: Receiver) -> None:
        """`receiver`: receives the device's messages to its client and controller."""
        self._constants, self._clock, self._pictures, self._receiver = constants, clock, pictures, receiver
        self.edge_names = [EDGE, *(b"edge-%d" % index for index in range(1, constants.scenario.topology.num_edges))]
        self.uplink = self._uplink("uplink")
        """The uplink of the first device."""
        self.device_machine = self._device("device", self.uplink)
        self.device = self._host("device", self.device_machine)
        self.cloud = self._host("cloud", self._cloud())
        self.edges = {name: self._host("edge", self._edge(name.decode())) for name in self.edge_names}
        self._wire()

    def add_device(self, index: int, receiver: Receiver) -> SimulatedNode:
        """Add a further device.  Devices are distributed over the edges in turn."""
        name = f"device-{index}"
        device = self._host("device", self._device(name, self._uplink(f"uplink:{name}")), receiver)
        connect(device, name.encode(), self.edges[self.edge_names[index % len(self.edge_names)]], "up", b"")
        return device

    def _host(self, tier: Tier, machine: NodeMachine, receiver: Receiver | None = None) -> SimulatedNode:
        constants = self._constants
        host = SimulatedNode(
            self._clock, machine, constants.workers[tier], constants.inspectors[tier], self._pictures, receiver or self._receiver
        )
        if constants.loading is not None:
            has_files = not constants.scenario.topology.fetches(tier)
            host.model_loader = SimulatedModelLoader(self._clock, constants.loading, constants.manifests[tier], has_files, host.handle)
        return host

    def _model_memory(self, tier: Tier) -> ModelMemory | None:
        """The model memory of a tier that loads models on demand, else None."""
        topology = self._constants.scenario.topology
        if not topology.loads_late(tier):
            return None
        return ModelMemory([self._constants.manifests[tier]], topology.tier(tier).model_memory_bytes)

    def _wire(self) -> None:
        connect(self.device, DEVICE, self.edges[EDGE], "up", b"")
        for name, edge in self.edges.items():
            connect(edge, name, self.cloud, "up", b"")
            for other in self._neighbours(name):
                connect(edge, name, self.edges[other], "neighbour", other)

    # ------------------------------------------------------------ machines

    def _device(self, name: str, uplink: VirtualConnection) -> VirtualDevice:
        constants, topology = self._constants, self._constants.scenario.topology
        tier = topology.device
        return VirtualDevice(
            self._identity(name, "device"),
            constants.models["device"],
            uplink,
            max_in_flight=topology.max_in_flight,
            decision_budget_s=float("inf"),  # simulated decisions are never late
            compute_power=topology.compute_power,
            radio_power=topology.radio_power,
            cache=tier.cache,
            streams=Streams(tier.filter) if tier.filter is not None else None,
            difficulty=constants.difficulty,
            model_memory=self._model_memory("device"),
        )

    def _edge(self, name: str) -> EdgeMachine:
        constants, topology = self._constants, self._constants.scenario.topology
        overheads, own = constants.profile.overheads, "" if name == "edge" else f":{name}"
        hop_s = overheads.wan_s / 2  # the same overhead between edges as between edge and cloud
        neighbours = {
            other: self._connection(f"neighbour{own}", constants.neighbour, hop_s, "neighbour", other)
            for other in self._neighbours(name.encode())
        }
        below = VirtualDownstream(
            link_factory("uplink", constants.uplink),
            constants.payloads.bytes_of,
            overheads.uplink_s / 2,
            link_factory("neighbour", constants.neighbour),
            hop_s,
        )
        return EdgeMachine(
            self._identity(name, "edge"),
            constants.models["edge"],
            self._connection(f"wan{own}", constants.wan, overheads.wan_s / 2),
            below,
            cache=topology.edge.cache,
            neighbours=neighbours,
            handover=topology.edge.handover,
            model_memory=self._model_memory("edge"),
        )

    def _cloud(self) -> NodeMachine:
        constants = self._constants
        below: Downstream = VirtualDownstream(
            link_factory("wan", constants.wan), constants.payloads.bytes_of, constants.profile.overheads.wan_s / 2
        )
        cache = constants.scenario.topology.cloud.cache
        model_memory = self._model_memory("cloud")
        return NodeMachine(self._identity("cloud", "cloud"), constants.models["cloud"], None, below, cache=cache, model_memory=model_memory)

    def _identity(self, name: str, tier: Tier) -> Identity:
        config = self._constants.scenario.topology.tier(tier)
        return Identity(
            name=name,
            tier=tier,
            pid=0,
            slowdown=1.0,  # the manifest has the times of the slowed-down tier
            has_fixed_times=True,
            max_waiting=config.max_waiting,
            tenancy=config.tenancy,
            max_similarity=self._constants.scenario.workload.max_similarity,
            batching=config.batching,
            fixed_fractions=self._constants.fixed_fractions[tier],
            slowdowns_above=(1.0,) * (len(TIERS) - 1 - TIERS.index(tier)),
        )

    def _connection(self, link: str, config: LinkConfig, hop_s: float, target: Source = "up", name: bytes = b"") -> VirtualConnection:
        topology, line = self._constants.scenario.topology, EmulatedLink(config.rate, config.delay_s, config.jitter_s, link, "up")
        periods = topology.telemetry_period_s, topology.silence_s
        return VirtualConnection(line, *periods, self._constants.payloads.bytes_of, hop_s, target, name)

    def _uplink(self, link: str) -> VirtualConnection:
        return self._connection(link, self._constants.uplink, self._constants.profile.overheads.uplink_s / 2)

    def _neighbours(self, name: bytes) -> list[bytes]:
        """The other edges, if an edge may send them requests."""
        hands_over = self._constants.scenario.topology.edge.handover is not None
        return [other for other in self.edge_names if other != name] if hands_over else []


def link_factory(name: str, config: LinkConfig) -> Callable[[], EmulatedLink]:
    """A function that makes the link for answers to one node."""
    return lambda: EmulatedLink(config.down_rate, config.delay_s, config.jitter_s, name, "down")


def connect(below: SimulatedNode, name: bytes, above: SimulatedNode, target: Source, as_target: bytes) -> None:
    """Connect the node called `name` with the node `above`, which it addresses as `target`."""
    below.routes[target, as_target] = Route(above, "down", name)
    above.routes["down", name] = Route(below, target, as_target)
