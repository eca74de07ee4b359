"""The figure of a scenario's nodes and routes.  Equal nodes are one box."""

from __future__ import annotations

import itertools
from collections import Counter

from drlctl.experiments.output.palette import GRID, PLACES
from drlctl.experiments.output.style import COLUMN_INCHES, Figure
from drlctl.experiments.studies.policies.figures.data import PlotData
from drlctl.runtime.messages import Tier
from drlctl.runtime.topology import NodeGroup, Topology, node_name

COLUMNS = {"device": 0.16, "edge": 0.63, "cloud": 0.94}
"""Middles of the boxes, as shares of the width."""
BENDS = {"uplink": (0.32, 0.47), "wan": (0.8, 0.87)}
"""Lines change their rows between the columns, so that they pass behind no other box."""
DIRECT = ""
"""The empty row below the edges, through which the direct route passes."""


def routes(data: PlotData) -> Figure | None:
    """Lines are as wide as their share of the first policy's live requests to servers.  None for a chain of three usual nodes."""
    topology = data.topology
    if topology.num_devices == topology.num_edges == 1 and not (topology.has_named_nodes or topology.has_direct_route):
        return None
    groups: dict[Tier, dict[str, NodeGroup]] = {
        "device": dict(topology.devices) or {"device": NodeGroup(count=topology.num_devices)},
        "edge": dict(topology.edges) or {"edge": NodeGroup(count=topology.num_edges)},
        "cloud": {"cloud": NodeGroup()},
    }
    box_of = {node_name(name, index): name for tier in groups.values() for name, group in tier.items() for index in range(group.count)}
    rows = {tier: [*own, *([DIRECT] if tier == "edge" and topology.has_direct_route else [])] for tier, own in groups.items()}
    places = {name: (COLUMNS[tier], 1 - (row + 0.5) / len(own)) for tier, own in rows.items() for row, name in enumerate(own)}
    devices = topology.names("device")
    records = (record for record in data.records if record.policy == data.policies[0] and record.route in box_of)
    sent = Counter((box_of[devices[record.device]], box_of[record.route]) for record in records)
    links = {(box_of[device], box_of[edge]) for index, device in enumerate(devices) for edge in topology.servers_of(device, index)}
    figure = Figure(figsize=(COLUMN_INCHES, 0.4 + 0.45 * max(map(len, rows.values()))))
    axes = figure.subplots()
    shown = f"; requests of {data.policies[0]}" if sent else ""
    axes.set(xlim=(0, 1), ylim=(0, 1), title=f"routing: {topology.routing_in_force}{shown}")
    axes.set_axis_off()
    for lower, upper in sorted({*links, *sent, *((edge, "cloud") for edge in groups["edge"])}):
        width = 0.5 + 6 * sent[lower, upper] / max(1, sent.total())
        kind = "wan" if lower in groups["edge"] else "uplink"
        stops = (lower, DIRECT, upper) if (kind, upper) == ("uplink", "cloud") else (lower, upper)
        for start, end in itertools.pairwise(stops):
            (left, first), (right, last) = places[start], places[end]
            bends = BENDS["wan" if end == "cloud" else "uplink"]
            axes.plot((left, *bends, right), (first, first, last, last), color=PLACES[kind], linewidth=width)
    box = {"boxstyle": "round,pad=0.35", "facecolor": PLACES["cloud"], "edgecolor": GRID}
    for tier, own in groups.items():
        for name, group in own.items():
            number = sum(count for (_, edge), count in sent.items() if edge == name)
            share = f": {number / sent.total():.0%}" if sent and (tier == "edge" or number) else ""
            title = f"{group.count} x {name}" if group.count > 1 else name
            axes.text(
                *places[name], f"{title}{share}\n{_machine(topology, tier, name)}".strip(), ha="center", va="center", size=6.5, bbox=box
            )
    return figure


def _machine(topology: Topology, tier: Tier, name: str) -> str:
    """The time of the full model on a node, and its cores, as far as the scenario gives them."""
    machine = topology.machine(tier, name)
    factor = topology.group(tier, name).time_factor
    relative = f"{factor * machine.slowdown:g} x the time" if factor * machine.slowdown != 1 else ""
    time = f"{machine.full_model_s * factor * 1e3:.4g} ms" if machine.full_model_s is not None else relative
    return ", ".join(filter(None, (time, f"{machine.cores} cores" if (machine.cores or 1) > 1 else "")))
