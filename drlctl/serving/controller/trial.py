"""The two tests that a learner's policy must pass before it replaces the one in use.

    shadow    The candidate decides the same requests, and its decisions are only priced by predictions.
    trial     Candidate and present policy take turns, and the measured costs of neighbouring turns are compared.

The controller tells all devices whose turn it is.
With turns, a change of the load hits both policies alike.  Source: switchback experiments; Bojinov, Simchi-Levi, Zhao, Management
Science 2023.
"""

from __future__ import annotations

import math
import statistics
from collections import Counter
from typing import Literal, NamedTuple

from drlctl.runtime.messages import TrialTurn
from drlctl.runtime.messages.policies import MAX_TURN_REQUESTS

SHADOW_REQUESTS = 200
SHADOW_TOLERANCE = 0.25
"""Share by which the candidate's predicted cost may be higher.  A good policy pays more now if that saves later requests more."""
TURN_REQUESTS = 40
"""A turn ends when so many of its requests are reported.  It also has those that begin before the devices hear of the next."""
ROLLOUT_S = 2.0
"""Time in which devices hear of a turn and report on it.  After it, a turn also ends if other requests are reported."""
NUM_PAIRS = 12
TRIAL_TOLERANCE = 0.05
"""Share by which the candidate's measured cost may be higher at the end, if that can be chance."""
T_95 = 1.796
"""One-sided 95 % quantile of Student's t with NUM_PAIRS - 1 degrees of freedom."""
EARLY_PAIRS, EARLY_TOLERANCE = 3, 0.5
"""The trial ends early if the candidate costs this share more in so many pairs in a row."""
MAX_REQUESTS, MAX_TURNS = 6000, 80
"""A candidate fails if the shadow has not ended after so many requests, or the trial after so many turns.  It needs 26."""
MAX_MISSES = 3
"""A request counts at most as much as so many misses, so that one wrong report cannot outweigh all others."""

Result = Literal["accepted", "rejected", "rolled_back"]


class Verdict(NamedTuple):
    """The end of a trial."""

    result: Result
    reason: str


class Trial:
    """Counts the costs of both policies, and has a `verdict` when it has seen enough."""

    def __init__(self, miss_cost: float) -> None:
        """`miss_cost`: that of a request without an answer."""
        self._highest_cost = MAX_MISSES * miss_cost or math.inf
        self.verdict: Verdict | None = None
        self._shadow: list[tuple[float, float, bool]] = []
        self._turn = 0
        self._turn_began_at_s = 0.0
        self._num_seen = 0
        """Reported requests since the shadow or the turn began."""
        self._num_decided = Counter[int]()
        self._turns: dict[int, list[float]] = {}
        self._pairs: list[tuple[float, float]] = []
        """Mean costs of the present policy and of the candidate."""

    @property
    def phase(self) -> Literal["shadow", "trial"]:
        """The test that is running."""
        return "shadow" if len(self._shadow) < SHADOW_REQUESTS else "trial"

    @property
    def progress(self) -> float:
        """Finished share of that test."""
        return len(self._shadow) / SHADOW_REQUESTS if self.phase == "shadow" else len(self._pairs) / NUM_PAIRS

    def shadowed(self, present_cost: float, candidate_cost: float | None, is_drifting: bool) -> None:
        """Add the predicted costs of one request.  None: the candidate had no decision.  `is_drifting`: from the candidate's cost model."""
        if candidate_cost is None:
            self.verdict = Verdict("rejected", "it had no decision for a request")
            return
        self._shadow.append((present_cost, candidate_cost, is_drifting))
        if len(self._shadow) == SHADOW_REQUESTS:
            present_costs, candidate_costs, drifting = zip(*self._shadow, strict=True)
            present, candidate = statistics.fmean(present_costs), statistics.fmean(candidate_costs)
            if statistics.fmean(drifting[SHADOW_REQUESTS // 2 :]) > 0.75:  # a drift of the load shows only after many requests
                self.verdict = Verdict("rejected", "it was trained for other machines, links or loads than these")
            elif not candidate <= present * (1 + SHADOW_TOLERANCE):
                self.verdict = Verdict("rejected", f"its predicted cost is {candidate:.3f} against {present:.3f}")

    @property
    def turn(self) -> TrialTurn | None:
        """The present turn; None in the shadow."""
        return TrialTurn(number=self._turn, is_candidates=is_candidates(self._turn)) if self.phase == "trial" else None

    def reported(self, turn: int | None, cost: float, is_of_policy: bool, at_s: float) -> None:
        """Add a request with its measured cost, and go on to the next turn if that is due.  `turn`: None if it belongs to none."""
        self._num_seen += 1
        if self.phase == "shadow":
            self._turn_began_at_s = at_s
            if self._num_seen > MAX_REQUESTS:
                self.verdict = Verdict("rejected", "it could decide too few of the requests")
            return
        if turn is not None and turn <= self._turn:
            self._ended(turn, cost, is_of_policy)
        is_left_out = self._num_seen > MAX_TURN_REQUESTS and at_s - self._turn_began_at_s > ROLLOUT_S
        if is_left_out or len(self._turns.get(self._turn, ())) >= TURN_REQUESTS:
            self._turn += 1
            self._turn_began_at_s = at_s
            self._num_seen = 0
        if self._turn >= MAX_TURNS and self.verdict is None:
            self.verdict = Verdict("rolled_back", "it could decide too few of the requests")

    def _ended(self, turn: int, cost: float, is_of_policy: bool) -> None:
        """A pair of turns counts when a request ends that is a whole turn younger."""
        self._turns.setdefault(turn, []).append(min(cost, self._highest_cost))
        self._num_decided[turn] += is_of_policy
        for first in sorted({known - known % 2 for known in self._turns}):
            if turn >= first + 3 and self.verdict is None:
                old, new = sorted((first, first + 1), key=is_candidates)
                present = self._turns.pop(old, [])
                candidate = self._turns.pop(new, [])
                if min(len(present), self._num_decided.pop(new, 0)) >= TURN_REQUESTS / 2:  # else reports were lost, or a fallback decided
                    self._pairs.append((statistics.fmean(present), statistics.fmean(candidate)))
                    self.verdict = trial_verdict(self._pairs)


def is_candidates(turn: int) -> bool:
    """Whether the candidate has this turn.  The order ABBA cancels a steady rise of the load."""
    return turn % 4 in (1, 2)


def trial_verdict(pairs: list[tuple[float, float]]) -> Verdict | None:
    """The verdict on mean costs (present policy, candidate) of pairs of turns; None if more are needed."""
    present, candidate = map(statistics.fmean, zip(*pairs, strict=True))
    reason = f"its measured cost is {candidate:.3f} against {present:.3f}"
    if len(pairs) >= EARLY_PAIRS and all(new > old * (1 + EARLY_TOLERANCE) for old, new in pairs[-EARLY_PAIRS:]):
        return Verdict("rolled_back", reason)
    if len(pairs) < NUM_PAIRS:
        return None
    chance = T_95 * statistics.stdev(new - old for old, new in pairs) / math.sqrt(len(pairs))
    return Verdict("rolled_back" if candidate - present > min(chance, TRIAL_TOLERANCE * present) else "accepted", reason)
