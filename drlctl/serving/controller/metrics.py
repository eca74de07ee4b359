"""Prometheus metrics of the daemon, in base units.  No label has unbounded values."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector, Summary, generate_latest

from drlctl.runtime.messages import PARTS, Drift

REASONS: dict[tuple[str, str], str] = {
    ("controller", "policy"): "The learned policy decided.",
    ("fallback", "unknown_model"): "The queue price decided, because the request is for a model of `--cost-model`, not for the bundle's.",
    ("fallback", "drift"): "The queue price decided with measured speeds, because the device's drift is beyond `--max-drift`.",
    ("fallback", "stale_telemetry"): "The queue price decided, because the telemetry of a reachable node is older than `--max-age`.",
    ("fallback", "non_finite"): "The queue price decided, because the learned policy's network gave a value that is not finite.",
    ("nobody", "unknown_model"): "Refused, because the controller has no cost model of the request's model.",
    ("nobody", "other_difficulty"): "Refused, because the device predicts errors for other exits than in the bundle's training.",
    ("nobody", "no_decision"): "Refused, because the fallback found no decision either.",
}
"""(by, reason) -> its meaning.  `by` is the policy that decided, or "nobody" if the daemon refused."""

DECISION_BUCKETS_S = (2e-5, 5e-5, 1e-4, 2e-4, 5e-4, 1e-3, 2e-3, 5e-3, 1e-2, 2e-2, 1e-1)

RELOAD_RESULTS = ("ok", "refused")
CANDIDATE_RESULTS = ("accepted", "rolled_back", "rejected", "refused")


class Metrics:
    """The daemon's counters.  All methods are thread-safe."""

    def __init__(self, ready: Callable[[], bool]) -> None:
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        self._counter = Counter("drlctl_decisions", "Answers to requests for a decision", ("by", "reason"), registry=self.registry)
        self._decisions = {pair: self._counter.labels(*pair) for pair in REASONS}
        seconds = "Seconds from the decoded observation to the decision"
        self._seconds = Histogram("drlctl_decision_seconds", seconds, buckets=DECISION_BUCKETS_S, registry=self.registry)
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
        tested = "Policies of the learner: kept or rolled back after their trial, rejected in the shadow, or refused untested"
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

    def decided(self, by: str, reason: str, seconds: float) -> None:
        """Count one answer."""
        self._decisions[by, reason].inc()
        self._seconds.observe(seconds)

    def bundle(self, name: str, model: str, digest: str, catalogue: str) -> None:
        """Set the bundle in use."""
        self._info.clear()
        self._info.labels(name, model, digest, catalogue).set(1)

    def totals(self) -> dict[str, int]:
        """Number of answers by `by/reason`, without those that are 0."""
        (family,) = self._counter.collect()
        counts = [sample for sample in family.samples if sample.name.endswith("_total") and sample.value]
        return {"{by}/{reason}".format(**sample.labels): int(sample.value) for sample in counts}

    def exposition(self) -> bytes:
        """The Prometheus text format."""
        return generate_latest(self.registry)
