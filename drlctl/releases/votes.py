"""One device's vote on a candidate, from its own requests for one model.

In a canary, the present release and the candidate take turns at deciding. A round is a few turns,
of which the candidate has one. The Canary (canary.py) keeps a Voter for each device and model. A
vote comes about in one of two ways:
    pairs     A pair has the mean costs of the present release and of the candidate, from one or
              more rounds. `compute_vote` tests their differences. Requests that follow each other
              are alike, so only means are compared.
    harm      Several of the candidate's requests in a row fail or cost far too much. If that
              happens twice, and the present policy does well in between, the device votes against
              the candidate at once (HarmWatch).

Times are seconds since the canary began, so the structs can be saved and read by another process.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

import msgspec

PAIR_REQUESTS, PAIR_S = 15, 12.0
"""Each mean of a pair needs at least PAIR_REQUESTS requests.

After PAIR_S, one request is enough.
"""
NUM_PAIRS, MAX_PAIRS = 12, 72
"""A device votes from NUM_PAIRS pairs on.

While its costs leave doubt, or devices disagree, it goes on measuring up to MAX_PAIRS.
"""
LONGEST_S = 360.0
"""After this time, NUM_PAIRS are enough for a final vote."""
TOLERANCE = 0.1
"""Share by which the candidate's measured cost may be higher.

Equal costs pass, and costs that are higher by twice this share fail.
"""
T_999 = 4.025
"""One-sided quantile of Student's t with NUM_PAIRS - 1 degrees of freedom.

It is so high because the test is repeated after each pair.
"""
EARLY_PAIRS, EARLY_TOLERANCE = 3, 0.5
"""From EARLY_PAIRS pairs on, a device may vote against a candidate.

It does so if the candidate's cost is clearly higher by more than the share EARLY_TOLERANCE.
"""
LEFT_OUT_REQUESTS = 200
"""A device votes against a candidate that it could not measure with this many requests."""
HARM_REQUESTS, HARM_FACTOR = 5, 3.0
"""HARM_REQUESTS bad requests in a row are harm.

A request is bad if it fails, or costs more than HARM_FACTOR times the present policy's mean.
"""


class Vote(msgspec.Struct, frozen=True):
    """A device's opinion of the candidate."""

    is_for: bool
    reason: str
    is_final: bool = True


class Totals(msgspec.Struct):
    """Sums over some requests."""

    num_requests: int = 0
    num_failed: int = 0
    cost: float = 0.0

    def add(self, cost: float, *, has_failed: bool = False) -> None:
        """Count a request."""
        self.num_requests += 1
        self.num_failed += has_failed
        self.cost += cost

    @property
    def mean_cost(self) -> float:
        """Infinite without a request."""
        if self.num_requests:
            return self.cost / self.num_requests
        return math.inf


class TurnPair(msgspec.Struct, array_like=True):
    """Totals of the present release's requests and of the candidate's, from about the same time."""

    present: Totals = msgspec.field(default_factory=Totals)
    candidate: Totals = msgspec.field(default_factory=Totals)


class HarmWatch(msgspec.Struct):
    """Notices a grossly bad candidate within a few requests.

    An outage looks the same once, so the harm must repeat.
    """

    usual: Totals = msgspec.field(default_factory=Totals)
    """All requests of the present policy."""
    num_in_row: int = 0
    """Number of the candidate's latest requests in a row that have failed or cost far too much."""
    suspect_turn: int | None = None
    """The turn of the first harm, until the candidate does well."""
    has_recovered: bool = False
    """Whether the present policy's last request was in a later turn, and went well."""

    @property
    def needs_pause(self) -> bool:
        """Whether the candidate must wait until the present policy has done well again."""
        return self.suspect_turn is not None and not self.has_recovered

    def add(self, turn: int, cost: float, *, is_candidates: bool, has_failed: bool) -> bool:
        """Count a request, and return whether the harm has repeated."""
        # The rest of that turn may belong to the same outage.
        if self.suspect_turn is not None and turn <= self.suspect_turn:
            return False
        is_bad = has_failed or cost > HARM_FACTOR * self.usual.mean_cost
        if not is_candidates:
            self.usual.add(cost)
            self.has_recovered = not is_bad
            return False

        self.num_in_row = self.num_in_row + 1 if is_bad else 0
        if not is_bad:
            self.suspect_turn = None
        if self.num_in_row < HARM_REQUESTS:
            return False
        if self.suspect_turn is not None and self.has_recovered:
            return True

        # This is the first harm, or the present policy has not done well since the last one.
        self.num_in_row = 0
        self.suspect_turn = turn
        self.has_recovered = False
        return False


class Voter(msgspec.Struct, kw_only=True):
    """What one device has measured for one model."""

    measured_at_s: float
    """When the device joined the canary, or last finished a pair."""
    num_reported: int = 0
    """Number of its requests since `measured_at_s`."""
    num_in_turn: int = 0
    """Its requests in the present turn."""
    unfinished: TurnPair = msgspec.field(default_factory=TurnPair)
    """The pair that is being measured."""
    num_decided: int = 0
    """Number of the candidate's requests in `unfinished` that the fallback did not decide."""
    pairs: list[TurnPair] = []
    harm: HarmWatch = msgspec.field(default_factory=HarmWatch)
    vote: Vote | None = None

    @property
    def is_done(self) -> bool:
        """Whether its vote is final."""
        return self.vote is not None and self.vote.is_final

    def finish_pair(self, at_s: float) -> None:
        """Finish the pair if both sides have enough requests, and vote anew."""
        pair = self.unfinished
        needed = 1 if at_s - self.measured_at_s >= PAIR_S else PAIR_REQUESTS
        if min(pair.present.num_requests, pair.candidate.num_requests) < needed:
            return

        # Else the pair mostly measures the fallback.
        if 2 * self.num_decided >= pair.candidate.num_requests:
            self.pairs.append(pair)
            self.measured_at_s = at_s
            self.num_reported = 0
            self.vote = compute_vote(self.pairs, at_s)
        elif self.num_reported >= LEFT_OUT_REQUESTS:
            self.vote = Vote(
                is_for=False,
                reason="its policy fails, is too slow, or chooses what is not allowed; the log of"
                " the device says which",
            )

        self.unfinished = TurnPair()
        self.num_decided = 0


def compute_vote(pairs: Sequence[TurnPair], at_s: float = 0.0) -> Vote | None:
    """The vote on measured pairs; None if more are needed."""
    if len(pairs) < EARLY_PAIRS:
        return None
    is_final = len(pairs) >= MAX_PAIRS or (len(pairs) >= NUM_PAIRS and at_s >= LONGEST_S)
    costs = [(pair.present.mean_cost, pair.candidate.mean_cost) for pair in pairs]
    if is_final:  # doubt no longer delays the vote, so one outage must not decide it
        # Without the best and the worst pair.
        costs = sorted(costs, key=lambda both: both[1] - both[0])[1:-1]

    present, candidate, error = _compare_means(costs)
    reason = f"its measured cost is {candidate:.3f} against {present:.3f}"
    if candidate > present * (1 + EARLY_TOLERANCE) + T_999 * error:
        return Vote(is_for=False, reason=reason)
    if len(pairs) < NUM_PAIRS:
        return None

    failed, now_failed, failed_error = _compare_means(
        [
            (_compute_failed_share(pair.present), _compute_failed_share(pair.candidate))
            for pair in pairs
        ]
    )
    if now_failed > failed + T_999 * failed_error:
        reason = f"{now_failed:.1%} of its requests fail, against {failed:.1%}"
        return Vote(is_for=False, reason=reason, is_final=is_final)

    is_for = candidate <= present * (1 + TOLERANCE)
    # A vote for the candidate must rule out a cost that is higher by twice the tolerance. A vote
    # against it must rule out equal costs.
    to_rule_out = present * (1 + 2 * TOLERANCE) if is_for else present
    if abs(candidate - to_rule_out) < T_999 * error and not is_final:
        return None
    return Vote(is_for, reason, is_final)


def _compare_means(pairs: Sequence[tuple[float, float]]) -> tuple[float, float, float]:
    """The means of both sides, and the standard error of their difference."""
    present, candidate = map(statistics.fmean, zip(*pairs, strict=True))
    squares = sum((new - old - (candidate - present)) ** 2 for old, new in pairs)
    return present, candidate, math.sqrt(squares / (len(pairs) - 1) / len(pairs))


def _compute_failed_share(totals: Totals) -> float:
    return totals.num_failed / totals.num_requests
