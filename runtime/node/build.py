"""Builds the state machine of a node from its configuration, for a live process and for the event-driven simulator."""

from __future__ import annotations

import os
import platform
import secrets
from collections.abc import Callable

import msgspec

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import TIERS
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.device.ledger import Ledger
from drlctl.runtime.node.device.machine import DeviceMachine
from drlctl.runtime.node.device.outcomes import ReadAnswer, read_answer
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.node.releases import HeldRelease
from drlctl.runtime.node.server import ServerMachine
from drlctl.runtime.protocol.identity import HostedModels, Identity
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.peers.edge_choice import EdgeChoice
from drlctl.runtime.protocol.peers.table import Peers
from drlctl.runtime.protocol.policy import Fallback
from drlctl.runtime.protocol.reuse.streams import Streams
from drlctl.runtime.training.common.invitations import ReadInvitation, trust_nobody
from drlctl.runtime.transport.frames import BytesOf, count_sealed_bytes

Machine = DeviceMachine | ServerMachine


class Equipment(msgspec.Struct, frozen=True, kw_only=True):
    """What a machine gets from its process or from the simulator, beside its configuration."""

    models: HostedModels
    fixed_fractions: dict[str, dict[str, float]] = {}
    """Share of a run's time that a batch takes only once, by model and variant, if the node batches (runtime/inference/batch_cost.py)."""
    release: HeldRelease | None = None
    """The release with which the node starts; None: it has only `models`."""
    fallback: Fallback | None = None
    trusts: Callable[[str], bool] = lambda address: False
    """Tells whether the node may use the edge at an address that another node has named."""
    read_invitation: ReadInvitation = trust_nobody
    processor: str = ""
    host_cores: int = 1
    """Cores that the node may use."""
    is_profiled: bool = False
    """Whether the manifests have the times of the node's own tier, so that no slowdown applies, as in the simulator.
    A device then also uses its edges without asking for their offers."""
    bytes_of: BytesOf = count_sealed_bytes
    """Tells the size of a message on the wire."""
    read: ReadAnswer = read_answer
    """Device only: reads the prediction from the output of an exit."""
    ledger: Ledger | None = None


def build_machine(config: NodeConfig, equipment: Equipment) -> Machine:
    """The state machine of a node."""
    topology = config.topology
    tier = topology.get_machine(config.tier, config.name)
    node = NodeMachine(
        _build_identity(config, equipment),
        equipment.models,
        _build_peers(config, equipment),
        Downstream(equipment.bytes_of, topology.telemetry_period_s),
        cache=tier.cache,
        power=(topology.compute_power, topology.radio_power) if config.tier == "device" else None,
        release=equipment.release or HeldRelease(None, equipment.models.in_use, limits=config.limits),
        read_invitation=equipment.read_invitation,
    )
    if config.tier != "device":
        return ServerMachine(node, config.controller)
    link_to = (lambda edge: topology.get_uplink(config.name, edge).name) if topology.routing != "home" else None
    if node.peers.up:
        edges = EdgeChoice(config.name, node.models.versions, node.peers, config.above, equipment.trusts, link_to)
    else:
        edges = None
    return DeviceMachine(
        node,
        topology,
        edges=edges,
        controller=config.controller,
        fallback=equipment.fallback,
        streams=Streams(tier.filter) if tier.filter is not None else None,
        read=equipment.read,
        ledger=equipment.ledger,
    )


def _build_identity(config: NodeConfig, equipment: Equipment) -> Identity:
    """The node's constant properties. Raises InvalidConfig if it would have to compute faster than this host."""
    tier, *above = map(config.topology.tier, TIERS[TIERS.index(config.tier) :])
    first = next(iter(equipment.models))
    # the slowdown of the usual machine of this tier, then of each tier above
    slowdowns = [1.0 if equipment.is_profiled else one.compute_slowdown(first.full_reference_s) for one in (tier, *above)]
    slowdown = slowdowns[0] * config.topology.get_group(config.tier, config.name).time_factor
    if slowdown < 1 and not equipment.is_profiled:
        raise InvalidConfig(
            f"{config.name} would compute {1 / slowdown:.3g} times as fast as this host, which cannot be emulated;"
            f" raise its time_factor or topology.{config.tier}.full_model_s"
        )
    kind = "uplink" if config.tier == "device" else "wan"
    is_emulated = any(link.emulated for key, link in config.topology.links.items() if key.endswith(kind))
    return Identity(
        name=config.name,
        tier=config.tier,
        pid=os.getpid(),
        host=platform.node(),
        processor=equipment.processor,
        slowdown=slowdown,
        time_factor=slowdown / slowdowns[0],
        has_emulated_link=bool(config.above or config.finds_edges) and is_emulated,
        has_fixed_times=tier.emulated or slowdown > 1 or equipment.is_profiled,
        cores=config.topology.get_machine(config.tier, config.name).choose_cores(equipment.host_cores),
        max_waiting=tier.max_waiting,
        max_input_bytes=tier.max_input_bytes,
        tenancy=tier.tenancy,
        batching=tier.batching,
        fixed_fractions=equipment.fixed_fractions,
        slowdowns_above=tuple(slowdowns[1:]),
        instance=secrets.token_hex(8),
    )


def _build_peers(config: NodeConfig, equipment: Equipment) -> Peers:
    if not config.above and not config.finds_edges:
        return Peers()
    topology = config.topology
    sender = config.name if topology.has_named_nodes or topology.has_direct_route else None
    has_choice = (len(config.above) > 1 or config.finds_edges) and not equipment.is_profiled
    # with a choice, the connection is a placeholder without an address, until EdgeChoice has the offer of an edge
    address = "" if has_choice else config.above[0]
    return Peers(Connection(topology.telemetry_period_s, topology.silence_s, address.encode(), equipment.bytes_of, sender))
