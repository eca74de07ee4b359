"""The table of metrics: the name, unit, definition and direction of each figure about requests.

The summaries, tables and reports of live and simulated comparisons read `METRICS`. To add a metric,
add a row there and a field of the same name to `Figures`. A new value of each request also needs an
entry of `COLUMNS` (experiments/results/columns.py).

Signs, in everything that is printed or drawn:

- A difference is the row against the reference: -34%, +0.5 points. For a technique, the reference
  is the same technique off.
- A saving is a positive number with the word "saves", in a sentence. Where nothing is saved, the
  sentence has another word.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Literal, get_args

import msgspec
import numpy as np
from msgspec.structs import force_setattr

from drlctl.experiments.results.columns import Results

Place = Literal["policies", "techniques"]
"""Where a metric is shown: the table of policies, or the table of `techniques`."""
EVERYWHERE: tuple[Place, ...] = get_args(Place)
UNLABELLED = "The sample data have no labels, so accuracy means agreement with the full model."


class Unit(msgspec.Struct, frozen=True, kw_only=True):
    """How a number is written."""

    symbol: str = ""
    per_si: float = 1.0
    """The factor from the SI unit to this unit: 1000 for ms."""
    decimals: int = 0
    whole_from: float = math.inf
    """Numbers of at least this magnitude, in this unit, are written without decimals."""

    def write(self, value: float) -> str:
        """Format a value, given in SI units, as a number in this unit.

        The symbol is left out, except for %.
        """
        amount = value * self.per_si
        decimals = 0 if amount == 0 or abs(amount) >= self.whole_from else self.decimals
        return f"{amount:.{decimals}f}{'%' if self.symbol == '%' else ''}"


COUNT = Unit()
COST = Unit(decimals=3)
LEAKAGE = Unit(decimals=2)
PERCENT = Unit(symbol="%", per_si=100, decimals=1)
MS = Unit(symbol="ms", per_si=1e3, decimals=1, whole_from=10)
US = Unit(symbol="us", per_si=1e6)
MJ = Unit(symbol="mJ", per_si=1e3, decimals=1, whole_from=10)
KB = Unit(symbol="kB", per_si=1e-3, decimals=2, whole_from=10)
MB = Unit(symbol="MB", per_si=1e-6)


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    """The metrics of a group of requests, in SI units; `METRICS` defines them. None: not known.

    A latency percentile is None if it lies among the SLO misses, because a request without a
    response has no latency.
    """

    requests: int
    failed: int | None
    cost_mean: float
    latency_p50_s: float | None
    latency_p95_s: float | None
    miss_fraction: float
    accuracy: float | None
    energy_joules_mean: float
    uplink_bytes_mean: float
    wan_bytes_mean: float
    downlink_bytes_mean: float | None
    leakage_mean: float
    decision_p50_s: float | None
    thinking_p50_s: float | None
    fallbacks: int | None
    replaced_fraction: float | None = None
    worst_device_cost: float | None = None
    latency_p99_s: float | None = None

    def __post_init__(self) -> None:
        """Remove the percentiles among the misses, also from stored summaries."""
        for metric in METRICS:
            if metric.is_beyond_slo(self):
                force_setattr(self, metric.key, None)


class Metric(msgspec.Struct, frozen=True, kw_only=True):
    """One metric."""

    key: str
    """The field of `Figures` or of a struct derived from it."""
    column: str = ""
    """Title of its column, without the unit."""
    name: str = ""
    """The name of the metric in sentences."""
    unit: Unit = COUNT
    compute: Callable[[Results], float | None]
    """Computes the metric from the results of at least one request; None if it is not known."""
    better: Literal["less", "more", "neither"] = "less"
    meaning: str = ""
    """An explanation for the legend; empty if the title is enough."""
    shown_in: tuple[Place, ...] = EVERYWHERE
    tail: float = 1.0
    """For a latency percentile, the share of the requests above it."""

    @property
    def title(self) -> str:
        """Title of its column, with the unit."""
        if self.unit.symbol not in ("", "%"):
            return f"{self.column} {self.unit.symbol}"
        return self.column

    def is_beyond_slo(self, figures: Figures) -> bool:
        """Whether this percentile is among the misses, where dropped requests distort it."""
        return figures.miss_fraction > self.tail

    def format_cell(self, figures: Figures) -> str:
        """The value as a table shows it; empty if it is not known.

        Counts are out of all requests.
        """
        value = getattr(figures, self.key)
        if self.is_beyond_slo(figures):
            return ">SLO"
        if value is None:
            return ""
        if self.unit is COUNT:
            return f"{value}/{figures.requests}"
        return self.unit.write(value)


def compute_accuracy(results: Results) -> float | None:
    """Correct predictions per request; a request without a prediction counts as wrong.

    None if the predictions have no labels.
    """
    num_requests = len(results.get_known("cost"))
    correct = results.get_known("right")
    # That column is known for failed requests even without labels. So some other request must have
    # it too, unless all have failed.
    has_labels = len(correct) == num_requests or len(correct) > results.get_known("failed").sum()
    if has_labels:
        return float(correct.sum() / num_requests)
    return None


def find_worst_device_cost(results: Results) -> float | None:
    """The highest mean cost of a device in an episode, as a mean over the episodes.

    None with one device.
    """
    if len(np.unique(results.get_known("device"))) < 2:
        return None
    # Both are [training seeds * episodes, requests].
    costs, devices = (
        results.columns[name].reshape(-1, results.columns[name].shape[2])
        for name in ("cost", "device")
    )
    worst = []
    for cost, device, is_known in zip(costs, devices, ~np.isnan(costs), strict=True):
        _, indices, counts = np.unique(device[is_known], return_inverse=True, return_counts=True)
        if len(counts):
            worst.append((np.bincount(indices, cost[is_known]) / counts).max())
    return float(np.mean(worst))


def _make_reducer(
    column: str, reduce: Callable[[np.ndarray], np.number], kind: type[float] = float
) -> Callable[[Results], float | None]:
    """Make a function that applies `reduce` to the known values of a column.

    It returns None if there are none.
    """
    return lambda results: (
        kind(reduce(values)) if len(values := results.get_known(column)) else None
    )


def _make_mean(column: str) -> Callable[[Results], float | None]:
    return _make_reducer(column, np.mean)


def _make_count(column: str) -> Callable[[Results], float | None]:
    return _make_reducer(column, np.sum, int)


def _compute_percentile_s(percent: int, results: Results) -> float | None:
    """A latency percentile of all requests, never interpolated towards a miss.

    `Figures` removes it if it lies among the misses.
    """
    on_time_s = results.columns["latency_s"][results.columns["miss"] == 0]
    if not len(on_time_s):
        return None
    return float(min(np.percentile(results.get_known("latency_s"), percent), on_time_s.max()))


def _make_percentile(percent: int, shown_in: tuple[Place, ...], meaning: str = "") -> Metric:
    return Metric(
        key=f"latency_p{percent}_s",
        column=f"p{percent}",
        name=f"p{percent} latency",
        unit=MS,
        compute=partial(_compute_percentile_s, percent),
        meaning=meaning,
        shown_in=shown_in,
        tail=(100 - percent) / 100,
    )


P50 = _make_percentile(
    50,
    EVERYWHERE,
    "median latency; >SLO: that percentile is a late or failed request, and has no value in JSON"
    " and CSV",
)
P99 = _make_percentile(99, ("policies",))
METRICS: tuple[Metric, ...] = (
    Metric(
        key="requests",
        name="requests",
        compute=lambda results: len(results.get_known("cost")),
        better="neither",
        shown_in=(),
    ),
    Metric(
        key="cost_mean",
        column="cost",
        name="cost",
        unit=COST,
        compute=_make_mean("cost"),
        shown_in=("policies",),
    ),
    Metric(
        key="worst_device_cost",
        column="worst device",
        name="cost of the worst device",
        unit=COST,
        compute=find_worst_device_cost,
        meaning="the highest mean cost of one device in an episode, as a mean over the episodes",
        shown_in=("policies",),
    ),
    P50,
    _make_percentile(95, ("techniques",)),
    P99,
    Metric(
        key="miss_fraction",
        column="missed",
        name="missed deadlines",
        unit=PERCENT,
        compute=_make_mean("miss"),
        meaning="SLO violations: requests that failed, or whose response reached the client late",
        shown_in=("policies",),
    ),
    Metric(
        key="failed",
        column="failed",
        name="failed requests",
        compute=_make_count("failed"),
        meaning="requests that never got a response",
    ),
    Metric(
        key="accuracy",
        column="accuracy",
        name="accuracy",
        unit=PERCENT,
        compute=compute_accuracy,
        better="more",
        meaning=(
            "correct predictions per request; a failed request counts as wrong; without labels,"
            " the full model is the judge"
        ),
    ),
    Metric(
        key="replaced_fraction",
        column="replaced",
        name="replaced decisions",
        unit=PERCENT,
        compute=_make_mean("replaced"),
        better="neither",
        meaning=(
            "requests whose decision broke a rule of the owner, and became the nearest allowed one"
        ),
        shown_in=("policies",),
    ),
    Metric(
        key="energy_joules_mean",
        column="energy",
        name="device energy",
        unit=MJ,
        compute=_make_mean("energy_joules"),
        meaning="of the device per request, MODELLED",
    ),
    Metric(
        key="uplink_bytes_mean",
        column="uplink",
        name="uplink bytes",
        unit=KB,
        compute=_make_mean("uplink_bytes"),
        meaning="sent up per request, headers included",
    ),
    Metric(
        key="wan_bytes_mean",
        column="wan",
        name="WAN bytes",
        unit=KB,
        compute=_make_mean("wan_bytes"),
        shown_in=("techniques",),
    ),
    Metric(
        key="downlink_bytes_mean",
        name="downlink bytes",
        unit=KB,
        compute=_make_mean("downlink_bytes"),
        meaning="sent down to the device per request",
        shown_in=(),
    ),
    Metric(
        key="memory_used_bytes",
        column="memory",
        name="memory",
        unit=MB,
        compute=_make_reducer("memory_bytes", np.max, int),
        meaning=(
            "peak resident sets of the tiers that computed, summed; the largest of all requests"
        ),
        shown_in=("techniques",),
    ),
    Metric(
        key="leakage_mean",
        column="leakage",
        name="leakage",
        unit=LEAKAGE,
        compute=_make_mean("leakage"),
        meaning=(
            "distance correlation of what left the device with the input: 0 nothing left, 1 the"
            " input itself"
        ),
    ),
    Metric(
        key="reused_fraction",
        column="reused",
        name="reused predictions",
        unit=PERCENT,
        compute=_make_mean("reused"),
        better="neither",
        meaning="requests answered from a cache or by the frame filter",
        shown_in=("techniques",),
    ),
    Metric(
        key="decision_p50_s",
        column="decide",
        name="decision time",
        unit=US,
        compute=_make_reducer("decision_s", np.median),
        meaning="median time until the decision was there, as the device saw it",
        shown_in=("policies",),
    ),
    Metric(
        key="thinking_p50_s",
        name="computation of the decision",
        unit=US,
        compute=_make_reducer("thinking_s", np.median),
        meaning="median time that the policy alone takes",
        shown_in=(),
    ),
    Metric(
        key="fallbacks",
        column="fallbacks",
        name="fallbacks",
        compute=_make_count("fallback"),
        better="neither",
        meaning="requests that the fallback decided because the policy failed or was too slow",
        shown_in=("policies",),
    ),
    Metric(
        key="sim_latency_abs_pct_error",
        column="sim error",
        name="simulator error",
        unit=Unit(symbol="%", decimals=1),
        compute=_make_reducer("simulator_error_percent", lambda errors: np.median(np.abs(errors))),
        meaning="median error of the simulated latency for the same decisions",
        shown_in=("techniques",),
    ),
)


def measure(results: Results, kind: type[Figures]) -> dict[str, Any]:
    """Compute the metrics that are fields of `kind`, by field name.

    `results` must have at least one request.
    """
    return {
        metric.key: metric.compute(results)
        for metric in METRICS
        if metric.key in kind.__struct_fields__
    }


def list_metrics(place: Place) -> list[Metric]:
    """The metrics that are shown in `place`, in the order of their columns."""
    return [metric for metric in METRICS if place in metric.shown_in]


def make_metrics_legend(place: Place) -> list[tuple[str, str]]:
    """The pairs (column title, explanation) for the metrics in `place` that have an explanation."""
    return [(metric.column, metric.meaning) for metric in list_metrics(place) if metric.meaning]


def describe_saving(saved_fraction: float, whole: str) -> str:
    """`saves 12.0% of the time`, or `adds 3.0% to the time` if nothing is saved."""
    if round(saved_fraction, 3) == 0:
        return f"ties with {whole}"
    if saved_fraction > 0:
        return f"saves {saved_fraction:.1%} of {whole}"
    return f"adds {-saved_fraction:.1%} to {whole}"
