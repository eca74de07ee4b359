"""Figures of the data that devices send, by policy and by the rate of the uplink."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Figure, legend_below
from drlctl.experiments.results.records import Record
from drlctl.experiments.running.placement import DEVICE_ONLY, INNER_CUT, choice
from drlctl.experiments.studies.policies.figures.data import PlotData
from drlctl.experiments.studies.policies.figures.decisions import share_bars
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.topology import Topology
from drlctl.runtime.transport.link_rates import GRID_S, ConstantRate, draw_trace

NUM_RATES = 8
"""Number of groups of requests with about the same rate."""
_HATCHES = ("", "/////", ".....", "xxxxx", "-----", "ooooo", "+++++")


def choices(data: PlotData) -> Figure | None:
    """Share of requests by what the device sends, and where to."""
    names = _names(share.choice for policy in data.summary.policies.values() for share in policy.decisions)
    return share_bars(data, lambda share: share.choice, lambda name: _style(name, names), names)


def choices_by_rate(data: PlotData) -> Figure | None:
    """The same for the two best policies, by the rate of the emulated uplink when the request arrived."""
    uplinks = [link for key, link in data.topology.links.items() if key.endswith("uplink")]
    if not all(link.emulated for link in uplinks) or all(isinstance(link.rate, ConstantRate) for link in uplinks):
        return None
    compared = data.summary.comparison
    shown = (compared.policy, compared.reference) if compared else data.policies[:2]
    groups = {name: [record for record in data.records if record.policy == name and record.decision is not None] for name in shown}
    names = _names(_choice(record) for records in groups.values() for record in records)
    if any(len(records) < NUM_RATES for records in groups.values()):
        return None
    try:
        rates_of = {policy: _rates(data.topology, records) for policy, records in groups.items()}
    except InvalidConfig:  # the run was copied without the file of its rate trace
        return None
    figure = Figure(figsize=(COLUMN_INCHES, 3.6))
    panels = figure.subplots(len(shown), 1, sharey=True, squeeze=False)[:, 0]
    for axes, (policy, records) in zip(panels, groups.items(), strict=True):
        rates = rates_of[policy]
        chosen = np.array([_choice(record) for record in records])
        parts = np.array_split(np.argsort(rates), NUM_RATES)
        start = np.zeros(NUM_RATES)
        for name in names:
            share = np.array([100 * np.mean(chosen[part] == name) for part in parts])
            axes.bar(range(NUM_RATES), share, bottom=start, width=0.85, linewidth=0, label=name, **_style(name, names))
            axes.bar(range(NUM_RATES), share, bottom=start, width=0.85, linewidth=0.4, color="none", edgecolor=palette.SOFT)
            start += share
        axes.set_xticks(range(NUM_RATES), [f"{np.median(rates[part]) * 8e-6:.2g}" for part in parts])
        axes.set_title(policy, fontweight="bold" if policy == data.summary.learned else "normal")
        axes.set(ylim=(0, 100), ylabel="requests, %")
        axes.grid(axis="x", visible=False)
    panels[-1].set_xlabel("rate of the uplink, Mbit/s")
    legend_below(figure, *panels[0].get_legend_handles_labels())
    return figure


def _choice(record: Record) -> str:
    return choice(record.decision, record.placement) if record.decision is not None else ""


def _rates(topology: Topology, records: Sequence[Record]) -> np.ndarray:
    """Rate of each request's uplink at its arrival, bytes/s.  For one that stayed on its device, that is the link to the home edge."""
    devices = topology.names("device")
    homes = [topology.servers_of(name, index)[0] for index, name in enumerate(devices)]
    links = [(record.seed, topology.uplink_of(devices[record.device], record.route or homes[record.device])) for record in records]
    traces = {(seed, link): draw_trace(link.config.rate, seed, link.name, "up") for seed, link in set(links)}
    return np.array([traces[link].take(int(record.arrival_s / GRID_S), mode="wrap") for link, record in zip(links, records, strict=True)])


def _names(found: Iterable[str]) -> tuple[str, ...]:
    """From the device to the cloud; codecs in alphabetical order behind the input as it is."""
    order = (DEVICE_ONLY, INNER_CUT)

    def rank(name: str) -> tuple[int, str, bool, str]:
        sent, _, place = name.partition(" to ")
        return (order.index(name) if name in order else len(order), {"edge": "1"}.get(place, "2"), sent != "input", sent)

    return tuple(sorted(set(found), key=rank))


def _style(name: str, names: Sequence[str]) -> dict[str, Any]:
    """The colour of the place where the network runs, with a hatch for each kind of data."""
    sent, _, place = name.partition(" to ")
    shade = palette.PLACES[place] if place else palette.PLACES["device" if name == DEVICE_ONLY else "uplink"]
    kinds = sorted({other.partition(" to ")[0] for other in names if " to " in other}, key=lambda kind: (kind != "input", kind))
    hatch = _HATCHES[kinds.index(sent) % len(_HATCHES)] if place else ""
    return {"facecolor": shade, "edgecolor": palette.hatch_colour(shade), "hatch": hatch}
