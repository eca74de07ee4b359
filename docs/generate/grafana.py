"""The Grafana board: `docs/reference/grafana-board.json`."""

from __future__ import annotations

import json
from typing import NamedTuple

SOURCE = {"type": "prometheus", "uid": "${source}"}
WIDTH = 24
"""Columns of Grafana's grid."""


class Panel(NamedTuple):
    """A chart, or a single value if it is a `stat`."""

    title: str
    unit: str
    """Grafana's name of the unit."""
    queries: dict[str, str]
    """Legend -> query."""
    kind: str = "timeseries"


def _rate(metric: str) -> str:
    return f"rate({metric}[$__rate_interval])"


def _named(value: str, only: str = "") -> str:
    """The value with the name of its node. `only`: selects nodes."""
    return f"{value} * on (job, instance) group_left (name) drlctl_node_info{only}"


def _within(share: float, metric: str) -> str:
    """The time within which this share of the events of a histogram ends."""
    return f"histogram_quantile({share}, sum by (le) ({_rate(f'{metric}_bucket')}))"


def _of_devices() -> str:
    """Ended requests of the devices, per second."""
    return _named(_rate("drlctl_node_requests_total"), '{tier="device"}')


COUNTED = _rate("drlctl_device_slo_requests_total")
MISSED = _rate('drlctl_device_slo_requests_total{result="missed"}')

PANELS = (
    Panel("Processes down", "short", {"": 'count(up{job="drlctl"} == 0) or vector(0)'}, "stat"),
    Panel("Requests", "reqps", {"": f"sum({_of_devices()})"}, "stat"),
    Panel("Missed", "percentunit", {"": f"sum({MISSED}) / sum({COUNTED})"}, "stat"),
    Panel("p95 latency", "s", {"": _within(0.95, "drlctl_device_latency_seconds")}, "stat"),
    Panel("Requests by result", "reqps", {"{{result}}": f"sum by (result) ({_of_devices()})"}),
    Panel(
        "Latency",
        "s",
        {
            f"{share:.0%} within": _within(share, "drlctl_device_latency_seconds")
            for share in (0.5, 0.95, 0.99)
        },
    ),
    Panel(
        "Computed on",
        "reqps",
        {"{{place}}": f"sum by (place) ({_rate('drlctl_device_decisions_total')})"},
    ),
    Panel(
        "Variant and exit",
        "reqps",
        {
            "{{model}} {{variant}} exit {{exit}}": (
                f"sum by (model, variant, exit) ({_rate('drlctl_device_decisions_total')})"
            )
        },
    ),
    Panel(
        "Decided by",
        "reqps",
        {"{{decided_by}}": f"sum by (decided_by) ({_rate('drlctl_device_decisions_total')})"},
    ),
    Panel(
        "Decisions by reason",
        "reqps",
        {"{{by}}: {{reason}}": f"sum by (by, reason) ({_rate('drlctl_decisions_total')})"},
    ),
    Panel("Active policy", "short", {"{{model}} {{digest}}": "drlctl_policy_info"}),
    Panel(
        "Cost per request",
        "short",
        {
            "": (
                f"sum({_rate('drlctl_request_cost_sum')}) /"
                f" sum({_rate('drlctl_request_cost_count')})"
            )
        },
    ),
    Panel("Drift: measured time over expected time", "short", {"{{part}}": "drlctl_drift_ratio"}),
    Panel("Backlog", "s", {"{{name}}": _named("drlctl_node_backlog_seconds")}),
    Panel("Queued requests", "short", {"{{name}}": _named("drlctl_node_waiting_requests")}),
    Panel(
        "Upstream bandwidth", "Bps", {"{{name}}": _named("drlctl_node_upstream_bytes_per_second")}
    ),
    Panel("Upstream delay", "s", {"{{name}}": _named("drlctl_node_upstream_delay_seconds")}),
    Panel("Upstream reachable", "bool_yes_no", {"{{name}}": _named("drlctl_node_upstream_up")}),
    Panel(
        "Events", "cps", {"{{event}}": f"sum by (event) ({_rate('drlctl_node_events_total')}) > 0"}
    ),
    Panel("CPU time", "percentunit", {"{{instance}}": _rate("process_cpu_seconds_total")}),
    Panel("Memory", "bytes", {"{{instance}}": "process_resident_memory_bytes"}),
)


def grafana_board() -> str:
    """The board as JSON."""
    panels, x, y = [], 0, 0
    for number, panel in enumerate(PANELS, 1):
        width, height = (6, 4) if panel.kind == "stat" else (12, 8)
        panels.append(_panel(number, panel, {"x": x, "y": y, "w": width, "h": height}))
        x += width
        if x == WIDTH:
            x, y = 0, y + height

    source = {"name": "source", "label": "Prometheus", "type": "datasource", "query": "prometheus"}
    board = {
        "title": "drlctl",
        "uid": "drlctl",
        "schemaVersion": 39,
        "editable": True,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [source]},
        "panels": panels,
    }
    return json.dumps(board, indent=1) + "\n"


def _panel(number: int, panel: Panel, place: dict[str, int]) -> dict[str, object]:
    targets = [
        {
            "refId": chr(ord("A") + index),
            "datasource": SOURCE,
            "expr": query,
            "legendFormat": legend,
        }
        for index, (legend, query) in enumerate(panel.queries.items())
    ]
    return {
        "id": number,
        "type": panel.kind,
        "title": panel.title,
        "gridPos": place,
        "datasource": SOURCE,
        "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0}, "overrides": []},
        "targets": targets,
    }
