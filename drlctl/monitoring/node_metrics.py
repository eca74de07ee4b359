"""Health and Prometheus metrics of a node, read from its latest status.

Metrics are in base units, and no label has unbounded values.
"""

from __future__ import annotations

import itertools
import time
import typing
from collections.abc import Callable, Iterable, Iterator
from typing import Literal

import msgspec
from prometheus_client import CollectorRegistry, Metric, ProcessCollector, generate_latest

from drlctl.monitoring.health import group_problems, judge_node
from drlctl.runtime.messages import LATENCY_BOUNDS_S, PARTS, LatencyCounts, Status, StatusReport
from drlctl.runtime.messages.goals import GOAL_NAMES, GOAL_STATES
from drlctl.runtime.messages.health import PROBLEM_KINDS

LIVE_S = 5.0
"""Time without a heartbeat after which the node counts as hung. One is due every second or two."""
EVENTS: dict[str, str] = {
    "drift": (
        "The queue price decided instead of the device's policy, because machines or links differ"
        " from those of its training."
    ),
    "no_decision": (
        "The same, because the policy raised an error, or its network gave a value that is not"
        " finite."
    ),
    "decision_timeouts": (
        "A custom policy or an episode's agent timed out, and the fallback decided."
    ),
    "bad_decisions": "A decision was infeasible, and was replaced.",
    "over_max_similarity": (
        "A decision exceeded the privacy limit.  A client's own was rejected, and a policy's was"
        " replaced."
    ),
    "loss_not_allowed": (
        "A decision used a lossy optimisation that the site does not allow, and was replaced."
    ),
    "decided_again": "An upstream node lost, rejected or failed a request, which was then retried.",
    "overdue": "The upstream response was overdue, so the device's backup answered the request.",
    "audits": "The device audited a degraded response against the full model.",
    "lent": "The device answered a request of a neighbour.",
    "lent_returned": (
        "The device accepted a neighbour's request but did not answer it, usually because it"
        " needed its workers itself."
    ),
    "edge_changes": (
        "The device switched to another edge, because its edge was lost, stopped or moved."
    ),
    "waited_for_cpu": (
        "A request waited for the device's event loop for over 10 ms, and over a tenth of"
        " its deadline."
    ),
    "refused_wait": "A request was shed, because queueing would have made it late.",
    "refused_deadline": (
        "A request was rejected, because its deadline was too short even without waiting."
    ),
    "refused_queue_full": "A request was rejected, because the queue was full.",
    "refused_rate": "A request was rejected, because its tenant exceeded its rate limit.",
    "overruns": (
        "An emulated computation took longer on this host than on the tier that it emulates."
    ),
    "cache_hits_exact": "Cache hit for an identical input.",
    "cache_hits_similar": "Cache hit for a similar input.",
    "cache_misses": "Cache miss.",
    "frigate_lost": "A frame has failed in `drlctl frigate`, and so looked empty to Frigate.",
    "frigate_local": (
        "`drlctl frigate` computed a frame itself, because the device was down or lacked the model."
    ),
    "malformed": "A message was malformed, or its sender was not allowed to send it.",
    "faults": "A message or event caused an error in the node.  Please report it.",
}
"""Counter of a node -> its meaning."""

RESULTS: tuple[Status, ...] = typing.get_args(Status)

Samples = Iterable[tuple[tuple[str, ...], float | LatencyCounts]]
"""Values of the labels, and the value."""


class NodeMetric(msgspec.Struct, frozen=True):
    """The definition of one metric."""

    name: str
    """The full name that Prometheus shows."""
    kind: Literal["counter", "gauge", "histogram"]
    meaning: str
    labels: dict[str, tuple[str, ...]]
    """Label -> its values; empty if they depend on the system."""
    read: Callable[[StatusReport], Samples]

    def build_family(self, report: StatusReport) -> Metric:
        """The metric with its values."""
        family = Metric(self.name.removesuffix("_total"), self.meaning, self.kind)
        for values, value in self.read(report):
            labels = dict(zip(self.labels, values, strict=True))
            if isinstance(value, LatencyCounts):
                _add_histogram(family, value)
            else:
                family.add_sample(self.name, labels, value)
        return family


def _add_histogram(family: Metric, latencies: LatencyCounts) -> None:
    """Add the samples of a histogram without labels."""
    for bound, number in zip(
        (*map(str, LATENCY_BOUNDS_S), "+Inf"), itertools.accumulate(latencies.numbers), strict=True
    ):
        family.add_sample(f"{family.name}_bucket", {"le": bound}, number)
    family.add_sample(f"{family.name}_count", {}, sum(latencies.numbers))
    family.add_sample(f"{family.name}_sum", {}, latencies.total_s)


def _count_results(report: StatusReport) -> Samples:
    counters = report.counters
    for result in RESULTS:
        number = counters.get("results" if result == "ok" else f"failed_{result}", 0)
        # A node counts some bad inputs as "bad_input", without the prefix: those that it refuses on
        # arrival.
        yield (result,), number + (counters.get("bad_input", 0) if result == "bad_input" else 0)


def _count_slo_results(report: StatusReport) -> Samples:
    if report.tier == "device":
        yield ("on_time",), report.counters.get("slo_on_time", 0)
        yield ("missed",), report.counters.get("slo_missed", 0)


def _list_goal_ratios(report: StatusReport) -> Samples:
    for goal in report.goals:
        if goal.has_data:
            yield (goal.name, goal.state), goal.value / goal.limit


def _is_ready(report: StatusReport) -> bool:
    is_sick = any(node.is_sick for node in report.telemetry[:1])
    return not (report.stopping or is_sick)


def _wrap_value(value: float) -> Samples:
    """A metric without labels."""
    return (((), value),)


# `report.telemetry` has the node itself, and then the upstream nodes that it reaches.
# `report.links[0]` is its own link upwards.
NODE_METRICS = (
    NodeMetric(
        "drlctl_node_info",
        "gauge",
        "Always 1; the labels identify the node",
        {"name": (), "tier": ("device", "edge", "cloud"), "version": ()},
        lambda report: [((report.name, report.tier, report.software), 1)],
    ),
    NodeMetric(
        "drlctl_node_ready",
        "gauge",
        "1 while the node accepts requests, 0 while it stops or cannot compute",
        {},
        lambda report: _wrap_value(_is_ready(report)),
    ),
    NodeMetric(
        "drlctl_node_requests_total",
        "counter",
        "Requests that have ended on this node.  A request that two nodes handle counts on both",
        {"result": RESULTS},
        _count_results,
    ),
    NodeMetric(
        "drlctl_node_waiting_requests",
        "gauge",
        "Requests that wait for a worker.  On a device, also those that wait for a decision or a"
        " server",
        {},
        lambda report: _wrap_value(report.telemetry[0].num_waiting),
    ),
    NodeMetric(
        "drlctl_node_backlog_seconds",
        "gauge",
        "Expected wait of a new request for a worker; 0 while one is idle",
        {},
        lambda report: _wrap_value(report.telemetry[0].backlog_s),
    ),
    NodeMetric(
        "drlctl_node_slowdown_ratio",
        "gauge",
        "Recent computing time over the time that the model's manifest predicts; missing while"
        " the node is idle",
        {},
        lambda report: (
            _wrap_value(report.telemetry[0].slowdown) if report.telemetry[0].slowdown else ()
        ),
    ),
    NodeMetric(
        "drlctl_node_model_loaded",
        "gauge",
        "1 for each variant of a model that is in memory",
        {"model": (), "variant": ()},
        lambda report: [(tuple(name.split("/", 1)), 1) for name in report.providers],
    ),
    NodeMetric(
        "drlctl_node_problems",
        "gauge",
        "The problems of this node that `drlctl status` names",
        {"kind": PROBLEM_KINDS},
        lambda report: [
            ((kind,), len(group))
            for kind, group in group_problems(judge_node(report.name, report)).items()
        ],
    ),
    NodeMetric(
        "drlctl_node_upstream_up",
        "gauge",
        "1 while the upstream node is reachable and accepts requests; missing if there is none",
        {},
        lambda report: _wrap_value(len(report.telemetry) > 1) if report.links else (),
    ),
    NodeMetric(
        "drlctl_node_upstream_bytes_per_second",
        "gauge",
        "Estimated bandwidth to the upstream node",
        {},
        lambda report: _wrap_value(report.links[0].rate_bytes_per_s) if report.links else (),
    ),
    NodeMetric(
        "drlctl_node_upstream_delay_seconds",
        "gauge",
        "Estimated one-way delay to the upstream node",
        {},
        lambda report: _wrap_value(report.links[0].delay_s) if report.links else (),
    ),
    NodeMetric(
        "drlctl_node_upstream_outstanding_bytes",
        "gauge",
        "Bytes in flight to the upstream node",
        {},
        lambda report: _wrap_value(report.links[0].outstanding_bytes) if report.links else (),
    ),
    NodeMetric(
        "drlctl_node_events_total",
        "counter",
        "Events that explain failures and delays",
        {"event": tuple(EVENTS)},
        lambda report: [((name,), report.counters.get(name, 0)) for name in EVENTS],
    ),
    NodeMetric(
        "drlctl_device_decisions_total",
        "counter",
        "Device only: finished requests by decision.  `place`: the tiers that compute, or"
        " `neighbour`.  `exit`: the last one that may be used",
        {
            "model": (),
            "variant": (),
            "exit": (),
            "place": (),
            "decided_by": ("policy", "controller", "fallback", "client"),
            "result": RESULTS,
        },
        lambda report: [
            (
                (one.model, one.variant, str(one.exit), one.place, one.decided_by, one.status),
                one.num_requests,
            )
            for one in report.decisions
        ],
    ),
    NodeMetric(
        "drlctl_device_slo_requests_total",
        "counter",
        "Device only: valid requests.  A miss counts as soon as its SLO or own deadline passes",
        {"result": ("on_time", "missed")},
        _count_slo_results,
    ),
    NodeMetric(
        "drlctl_device_goal_ratio",
        "gauge",
        "Device only: the value of a goal in the last period, over its limit; missing without data",
        {"goal": GOAL_NAMES, "state": GOAL_STATES},
        _list_goal_ratios,
    ),
    NodeMetric(
        "drlctl_device_goal_price",
        "gauge",
        "Device only: what a goal adds to the cost of a miss, a byte or a joule, in multiples of"
        " the cost of a miss",
        {"goal": GOAL_NAMES},
        lambda report: [((goal.name,), goal.price) for goal in report.goals],
    ),
    NodeMetric(
        "drlctl_device_policy_info",
        "gauge",
        "Device only: always 1; the labels are a model and the digest of its policy, or"
        " `pretrained` if that stands in for an outdated trained one",
        {"model": (), "digest": ()},
        lambda report: (
            [(labels, 1) for labels in report.policy.digests.items()]
            if report.policy is not None
            else ()
        ),
    ),
    NodeMetric(
        "drlctl_device_drift_ratio",
        "gauge",
        "Device only: measured time over the time that a model's policy expects",
        {"model": (), "part": PARTS},
        lambda report: [((drift.model, drift.part), drift.ratio) for drift in report.drift],
    ),
    NodeMetric(
        "drlctl_device_latency_seconds",
        "histogram",
        "Device only: latency from a request's intended arrival to its response.  Failed requests"
        " do not count",
        {},
        lambda report: [((), report.latencies)] if report.latencies is not None else (),
    ),
)


class NodeHealth:
    """The content of a node's status pages.

    The node sets its status, and other threads read the latest one.
    """

    def __init__(self) -> None:
        self._latest: StatusReport | None = None
        self._updated_at_s = 0.0
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        self.registry.register(self)

    def update(self, status: StatusReport) -> None:
        """Set the latest status.

        Only the first one counts as a beat. Later ones are asked for by scrapes, which must not
        keep a node alive whose workers cannot start.
        """
        if self._latest is None:
            self.beat()
        self._latest = status

    def beat(self) -> None:
        """Note that the node's event loop runs."""
        self._updated_at_s = time.monotonic()

    def live(self) -> bool:
        """Whether the node runs, or still starts."""
        return self._latest is None or time.monotonic() - self._updated_at_s < LIVE_S

    def ready(self) -> bool:
        """Whether the node accepts requests, and can compute."""
        return self._latest is not None and _is_ready(self._latest) and self.live()

    def status(self) -> dict[str, object]:
        """The content of /status."""
        latest = msgspec.to_builtins(self._latest) if self._latest is not None else {}
        return {"ready": self.ready(), "live": self.live(), **latest}

    def collect(self) -> Iterator[Metric]:
        """All metrics with their values, for the registry."""
        report = self._latest
        if report is not None:
            for metric in NODE_METRICS:
                yield metric.build_family(report)

    def exposition(self) -> bytes:
        """The content of /metrics."""
        return generate_latest(self.registry)
