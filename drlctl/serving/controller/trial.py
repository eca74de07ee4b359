"""The tests that a candidate must pass before it replaces the policy or the release in use.

    shadow    The candidate decides the same requests, and its decisions are only priced by predictions.
    trial     Candidate and present policy take turns, and the measured costs of neighbouring turns are compared.

All devices have the same turn, so a candidate also pays for the queues that it causes on a shared edge.
With turns, a change of the load hits both sides alike.  Source: switchback experiments; Bojinov, Simchi-Levi, Zhao, Management
Science 2023.

Each device has one vote (votes.py), however much it reports.  A candidate needs more than half of all votes, and fails when half are
finally against it.  So if three of four devices agree, the fourth changes nothing.
"""

from __future__ import annotations

import statistics
import zlib
from collections.abc import Iterable
from typing import Literal, NamedTuple

import msgspec

from drlctl.runtime.messages import TrialTurn
from drlctl.serving.controller.votes import (
    HARM_FACTOR,
    LEARNERS_POLICY,
    NUM_PAIRS,
    SHADOW_REQUESTS,
    SHADOW_S,
    TrialRules,
    Vote,
    Voter,
    shadow_vote,
)

ROUND_REQUESTS = 80
"""A device's requests in a round: the turns of which the candidate has one.  A turn ends when most devices have reported their part."""
LONGEST_TURN_S = 4.0
"""After this time a turn ends if it has had any request, so that slow devices do not hold it up."""
GATHER_S = 2.0
"""Time without a verdict after the start, in which devices connect to a controller that has just started.  They try four times a second."""
LEFT_OUT_REQUESTS = 200
"""A device that has had so many requests when patience ends, and has measured nothing, votes against the candidate."""
MAX_MISSES = 3
"""A request counts at most as much as so many misses, so that one odd request cannot outweigh all others."""
MAX_COST = 1e12
"""The limit if misses are free.  It keeps sums finite."""

Phase = Literal["shadow", "trial"]
Result = Literal["accepted", "rejected", "rolled_back"]


class Verdict(NamedTuple):
    """The end of a trial."""

    result: Result
    reason: str


class TrialState(msgspec.Struct, kw_only=True):
    """All that a trial has seen.  Its clock counts the seconds of the phase, and stands still while no controller runs."""

    phase: Phase
    now_s: float = 0.0
    turn: int = 0
    turn_began_at_s: float = 0.0
    voters: dict[str, Voter] = {}
    """By the name of the device."""
    verdict: Verdict | None = None


class Trial:
    """Counts the votes of the devices, and has a `verdict` when they suffice.

    Give it requests with `reported` and `shadowed`.  Call `advance` after each report, and about once a second.
    """

    def __init__(self, miss_cost: float, rules: TrialRules = LEARNERS_POLICY, state: TrialState | None = None) -> None:
        """`miss_cost`: that of a request without an answer.  `state`: of an earlier Trial with these rules, which this one continues."""
        self._highest_cost = MAX_MISSES * miss_cost or MAX_COST
        self._rules = rules
        self.state = state or TrialState(phase="shadow" if rules.has_shadow else "trial")
        self._started_at_s: float | None = None
        self._advanced_at_s = 0.0
        self.progress = 0.0
        """Finished share of the phase, at the median device.  Other threads may read it."""

    @property
    def phase(self) -> Phase:
        """The test that is running."""
        return self.state.phase

    @property
    def verdict(self) -> Verdict | None:
        """None while the tests go on."""
        return self.state.verdict

    @property
    def turn(self) -> TrialTurn | None:
        """The present turn; None in the shadow."""
        number = self.state.turn
        return TrialTurn(number=number, is_candidates=is_candidates(number, self._rules.one_in)) if self.phase == "trial" else None

    def turn_of(self, device: str) -> TrialTurn | None:
        """The present turn if this device takes part.  One that the candidate has harmed does not, whatever the others say."""
        turn = self.turn
        voter = self.state.voters.get(device)
        if turn is None or voter is None:
            return turn
        is_against = voter.vote is not None and voter.vote.is_final and not voter.vote.is_for
        return None if is_against or (turn.is_candidates and voter.harm.needs_pause) else turn

    # ------------------------------------------------------------ requests

    def is_shadowing(self, device: str) -> bool:
        """Whether `shadowed` needs more requests of this device."""
        return self.phase == "shadow" and not self._voter(device).is_done

    def shadowed(self, device: str, present_cost: float, candidate_cost: float | None, *, is_drifting: bool) -> None:
        """Add the predicted costs of one request.  None: the candidate had no decision.  `is_drifting`: from the candidate's cost model."""
        if not self.is_shadowing(device):
            return
        voter = self._voter(device)
        if candidate_cost is None:
            voter.vote = Vote(False, "it had no decision for a request")
            return
        voter.unfinished.present.add(_limited(present_cost, MAX_COST))
        voter.unfinished.candidate.add(_limited(candidate_cost, MAX_COST))
        voter.drifting.append(is_drifting)
        voter.measured_at_s = self.state.now_s
        voter.num_reported = 0
        if len(voter.drifting) == SHADOW_REQUESTS:
            voter.vote = shadow_vote(voter.unfinished, voter.drifting)

    def reported(self, device: str, turn: int | None, cost: float, *, has_failed: bool, is_of_candidate: bool) -> None:
        """Add a request with its measured cost.  `turn`: None if it belongs to none.

        `is_of_candidate`: in the candidate's turn, False if a fallback took its place.  The cost counts all the same.
        """
        voter = self._voter(device)
        voter.num_reported += 1
        if self.phase == "shadow" or turn is None or turn > self.state.turn:
            return
        voter.num_in_turn += turn == self.state.turn
        if voter.is_done:
            return
        cost = _limited(cost, self._highest_cost)
        tries_candidate = is_candidates(turn, self._rules.one_in)
        (voter.unfinished.candidate if tries_candidate else voter.unfinished.present).add(cost, has_failed=has_failed)
        voter.num_decided += tries_candidate and is_of_candidate
        if voter.harm.add(turn, cost, is_candidates=tries_candidate, has_failed=has_failed):
            voter.vote = Vote(False, "its requests fail" if has_failed else f"its requests cost more than {HARM_FACTOR:g} times as much")

    def _voter(self, device: str) -> Voter:
        if device not in self.state.voters:
            self.state.voters[device] = Voter(measured_at_s=self.state.now_s)
        return self.state.voters[device]

    # ------------------------------------------------------------ time, turns and the verdict

    def advance(self, devices: Iterable[str], at_s: float) -> None:
        """Go on to the next turn, phase or the verdict if that is due.  `devices`: all that are connected, also idle ones.

        `at_s` is of any clock that is steady during the life of this object.
        """
        if self.verdict is not None:
            return
        if self._started_at_s is None:
            self._started_at_s = self._advanced_at_s = at_s
        self.state.now_s += max(0.0, at_s - self._advanced_at_s)
        self._advanced_at_s = max(at_s, self._advanced_at_s)
        for device in devices:
            self._voter(device)
        if self.phase == "shadow":
            self._hear_slow_devices()
        elif self._is_turn_over():
            self._next_turn()
        counted = [voter for voter in self.state.voters.values() if not self._is_overdue(voter) or self._vote_of(voter) is not None]
        self.progress = statistics.median_low([_progress(voter) for voter in counted] or [0.0])
        if at_s - self._started_at_s >= GATHER_S and (majority := majority_of([self._vote_of(voter) for voter in counted])) is not None:
            self._follow(majority)

    def _hear_slow_devices(self) -> None:
        for voter in self.state.voters.values():
            if self.state.now_s >= SHADOW_S and voter.drifting and voter.vote is None:
                voter.vote = shadow_vote(voter.unfinished, voter.drifting)

    def _is_turn_over(self) -> bool:
        voters = self.state.voters.values()
        if self.state.now_s - self.state.turn_began_at_s >= LONGEST_TURN_S:
            return any(voter.num_in_turn or voter.harm.needs_pause for voter in voters)
        turn_requests = ROUND_REQUESTS / self._rules.one_in
        is_tried = is_candidates(self.state.turn, self._rules.one_in)
        awaited = [voter for voter in voters if voter.num_in_turn or not self._is_overdue(voter)]
        return 2 * sum(voter.num_in_turn >= turn_requests or (is_tried and voter.harm.needs_pause) for voter in awaited) > len(awaited)

    def _next_turn(self) -> None:
        state = self.state
        state.turn += 1
        state.turn_began_at_s = state.now_s
        for voter in state.voters.values():
            voter.num_in_turn = 0
            if state.turn % self._rules.one_in == 0 and not voter.is_done:
                voter.finish_pair(self._rules, state.now_s)

    def _is_overdue(self, voter: Voter) -> bool:
        return self.state.now_s - voter.measured_at_s > self._rules.patience_s

    def _vote_of(self, voter: Voter) -> Vote | None:
        """When patience with a device ends, its vote is final.  If it has none and hardly any requests, it abstains."""
        if not self._is_overdue(voter):
            return voter.vote
        if voter.vote is not None:
            return Vote(voter.vote.is_for, voter.vote.reason)
        return Vote(False, "it could decide too few of the requests") if voter.num_reported >= LEFT_OUT_REQUESTS else None

    def _follow(self, majority: Vote) -> None:
        if self.phase == "trial":
            self.state.verdict = Verdict("accepted" if majority.is_for else "rolled_back", majority.reason)
        elif majority.is_for:
            self.state = TrialState(phase="trial", voters={device: Voter(measured_at_s=0.0) for device in self.state.voters})
            self.progress = 0.0
        else:
            self.state.verdict = Verdict("rejected", majority.reason)


def majority_of(votes: list[Vote | None]) -> Vote | None:
    """The side that has won; None if that is open.  `votes` has None for each device that is still measuring."""
    in_favour = [vote for vote in votes if vote is not None and vote.is_for]
    against = [vote for vote in votes if vote is not None and not vote.is_for]
    if 2 * len(in_favour) > len(votes):
        winners = in_favour
    elif against and (2 * len(against) > len(votes) or 2 * sum(vote.is_final for vote in against) >= len(votes)):
        winners = against
    else:
        return None
    reason = statistics.median_low(vote.reason for vote in winners)
    return Vote(winners[0].is_for, reason if len(votes) == 1 else f"{reason} ({len(winners)} of {len(votes)} devices vote so)")


def is_candidates(turn: int, one_in: int) -> bool:
    """Whether the candidate has this turn.  In the first round it has the last one.

    Each second round mirrors the one before, as in ABBA, which cancels a steady rise of the load.  Apart from that the order is irregular,
    so that it does not keep step with a periodic load.
    """
    round_number, place = divmod(turn, one_in)
    chosen = zlib.crc32(bytes(round_number // 2 % 256)) % one_in
    return place == (chosen if round_number % 2 else one_in - 1 - chosen)


def _progress(voter: Voter) -> float:
    return 1.0 if voter.vote is not None else len(voter.drifting) / SHADOW_REQUESTS + len(voter.pairs) / NUM_PAIRS


def _limited(cost: float, highest: float) -> float:
    """A cost that is not a number counts as the highest."""
    return max(cost, 0.0) if cost < highest else highest
