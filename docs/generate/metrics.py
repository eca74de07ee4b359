"""The reference of metrics, and of the terms of the cost."""

from __future__ import annotations

import msgspec

from docs.generate.docstrings import to_line
from docs.generate.markdown import page, table
from drlctl.envs.objective import JOB_TERMS, TERMS, Objective, Quantities
from drlctl.experiments.results.metrics import METRICS, Metric

COST = """\
The cost of a request is the sum of these terms. Each is a quantity times its weight, which the
scenario's `[objective]` table sets. Policies minimise the mean cost, and the reward of the
environments is minus the cost. A failed request pays for a missed deadline and for a wrong
prediction."""

JOB_QUANTITIES = {
    "loss": "Minus the loss reduction of the training job that runs alongside inference."
}
"""Term of the training job -> its quantity, which is a function and has no docstring."""

METRICS_TEXT = """\
`drlctl evaluate` and `demo` compute these metrics for each policy. Tables use the units
below. `summary.json` in the folder of a run has the metrics under their keys, in SI units. A
latency percentile among the SLO misses is `null` there.

Only `drlctl study techniques` reports `memory_used_bytes`, `reused_fraction` and
`sim_latency_abs_pct_error`. It writes its results to `techniques.json`."""


def metrics_page() -> str:
    """docs/reference/metrics.md."""
    terms = [
        (name, getattr(Quantities, str(term.quantity)).__doc__, term.weight)
        for name, term in TERMS.items()
    ]
    terms += [(name, JOB_QUANTITIES[name], term.weight) for name, term in JOB_TERMS.items()]

    # A term names its weight by the attribute, but users write the key.
    keys = {field.name: field.encode_name for field in msgspec.structs.fields(Objective)}
    rows = (
        (f"`{name}`", to_line(quantity), f"`{keys[weight]}`", f"{getattr(Objective(), weight):g}")
        for name, quantity, weight in terms
    )
    return page(
        "Metrics and cost",
        "## Metrics",
        METRICS_TEXT,
        table(("key", "name", "unit", "better", "meaning"), map(_row, METRICS)),
        "## Cost",
        COST,
        table(("term", "quantity", "weight", "default weight"), rows),
    )


def _row(metric: Metric) -> tuple[str, ...]:
    return f"`{metric.key}`", metric.name, metric.unit.symbol, metric.better, metric.meaning
