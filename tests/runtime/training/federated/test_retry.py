"""Repeated sending of weights to clients that seem to lack them, without flooding slow links."""

from __future__ import annotations

from collections import Counter

import pytest

from drlctl.runtime.messages import Join, Message, Round
from drlctl.runtime.training.common.role import AGAIN_S
from drlctl.runtime.training.federated.rounds import Rounds
from drlctl.runtime.transport.frames import unseal
from tests.runtime.training.federated.test_contributions import ServerFixture
from tests.runtime.training.world import LINK_S, World, flat_world, job

WEIGHTS_S = 6.0


def join(rounds: Rounds, at_s: float, peer: bytes = b"a") -> int:
    """Client a reports that it is idle. Returns the number of rounds sent to it."""
    return len(rounds.join(Join(job="j", client="a", num_examples=10), peer, at_s))


def test_another_process_is_given_the_round_at_once() -> None:
    """A restarted client gets the weights at once, the same process only after a while."""
    rounds = ServerFixture().rounds
    assert join(rounds, 100.5) == 0
    assert join(rounds, 101.0, b"another") == 1
    assert join(rounds, 101.5, b"another") == 0
    assert join(rounds, 101.0 + AGAIN_S, b"another") == 1


def test_who_has_answered_is_given_nothing_more() -> None:
    """Whether its update was accepted, is being decoded, or was refused. After the deadline, nothing is sent to any client."""
    for at_s in (103.0, 104.0):
        server = ServerFixture()
        server.read(server.hear("a", 101.0))
        assert join(server.rounds, at_s) == 0
        refused = ServerFixture()
        refused.read(refused.hear("a", 101.0, compute_s=-1.0))
        assert join(refused.rounds, at_s) == 0
    assert join(ServerFixture().rounds, 105.0) == 0


def test_a_client_that_joins_again_after_its_answer_keeps_its_times() -> None:
    """Its transfers took 1 s, which the record shows although another client keeps the round open."""
    server = ServerFixture()
    server.read(server.hear("a", 103.0, dwell_s=2.0, compute_s=1.9))
    join(server.rounds, 104.0)
    server.rounds.poll(105.0)
    collected = server.rounds.take(105.0)
    assert (collected.transfer_s, collected.compute_s, collected.missing) == (pytest.approx(1.0), 1.9, ("b",))


def slow_links(world: World) -> Counter[str]:
    """Weights take 6 s to each device, one copy after the other. Returns the number of copies sent to each."""
    copies: Counter[str] = Counter()
    free_at_s: dict[str, float] = {}

    def link_s(source: str, target: str, frames: list[bytes | memoryview]) -> float:
        message: Message = unseal([bytes(frame) for frame in frames])[0]
        if not isinstance(message, Round) or source != "edge-0":
            return LINK_S
        copies[target] += 1
        free_at_s[target] = max(world.now_s, free_at_s.get(target, 0.0)) + WEIGHTS_S
        return free_at_s[target] - world.now_s

    world.link_s = link_s
    return copies


def test_slow_links_are_not_filled_with_copies() -> None:
    """In six rounds with transfers of 6 s, copies are sent mainly in the first, before the delay is known."""
    world = flat_world(job(rounds=6, round_deadline_s=100.0))
    copies = slow_links(world)
    world.start()
    report = world.run(until_s=300.0)
    assert report.phase == "done"
    assert all(record.clients == ("device-0", "device-1") for record in report.records)
    assert all(6 <= count <= 9 for count in copies.values())
    assert [record.down_bytes[0] for record in report.records[2:]] == 4 * [min(record.down_bytes[0] for record in report.records)]


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["gossip", "local"])
def test_peers_are_given_their_first_weights_once_and_not_each_second(architecture: str) -> None:
    """A peer restarted after its first report gets weights at once."""
    world = flat_world(job(architecture=architecture, rounds=300))
    copies = slow_links(world)
    world.start()
    world.run(until_s=WEIGHTS_S + 1.0)
    assert all(1 <= count <= 3 for count in copies.values())
    copies.clear()
    world.at(30.0, lambda: world.restart("device-1"))
    world.at(30.0, lambda: world.start("device-1"))
    world.run(until_s=30.5)
    assert copies == {"device-1": 1}
