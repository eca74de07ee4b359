"""Prometheus metrics of the daemon, in base units.  No label has unbounded values."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector, Summary, generate_latest

from drlctl.runtime.messages import PARTS, Drift, Reason
from drlctl.serving.controller.limits import Limits

REASONS: dict[Reason, str] = {
    "policy": "The policy decided.",
    "drift": "The queue price decided with measured speeds, because the device's drift is beyond `--max-drift`.",
    "non_finite": "The queue price decided, because the policy failed, or its network gave a value that is not finite.",
    "unknown_model": "The policy is for another model or version. The queue price decided if `--cost-model` has that model.",
    "no_decision": "Neither the policy nor the queue price found a decision.",
    "bad_decision": "The device could not carry out the decision, or it exceeded the limit for privacy or for changed answers.",
    "peer_lost": "The request was lost with a node above, and decided again.",
    "overdue": "The answer from above was overdue, and the device's own computation came first, or the request ended without an answer.",
    "refused": "The controller was asked, and refused to decide.",
    "late_controller": "The controller had to be asked, and did not answer within `decision_budget_s`.",
    "no_controller": "The device had neither a policy nor a controller.",
}
"""Reason -> its meaning."""
DECISIONS = (("policy", "policy"), ("controller", "policy"), *(("fallback", reason) for reason in REASONS if reason != "policy"))
"""The usual pairs of `by` and `reason` in devices' reports."""
ANSWERS = (
    ("controller", "policy"),
    *(("fallback", reason) for reason in ("drift", "non_finite", "unknown_model")),
    *(("nobody", reason) for reason in ("unknown_model", "no_decision")),
)
"""Those of the controller's answers.  `nobody`: it refused."""

DECISION_BUCKETS_S = (2e-5, 5e-5, 1e-4, 2e-4, 5e-4, 1e-3, 2e-3, 5e-3, 1e-2, 2e-2, 1e-1)

RELOAD_RESULTS = ("ok", "refused")
CANDIDATE_RESULTS = ("accepted", "rolled_back", "rejected", "refused")


class _ByReason:
    """A counter with the labels `by` and `reason`.  The `usual` pairs are there from the start."""

    def __init__(self, counter: Counter, usual: Iterable[tuple[str, str]]) -> None:
        self._counter = counter
        self._usual = {pair: counter.labels(*pair) for pair in usual}

    def count(self, by: str, reason: str) -> None:
        (self._usual.get((by, reason)) or self._counter.labels(by, reason)).inc()

    def totals(self) -> dict[str, int]:
        """`by/reason` -> its count, unless that is 0."""
        (family,) = self._counter.collect()
        counts = [sample for sample in family.samples if sample.name.endswith("_total") and sample.value]
        return {"{by}/{reason}".format(**sample.labels): int(sample.value) for sample in counts}


class Metrics:
    """The daemon's counters.  All methods are thread-safe."""

    def __init__(self, ready: Callable[[], bool]) -> None:
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        decisions = "Decisions that devices have carried out and reported"
        self.decisions = _ByReason(Counter("drlctl_decisions", decisions, ("by", "reason"), registry=self.registry), DECISIONS)
        answers = "Answers to devices that ask for single decisions, also those that come too late"
        self.answers = _ByReason(Counter("drlctl_answers", answers, ("by", "reason"), registry=self.registry), ANSWERS)
        seconds = "Seconds from a decoded question to its answer"
        self._seconds = Histogram("drlctl_answer_seconds", seconds, buckets=DECISION_BUCKETS_S, registry=self.registry)
        self.malformed = Counter("drlctl_malformed", "Messages that are damaged or not for a controller", registry=self.registry)
        self.undeliverable = Counter(
            "drlctl_undeliverable", "Answers to clients that were disconnected or too slow", registry=self.registry
        )
        gauge = Gauge("drlctl_ready", "1 while a bundle is loaded and the daemon is not stopping", registry=self.registry)
        gauge.set_function(lambda: float(ready()))
        reloads = Counter("drlctl_bundle_reloads", "Requests to load the bundle again", ("result",), registry=self.registry)
        self.reloads = {result: reloads.labels(result) for result in RELOAD_RESULTS}
        self._info = Gauge(
            "drlctl_bundle_info",
            "Always 1; the labels have folder, model and digests of the bundle in use",
            ("name", "model", "digest", "catalogue"),
            registry=self.registry,
        )
        cost = "Cost of the requests that devices have reported; wrong answers count with the profile's error rates"
        self.cost = Summary("drlctl_request_cost", cost, registry=self.registry)
        drift = "Measured time over the time that the policy expects, of the device where they differ most; NaN if not measured"
        self._drift = Gauge("drlctl_drift_ratio", drift, ("part",), registry=self.registry)
        self._devices = Gauge("drlctl_devices", "Devices that send reports", registry=self.registry)
        self._drifting = Gauge("drlctl_drifting_devices", "Devices whose drift is beyond `--max-drift`", registry=self.registry)
        troubled = "Devices that refuse the bundle, or need decisions of the controller and get them too late"
        self.troubled = Gauge("drlctl_troubled_devices", troubled, registry=self.registry)
        self.limits = Limits(self.registry)
        tested = (
            "Releases of the operator and the learner: kept or rolled back after their trial, rejected in the shadow, or refused untested"
        )
        candidates = Counter("drlctl_candidates", tested, ("result",), registry=self.registry)
        self.candidates = {result: candidates.labels(result) for result in CANDIDATE_RESULTS}
        self.drift(())

    def drift(self, devices: Collection[tuple[Drift, ...]]) -> None:
        """Set the drift, given for each device."""
        self._devices.set(len(devices))
        self._drifting.set(sum(any(drift.is_beyond_limit for drift in device) for device in devices))
        for part in PARTS:
            ratios = [drift.ratio for device in devices for drift in device if drift.part == part]
            self._drift.labels(part).set(max(ratios, key=lambda ratio: abs(math.log(ratio)), default=math.nan))

    def answered(self, by: str, reason: str, seconds: float) -> None:
        """Count one answer."""
        self.answers.count(by, reason)
        self._seconds.observe(seconds)

    def bundle(self, name: str, model: str, digest: str, catalogue: str) -> None:
        """Set the bundle in use."""
        self._info.clear()
        self._info.labels(name, model, digest, catalogue).set(1)

    def exposition(self) -> bytes:
        """The Prometheus text format."""
        return generate_latest(self.registry)
