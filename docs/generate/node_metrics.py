"""The reference of a node's Prometheus metrics."""

from __future__ import annotations

from docs.generate.markdown import page, table
from drlctl.monitoring.node_metrics import EVENTS, NODE_METRICS, NodeMetric

TEXT = """\
`drlctl join --http HOST:PORT` exports these Prometheus metrics at `/metrics`.
[Monitoring](../deploy/operating.md) shows how to scrape them. They are at most one second old.
The process's CPU time, memory and open files are exported as `process_*`."""


def node_metrics_page() -> str:
    """docs/reference/node-metrics.md."""
    return page(
        "Node metrics",
        TEXT,
        table(("metric", "type", "labels", "meaning"), map(_row, NODE_METRICS)),
        "## Events",
        "`drlctl_node_events_total` counts these events.",
        table(("event", "meaning"), ((f"`{name}`", meaning) for name, meaning in EVENTS.items())),
    )


def _row(metric: NodeMetric) -> tuple[str, ...]:
    return (
        f"`{metric.name}`",
        metric.kind,
        "; ".join(map(_label, metric.labels.items())),
        f"{metric.meaning}.",
    )


def _label(label: tuple[str, tuple[str, ...]]) -> str:
    """A label, with its values unless there are many."""
    name, values = label
    return f"`{name}`" + (f": {', '.join(values)}" if 0 < len(values) < 10 else "")
