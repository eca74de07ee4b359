"""Builds the state machine of a node from its configuration, and gives it another one in place.

Live processes and the event-driven simulator both use it.
"""

from __future__ import annotations

import math
import os
import platform
import secrets
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.device.outcomes import ReadPrediction, read_prediction
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import HostedModels, NodeSpec
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.peers.edge_choice import EdgeChoice
from drlctl.runtime.core.peers.table import Peers
from drlctl.runtime.core.policy import Fallback
from drlctl.runtime.core.server import ServerMachine
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.inference.providers import MAX_BACKEND_WORKERS
from drlctl.runtime.messages import TIERS
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.features.audits import Auditor
from drlctl.runtime.node.features.cache import RequestCache
from drlctl.runtime.node.features.canary import Policies
from drlctl.runtime.node.features.frame_filter import FrameFilter, Streams
from drlctl.runtime.node.features.frigate import FrigateCounts
from drlctl.runtime.node.features.releases import HeldRelease, Releases
from drlctl.runtime.node.features.reports import DeviceReports, ServerReports
from drlctl.runtime.node.features.service import Service
from drlctl.runtime.node.features.training import Training
from drlctl.runtime.training.common.invitations import ReadInvitation, trust_nobody
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.participant import Participant
from drlctl.runtime.transport.frames import BytesOf, count_sealed_bytes

Machine = DeviceMachine | ServerMachine
INPUT_SHARE = 0.25
"""Largest share of the free memory for the inputs of unfinished requests."""


class NodeDependencies(msgspec.Struct, frozen=True, kw_only=True):
    """What a machine gets from its process or from the simulator, beside its configuration."""

    models: HostedModels
    fixed_fractions: dict[str, dict[str, float]] = {}
    """Share of a run's time that a batch takes only once, by model and variant.

    A live node measures it instead.
    """
    release: HeldRelease | None = None
    """The release with which the node starts; None: it has only `models`."""
    fallback: Fallback | None = None
    trusts: Callable[[str], bool] = lambda address: False
    """Tells whether the node may use the edge at an address that another node has named."""
    read_invitation: ReadInvitation = trust_nobody
    processor: str = ""
    host_cores: int = 1
    """Cores that the node may use."""
    free_bytes: float = math.inf
    """Memory that is left with the models loaded."""
    is_profiled: bool = False
    """Whether the manifests have the times of the node's own tier, as in the simulator.

    If so, no slowdown applies. A device then also uses its edges without asking for their offers.
    """
    has_video: bool = False
    """Whether the workers have the video codecs."""
    has_compact: bool = False
    """Whether they have the codec `compact`, which needs real tensors."""
    bytes_of: BytesOf = count_sealed_bytes
    """Tells the size of a message on the wire."""
    read: ReadPrediction = read_prediction
    """Device only: reads the prediction from the output of an exit."""
    ledger: Ledger | None = None
    measured_power: ComputePower | None = None
    """Device only: what its energy counters have measured, if it has any."""


def build_machine(config: NodeConfig, dependencies: NodeDependencies) -> Machine:
    """The state machine of a node."""
    downstream = Downstream(dependencies.bytes_of, config.topology.telemetry_period_s)
    first = next(iter(dependencies.models))
    node = NodeMachine(
        _build_spec(config, dependencies, first.full_reference_s),
        dependencies.models,
        _build_peers(config, dependencies),
        downstream,
    )
    return assemble(node, config, dependencies)


def assemble(node: NodeMachine, config: NodeConfig, dependencies: NodeDependencies) -> Machine:
    """Make a node a device or a server, and plug in the features that its configuration enables."""
    topology = _use_measured_power(config, dependencies)
    participant = Participant(
        Ports(node.spec, node.peers, node.down, _find_power(config, topology)),
        node.spec.slowdown,
        dependencies.read_invitation,
    )
    first = dependencies.release or HeldRelease(None, node.models.in_use, limits=config.limits)
    releases = Releases(node, first, config)
    node.plug(Training(participant), releases, Service(node, releases))
    if config.tier != "device":
        node.plug(ServerReports(node, releases, config.controller))
        _plug_reuse(node, config.machine)
        return ServerMachine(node, has_controller=bool(config.controller))

    edges = None
    if config.upstreams or config.finds_edges:
        edges = EdgeChoice(
            config.name,
            node.models.versions,
            node.peers,
            config.upstreams,
            dependencies.trusts,
            link_to=_name_links(config),
        )

    policies = Policies(releases)
    device = DeviceMachine(
        node,
        topology,
        policies,
        edges=edges,
        fallback=dependencies.fallback,
        read=dependencies.read,
        ledger=dependencies.ledger,
    )
    device.observer.job = participant
    auditor = Auditor(device)
    node.plug(auditor, DeviceReports(device, releases, policies, auditor, config))
    node.plug(FrigateCounts(node.counters))
    _plug_reuse(node, config.machine)
    return device


def configure_machine(
    machine: Machine, config: NodeConfig, dependencies: NodeDependencies, full_reference_s: float
) -> None:
    """Give a running machine the settings that `build_machine` would give a new one.

    It keeps its requests, its connections and what it has measured. `full_reference_s` is the time
    of its first model on this host. Raises like `NodeConfig.compute_slowdown`.
    """
    node = machine.node
    topology = _use_measured_power(config, dependencies)
    spec = _build_spec(config, dependencies, full_reference_s)
    node.configure(replace(spec, instance=node.spec.instance))
    node.down.configure(topology.telemetry_period_s)
    node.get_feature(Training).participant.configure(spec.slowdown, _find_power(config, topology))
    _plug_reuse(node, config.machine)

    connections = [peer.connection for peer in node.peers.active]
    if isinstance(machine, DeviceMachine):
        machine.configure(topology)
        if machine.edges is not None:
            machine.edges.configure(_name_links(config))
            connections += machine.edges.connections
    for connection in connections:
        connection.configure(topology.telemetry_period_s, topology.silence_s, _name_sender(config))


def _plug_reuse(node: NodeMachine, tier: TierConfig) -> None:
    """Plug in the cache and the frame filter. One whose settings stay keeps its responses."""
    cache = node.unplug(RequestCache)
    if tier.cache is not None:
        node.plug(cache if cache and cache.config == tier.cache else RequestCache(tier.cache, node))

    frames = node.unplug(FrameFilter)
    if tier.filter is not None and node.spec.tier == "device":
        is_same = frames is not None and frames.streams.config == tier.filter
        node.plug(frames if frames and is_same else FrameFilter(Streams(tier.filter), node))


def _use_measured_power(config: NodeConfig, dependencies: NodeDependencies) -> Topology:
    """The topology, in which a measured power replaces the default one."""
    if config.measures_power and dependencies.measured_power is not None:
        return replace(config.topology, compute_power=dependencies.measured_power)
    return config.topology


def _find_power(config: NodeConfig, topology: Topology) -> tuple[ComputePower, RadioPower] | None:
    """The power models by which a device counts the energy of training; None on a server."""
    if config.tier == "device":
        return topology.compute_power, topology.radio_power
    return None


def _name_links(config: NodeConfig) -> Callable[[str], str] | None:
    """The `link_to` of a device's EdgeChoice."""
    if config.topology.routing == "home":
        return None
    return lambda edge: config.topology.get_uplink(config.name, edge).name


def _name_sender(config: NodeConfig) -> str | None:
    """The node's name in its pings, if its peers need that to choose the link to emulate."""
    topology = config.topology
    return config.name if topology.has_named_nodes or topology.has_direct_route else None


def _build_spec(
    config: NodeConfig, dependencies: NodeDependencies, full_reference_s: float
) -> NodeSpec:
    """The node's properties. Raises like `NodeConfig.compute_slowdown`."""
    tier, *upstreams = map(config.topology.tier, TIERS[TIERS.index(config.tier) :])
    if dependencies.is_profiled:
        slowdown = config.time_factor
        upstream_slowdowns = (1.0,) * len(upstreams)
    else:
        slowdown = config.compute_slowdown(full_reference_s)
        upstream_slowdowns = tuple(one.compute_slowdown(full_reference_s) for one in upstreams)

    kind = "uplink" if config.tier == "device" else "wan"
    is_emulated = any(
        link.emulated for key, link in config.topology.links.items() if key.endswith(kind)
    )
    return NodeSpec(
        name=config.name,
        tier=config.tier,
        pid=os.getpid(),
        host=platform.node(),
        processor=dependencies.processor,
        slowdown=slowdown,
        time_factor=config.time_factor,
        has_emulated_link=bool(config.upstreams or config.finds_edges) and is_emulated,
        has_fixed_times=tier.emulated or slowdown > 1 or dependencies.is_profiled,
        cores=config.machine.choose_cores(dependencies.host_cores),
        backend_workers=config.machine.cores or MAX_BACKEND_WORKERS,
        max_waiting=tier.max_waiting,
        max_input_bytes=min(tier.max_input_bytes, INPUT_SHARE * dependencies.free_bytes),
        tenancy=tier.tenancy,
        batching=tier.batching,
        fixed_fractions=dependencies.fixed_fractions,
        upstream_slowdowns=upstream_slowdowns,
        has_video=dependencies.has_video,
        has_compact=dependencies.has_compact,
        instance=secrets.token_hex(8),
    )


def _build_peers(config: NodeConfig, dependencies: NodeDependencies) -> Peers:
    if not config.upstreams and not config.finds_edges:
        return Peers()
    topology = config.topology
    has_choice = (len(config.upstreams) > 1 or config.finds_edges) and not dependencies.is_profiled

    # with a choice, the connection is a placeholder without an address, until EdgeChoice has the
    # offer of an edge
    address = "" if has_choice else config.upstreams[0]
    return Peers(
        Connection(
            topology.telemetry_period_s,
            topology.silence_s,
            address.encode(),
            dependencies.bytes_of,
            _name_sender(config),
        )
    )
