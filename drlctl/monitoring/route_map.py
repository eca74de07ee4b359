"""The map of routes for `drlctl status` and the dashboard, from the reports of devices.

A route leads from a device to one edge. Its state is IN_USE, READY, or the reason why it is not
used; SILENT means that the edge is lost. A large fleet must fit on a screen. So `build_route_map`
merges all reports about one edge into one, and it groups the devices that have the same name apart
from a number, and that use and have lost the same edges. If that gives too many groups, names do
not count.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import median_low

from drlctl.runtime.messages.route_map import (
    IN_USE,
    MAX_EDGES,
    READY,
    SILENT,
    MappedDevices,
    MappedEdge,
    RouteMap,
    RouteReport,
)

MOST_GROUPS = 16
NAMED = 3
"""Most kinds of nodes in a label."""
_NUMBER = re.compile(r"(?<=\D)\d+$")


def strip_number(name: str) -> str:
    """A node's name without its number: `camera` for `camera-12`."""
    return _NUMBER.sub("", name).rstrip("-_") or name


def group_names(
    names: Iterable[str], key: Callable[[str], object] = strip_number
) -> list[list[str]]:
    """The names with equal keys, in the order of the first of each."""
    groups = defaultdict(list)
    for name in names:
        groups[key(name)].append(name)
    return list(groups.values())


def summarise_names(names: Iterable[str]) -> str:
    """A short label for a group of nodes, such as `48 x camera, phone`."""
    kinds = group_names(names)
    label = ", ".join(
        f"{len(same)} x {strip_number(same[0])}" if len(same) > 1 else same[0]
        for same in kinds[:NAMED]
    )
    if kinds[NAMED:]:
        return f"{label} and {sum(map(len, kinds[NAMED:]))} more"
    return label


def build_route_map(
    routes: Mapping[str, Sequence[RouteReport]], sent: Mapping[str, Mapping[str, int]]
) -> RouteMap:
    """Build the map.

    `routes`: device -> its routes. `sent`: device -> edge -> number of requests in the time of
    interest.
    """
    seen = defaultdict[str, list[RouteReport]](list)
    states: dict[str, frozenset[tuple[str, str]]] = {}
    for device, own in routes.items():
        states[device] = frozenset(
            (route.edge, route.state) for route in own if route.state in (IN_USE, SILENT)
        )
        for route in own:
            seen[route.edge].append(route)

    most_seen = sorted(seen, key=lambda edge: -len(seen[edge]))[:MAX_EDGES]
    # edge-2 comes before edge-10.
    names = sorted(most_seen, key=lambda edge: (strip_number(edge), len(edge), edge))
    total = _count_sent_by_edge(sent, routes)
    edges = [_merge_routes(seen[name], total[name]) for name in names]

    # `slowdown` is the time of the model on an edge over a reference time, or 0 if unknown. The
    # fastest edge gets the speed 1.
    fastest = min((edge.slowdown for edge in edges if edge.slowdown), default=0.0)
    groups = group_names(sorted(routes), lambda device: (strip_number(device), states[device]))
    if len(groups) > MOST_GROUPS:
        by_state = group_names(sorted(routes), states.get)
        groups = sorted(by_state, key=len, reverse=True)[:MOST_GROUPS]

    return RouteMap(
        edges=tuple(
            MappedEdge(
                seen=edge,
                speed=fastest / edge.slowdown if edge.slowdown else 0.0,
                num_devices=sum(route.state == IN_USE for route in seen[edge.edge]),
            )
            for edge in edges
        ),
        groups=tuple(
            _map_devices(group, names, dict(states[group[0]]), _count_sent_by_edge(sent, group))
            for group in groups
        ),
        num_devices=len(routes),
    )


def _count_sent_by_edge(
    sent: Mapping[str, Mapping[str, int]], devices: Iterable[str]
) -> Counter[str]:
    total = Counter[str]()
    for device in devices:
        total.update(sent.get(device, {}))
    return total


def _merge_routes(routes: Sequence[RouteReport], num_sent: int) -> RouteReport:
    """Merge the devices' reports about one edge.

    The result has the best state that any device sees, and the medians of the devices that see that
    state.
    """
    states = {route.state for route in routes}
    state = next((best for best in (IN_USE, READY) if best in states), min(states))
    agreeing = [route for route in routes if route.state == state]
    return RouteReport(
        edge=routes[0].edge,
        state=state,
        slowdown=median_low(route.slowdown for route in agreeing),
        cores=median_low(route.cores for route in agreeing),
        backlog_s=median_low(route.backlog_s for route in agreeing),
        rate_bytes_per_s=median_low(route.rate_bytes_per_s for route in agreeing),
        reaches_cloud=any(route.reaches_cloud for route in agreeing),
        num_sent=num_sent,
    )


def _map_devices(
    names: Sequence[str], edges: Sequence[str], states: Mapping[str, str], sent: Counter[str]
) -> MappedDevices:
    return MappedDevices(
        label=summarise_names(names),
        num_devices=len(names),
        sent={edge: sent[edge] for edge in edges if sent[edge] or states.get(edge) == IN_USE},
        lost=tuple(edge for edge in edges if states.get(edge) == SILENT),
    )
