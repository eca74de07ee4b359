"""Drift: a policy's predictions are wrong, or the device's state is unlike those in training.

A `DriftWatch` notices drift, and is also the device's fallback: calling it decides a request by the
queue price. That heuristic minimises a request's predicted cost plus a price for delaying later
requests. The cost model has the expected times and bytes of each decision.

A RunningPolicy (device_policy.py) has one DriftWatch. `read` takes each report of the device, and
compares these parts:

    device, edge, cloud    computing time of requests, against the cost model
    latency                whole requests, against their predictions
    uplink, wan            round trip of a typical payload at the measured rate and delay, against
                           the range in training
    load                   time between two requests, against the shortest in training

By default the links' range in training is wide (envs/simulation/variation.py), so a link that
changes is no drift. Each part is judged by its median of the last seconds. While one is beyond the
limit, the queue price decides in place of the trained network, with the measured speeds of the
tiers. It needs no correction for the links, because each observation describes them. A tier that
gets no requests cannot show that it has recovered. So during drift, an occasional request goes
there as a probe.

A cost model with `speeds` knows how fast its profiled machines were, and is scaled to the speeds
that the nodes report. A tier then drifts only if it misses its reported speed. If the policy was
also trained for no particular links, latency never counts as drift. With such a cost model, reports
are checked in batches while all is as expected, by the last request of each decision.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Hashable, Sequence

import numpy as np

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.envs.cost.comparison import RequestComparer, Times
from drlctl.envs.cost.model import CostModel, apply_escalation_rates, remove_tuning
from drlctl.envs.cost.ranges import LinkRange
from drlctl.envs.cost.speeds import TierSpeed, fit_to_speeds, read_reported_speeds
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.core.peers.link_estimate import PROBE_BYTES
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.inference.calibration import EscalationRates
from drlctl.runtime.messages import (
    PARTS,
    PATH,
    TIERS,
    Decision,
    DeviceReport,
    Drift,
    Ended,
    LinkView,
    NodeTelemetry,
    Observation,
    Part,
    Tier,
)
from drlctl.runtime.messages.feedback import MAX_AMOUNT

MAX_DRIFT = 2.0
"""Default limit: a part is this many times as slow as expected, or this many times as fast."""
LEAST_SHARE = 0.02
"""Differences of durations below this share of the deadline are within every limit."""
RETURN_SHARE = 0.7
"""Drift ends when it is back within this share of the limit.

The margin keeps the device from switching back and forth.
"""
WINDOW_S, MIN_SAMPLES, MAX_SAMPLES = 4.0, 5, 200
"""A median covers the last WINDOW_S, but at least MIN_SAMPLES and at most MAX_SAMPLES samples."""
BATCH_S = 5.0
"""Time that one batch of reports covers."""
FOLLOW_S = 2.0
"""Time that a node has to report a new speed, for a cost model that follows it."""
PROBE_S = 2.0
"""During drift, an unused tier that has drifted or was never measured is probed this often."""
FIRST_RISK_S, LAST_RISK_S = 5.0, 60.0
"""Pause between probes of a drifted tier that may miss their deadline.

It doubles from the first value to the last.
"""
FORGET_S = 150.0
"""A part without a sample for this long counts as not measured."""
PROBE_EVERY = 10
"""At most one in this many requests is used to probe a tier."""
LINK_AGE_S = 30.0
"""Older measurements of a link do not count."""
NUM_ARRIVALS = 64
"""Number of recent requests over which the load is measured."""
MAX_ADJUSTED = 8
"""Number of tenants between which a device switches without computing a cost model anew."""
SHORTEST_S = 1e-6
LINKS: tuple[Part, Part] = ("uplink", "wan")
CONDITIONS = frozenset({*LINKS, "load"})
"""The parts that are compared with the range of the training, and not with a prediction."""


class _Samples:
    """The recent times of one part."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float, Times]] = deque(maxlen=MAX_SAMPLES)
        """(Measured over expected time, when it was added, both times).

        The ratio is first, so that the median sorts by it.
        """
        self.beyond_since_s = math.inf
        """Since when the median is beyond the limit; infinite while it is within."""
        self.last: Times | None = None

    def add(self, times: Times, at_s: float) -> None:
        times = Times(*(min(max(SHORTEST_S, value), MAX_AMOUNT) for value in times))
        self.last = times
        self._samples.append((times.measured_s / times.expected_s, at_s, times))
        while len(self._samples) > MIN_SAMPLES and self._samples[0][1] < at_s - WINDOW_S:
            self._samples.popleft()

    def forget_unless_since(self, at_s: float) -> None:
        if self._samples and self._samples[-1][1] < at_s:
            self._samples.clear()
            self.last = None
            self.beyond_since_s = math.inf

    @property
    def oldest_at_s(self) -> float:
        return self._samples[0][1]

    @property
    def last_ratio(self) -> float:
        """Measured over expected time of the last sample.

        The result is infinite if a change of speed has just cleared the samples.
        """
        if not self._samples:
            return math.inf
        return self._samples[-1][0]

    def median(self) -> Times | None:
        if len(self._samples) >= MIN_SAMPLES:
            return statistics.median_low(self._samples)[2]
        return None


class DriftWatch:
    """The drift of one model on a device from its cost model.

    Calling it gives the fallback's decision (see `__call__`).
    """

    def __init__(self, cost_model: CostModel, limit: float = MAX_DRIFT) -> None:
        """Raises InvalidProfile if every decision uses the edge."""
        if all(num_bytes > 0 for num_bytes in cost_model.uplink_bytes):
            raise InvalidProfile(
                "the cost model has no decision that runs everything on the device, which it needs"
                " if the edge is down"
            )
        self._comparison = RequestComparer(cost_model)
        self.given = cost_model
        self.cost_model = cost_model
        """`given` never changes.

        `cost_model` has the reported `speeds` and escalation rates, and `rule` also applies
        `_factors` to it.
        """
        self._rates: EscalationRates = ()
        self._fitted = cost_model
        self._adjusted: dict[EscalationRates, CostModel] = {(): self.cost_model}
        """`_fitted`, which has only the speeds, with each of the latest rates.

        Tenants have different ones, and take turns.
        """
        self._followed: dict[Tier, object] = {}
        """The speeds and cores in each tier's last telemetry."""
        self._batch: dict[Hashable, tuple[Observation, Ended]] = {}
        """The requests that the next check compares."""
        self._check_at_s = -math.inf
        self.speeds: dict[Tier, TierSpeed] = {}
        self._limit = limit
        self._samples = {part: _Samples() for part in PARTS}
        is_usual = ~cost_model.needs_offer.take(cost_model.exit_path_decision)
        self._payload_bytes = (
            _find_typical_bytes(np.compress(is_usual, cost_model.uplink_bytes).tolist()),
            _find_typical_bytes(np.compress(is_usual, cost_model.wan_bytes).tolist()),
        )
        self._uses = {tier: self.cost_model.mean(f"{tier}_s") > 0 for tier in TIERS}
        """Tier -> whether each decision computes there, bool [decisions]."""
        self._factors = dict.fromkeys(TIERS, 1.0)
        """Tier -> measured over expected time, by which `rule` slows its cost model.

        All are 1 without drift.
        """
        self._now_s = 0.0
        self._slow_at_s = -math.inf
        """When the links were last slow, or the edge was out of reach."""
        self._arrived_at_s: deque[float] = deque(maxlen=NUM_ARRIVALS)
        self._num_since_probe = 0
        self._used_at_s: dict[Part, float] = {}
        """When each part last had a compared request or a probe."""
        self._has_answered: dict[Part, bool] = {}
        """Whether each part answered its last request.

        If not, it may be far slower than it was measured.
        """
        self._began_at_s: dict[Part, float] = {}
        """When the drift of each part in `beyond` began."""
        self._rule: QueuePrice | None = None
        self.drift: tuple[Drift, ...] = ()
        """The drift of each part that has enough samples."""
        self.beyond: frozenset[Part] = frozenset()
        """The parts that are beyond the limit."""

    def follow(self, nodes: Sequence[NodeTelemetry]) -> None:
        """Update the cost model to these nodes' speeds.

        A tier that is away keeps its last speed.
        """
        if self.given.speeds is None:
            return
        for node in nodes:
            reported = (node.speeds, node.cores)
            if self._followed.get(node.tier) != reported:
                self._followed[node.tier] = reported
                self._refit(nodes)

    def adjust(self, rates: EscalationRates) -> None:
        """Update the cost model to the escalation rates measured for the next request's tenant."""
        if rates == self._rates:
            return
        self._rates = rates
        known = self._adjusted.pop(rates, None)
        self.cost_model = known or apply_escalation_rates(self._fitted, rates)
        self._adjusted[rates] = self.cost_model
        if len(self._adjusted) > MAX_ADJUSTED:
            del self._adjusted[next(iter(self._adjusted))]
        self._rule = None

    def _refit(self, nodes: Sequence[NodeTelemetry]) -> None:
        """A change of a tier's speed takes milliseconds, and clears its samples."""
        reported = read_reported_speeds(nodes, self.given.model_version)
        changed = [tier for tier, speed in reported.items() if speed != self.speeds.get(tier)]
        if not changed:
            return

        self.speeds = self.speeds | reported
        self._fitted = fit_to_speeds(self.given, self.speeds)
        self.cost_model = apply_escalation_rates(self._fitted, self._rates)
        self._adjusted = {self._rates: self.cost_model}
        self._comparison = RequestComparer(self.cost_model)
        for tier in changed:
            self._samples[tier] = _Samples()
            self._factors[tier] = 1.0

        self._samples["latency"] = _Samples()
        self._batch.clear()
        self._rule = None

    @property
    def rule(self) -> QueuePrice:
        """The queue price with the present speeds.

        Tuned factors hold only for the links and loads of the training.
        """
        if self._rule is None:
            model = self.cost_model.slowed(self._factors)
            self._rule = QueuePrice(remove_tuning(model) if self.beyond & CONDITIONS else model)
        return self._rule

    def read(self, report: DeviceReport, at_s: float) -> None:
        """Add a device's report to the batch, and check the batch for drift if that is due."""
        self.follow(report.nodes)
        self._now_s = at_s
        is_link_slow = self._is_link_slow(report, at_s)
        for origin in report.origins:
            if origin.observation.model == self.cost_model.model:
                self._arrived_at_s.append(at_s - origin.age_s)

        self._add_to_batch(report, is_link_slow=is_link_slow)
        if at_s >= self._check_at_s:
            self._check_batch(report, at_s)

    def _add_to_batch(self, report: DeviceReport, *, is_link_slow: bool) -> None:
        """Add the ended requests that can be compared with their predictions.

        A miss that the links do not explain makes the next check due at once.
        """
        # An origin has the observation with which a request was decided.
        origins = report.origins_by_id
        for index, ended in enumerate(report.ended):
            is_unexplained_miss = ended.status in ("late", "deadline") and not is_link_slow
            if (
                ended.request_id in origins
                and ended.is_comparable
                and (ended.status == "ok" or is_unexplained_miss)
            ):
                # A comparison takes half as long as a decision. If the nodes report their speeds
                # anyway, one per decision is enough.
                key = index if self.cost_model.speeds is None else ended.decision
                self._batch[key] = origins[ended.request_id].observation, ended
                if ended.status != "ok":
                    self._check_at_s = -math.inf

    def _check_batch(self, report: DeviceReport, at_s: float) -> None:
        """Update the drift from the batch's requests, and from the links in its last report."""
        # `report.nodes` has the device and the tiers that it reaches. Only the links between those
        # count.
        reached = report.links[: max(0, len(report.nodes) - 1)]
        for part, link, trained, num_bytes in zip(
            LINKS, reached, self.cost_model.link_ranges, self._payload_bytes, strict=False
        ):
            if link.age_s < LINK_AGE_S:
                self._samples[part].add(
                    compare_link_times(link, trained, num_bytes, self.cost_model.deadline_s), at_s
                )

        self._read_load(at_s)
        for observation, ended in self._batch.values():
            if self.cost_model.fits_version(observation.version):
                for part, times in self._comparison.compare_times(observation, ended).items():
                    self._samples[part].add(times, at_s)
                    self._used_at_s[part] = at_s
                    self._has_answered[part] = ended.status != "deadline"

        self._batch.clear()
        # PATH is device, uplink, edge, wan, cloud. So n reached nodes and their links are its first
        # 2n - 1 parts.
        lost = PATH[max(1, 2 * len(report.nodes) - 1) :]
        for part, samples in self._samples.items():
            samples.forget_unless_since(at_s - (WINDOW_S if part in lost else FORGET_S))

        self.drift = tuple(
            self._judge(part, median)
            for part in PARTS
            if (median := self._samples[part].median()) is not None
        )
        before = self.beyond
        self.beyond = frozenset(drift.part for drift in self.drift if drift.is_beyond_limit)

        # These parts decide whether `rule` has the tuned factors.
        if (before ^ self.beyond) & CONDITIONS:
            self._rule = None

        self._began_at_s = {part: self._began_at_s.get(part, at_s) for part in self.beyond}
        self._update_heuristic_speeds()
        is_suspect = any(
            self._is_off(part, samples.last)
            for part, samples in self._samples.items()
            if samples.last is not None
        )
        if self.cost_model.speeds is not None and not self.beyond and not is_suspect:
            self._check_at_s = at_s + BATCH_S

    def _is_link_slow(self, report: DeviceReport, at_s: float) -> bool:
        """Whether the links have lately been so slow that they explain a missed deadline."""
        deadline_s = self.cost_model.deadline_s
        times_s = [
            link.overdue_s + _estimate_round_trip_s(link, size)
            for link, size in zip(report.links, self._payload_bytes, strict=False)
        ]
        if sum(times_s) > deadline_s / 2 or len(report.nodes) == 1:
            self._slow_at_s = at_s
        return at_s - self._slow_at_s <= deadline_s

    def _read_load(self, at_s: float) -> None:
        if len(self._arrived_at_s) == NUM_ARRIVALS and self.cost_model.shortest_gap_s:
            gap_s = (at_s - min(self._arrived_at_s)) / NUM_ARRIVALS
            # Only a gap below the shortest in training differs from what is expected.
            self._samples["load"].add(
                Times(max(gap_s, self.cost_model.shortest_gap_s), gap_s), at_s
            )

    def _is_off(self, part: Part, times: Times) -> bool:
        """Whether a part is beyond the limit.

        The ratio of its times must be large, and their difference must matter beside the deadline.
        """
        share = RETURN_SHARE if part in self.beyond else 1.0
        log_ratio = math.log(times.measured_s / times.expected_s)
        is_large = abs(log_ratio) > share * math.log(self._limit)
        matters = (
            part == "load"
            or abs(times.measured_s - times.expected_s)
            > share * LEAST_SHARE * self.cost_model.deadline_s
        )
        if (
            part == "latency"
            and self.cost_model.speeds is not None
            and not self.cost_model.link_ranges
        ):
            matters = False  # the fallback would decide with the same predictions
        return is_large and matters

    def _judge(self, part: Part, times: Times) -> Drift:
        is_beyond = self._is_off(part, times)
        if part in TIERS and self.cost_model.speeds is not None:
            is_beyond = self._has_lasted(part, is_beyond=is_beyond)
        if is_beyond != (part in self.beyond):
            details = {"model": self.cost_model.model, "part": part, **times._asdict()}
            if is_beyond:
                log_state("drift begins", details, "warning")
            else:
                log_state("drift ends", details)

        return Drift(
            model=self.cost_model.model,
            part=part,
            expected_s=times.expected_s,
            measured_s=times.measured_s,
            is_beyond_limit=is_beyond,
        )

    def _has_lasted(self, part: Part, *, is_beyond: bool) -> bool:
        """Whether a tier is still beyond the limit after its node had time to report its speed."""
        samples = self._samples[part]
        samples.beyond_since_s = min(samples.beyond_since_s, self._now_s) if is_beyond else math.inf
        return samples.oldest_at_s - samples.beyond_since_s >= FOLLOW_S

    def _update_heuristic_speeds(self) -> None:
        """Give the queue price the measured speeds during drift.

        That takes milliseconds, so changes of less than a fifth do not count.
        """
        ratios = {drift.part: drift.ratio for drift in self.drift if self.beyond}
        factors = {tier: ratios.get(tier, 1.0) for tier in TIERS}
        if any(
            abs(math.log(factors[tier] / self._factors[tier])) > (0.2 if self.beyond else 0.0)
            for tier in TIERS
        ):
            self._factors = factors
            self._rule = None

    def __call__(self, observation: Observation) -> Decision:
        """The queue price's decision.

        During drift, an occasional request probes an unused tier instead. Raises NoDecision.
        """
        self._num_since_probe += 1
        if self.beyond and self._num_since_probe >= PROBE_EVERY:
            # A tier that is measured and within the limit needs no probe. Of the others, the one
            # unused for longest comes first.
            fitting = {drift.part for drift in self.drift} - self.beyond
            for tier in sorted(
                TIERS, key=lambda tier: self._used_at_s.setdefault(tier, self._now_s)
            ):
                unused_s = self._now_s - self._used_at_s[tier]
                if (
                    tier not in fitting
                    and unused_s >= PROBE_S
                    and (decision := self._choose_probe(tier, observation))
                ):
                    self._used_at_s[tier] = self._now_s
                    self._num_since_probe = 0
                    return decision
        return self.rule.decide(observation)

    def _choose_probe(self, tier: Tier, observation: Observation) -> Decision | None:
        """The cheapest decision that uses the tier, or None.

        Unless a miss may be risked, it takes at most half the deadline.
        """
        raw = RawState.from_observation(observation)
        predicted = self.rule.predictor.run(raw)
        fits = self._uses[tier] & self.rule.predictor.find_allowed(raw)[0]
        if not self._may_risk(tier):
            fits &= predicted.latency_s[:, 0] <= observation.deadline_s / 2
            # A drifted tier that has missed its last request may be slower than predicted, so none
            # of its decisions is safe.
            fits &= tier not in self.beyond or self._has_answered.get(tier, True)
        if fits.any():
            cheapest = int(np.where(fits, predicted.cost[:, 0], np.inf).argmin())
            return self.cost_model.decisions[cheapest]
        return None

    def _may_risk(self, tier: Tier) -> bool:
        """Whether a drifted tier has had its pause, or was fast again at its last request."""
        if tier not in self.beyond:
            return False
        # The pause is as long as the drift had lasted at the last probe, so it doubles with each
        # probe.
        lasted_s = self._used_at_s[tier] - self._began_at_s[tier]
        pause_s = min(max(lasted_s, FIRST_RISK_S), LAST_RISK_S)
        return (
            self._now_s - self._used_at_s[tier] >= pause_s
            or 1 / self._limit < self._samples[tier].last_ratio < self._limit
        )


def compare_link_times(
    link: LinkView, trained: LinkRange, num_bytes: float, deadline_s: float
) -> Times:
    """A payload's round trip, against the nearest one in training.

    All round trips longer than the deadline count as equal.
    """
    measured_s = _estimate_round_trip_s(link, num_bytes)
    shortest_s = 2 * trained.delay_s + num_bytes / trained.highest_bytes_per_s
    longest_s = (
        2 * max(trained.delay_s, trained.longest_delay_s) + num_bytes / trained.lowest_bytes_per_s
    )
    return Times(
        min(max(measured_s, shortest_s), longest_s if longest_s < deadline_s else math.inf),
        measured_s,
    )


def _estimate_round_trip_s(link: LinkView, num_bytes: float) -> float:
    return 2 * link.delay_s + num_bytes / max(link.rate_bytes_per_s, 1.0)


def _find_typical_bytes(sizes: tuple[float, ...]) -> float:
    """The median payload, but kept near the size of a probe.

    The reason is that an idle link is measured with probes.
    """
    median_bytes = statistics.median([size for size in sizes if size] or [0.0])
    return min(max(median_bytes, PROBE_BYTES), 4 * PROBE_BYTES)
