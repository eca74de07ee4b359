"""The canary that a candidate release must pass.

The candidate takes turns with the release in use, and the costs of neighbouring turns are compared.

In a turn, one of the two releases decides. A round has ROUND_TURNS turns, and the candidate has one
of them. The Supervisor advances the canary, and sends the present turn to the devices. All devices
have the same turn, so a candidate also pays for the queues that it causes on a shared edge. With
turns, a change of the load hits both sides alike. Source: switchback experiments; Bojinov,
Simchi-Levi, Zhao, Management Science 2023.

Each device has one vote (votes.py), however much it reports. A candidate needs more than half of
all votes, and fails when more than half are against it, or half are finally against it. So if three
of four devices agree, the fourth changes nothing. A device measures each model apart, and is for
the candidate only if none of them is worse.

A Voter stands for one device and model. It sums the costs of both releases in `unfinished`. After a
round, `finish_pair` makes a pair of their means if there are enough requests, and votes once the
pairs suffice. Its `harm` watches for failures in a row. After such harm the device pauses: it skips
the candidate's turns until the release in use has done well again.
"""

from __future__ import annotations

import statistics
import zlib
from collections.abc import Iterable
from typing import Literal, NamedTuple

import msgspec

from drlctl.releases.votes import HARM_FACTOR, LEFT_OUT_REQUESTS, Vote, Voter
from drlctl.runtime.messages import CanaryTurn

ROUND_TURNS = 4
"""Number of turns in a round.

The candidate has one of them, and at most that share of the requests.
"""
TURN_REQUESTS = 20
"""A turn ends when most devices have reported so many requests."""
PATIENCE_S = 300.0
"""Time for which a verdict waits for a device that measures nothing."""
NO_MODEL = ""
"""The model of the voter that stands for a device without requests."""
LONGEST_TURN_S = 4.0
"""After this time a turn ends if it has had any request, so that slow devices do not hold it up."""
GATHER_S = 2.0
"""Time without a verdict after the start, in which devices connect to the new controller.

They try four times a second.
"""
MAX_MISSES = 3
"""A request counts as at most this many misses, so that an odd one cannot outweigh all others."""
MAX_COST = 1e12
"""The limit on a request's cost if misses cost nothing. It keeps sums finite."""

Result = Literal["accepted", "rolled_back"]


class Verdict(NamedTuple):
    """The end of a canary."""

    result: Result
    reason: str


class CanaryState(msgspec.Struct, kw_only=True):
    """All that a canary has seen. Its clock stands still while no controller runs."""

    now_s: float = 0.0
    turn: int = 0
    turn_began_at_s: float = 0.0
    voters: dict[str, dict[str, Voter]] = {}
    """By the name of the device, and by model."""
    verdict: Verdict | None = None


class Canary:
    """Counts the votes of the devices, and has a `verdict` when they suffice.

    Give it requests with `add`. Call `advance` after each report, and about once a second.
    """

    def __init__(self, miss_cost: float, state: CanaryState | None = None) -> None:
        """`miss_cost`: the cost of a request without a response.

        `state`: the state of an earlier Canary, which this one continues.
        """
        self._highest_cost = MAX_MISSES * miss_cost or MAX_COST
        self.state = state or CanaryState()
        self._started_at_s: float | None = None
        self._advanced_at_s = 0.0
        self.num_rounds = 0
        """Pairs of turns that the median device has measured. Other threads may read it."""

    @property
    def verdict(self) -> Verdict | None:
        """None while the canary goes on."""
        return self.state.verdict

    @property
    def turn(self) -> CanaryTurn:
        """The present turn."""
        return CanaryTurn(number=self.state.turn, is_candidates=is_candidates(self.state.turn))

    def get_turn(self, device: str) -> CanaryTurn | None:
        """The present turn, or None if this device does not take part.

        A device that the candidate has harmed stays out.
        """
        turn = self.turn
        for voter in self.state.voters.get(device, {}).values():
            is_against = voter.vote is not None and voter.vote.is_final and not voter.vote.is_for
            if is_against or (turn.is_candidates and voter.harm.needs_pause):
                return None
        return turn

    def add(
        self,
        device: str,
        model: str,
        turn: int | None,
        cost: float,
        *,
        has_failed: bool,
        is_decided: bool,
    ) -> None:
        """Add a request with its measured cost. `turn`: None if it belongs to none.

        `is_decided`: False if its policy failed, so that the fallback decided. The cost counts all
        the same.
        """
        voters = self.state.voters.setdefault(device, {})
        if model not in voters:
            voters[model] = voters.pop(NO_MODEL, Voter(measured_at_s=self.state.now_s))

        voter = voters[model]
        voter.num_reported += 1
        if turn is None or turn > self.state.turn:
            return

        voter.num_in_turn += turn == self.state.turn
        if voter.is_done:
            return

        cost = max(0.0, min(self._highest_cost, cost))  # in this order, NaN counts as the highest
        tries_candidate = is_candidates(turn)
        totals = voter.unfinished.candidate if tries_candidate else voter.unfinished.present
        totals.add(cost, has_failed=has_failed)
        voter.num_decided += tries_candidate and is_decided
        if voter.harm.add(turn, cost, is_candidates=tries_candidate, has_failed=has_failed):
            if has_failed:
                reason = "its requests fail"
            else:
                reason = f"its requests cost more than {HARM_FACTOR:g} times as much"
            voter.vote = Vote(is_for=False, reason=reason)

    def advance(self, devices: Iterable[str], at_s: float) -> None:
        """Go on to the next turn or to the verdict if that is due.

        `devices`: all that are connected, also idle ones.

        `at_s` is of any clock that is steady during the life of this object.
        """
        if self.verdict is not None:
            return
        if self._started_at_s is None:
            self._started_at_s = self._advanced_at_s = at_s

        state = self.state
        state.now_s += max(0.0, at_s - self._advanced_at_s)
        self._advanced_at_s = max(at_s, self._advanced_at_s)
        for device in devices:
            if device not in state.voters:
                state.voters[device] = {NO_MODEL: Voter(measured_at_s=state.now_s)}

        if self._is_turn_over():
            self._begin_next_turn()
        votes = []
        rounds = []
        for voters in state.voters.values():
            # A voter abstains if it has stopped measuring and has no vote. A device abstains if all
            # its voters do.
            counted = [
                voter
                for voter in voters.values()
                if not self._has_stopped_measuring(voter) or self._get_vote(voter) is not None
            ]
            if counted:
                votes.append(min(map(self._get_vote, counted), key=_rank_vote))
                rounds.append(min(len(voter.pairs) for voter in counted))

        self.num_rounds = statistics.median_low(rounds or [0])
        if at_s - self._started_at_s >= GATHER_S and (majority := find_majority(votes)) is not None:
            state.verdict = Verdict(
                "accepted" if majority.is_for else "rolled_back", majority.reason
            )

    def _is_turn_over(self) -> bool:
        """Whether most devices have finished the turn, or it has lasted long enough.

        After LONGEST_TURN_S, it is enough that one device has had a request or pauses.
        """
        is_long = self.state.now_s - self.state.turn_began_at_s >= LONGEST_TURN_S
        is_tried = is_candidates(self.state.turn)
        finished = []
        for voters in self.state.voters.values():
            num_requests = sum(voter.num_in_turn for voter in voters.values())
            needs_pause = any(voter.harm.needs_pause for voter in voters.values())
            if is_long and (num_requests or needs_pause):
                return True
            # Nobody waits for a device that has long been idle. One that pauses has nothing to do
            # in the candidate's turn.
            if num_requests or not all(map(self._has_stopped_measuring, voters.values())):
                finished.append(num_requests >= TURN_REQUESTS or (is_tried and needs_pause))
        return 2 * sum(finished) > len(finished)

    def _begin_next_turn(self) -> None:
        state = self.state
        state.turn += 1
        state.turn_began_at_s = state.now_s
        for voters in state.voters.values():
            for voter in voters.values():
                voter.num_in_turn = 0
                if state.turn % ROUND_TURNS == 0 and not voter.is_done:
                    voter.finish_pair(state.now_s)

    def _has_stopped_measuring(self, voter: Voter) -> bool:
        return self.state.now_s - voter.measured_at_s > PATIENCE_S

    def _get_vote(self, voter: Voter) -> Vote | None:
        """The voter's vote, which is final after PATIENCE_S without a measurement.

        With no vote and hardly any requests, it abstains.
        """
        if not self._has_stopped_measuring(voter):
            return voter.vote
        if voter.vote is not None:
            return Vote(voter.vote.is_for, voter.vote.reason, is_final=True)
        if voter.num_reported >= LEFT_OUT_REQUESTS:
            return Vote(is_for=False, reason="it could decide too few of the requests")
        return None


def _rank_vote(vote: Vote | None) -> int:
    """The rank of a vote: finally against < against < still measuring < in favour.

    A device casts the lowest vote of its models.
    """
    if vote is None:
        return 0
    return 1 if vote.is_for else -1 - vote.is_final


def find_majority(votes: list[Vote | None]) -> Vote | None:
    """The side that has won; None if that is open.

    `votes` has None for each device that is still measuring.
    """
    in_favour = [vote for vote in votes if vote is not None and vote.is_for]
    against = [vote for vote in votes if vote is not None and not vote.is_for]
    is_most_against = 2 * len(against) > len(votes)
    is_half_finally_against = 2 * sum(vote.is_final for vote in against) >= len(votes)
    if 2 * len(in_favour) > len(votes):
        winners = in_favour
    elif against and (is_most_against or is_half_finally_against):
        winners = against
    else:
        return None

    # A typical one: the middle in alphabetical order.
    reason = statistics.median_low(vote.reason for vote in winners)
    return Vote(
        winners[0].is_for,
        reason if len(votes) == 1 else f"{reason} ({len(winners)} of {len(votes)} devices vote so)",
    )


def is_candidates(turn: int) -> bool:
    """Whether the candidate has this turn. In the first round it has the last one.

    Each second round mirrors the one before, as in ABBA, which cancels a steady rise of the load.
    Apart from that the order is irregular, so that it does not keep step with a periodic load.
    """
    round_number, place = divmod(turn, ROUND_TURNS)
    # The checksum of so many zero bytes is pseudo-random, and the same for two rounds.
    chosen = zlib.crc32(bytes(round_number // 2 % 256)) % ROUND_TURNS
    return place == (chosen if round_number % 2 else ROUND_TURNS - 1 - chosen)
