"""The status of a running system as text that fits 80 columns.

The status has the reports of the processes that were asked, which need not be all. A node's
`telemetry` describes the node itself, and then the upstream nodes that it reaches. Its `links`
likewise lead upwards. So tiers that were not asked can be shown too.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Sequence
from typing import TextIO

from drlctl.monitoring.route_map import group_names, summarise_names
from drlctl.operate.status import Silent, SystemStatus
from drlctl.runtime.config.units import (
    format_bandwidth,
    format_megabits,
    format_number,
    format_seconds,
)
from drlctl.runtime.console.report import Grid
from drlctl.runtime.console.terminal import print_grid, print_lines
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.messages import (
    ANSWERED,
    LATENCY_BOUNDS_S,
    TIERS,
    DecisionCount,
    NodeTelemetry,
    RolloutView,
    StatusReport,
)
from drlctl.runtime.messages.route_map import IN_USE, SILENT, MappedEdge, RouteMap

FEW_DEVICES = 4
"""More devices are shown in groups."""
LABEL_CHARS = 24
SHOWN_DECISIONS = 8


def print_status(status: SystemStatus, file: TextIO, since: str = "since the start") -> None:
    """Print what is wrong, then SLO verdicts, nodes, links, routes, decisions and the controller.

    `since`: the time in which requests were counted.
    """
    nodes = list(status.nodes.values())
    devices = [node for node in nodes if node.tier == "device"]
    has_map = len(status.routes.edges) > 1 or status.routes.num_devices > FEW_DEVICES
    blocks: list[Grid | list[str]] = [
        status.describe_verdicts(),
        [report.summarise() for report in status.cameras],
        _tabulate_nodes(status),
        _tabulate_links(nodes, has_map=has_map),
    ]
    if has_map:
        blocks += [_tabulate_edges(status.routes), _describe_routes(status.routes)]

    blocks += [
        [
            line
            for node in nodes
            for line in _describe_edges(node, is_alone=status.routes.num_devices <= 1)
        ],
        [_describe_sharing(device) for device in devices if device.neighbours],
        [*_describe_models(status), *_describe_autonomy(status), *_describe_software(status)],
        _describe_responses(devices, since) if devices else [],
        _tabulate_decisions([one for device in devices for one in device.decisions]),
        *(_tabulate_releases(report.rollout) for report in status.controllers.values()),
        _describe_controllers(status),
    ]
    goals = [goal.describe() for goal in status.goals if goal.worst.state == "met"]
    print_lines([*(status.problems or ["everything works"]), *goals], file, wrap=True)
    for block in filter(None, blocks):
        if isinstance(block, list):
            print_lines(["", *block], file, wrap=True)
        elif block.rows:
            print_lines([""], file)
            print_grid(block, file)


def _find_unasked(status: SystemStatus) -> dict[str, NodeTelemetry]:
    """The telemetry of the tiers that were not asked, as the downstream nodes report it."""
    nodes = status.nodes.values()
    asked = {node.tier for node in nodes}
    return {
        seen.tier: seen for node in nodes for seen in node.telemetry[1:] if seen.tier not in asked
    }


def _tabulate_edges(routes: RouteMap) -> Grid:
    """Each edge as the devices see it, with its share of the requests that go to edges."""
    total = sum(edge.seen.num_sent for edge in routes.edges)
    return Grid(
        header=("route", "state", "devices", "share", "speed", "cores", "backlog", "Mbit/s"),
        rows=tuple(_format_edge_row(edge, total) for edge in routes.edges),
    )


def _format_edge_row(edge: MappedEdge, total_sent: int) -> tuple[str, ...]:
    seen = edge.seen
    return (
        _clip_label(seen.edge),
        _format_route_state(seen.state),
        str(edge.num_devices),
        f"{seen.num_sent / total_sent:.0%}" if total_sent else "-",
        f"{edge.speed:.0%}" if edge.speed else "-",
        str(seen.cores or "-"),
        format_seconds(seen.backlog_s) if seen.cores else "-",
        format_megabits(seen.rate_bytes_per_s) if seen.rate_bytes_per_s else "-",
    )


def _format_route_state(state: str) -> str:
    """A route's state in one word. A longer reason would make the column too wide."""
    if state == SILENT:
        return "LOST"
    if len(state) > len("stopping"):
        return "unusable"
    return state


def _describe_routes(routes: RouteMap) -> list[str]:
    """A line for each group of devices, with the share of its requests that each edge gets."""
    lines = []
    for group in routes.groups:
        total = sum(group.sent.values())
        used = [
            f"{edge} {number / total:.0%}" if total else edge for edge, number in group.sent.items()
        ]
        lines.append(
            f"{group.label} -> {', '.join(used) or 'no edge'}"
            + (f"; LOST: {', '.join(group.lost)}" if group.lost else "")
        )

    rest = routes.num_devices - sum(group.num_devices for group in routes.groups)
    if rest:
        return [*lines, f"{rest} more devices have other routes"]
    return lines


def _clip_label(label: str) -> str:
    if len(label) <= LABEL_CHARS:
        return label
    return f"{label[: LABEL_CHARS - 13]}...{label[-10:]}"


def _describe_edges(node: StatusReport, *, is_alone: bool) -> list[str]:
    """Lines about where an edge has moved its service, or the edges that the only device knows."""
    if node.moved_to:
        lines = [f"{node.name} has moved its service to {split_address(node.moved_to)[0]}"]
    else:
        lines = []

    for edge in sorted(node.edges, key=lambda edge: edge.state != IN_USE) if is_alone else ():
        which = f"{edge.name or 'an edge'} at {split_address(edge.address)[0]}"
        lines.append(
            f"{node.name} uses {which}"
            if edge.state == IN_USE
            else f"{node.name} knows {which}: {edge.state}"
        )
    return lines


def _describe_sharing(device: StatusReport) -> str:
    """A device's neighbours, and how much work it has exchanged with them."""
    neighbours = ", ".join(f"{one.edge} ({one.state})" for one in device.neighbours)
    num_borrowed = sum(
        one.num_requests
        for one in device.decisions
        if one.place.endswith("neighbour") and one.status in ANSWERED
    )
    return (
        f"{device.name} shares with {neighbours}: they answered {num_borrowed} of its requests, and"
        f" it answered {device.counters.get('lent', 0)} of theirs"
    )


def _describe_models(status: SystemStatus) -> list[str]:
    """The models, with the nodes that serve them."""
    nodes = {
        **{name: node.telemetry[0] for name, node in status.nodes.items()},
        **_find_unasked(status),
    }
    holders: dict[str, list[str]] = {}
    for name, node in nodes.items():
        holders.setdefault(", ".join(node.versions) or "no model", []).append(name)
    return [f"models of {_join_names(names)}: {loaded}" for loaded, names in holders.items()]


def _describe_autonomy(status: SystemStatus) -> list[str]:
    """What the devices can compute while they reach no server."""
    controllers = status.controllers.values()
    asked = {
        name: "; ".join(node.telemetry[0].list_gaps())
        for name, node in status.nodes.items()
        if node.tier == "device"
    }
    gaps = {name: gap for report in controllers for name, gap in report.device_gaps.items()} | asked
    lines = [f"alone, {name} {gap} (too little memory)" for name, gap in gaps.items() if gap]

    num_with_gaps = max([len(lines), *(report.num_with_gaps for report in controllers)])
    num_devices = max([len(gaps), *(report.num_devices for report in controllers)])
    if num_with_gaps > len(lines):
        lines.append(
            f"{num_with_gaps - len(lines)} more devices lack memory; run `drlctl status` on them"
        )
    if num_devices > num_with_gaps:
        lines.append(f"alone, every {'other ' if lines else ''}device can run all models")
    return lines


def _describe_software(status: SystemStatus) -> list[str]:
    """The versions of drlctl, with the processes that run them."""
    replies = {
        name: report for name, report in status.processes.items() if not isinstance(report, Silent)
    }
    told = {
        name: version
        for report in status.controllers.values()
        for name, version in report.device_software.items()
    }
    runners: dict[str, list[str]] = {}
    versions = told | {name: report.software for name, report in replies.items()}
    for name, version in versions.items():
        runners.setdefault(version, []).append(name)

    return [
        f"drlctl on {_join_names(names)}: {version or 'unknown version'}"
        for version, names in runners.items()
    ]


def _join_names(names: Sequence[str]) -> str:
    return ", ".join(
        map(summarise_names, group_names(names)) if len(names) > 2 * FEW_DEVICES else names
    )


def _tabulate_nodes(status: SystemStatus) -> Grid:
    """A table of each node's queue, memory and requests.

    The tiers that only a downstream node reports follow the nodes that were asked.
    """
    nodes = status.nodes
    devices = [name for name, node in nodes.items() if node.tier == "device"]
    groups = group_names(devices) if len(devices) > FEW_DEVICES else [[name] for name in devices]
    groups += [[name] for name in nodes if name not in devices]
    rows = [
        _format_group_row(summarise_names(names), [nodes[name] for name in names])
        for names in groups
    ]
    rows += [
        _format_node_row(tier, seen, None, stopping=False)
        for tier, seen in _find_unasked(status).items()
    ]
    silent = {
        name: report for name, report in status.processes.items() if isinstance(report, Silent)
    }
    rows += [
        (name, "REFUSED" if report.is_refused else "DOWN", *["-"] * 5)
        for name, report in silent.items()
    ]
    return Grid(
        header=("node", "state", "queue", "backlog", "memory", "answered", "failed"),
        rows=tuple(rows),
    )


def _format_group_row(label: str, nodes: Sequence[StatusReport]) -> tuple[str, ...]:
    """The requests of all these nodes, and the state of the one with the longest backlog."""
    counters = sum((Counter(node.counters) for node in nodes), Counter[str]())
    busiest = max((node.telemetry[0] for node in nodes), key=lambda telemetry: telemetry.backlog_s)
    return _format_node_row(label, busiest, counters, stopping=any(node.stopping for node in nodes))


def _format_node_row(
    name: str, telemetry: NodeTelemetry, counters: dict[str, int] | None, *, stopping: bool
) -> tuple[str, ...]:
    failed = sum(
        number
        for counter, number in (counters or {}).items()
        if counter.startswith("failed_") and counter != "failed_late"
    )
    answered = sum((counters or {}).get(counter, 0) for counter in ("results", "failed_late"))
    return (
        name,
        "stopping" if stopping else "up",
        str(telemetry.num_waiting),
        format_seconds(telemetry.backlog_s),
        f"{telemetry.memory_bytes / 1e6:.0f} MB",
        str(answered) if counters is not None else "-",
        str(failed) if counters is not None else "-",
    )


def _tabulate_links(nodes: Sequence[StatusReport], *, has_map: bool) -> Grid:
    """A table of each node's link upwards, and of links that only a downstream node reports.

    With `has_map`, uplinks are left out.
    """
    asked = {node.tier for node in nodes}
    rows = []
    for node in nodes:
        tiers = TIERS[TIERS.index(node.tier) :]
        num_links = min(len(node.links), len(tiers) - 1)
        for index, lower in enumerate(tiers[:num_links]):
            if index > 0 and lower in asked:  # that tier reports its link itself
                break
            if not (has_map and lower == "device"):
                rows.append(_format_link_row(node, index, lower, tiers[index + 1]))
    return Grid(header=("link", "state", "rate", "delay", "in flight"), rows=tuple(rows))


def _format_link_row(node: StatusReport, index: int, lower: str, upper: str) -> tuple[str, ...]:
    """The row for a node's link with this index, which leads from tier `lower` to tier `upper`."""
    link = node.links[index]
    home = node.routes[0].edge if node.routes else "edge"
    names: dict[str, str] = {"edge": home, node.tier: node.name}
    reaches_upper_end = len(node.telemetry) > index + 1
    return (
        f"{names[lower]} to {names.get(upper, upper)}",
        "up" if reaches_upper_end else "DOWN",
        format_bandwidth(link.rate_bytes_per_s),
        format_seconds(link.delay_s),
        f"{format_number(link.outstanding_bytes / 1e3)} kB",
    )


def _describe_responses(devices: Sequence[StatusReport], since: str) -> list[str]:
    """How many requests the devices answered on time, how fast, and why others failed."""
    failed = Counter[str]()
    for device in devices:
        failed.update(
            {
                name.removeprefix("failed_"): number
                for name, number in device.counters.items()
                if name.startswith("failed_")
            }
        )
        failed["unanswered"] += device.counters.get("unanswered", 0)

    numbers = [
        sum(column)
        for column in zip(
            *(device.latencies.numbers for device in devices if device.latencies), strict=True
        )
    ]
    num_failed = failed.total()
    total = num_failed + sum(device.counters.get("results", 0) for device in devices)
    missed = f"{num_failed} missed ({num_failed / total:.1%})" if total else "no data"
    lines = [f"{total} request{'s' if total != 1 else ''} {since}, {missed}"]
    if num_failed:
        reasons = [f"{number} {reason}" for reason, number in failed.most_common() if number > 0]
        lines.append(f"missed: {', '.join(reasons)}")
    if any(numbers):
        lines.append(
            f"latency: p50 {_format_quantile(numbers, 0.5)}, p95 {_format_quantile(numbers, 0.95)}"
        )
    return lines


def _format_quantile(numbers: Sequence[int], share: float) -> str:
    """The bound of the histogram's buckets below which this share of the latencies lies."""
    index = next(
        index
        for index, total in enumerate(itertools.accumulate(numbers))
        if total >= share * sum(numbers)
    )
    if index < len(LATENCY_BOUNDS_S):
        return f"within {format_seconds(LATENCY_BOUNDS_S[index])}"
    return f"not within {format_seconds(LATENCY_BOUNDS_S[-1])}"


def _tabulate_decisions(decisions: Sequence[DecisionCount]) -> Grid:
    """The most frequent decisions, with their share of the requests and how many of them failed."""
    has_models = len({one.model for one in decisions}) > 1
    total = Counter[tuple[str, ...]]()
    failed = Counter[tuple[str, ...]]()
    for one in decisions:
        place = f"{one.model}: {one.place}" if has_models else one.place
        kind = (place, one.variant, str(one.exit), one.decided_by)
        total[kind] += one.num_requests
        failed[kind] += one.num_requests if one.status not in ANSWERED else 0

    shown = total.most_common(SHOWN_DECISIONS)
    rows = [
        (*kind, f"{number / total.total():.1%}", str(failed[kind]))
        for kind, number in shown
        if number
    ]
    if rest := total.total() - sum(number for _, number in shown):
        rows.append(
            (f"{len(total) - len(shown)} others", "", "", "", f"{rest / total.total():.1%}", "")
        )

    return Grid(
        header=("computed on", "variant", "exit", "decided by", "share", "failed"), rows=tuple(rows)
    )


def _tabulate_releases(rollout: RolloutView) -> Grid:
    """The releases of the nodes that report to a controller."""
    rows: list[tuple[str, ...]] = []
    for node in rollout.nodes:
        others = ", ".join(
            str(number) for number in node.release.held if number != node.release.present
        )
        rows.append((node.name, node.tier, str(node.release.present or "none"), others or "-"))
    if rest := rollout.num_nodes - len(rows):
        rows.append((f"{rest} others", "", f"{rollout.num_more_behind} behind", ""))
    return Grid(header=("node", "tier", "runs release", "also holds"), rows=tuple(rows))


def _describe_controllers(status: SystemStatus) -> list[str]:
    """The controller with its release and its counts."""
    lines = []
    for name, report in status.controllers.items():
        if report.rollout.present:
            lines.append(
                f"{name}  release {report.rollout.present} is in use: {report.rollout.label}"
            )
        lines += [
            f"{name}  {download.name} is downloading a release: {download.describe()}"
            for download in report.rollout.downloads
        ]
        if report.num_devices > 1:
            lines.append(f"{name}  follows {report.num_devices} devices")

        lines.append(
            f"{name}  reported decisions since its start:"
            f" {_format_counts(report.decisions) or 'none yet'}"
        )
        lines += [
            f"{name}  {text}"
            for text in (report.rollout.news, report.page and f"dashboard: {report.page}")
            if text
        ]

    if "controller" not in status.processes:
        lines.append("controller  not queried; `decided by` shows who decides")
    return lines


def _format_counts(by_reason: dict[str, int]) -> str:
    """Put counts of decisions into words. The keys have the form `by/reason`."""
    parts = []
    for key, number in by_reason.items():
        by, _, reason = key.partition("/")
        parts.append(
            f"{number} by {by}" + ("" if reason == "policy" else f" ({reason.replace('_', ' ')})")
        )
    return ", ".join(parts)
