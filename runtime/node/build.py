"""Builds the state machine of a node from its configuration, for a live process and for the event-driven simulator."""

from __future__ import annotations

import os
import platform
import secrets
from collections.abc import Callable, Mapping

import msgspec

from drlctl.runtime.artifacts.manifest import StoredFile
from drlctl.runtime.inference.difficulty import DifficultyPredictor
from drlctl.runtime.messages import TIERS
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.device.machine import DeviceMachine
from drlctl.runtime.node.device.outcomes import ReadAnswer, read_answer
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.node.server import ServerMachine
from drlctl.runtime.protocol.events import Source
from drlctl.runtime.protocol.identity import HostedModels, Identity
from drlctl.runtime.protocol.loading.model_memory import ModelMemory
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.downstream import Downstream, MakeLink
from drlctl.runtime.protocol.peers.edge_choice import EdgeChoice
from drlctl.runtime.protocol.peers.table import Peers
from drlctl.runtime.protocol.policy import DevicePolicy, Fallback
from drlctl.runtime.protocol.reuse.streams import Streams
from drlctl.runtime.transport.frames import BytesOf, sealed_bytes
from drlctl.runtime.transport.link_rates import check_rate
from drlctl.runtime.transport.links import EmulatedLink

Machine = DeviceMachine | ServerMachine


class Equipment(msgspec.Struct, frozen=True, kw_only=True):
    """What a machine gets from its process or from the simulator, beside its configuration."""

    models: HostedModels
    manifests: Mapping[str, StoredFile] = {}
    model_memory: ModelMemory | None = None
    fixed_fractions: dict[str, dict[str, float]] = {}
    """By model and variant, if the node forms batches (runtime/inference/batch_cost.py)."""
    difficulty: Mapping[str, DifficultyPredictor] = {}
    policy: DevicePolicy | None = None
    fallback: Fallback | None = None
    trusts: Callable[[str], bool] = lambda address: False
    """Whether the node may use an edge that others name."""
    processor: str = ""
    is_profiled: bool = False
    """Whether the manifests have the times of the node's own tier, so that no slowdown applies, as in the simulator."""
    overheads_s: Mapping[str, float] = {}
    """Link -> the `overhead_s` of each of its directions (runtime/transport/links.py)."""
    bytes_of: BytesOf = sealed_bytes
    read: ReadAnswer = read_answer


def build_machine(config: NodeConfig, equipment: Equipment) -> Machine:
    """The state machine of a node. Raises InvalidConfig for an unreadable rate trace."""
    topology = config.topology
    tier = topology.tier(config.tier)
    node = NodeMachine(
        _identity(config, equipment),
        equipment.models,
        _peers(config, equipment),
        _downstream(config, equipment),
        cache=tier.cache,
        manifests=equipment.manifests,
        model_memory=equipment.model_memory,
        power=(topology.compute_power, topology.radio_power) if config.tier == "device" else None,
    )
    if config.tier != "device":
        return ServerMachine(node, tier.handover, equipment.trusts)
    if equipment.fallback is not None:
        equipment.fallback.check_version(next(iter(node.models)))
    return DeviceMachine(
        node,
        topology,
        edges=EdgeChoice(config.name, node.models.versions, node.peers, config.above, equipment.trusts) if node.peers.up else None,
        controller=config.controller,
        policy=equipment.policy,
        fallback=equipment.fallback,
        streams=Streams(tier.filter) if tier.filter is not None else None,
        difficulty=equipment.difficulty,
        read=equipment.read,
    )


def _identity(config: NodeConfig, equipment: Equipment) -> Identity:
    tier, *above = map(config.topology.tier, TIERS[TIERS.index(config.tier) :])
    first = next(iter(equipment.models))
    slowdowns = [1.0 if equipment.is_profiled else one.slowdown_for(first.full_reference_s) for one in (tier, *above)]
    return Identity(
        name=config.name,
        tier=config.tier,
        pid=os.getpid(),
        host=platform.node(),
        processor=equipment.processor,
        slowdown=slowdowns[0],
        has_fixed_times=tier.emulated or equipment.is_profiled,
        max_waiting=tier.max_waiting,
        tenancy=tier.tenancy,
        max_similarity=config.max_similarity,
        batching=tier.batching,
        fixed_fractions=equipment.fixed_fractions,
        slowdowns_above=tuple(slowdowns[1:]),
        instance=secrets.token_hex(8),
    )


def _peers(config: NodeConfig, equipment: Equipment) -> Peers:
    """Each node has its own rate traces. Its links to neighbours follow one trace, each with its own queue."""
    topology = config.topology

    def connect(kind: str, target: Source, address: str) -> Connection:
        link = getattr(topology, kind)
        trace = kind if config.name == config.tier else f"{kind}:{config.name}"
        overhead_s = equipment.overheads_s.get(kind, 0.0)
        emulated = EmulatedLink(link.rate, link.delay_s, link.jitter_s, trace, "up", overhead_s) if link.emulated else None
        return Connection(emulated, topology.telemetry_period_s, topology.silence_s, target, address.encode(), equipment.bytes_of)

    up = None
    if config.above or config.discover:
        has_choice = len(config.above) > 1 or config.discover
        up = connect("uplink" if config.tier == "device" else "wan", "up", "" if has_choice else config.above[0])
    return Peers(up, [connect("neighbour", "neighbour", address) for address in config.neighbours])


def _downstream(config: NodeConfig, equipment: Equipment) -> Downstream:
    """Each node below gets an emulated link for its answers, with its own queue."""

    def maker(kind: str) -> MakeLink | None:
        link = getattr(config.topology, kind)
        if not link.emulated:
            return None
        check_rate(link.down_rate)  # check it now, because the first link is created when a node below connects
        return lambda: EmulatedLink(link.down_rate, link.delay_s, link.jitter_s, kind, "down", equipment.overheads_s.get(kind, 0.0))

    if config.tier == "edge":
        return Downstream(maker("uplink"), maker("neighbour"), equipment.bytes_of)
    return Downstream(maker("wan") if config.tier == "cloud" else None, None, equipment.bytes_of)
