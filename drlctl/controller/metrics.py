"""Prometheus metrics of the daemon, in base units. No label has unbounded values."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Collection, Iterable
from functools import partial

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    ProcessCollector,
    Summary,
    generate_latest,
)

from drlctl.monitoring.health import group_problems
from drlctl.runtime.messages import PARTS, Drift, NodeReport, Reason
from drlctl.runtime.messages.goals import GOAL_NAMES, GOAL_STATES, GoalSummary
from drlctl.runtime.messages.health import Problem

REASONS: dict[Reason, str] = {
    "policy": "The policy decided.",
    "drift": (
        "The queue price decided with measured speeds, because the device's drift is beyond"
        " `site.max_drift`."
    ),
    "no_decision": "The policy raised an error, or its network gave a value that is not finite.",
    "bad_decision": (
        "The decision was infeasible, or violated the privacy limit or the limits on lossy"
        " optimisations."
    ),
    "peer_lost": "An upstream node was lost, and the request was retried.",
    "refused": (
        "A server rejected the request or sent an invalid response, so the device retried"
        " elsewhere."
    ),
    "overdue": (
        "The upstream response was overdue, and the device's backup gave the response or the"
        " request failed."
    ),
    "late_decision": "The policy did not respond within `decision_budget_s`.",
    "no_policy": "The device had no policy for the model.",
}
"""Reason -> its meaning."""
DECISIONS = (
    ("policy", "policy"),
    *(("fallback", reason) for reason in REASONS if reason != "policy"),
)
"""The usual pairs of `by` and `reason` in devices' reports."""


CANDIDATE_RESULTS = ("accepted", "rolled_back", "refused")


class Metrics:
    """The daemon's counters. All methods are thread-safe."""

    def __init__(self, ready: Callable[[], bool]) -> None:
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        make_counter = partial(Counter, registry=self.registry)
        make_gauge = partial(Gauge, registry=self.registry)
        decisions = "Decisions that devices have executed and reported"
        self.decisions = make_counter("drlctl_decisions", decisions, ("by", "reason"))
        for pair in DECISIONS:
            self.decisions.labels(*pair)

        self.malformed = make_counter(
            "drlctl_malformed", "Messages that are malformed or not for a controller"
        )
        self.undeliverable = make_counter(
            "drlctl_undeliverable", "Responses to clients that were disconnected or too slow"
        )
        gauge = make_gauge("drlctl_ready", "1 while the controller runs and is not stopping")
        gauge.set_function(lambda: float(ready()))
        info = (
            "Always 1; the labels are a model and the digest of its policy in use, or `pretrained`"
            " if that stands in for an outdated trained one"
        )
        self._info = make_gauge("drlctl_policy_info", info, ("model", "digest"))
        cost = (
            "Cost of the requests that devices have reported; wrong predictions count with the"
            " profile's error rates"
        )
        self.cost = Summary("drlctl_request_cost", cost, registry=self.registry)
        drift = (
            "Measured time over the time that the policy expects, of the device where they differ"
            " most; NaN if not measured"
        )
        self._drift = make_gauge("drlctl_drift_ratio", drift, ("part",))
        self._devices = make_gauge("drlctl_devices", "Devices that are reporting")
        busy = "Sum of the edges' utilisations, each from 0 to 1. Autoscale the edges on it"
        self._busy_edges = make_gauge("drlctl_busy_edges", busy)
        self._problems = make_gauge(
            "drlctl_problems", "The problems that `drlctl status` names", ("kind",)
        )
        self._goals = make_gauge(
            "drlctl_goal_devices", "Devices by their state in each goal", ("goal", "state")
        )
        tested = "Releases: promoted or rolled back after their canary, or rejected without one"
        candidates = make_counter("drlctl_candidates", tested, ("result",))
        self.candidates = {result: candidates.labels(result) for result in CANDIDATE_RESULTS}
        self.set_drift(())
        self.set_goals(())
        self.set_problems(())

    def count_decisions(self) -> dict[str, int]:
        """`by/reason` -> its count, unless that is 0."""
        (family,) = self.decisions.collect()
        counts = [
            sample for sample in family.samples if sample.name.endswith("_total") and sample.value
        ]
        return {"{by}/{reason}".format(**sample.labels): int(sample.value) for sample in counts}

    def set_drift(self, devices: Collection[tuple[Drift, ...]]) -> None:
        """Set the drift, given for each device."""
        self._devices.set(len(devices))
        for part in PARTS:
            ratios = [drift.ratio for device in devices for drift in device if drift.part == part]
            self._drift.labels(part).set(
                max(ratios, key=lambda ratio: abs(math.log(ratio)), default=math.nan)
            )

    def set_edges(self, nodes: Iterable[NodeReport]) -> None:
        """Set the utilisation of the edges among these nodes."""
        self._busy_edges.set(sum(node.utilisation for node in nodes if node.tier == "edge"))

    def set_problems(self, problems: Iterable[Problem]) -> None:
        """Set the number of each kind."""
        for kind, group in group_problems(problems).items():
            self._problems.labels(kind).set(len(group))

    def set_goals(self, goals: Iterable[GoalSummary]) -> None:
        """Set the numbers of devices."""
        counts = {goal.worst.name: goal.num_devices for goal in goals}
        for name, state in itertools.product(GOAL_NAMES, GOAL_STATES):
            self._goals.labels(name, state).set(counts.get(name, {}).get(state, 0))

    def set_policies(self, digests: dict[str, str]) -> None:
        """Set the policies in use, by model."""
        self._info.clear()
        for model, digest in digests.items():
            self._info.labels(model, digest).set(1)

    def exposition(self) -> bytes:
        """The Prometheus text format."""
        return generate_latest(self.registry)
