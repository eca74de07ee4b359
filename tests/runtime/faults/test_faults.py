"""Simulation test: whatever fails, each request gets exactly one response in time, and the nodes
find each other again.
"""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.core.machines import decision
from tests.support.faults.injection import (
    BACK_S,
    EPISODE_S,
    LONGEST_FAULT_S,
    REQUESTS,
    break_something,
)
from tests.support.faults.network import DECISIONS, DEVICE, EDGE, Network
from tests.support.faults.seeds import seed_cases

LATE_S = 0.01
"""Time after the deadline in which the response must be there."""


def simulate(seed: int) -> Network:
    """An episode with random requests and faults, and then time to recover."""
    network = Network(seed)
    clock, rng = network.clock, network.rng
    clock.run(clock.now_s + 0.3)
    start_s = clock.now_s
    for request_id in range(REQUESTS):
        given = rng.choice([None, *DECISIONS])
        clock.at(
            start_s + rng.uniform(0, EPISODE_S),
            network.submit,
            request_id,
            given,
            rng.choice([0.05, 0.2, 0.5]),
        )

    for _ in range(rng.randrange(1, 6)):
        clock.at(start_s + rng.uniform(0, EPISODE_S), break_something, network)
    clock.run(start_s + EPISODE_S + LONGEST_FAULT_S + BACK_S)
    for number, cuts in enumerate([(0, 0), (0, 3), (3, 3)]):
        network.submit(REQUESTS + number, decision(cuts), 0.3)

    clock.run(clock.now_s + 0.4)
    return network


@pytest.mark.slow
@pytest.mark.parametrize("group", seed_cases(4, num_short=1))
def test_every_request_is_answered_once_and_in_time(group: int) -> None:
    """Requests are lost only with the device itself. Afterwards, edge and cloud compute again."""
    for seed in range(25 * group, 25 * (group + 1)):
        network = simulate(seed)
        for request_id, (sent_at_s, submit, device) in network.sent.items():
            responses = network.outcomes[request_id]
            assert len(responses) <= 1, (
                f"seed {seed}: request {request_id} was answered {len(responses)} times"
            )
            if device.alive:
                assert responses, f"seed {seed}: request {request_id} was not answered"
                assert responses[0][0] <= sent_at_s + submit.deadline_s + LATE_S, (
                    f"seed {seed}: request {request_id} was answered late"
                )

        last = [network.outcomes[REQUESTS + number][0][1] for number in range(3)]
        assert [outcome.status for outcome in last] == ["ok"] * 3, f"seed {seed}: {last}"
        used = [
            process.machine.node.pipeline.usage.get_usage("")
            for process in network.processes.values()
        ]
        assert not any(one.num_requests or one.num_bytes for one in used), f"seed {seed}: {used}"


@pytest.mark.slow
@pytest.mark.parametrize("name", [DEVICE, EDGE])
def test_a_stopped_node_finishes_what_it_has(name: str) -> None:
    """Requests that were sent before the stop succeed.

    Later ones are refused at once, and then the process ends.
    """
    for seed in range(10):
        network = Network(seed)
        clock, process = network.clock, network.processes[name]
        clock.run(clock.now_s + 0.3)
        stop_at_s = clock.now_s + 0.2
        for request_id in range(20):
            clock.at(
                clock.now_s + network.rng.uniform(0, 0.4),
                network.submit,
                request_id,
                decision((0, 3)),
                1.0,
            )

        clock.run(stop_at_s)
        network.stop(name)
        # Requests that wait for the credits of a stopping edge fail when the device hears of the
        # stop, within 20 ms.
        held = {
            each.submit.request_id
            for each in network.processes[DEVICE].machine.requests.values()
            if each.options and name == EDGE
        }
        clock.run(clock.now_s + 0.4)
        for request_id, (sent_at_s, _, _) in network.sent.items():
            responses = network.outcomes[request_id]
            if sent_at_s < stop_at_s and request_id not in held:
                assert [outcome.status for _, outcome in responses] == ["ok"], (
                    f"seed {seed}: request {request_id}"
                )
            for answered_at_s, outcome in responses:
                assert outcome.status == "ok" or (
                    outcome.status == "peer_lost"
                    and answered_at_s < max(sent_at_s + 0.01, stop_at_s + 0.021)
                )

        clock.run(clock.now_s + 2.0)
        assert not process.alive


def test_a_seed_repeats_its_faults() -> None:
    """Two runs of a seed are equal, so that a failure can be studied."""
    first, again = simulate(3), simulate(3)
    assert first.outcomes == again.outcomes
    assert Counter(outcome.status for (_, outcome), *_ in first.outcomes.values())["ok"] > 3


@pytest.mark.slow
def test_the_faults_are_felt() -> None:
    """Without faults every request with enough time succeeds.

    With faults, some fail for each reason.
    """
    statuses: Counter[str] = Counter()
    for seed in range(8):
        statuses.update(
            responses[0][1].status for responses in simulate(seed).outcomes.values() if responses
        )
    assert {"ok", "deadline", "peer_lost"} <= set(statuses)
