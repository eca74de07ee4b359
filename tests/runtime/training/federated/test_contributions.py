"""Updates received in a round: each is accepted or refused once, and late updates do not displace earlier ones."""

from __future__ import annotations

import math
from collections.abc import Callable

import msgspec
import numpy as np
import pytest

from drlctl.runtime.messages import Contribution, Declined, Join, Round, RoundRecord, UpdateHeader
from drlctl.runtime.protocol.events import Received, TrainingResult, TrainingTask
from drlctl.runtime.training.federated.rounds import Rounds
from drlctl.runtime.training.federated.tasks import Decode, LocalDone
from drlctl.runtime.training.federated.update_codec import UpdateCodec
from drlctl.runtime.training.gossip.tasks import GossipDone
from tests.runtime.training.world import SIZE, Node, flat_world, job

ROUND, BEGAN_S, DEADLINE_S = 7, 100.0, 105.0
UPDATE = (1.0, 2.0, 3.0)


class ServerFixture:
    """A server with an open round of clients a and b. The test decides when updates are decoded."""

    def __init__(self, *, compare: bool = False) -> None:
        given = job()
        self.rounds, self.exchange = (
            Rounds(given, ("a", "b"), SIZE, Node(flat_world(given), "cloud", "")),
            UpdateCodec(given, SIZE, SIZE, 1),
        )
        for name in ("a", "b"):
            self.rounds.join(Join(job="j", client=name, num_examples=10), name.encode(), BEGAN_S - 1.0)
        message = Round(request_id=0, job="j", client="", round=ROUND, tau=1, reply_within_s=given.round_deadline_s, compare=compare)
        self.rounds.open(message, np.zeros(SIZE, dtype=np.float32), BEGAN_S)

    def hear(
        self, client: str, at_s: float, round_: int = ROUND, estimate: tuple[float, float] | None = None, **metrics: float
    ) -> Decode | None:
        """Receive a contribution. Returns the decoding task, if there is one."""
        gradient = np.ones(SIZE, dtype=np.float32) if estimate is not None else None
        written = self.exchange.write(np.array(UPDATE, dtype=np.float32), gradient, number=1, sent_round=-1)
        header = UpdateHeader(client=client, round=round_, num_examples=10, metrics={"loss": 1.0} | metrics)
        message = Contribution(
            request_id=1, job="j", header=header, compressor="identity", parameters=written.parameters, estimate=estimate
        )
        event = Received(source="down", message=message, payload=written.payload, num_bytes=100, at_s=at_s, peer=client.encode())
        tasks = [one for one in self.rounds.on_contribution(event, message) if isinstance(one, Decode)]
        return tasks[0] if tasks else None

    def read(self, task: Decode | None) -> None:
        assert task is not None
        self.rounds.on_decoded(self.exchange.read(task))


def test_a_copy_that_comes_while_the_first_is_read_is_a_duplicate() -> None:
    """The first update is accepted unchanged, and the copy is counted as refused."""
    server = ServerFixture()
    first = server.hear("a", 101.0)
    assert server.hear("a", 101.1) is None
    server.read(first)
    server.read(server.hear("b", 101.5))
    collected = server.rounds.take(102.0)
    assert [(update.header.client, tuple(update.delta)) for update in collected.updates] == [("a", UPDATE), ("b", UPDATE)]
    assert (collected.refused, collected.missing) == ({"duplicate": 1}, ())


def test_a_copy_of_what_was_accepted_is_not_even_read() -> None:
    """The arrival time of the first update is kept: 1 s of transfers."""
    server = ServerFixture()
    server.read(server.hear("a", 102.0, dwell_s=1.0))
    assert server.hear("a", 104.0, dwell_s=1.0) is None
    server.rounds.poll(DEADLINE_S)
    collected = server.rounds.take(DEADLINE_S)
    assert (collected.refused, collected.transfer_s) == ({"duplicate": 1}, pytest.approx(1.0))


@pytest.mark.parametrize("late", ["update", "refusal"])
def test_what_came_in_time_is_not_lost_by_what_comes_late(late: str) -> None:
    """An update that arrived in time is decoded after the deadline and accepted. The other client's late update is refused."""
    server = ServerFixture()
    in_time = server.hear("a", 104.9)
    if late == "update":
        assert server.hear("b", 105.05) is None
    else:
        server.rounds.on_declined(Declined(job="j", client="b", round=ROUND, message=""), 105.05)
    server.rounds.poll(105.1)
    assert server.rounds.phase == "open"
    server.read(in_time)
    server.rounds.poll(105.2)
    assert server.rounds.phase == "closed"
    collected = server.rounds.take(105.2)
    assert (collected.clients, collected.missing) == (("a",), ("b",))
    assert collected.refused == ({"late": 1} if late == "update" else {})


def test_nothing_is_due_while_an_update_is_read() -> None:
    """While an update is decoded after the deadline, the next tick is not in the past."""
    server = ServerFixture()
    assert server.rounds.deadline_at_s == DEADLINE_S
    task = server.hear("a", 104.9)
    server.rounds.poll(106.0)
    assert server.rounds.deadline_at_s == math.inf
    server.read(task)
    assert server.rounds.deadline_at_s == DEADLINE_S
    server.rounds.poll(106.0)
    assert server.rounds.phase == "closed"


BAD = [math.nan, math.inf, -math.inf, -1.0, 1e300]


@pytest.mark.parametrize("value", BAD)
@pytest.mark.parametrize("name", ["compute_s", "dwell_s", "transfer_s", "joules", "raw_bytes", "uplink_up_bytes"])
def test_an_update_that_measured_the_impossible_is_refused(name: str, value: float) -> None:
    """The round does not wait for that client, and its figures are those of the other client."""
    server = ServerFixture()
    server.read(server.hear("a", 101.0, **{name: value}))
    server.read(server.hear("b", 102.0, compute_s=0.5, dwell_s=0.75))
    assert server.rounds.phase == "closed"
    collected = server.rounds.take(102.0)
    assert (collected.clients, collected.refused, collected.compute_s) == (("b",), {"bad_metrics": 1}, 0.5)
    assert collected.transfer_s == pytest.approx(1.25)


@pytest.mark.parametrize("loss", [math.nan, math.inf, 1e300])
def test_a_loss_that_is_none_is_refused(loss: float) -> None:
    """JSON would write a loss that is not finite as null, and the records could not be read. Negative losses are accepted."""
    server = ServerFixture()
    server.read(server.hear("a", 101.0, loss=loss))
    server.read(server.hear("b", 102.0, loss=-0.25))
    collected = server.rounds.take(102.0)
    assert (collected.clients, collected.refused, collected.loss) == (("b",), {"bad_metrics": 1}, -0.25)


@pytest.mark.parametrize("estimate", [(math.nan, 1.0), (1.0, math.inf), (-5.0, 1.0)])
def test_an_impossible_loss_surface_is_refused_where_it_is_asked_for(estimate: tuple[float, float]) -> None:
    """Adaptive tau uses only the other client's estimate."""
    server = ServerFixture(compare=True)
    server.read(server.hear("a", 101.0, estimate=estimate))
    server.read(server.hear("b", 102.0, estimate=(2.0, 3.0)))
    collected = server.rounds.take(102.0)
    assert (collected.clients, collected.refused) == (("b",), {"bad_metrics": 1})
    assert [(one.lipschitz, one.smoothness) for one in collected.estimates] == [(2.0, 3.0)]


def test_a_loss_surface_that_nobody_asked_for_is_ignored() -> None:
    """With a fixed tau, an estimate that is not finite does not mark the round as diverged."""
    server = ServerFixture()
    for client in ("a", "b"):
        server.read(server.hear(client, 101.0, estimate=(math.nan, 1.0)))
    collected = server.rounds.take(102.0)
    assert (collected.clients, collected.estimates, collected.gradients, collected.refused) == (("a", "b"), (), (), {})


def test_a_client_without_examples_has_no_place() -> None:
    """It could not send an update, and masks are scaled by numbers of examples."""
    given = job()
    rounds = Rounds(given, ("a", "b"), SIZE, Node(flat_world(given), "cloud", ""))
    for name, num_examples in (("a", 0), ("b", 10)):
        rounds.join(Join(job="j", client=name, num_examples=num_examples), name.encode(), 0.0)
    assert rounds.joined == ("b",)


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["federated", "gossip", "local"])
@pytest.mark.parametrize("value", BAD)
def test_a_job_survives_a_client_whose_clock_is_mad(architecture: str, value: float) -> None:
    """The job finishes with the other client, and its records can be written and read."""
    world = flat_world(job(architecture=architecture, rounds=2, round_deadline_s=1.0))
    node = world.nodes["device-1"]
    compute = node.compute

    def mad(task: TrainingTask) -> object:
        done = compute(task)
        return msgspec.structs.replace(done, compute_s=value) if isinstance(done, LocalDone | GossipDone) else done

    node.compute = mad  # type: ignore[method-assign,assignment]
    world.start()
    report = world.run()
    assert (report.phase, [record.clients for record in report.records]) == ("done", 2 * [("device-0",)])
    assert msgspec.json.decode(msgspec.json.encode(report.records), type=tuple[RoundRecord, ...]) == report.records
    if architecture != "federated":
        assert [record.refused for record in report.records] == 2 * [{"unreadable": 1}]
        assert report.records[-1].at_s < 1.0  # its answer is there, and nobody waits for the deadline


@pytest.mark.parametrize("architecture", ["gossip", "local"])
def test_a_job_without_a_server_fails_where_nobody_tells_numbers(architecture: str) -> None:
    """If all peers diverge, the job fails instead of running forever."""
    world = flat_world(job(architecture=architecture, rounds=2, round_deadline_s=1.0))
    for name in ("device-0", "device-1"):
        node = world.nodes[name]

        def diverge(task: TrainingTask, compute: Callable[[TrainingTask], TrainingResult | None] = node.compute) -> TrainingResult | None:
            done = compute(task)
            nan = np.full(SIZE, np.nan, dtype=np.float32)
            return msgspec.structs.replace(done, vector=nan) if isinstance(done, GossipDone) else done

        node.compute = diverge  # type: ignore[method-assign]
    world.start()
    report = world.run()
    assert (report.phase, report.records) == ("failed", ())
    assert "in round 1" in report.message
