"""The schedule of a live episode.

It knows which requests are due, which wait for the agent, and how long the workload has waited.

A device waits for a decision only for `topology.decision_budget_s`. If the agent takes longer, a
workload that waits does this:

    stop       it sends nothing more, and withdraws the undecided requests. The device's fallback
               runs them, but they do not count.
    resume     when the agent is back and all requests have ended, it goes on at the arrival of the
               first withdrawn request.

`LiveSystem` (system.py) owns the sockets and the clock, and passes the time to the methods here.
None of them does I/O.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import SampledRequests, draw_background
from drlctl.runtime.messages import Decided, DecidedBy, Decision, Observation, extract_request_id
from drlctl.runtime.transport.emulated_link import REQUEST_ID_BITS

EPISODE_BITS = 28
"""Bits of an episode's number.

So wire ids are smaller than those of sessions (runtime/transport/session.py).
"""
TIMELY_SHARE = 0.8
"""Share of the device's decision budget within which a decision must be sent.

The rest is for transmitting observation and decision.
"""


class DueRequest(NamedTuple):
    """A request to send now."""

    number: int
    """Its index in the episode."""
    is_repeated: bool
    decision: Decision | None
    """The episode's pinned decision, or the agent's if that came after a withdrawal."""


class _Question(NamedTuple):
    """A request for which the device waits for a decision."""

    observation: Observation
    """Its `request_id` is the request's index in the episode."""
    request_id: int
    """The device's id, which the message with the decision must repeat."""
    at_s: float


class LiveEpisode:
    """The schedule and the progress of a running episode.

    With `waits`, the workload waits for a late agent. `pinned` is sent with every request.
    """

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        number: int,
        requests: SampledRequests,
        *,
        waits: bool = False,
        pinned: Decision | None = None,
    ) -> None:
        self.requests = requests
        self.background_s = draw_background(
            scenario.background, seed, float(self.requests.arrival_s[-1])
        )
        self.seed = seed
        self.number = number
        """The episode's number in wire ids.

        It rises on each resume, so that no node mistakes a repeated request for the withdrawn one.
        """
        self.zero_s = 0.0
        """The episode's time zero on the caller's clock. Waiting moves it."""
        self.num_events = 0
        """Number of sent messages plus number of ended requests."""
        self._waits = waits
        self._pinned = pinned
        self._budget_s = scenario.topology.decision_budget_s
        self._unsent = deque(range(len(self.requests.arrival_s)))
        self._next_background = 0
        self._running: set[int] = set()
        """Requests that were sent and have not ended."""
        self._undecided: set[int] = set()
        """Running requests for which the agent has not decided.

        A stop moves them to `_withdrawn` and back into `_unsent`.
        """
        self._withdrawn: set[int] = set()
        """Requests that were withdrawn and are not sent again yet.

        They stay in `_running` until their first attempt ends.
        """
        self._late_decisions: dict[int, Decision] = {}
        self._questions: deque[_Question] = deque()
        self._asked: _Question | None = None
        """The question that the agent has received and not yet answered."""
        self._is_stopped = False
        self._waited_s = 0.0
        self._timely: set[int] = set()
        """Requests whose decision was sent on time."""
        self._num_late = 0

    @property
    def over(self) -> bool:
        """Whether every request has ended."""
        return not self._unsent and not self._running

    def make_wire_id(self, index: int) -> int:
        """The id of a request on the wire, which is unique among the last 2^28 episodes."""
        return (self.number << REQUEST_ID_BITS) | index

    def find_index(self, wire_id: int) -> int | None:
        """The index of a request from its id on the wire; None if it is of another episode."""
        if wire_id >> REQUEST_ID_BITS == self.number:
            return wire_id & ((1 << REQUEST_ID_BITS) - 1)
        return None

    def get_arrival_s(self, index: int) -> float:
        """Arrival of a request on the caller's clock."""
        return self.zero_s + float(self.requests.arrival_s[index])

    # ------------------------------------------------------------ sending

    def find_next_at_s(self) -> float:
        """Return the time of the next message on the caller's clock.

        It is minus infinity if a stopped workload can resume, and infinity if nothing is due.
        """
        if self._is_stopped:
            if self._can_resume():
                return -math.inf
            return math.inf
        return min(self._get_next_request_s(), self._get_next_background_s())

    def take_request(self, at_s: float) -> DueRequest | None:
        """Take the next request that is due at `at_s`, if any, and count it as sent."""
        self._stop_if_late(at_s)
        if self._is_stopped or self._get_next_request_s() > at_s:
            return None

        index = self._unsent.popleft()
        decision = self._late_decisions.pop(index, self._pinned)
        due = DueRequest(index, index in self._withdrawn, decision)
        self._withdrawn.discard(index)
        self._running.add(index)
        if due.decision is None:
            self._undecided.add(index)
        else:
            self._timely.add(index)

        self.num_events += 1
        return due

    def take_background(self, at_s: float) -> int | None:
        """Take the next background request that is due at `at_s`, if any, and return its index."""
        if self._is_stopped or self._get_next_background_s() > at_s:
            return None
        self._next_background += 1
        self.num_events += 1
        return self._next_background - 1

    def _get_next_request_s(self) -> float:
        if self._unsent:
            return self.get_arrival_s(self._unsent[0])
        return math.inf

    def _get_next_background_s(self) -> float:
        if self._next_background < len(self.background_s):
            return self.zero_s + float(self.background_s[self._next_background])
        return math.inf

    # ------------------------------------------------------------ receiving

    def add_observation(self, observation: Observation, at_s: float) -> None:
        """Queue an observation with which the device asks for a decision.

        It is ignored unless its request is undecided.
        """
        index = self.find_index(extract_request_id(observation.request_id))
        if index is not None and index in self._undecided:
            self._questions.append(
                _Question(replace(observation, request_id=index), observation.request_id, at_s)
            )

    def end_request(self, wire_id: int, at_s: float, decided_by: DecidedBy) -> int | None:
        """Record the end of a request and return its index.

        Returns None for a request that was withdrawn or is of another episode.
        """
        self._stop_if_late(at_s)
        index = self.find_index(wire_id)
        if index is None or index not in self._running:
            return None

        self._running.remove(index)
        self._undecided.discard(index)
        self.num_events += 1
        if index in self._withdrawn:
            return None

        # If the fallback has decided after a timely decision, that is a failover.
        if decided_by == "fallback" and index not in self._timely:
            self._num_late += 1
        return index

    # ------------------------------------------------------------ the agent

    @property
    def awaits_decision(self) -> bool:
        """Whether the agent has an observation that it has not answered."""
        return self._asked is not None

    def ask(self, at_s: float) -> Observation | None:
        """Hand out the observation of the oldest request that the device still awaits, if any."""
        self._stop_if_late(at_s)
        self._asked = None
        while self._questions and self._asked is None:
            question = self._questions.popleft()
            if at_s - question.at_s < self._budget_s:
                self._asked = question
        if self._asked is None:
            return None
        return self._asked.observation

    def decide(self, decision: Decision, at_s: float) -> Decided | None:
        """Record the agent's decision, and return the message for the device.

        Returns None if the request was withdrawn. The decision is then sent with its repetition.
        """
        self._stop_if_late(at_s)
        assert self._asked is not None, "see awaits_decision"
        question = self._asked
        self._asked = None
        index = question.observation.request_id
        if index in self._withdrawn:
            self._late_decisions[index] = decision
            return None

        self._undecided.discard(index)
        if not self._is_late(question, at_s):
            self._timely.add(index)
        return Decided(request_id=question.request_id, decision=decision)

    # ------------------------------------------------------------ waiting for the agent

    def _is_late(self, question: _Question, at_s: float) -> bool:
        return at_s - question.at_s > TIMELY_SHARE * self._budget_s

    def _stop_if_late(self, at_s: float) -> None:
        """Stop a workload that waits if a question has been open for too long.

        That withdraws its undecided requests.
        """
        if not self._waits or self._is_stopped:
            return
        waiting = (question for question in (self._asked, *self._questions) if question is not None)
        if any(self._is_late(question, at_s) for question in waiting):
            self._is_stopped = True
            self._num_late += len(self._running)
            self._withdrawn |= self._undecided
            self._unsent = deque(sorted((*self._undecided, *self._unsent)))
            self._undecided.clear()
            self._questions.clear()

    def _can_resume(self) -> bool:
        return self._is_stopped and self._asked is None and not self._running and bool(self._unsent)

    def resume(self, at_s: float) -> bool:
        """Let a stopped workload go on if the agent is back and all requests have ended.

        Returns whether it does.
        """
        if not self._can_resume():
            return False
        delay_s = max(0.0, at_s - self._get_next_request_s())
        self.zero_s += delay_s
        self._waited_s += delay_s
        self.number = (self.number + 1) % (1 << EPISODE_BITS)
        self._is_stopped = False
        return True

    def take_waited_s(self) -> float:
        """How long the workload has waited since the last call."""
        waited_s = self._waited_s
        self._waited_s = 0.0
        return waited_s

    def take_num_late(self) -> int:
        """`SystemStep.num_late` since the last call."""
        num_late = self._num_late
        self._num_late = 0
        return num_late
