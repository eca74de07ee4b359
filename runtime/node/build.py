"""Builds the state machine of a node from its configuration.

Live processes and the event-driven simulator both use it.
"""

from __future__ import annotations

import math
import os
import platform
import secrets
from collections.abc import Callable

import msgspec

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
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.providers import MAX_BACKEND_WORKERS
from drlctl.runtime.messages import TIERS
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.features.audits import Auditor
from drlctl.runtime.node.features.cache import RequestCache
from drlctl.runtime.node.features.canary import Policies
from drlctl.runtime.node.features.frame_filter import FrameFilter, Streams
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
    bytes_of: BytesOf = count_sealed_bytes
    """Tells the size of a message on the wire."""
    read: ReadPrediction = read_prediction
    """Device only: reads the prediction from the output of an exit."""
    ledger: Ledger | None = None


def build_machine(config: NodeConfig, dependencies: NodeDependencies) -> Machine:
    """The state machine of a node."""
    downstream = Downstream(dependencies.bytes_of, config.topology.telemetry_period_s)
    node = NodeMachine(
        _build_spec(config, dependencies),
        dependencies.models,
        _build_peers(config, dependencies),
        downstream,
    )
    return assemble(node, config, dependencies)


def assemble(node: NodeMachine, config: NodeConfig, dependencies: NodeDependencies) -> Machine:
    """Make a node a device or a server, and plug in the features that its configuration enables."""
    topology = config.topology
    tier = config.machine
    power = (topology.compute_power, topology.radio_power) if config.tier == "device" else None
    participant = Participant(
        Ports(node.spec, node.peers, node.down, power),
        node.spec.slowdown,
        dependencies.read_invitation,
    )
    releases = Releases(
        node, dependencies.release or HeldRelease(None, node.models.in_use, limits=config.limits)
    )
    node.plug(Training(participant), releases, Service(node, releases))
    if tier.cache is not None:
        node.plug(RequestCache(tier.cache, node))
    if config.tier != "device":
        node.plug(ServerReports(node, releases, config.controller))
        return ServerMachine(node, has_controller=bool(config.controller))

    edges = None
    if config.upstreams or config.finds_edges:
        link_to = (
            (lambda edge: topology.get_uplink(config.name, edge).name)
            if topology.routing != "home"
            else None
        )
        edges = EdgeChoice(
            config.name,
            node.models.versions,
            node.peers,
            config.upstreams,
            dependencies.trusts,
            link_to=link_to,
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
    if tier.filter is not None:
        node.plug(FrameFilter(Streams(tier.filter), node))
    return device


def _build_spec(config: NodeConfig, dependencies: NodeDependencies) -> NodeSpec:
    """The node's constant properties.

    Raises InvalidConfig if it would have to compute faster than this host.
    """
    tier, *upstreams = map(config.topology.tier, TIERS[TIERS.index(config.tier) :])
    first = next(iter(dependencies.models))
    # the slowdown of the usual machine of this tier, then of each upstream tier
    slowdowns = [
        1.0 if dependencies.is_profiled else one.compute_slowdown(first.full_reference_s)
        for one in (tier, *upstreams)
    ]
    slowdown = slowdowns[0] * config.topology.get_group(config.tier, config.name).time_factor
    if slowdown < 1 and not dependencies.is_profiled:
        raise InvalidConfig(
            f"{config.name} would compute {1 / slowdown:.3g} times as fast as this host, which"
            f" cannot be emulated; raise its time_factor or topology.{config.tier}.full_model_s"
        )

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
        time_factor=slowdown / slowdowns[0],
        has_emulated_link=bool(config.upstreams or config.finds_edges) and is_emulated,
        has_fixed_times=tier.emulated or slowdown > 1 or dependencies.is_profiled,
        cores=config.machine.choose_cores(dependencies.host_cores),
        backend_workers=config.machine.cores or MAX_BACKEND_WORKERS,
        max_waiting=tier.max_waiting,
        max_input_bytes=min(tier.max_input_bytes, INPUT_SHARE * dependencies.free_bytes),
        tenancy=tier.tenancy,
        batching=tier.batching,
        fixed_fractions=dependencies.fixed_fractions,
        upstream_slowdowns=tuple(slowdowns[1:]),
        instance=secrets.token_hex(8),
    )


def _build_peers(config: NodeConfig, dependencies: NodeDependencies) -> Peers:
    if not config.upstreams and not config.finds_edges:
        return Peers()
    topology = config.topology
    sender = config.name if topology.has_named_nodes or topology.has_direct_route else None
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
            sender,
        )
    )
