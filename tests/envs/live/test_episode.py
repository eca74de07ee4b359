"""Tests of the schedule of a live episode, with a clock of their own."""

from __future__ import annotations

import math

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.envs.live.episode import EPISODE_BITS, LiveEpisode
from drlctl.envs.scenario import load_scenario
from drlctl.envs.workload import BACKGROUND_ID, draw_requests
from drlctl.runtime.messages import Decision, Submit
from tests.support.envs.profiles import make_observation

DECISION = Decision(model="digits-cnn", variant="int8", cuts=(7, 7), exit=2)
CONGESTED = load_scenario("congested")
SCENARIO = msgspec.structs.replace(
    CONGESTED, workload=msgspec.structs.replace(CONGESTED.workload, num_requests=8)
)
BUDGET_S = SCENARIO.topology.decision_budget_s
TICK_S = 0.002
WORK_S = 0.03
REQUESTS = draw_requests(SCENARIO.workload, 1, 10)


class Play:
    """An episode on a device that asks at once, falls back after its budget, and answers WORK_S
    after the decision.
    """

    def __init__(self, thinking_s: list[float], *, waits: bool) -> None:
        """`thinking_s`: the agent's time for each decision."""
        self.episode = LiveEpisode(SCENARIO, 1, 7, REQUESTS, waits=waits)
        self.deciders: list[tuple[int, str]] = []
        """Index and decider of each request that counts."""
        self.latencies_s: list[float] = []
        self.waited_s = 0.0
        self.num_late = 0
        self._running: dict[int, tuple[float, str]] = {}
        self._sent_ids: set[int] = set()
        answers_at_s = at_s = 0.0
        while not self.episode.over:
            at_s += TICK_S
            self._send(at_s)
            self._end(at_s)
            if self.episode.awaits_decision and at_s >= answers_at_s:
                self._decide(at_s)
            if (
                not self.episode.awaits_decision
                and (observation := self.episode.ask(at_s)) is not None
            ):
                answers_at_s = at_s + thinking_s[observation.request_id]
            self.waited_s += self.episode.take_waited_s()
            self.num_late += self.episode.take_num_late()

    def _send(self, at_s: float) -> None:
        self.episode.resume(at_s)
        while (due := self.episode.take_request(at_s)) is not None:
            wire_id = self.episode.make_wire_id(due.number)
            assert wire_id not in self._sent_ids
            self._sent_ids.add(wire_id)
            self._running[wire_id] = (
                (at_s + WORK_S, "agent") if due.decision else (at_s + BUDGET_S + WORK_S, "fallback")
            )
            if due.decision is None:
                self.episode.add_observation(make_observation(request_id=wire_id), at_s)

    def _decide(self, at_s: float) -> None:
        decided = self.episode.decide(DECISION, at_s)
        if decided is not None and at_s + WORK_S < self._running.get(decided.request_id, (0.0,))[0]:
            self._running[decided.request_id] = (at_s + WORK_S, "agent")

    def _end(self, at_s: float) -> None:
        for wire_id in [
            wire_id for wire_id, (ends_at_s, _) in self._running.items() if ends_at_s <= at_s
        ]:
            _, decider = self._running.pop(wire_id)
            if (
                index := self.episode.end_request(
                    wire_id, at_s, "fallback" if decider == "fallback" else "controller"
                )
            ) is not None:
                self.deciders.append((index, decider))
                self.latencies_s.append(at_s - self.episode.get_arrival_s(index))


@given(st.lists(st.sampled_from([0.0, 0.01, 0.017, 0.03, 0.5]), min_size=8, max_size=8))
def test_a_workload_that_waits_lets_the_agent_decide_every_request_once(
    thinking_s: list[float],
) -> None:
    """However late the agent is, no latency has more of its time than the device's budget."""
    play = Play(thinking_s, waits=True)
    assert sorted(play.deciders) == [(index, "agent") for index in range(8)]
    assert max(play.latencies_s) <= BUDGET_S + WORK_S + 2 * TICK_S
    assert play.waited_s == pytest.approx(play.episode.zero_s)
    assert play.waited_s >= 0.5 * thinking_s.count(0.5)
    assert play.num_late >= thinking_s.count(0.5)


def test_a_prompt_agent_is_not_waited_for() -> None:
    """Its episode runs in real time."""
    play = Play([0.0] * 8, waits=True)
    assert (play.waited_s, play.num_late) == (0.0, 0)


def test_a_pause_counts_all_unfinished_requests_as_late_but_a_failover_does_not() -> None:
    episode = LiveEpisode(SCENARIO, 1, 7, REQUESTS, waits=True)
    at_s = episode.get_arrival_s(3)
    for index in range(4):
        assert episode.take_request(at_s) is not None
        episode.add_observation(make_observation(request_id=episode.make_wire_id(index)), at_s)
    for _ in range(3):
        episode.ask(at_s)
        episode.decide(DECISION, at_s)

    episode.end_request(episode.make_wire_id(0), at_s, "fallback")
    assert episode.take_num_late() == 0

    episode.ask(at_s)
    episode.decide(DECISION, at_s + 1.0)
    assert episode.take_num_late() == 3


def test_a_workload_that_does_not_wait_leaves_requests_to_the_fallback() -> None:
    """They count, and the clock does not move."""
    play = Play([0.0, 0.5, *[0.0] * 6], waits=False)
    assert sorted(play.deciders) == [(0, "agent"), *((index, "fallback") for index in range(1, 8))]
    assert (play.waited_s, play.num_late) == (0.0, 7)


def test_the_background_load_waits_too() -> None:
    """Nothing is due while the agent is away."""
    episode = LiveEpisode(SCENARIO, 1, 7, REQUESTS, waits=True)
    first_s = episode.get_arrival_s(0)
    assert episode.take_request(first_s) is not None
    episode.add_observation(make_observation(request_id=episode.make_wire_id(0)), first_s)
    assert episode.ask(first_s) is not None
    assert (episode.take_request(9.0), episode.take_background(9.0), episode.find_next_at_s()) == (
        None,
        None,
        math.inf,
    )


@pytest.mark.parametrize("number", [0, (1 << EPISODE_BITS) - 1])
def test_ids_on_the_wire_are_those_of_requests(number: int) -> None:
    """Request ids on the wire identify the episode and the request.

    Those of background requests are no request's.
    """
    episode = LiveEpisode(SCENARIO, 1, number, REQUESTS)
    request_id, background_id = episode.make_wire_id(7), BACKGROUND_ID | episode.make_wire_id(7)
    for wire_id in (request_id, background_id):
        Submit(request_id=wire_id, model="digits-cnn", deadline_s=1.0)
    assert (episode.find_index(request_id), episode.find_index(background_id)) == (7, None)
    assert LiveEpisode(SCENARIO, 1, number ^ 1, REQUESTS).find_index(request_id) is None
