"""The reference of the controller's Prometheus metrics."""

from __future__ import annotations

from prometheus_client import Metric

from docs.generate.markdown import page, table
from drlctl.controller.metrics import REASONS, Metrics

TEXT = """\
The controller exports these Prometheus metrics at `/metrics`. [Monitoring](../deploy/operating.md)
shows how to scrape them, and has example alerts. The process's CPU time, memory and open files
are exported as `process_*`."""

REASONS_TEXT = """\
`drlctl_decisions_total` counts what the devices did. `by` is `policy` if the model's policy
decided, and else `fallback`."""


def controller_metrics_page() -> str:
    """docs/reference/controller-metrics.md."""
    metrics = Metrics(lambda: True)
    metrics.set_policies({"": ""})
    families = [
        family for family in metrics.registry.collect() if family.name.startswith("drlctl_")
    ]
    return page(
        "Controller metrics",
        TEXT,
        table(("metric", "type", "labels", "meaning"), map(_row, families)),
        "## Decisions by reason",
        REASONS_TEXT,
        table(
            ("reason", "meaning"), ((f"`{reason}`", meaning) for reason, meaning in REASONS.items())
        ),
    )


def _row(family: Metric) -> tuple[str, ...]:
    suffix = "_total" if family.type == "counter" else ""
    return f"`{family.name}{suffix}`", family.type, _labels(family), f"{family.documentation}."


def _labels(family: Metric) -> str:
    """The labels, each with its values if they are fixed."""
    values: dict[str, dict[str, None]] = {}
    for sample in family.samples:
        for label, value in sample.labels.items():
            if label != "le":  # the bounds of a histogram's buckets
                values.setdefault(label, {})[value] = None
    return "; ".join(
        f"`{label}`" + (f": {', '.join(fixed)}" if any(fixed) else "")
        for label, fixed in values.items()
    )
