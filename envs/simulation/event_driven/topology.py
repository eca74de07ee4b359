"""Builds and connects simulated nodes, as runtime/node/launch.py does with processes."""

from __future__ import annotations

from drlctl.envs.simulation.event_driven.clock import Clock
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.envs.simulation.event_driven.inspector import SimulatedInspector
from drlctl.envs.simulation.event_driven.node import SimulatedNode
from drlctl.envs.simulation.event_driven.video import SimulatedCoder
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.messages import Tier
from drlctl.runtime.node.build import NodeDependencies, build_machine
from drlctl.runtime.node.emulation import EmulatedLinks
from drlctl.runtime.node.features.audits import Auditor
from drlctl.runtime.transport.emulated_link import EmulatedLink


def build_simulated_nodes(
    constants: SimulationConstants, clock: Clock, seed: int
) -> dict[str, SimulatedNode]:
    """All nodes by name, from the cloud down, before their start."""
    nodes: dict[str, SimulatedNode] = {}
    overheads = constants.profile.overheads
    # The profile has the overhead of a round trip. A link adds half of it on the way up, and half
    # on the way down.
    overheads_s = {"uplink": overheads.uplink_s / 2, "wan": overheads.wan_s / 2}

    # EmulatedLinks fills it by name, so that nodes on the same link share one object.
    shared_links: dict[str, EmulatedLink] = {}
    for config in constants.configs:
        tier = config.tier
        machine = build_machine(config, _build_dependencies(constants, tier))
        if tier == "device":
            # The compiled simulator has no audits, and with hard deadlines it must give the same
            # episodes.
            machine.node.get_feature(Auditor).is_on = constants.scenario.workload.soft_slo
        links = EmulatedLinks(config, overheads_s, shared_links)
        nodes[config.name] = SimulatedNode(
            clock,
            machine,
            links,
            constants.get_worker(config),
            SimulatedInspector(constants, tier, seed),
        )
        if (video := constants.scenario.workload.inputs.video) is not None:
            nodes[config.name].coder = SimulatedCoder(video, constants.payloads)
        nodes[config.name].neighbours = tuple(
            name for name in config.neighbours if name != config.name
        )

    for name, node in nodes.items():
        for address in (*node.machine.node.peers.by_name, *map(str.encode, node.neighbours)):
            other = nodes[address.decode()]
            # (Direction, addressee) of a message -> the node that gets it, and the direction and
            # sender that this node sees.
            node.receivers["up", address] = (other, "down", name.encode())
            other.receivers["down", name.encode()] = (node, "up", address)
    return nodes


def _build_dependencies(constants: SimulationConstants, tier: Tier) -> NodeDependencies:
    profile = constants.profile
    manifests = [constants.manifests[tier]]
    return NodeDependencies(
        models=HostedModels(manifests, {profile.model: profile.model_version}),
        fixed_fractions=constants.fixed_fractions[tier],
        host_cores=constants.cores[tier].number,
        is_profiled=True,
        has_video=constants.scenario.workload.inputs.video is not None,
        bytes_of=constants.payloads.count_bytes,
        read=constants.predictions.read,
    )
