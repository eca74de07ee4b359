"""Tests of peer offloading between edges: choice of the neighbour, recovery, and one answer per request."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import (
    Ack,
    Breakdown,
    EpisodeStarted,
    Failure,
    Measure,
    Message,
    NodeTelemetry,
    Outcome,
    Ping,
    Pong,
    Result,
    Span,
    StartEpisode,
    StatusQuery,
    StatusReport,
    Work,
    request_id_of,
)
from drlctl.runtime.node.server import ServerMachine
from drlctl.runtime.protocol.events import Event, Instruction, Received, Run, RunMeasure, Send, Undelivered
from drlctl.runtime.protocol.identity import HostedModels
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.peers.handover import HandoverConfig, choose
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD
from tests.runtime import protocol_helpers as make
from tests.runtime.protocol_helpers import (
    LOGITS,
    computed,
    decision,
    features,
    image,
    pass_time,
    received,
    runs,
    sent,
    server_of,
    tick,
    work,
)

LEFT, RIGHT = b"left", b"right"
ON = HandoverConfig(margin_s=0.005)
JOB_S = 0.031
"""Time of the whole small model: three stages and a head."""
WAY_S = 164e-6
"""Time to send a 4-byte image and its header at 1 MB/s."""


def make_edge(*names: bytes, handover: HandoverConfig | None = ON, max_waiting: int = 4) -> ServerMachine:
    """An edge with a cloud upstream and idle neighbours."""
    edge = server_of(
        make.make_identity("edge", max_waiting=max_waiting),
        HostedModels([make.tiny_manifest()]),
        Connection(period_s=0.1, timeout_s=1.0),
        Downstream(),
        neighbours=[Connection(0.1, 1.0, "neighbour", name) for name in names],
        handover=handover,
    )
    make.hear_from_above(edge, 0.9)
    for name in names:
        report(edge, name, 0.9)
    return edge


def beside(message: Message, name: bytes, at_s: float, tensors: list[np.ndarray] | None = None) -> Received:
    """An event with a message from a neighbour."""
    return received(message, tensors, at_s=at_s, source="neighbour", peer=name)


def reported(name: bytes, at_s: float, backlog_s: float = 0.0) -> Received:
    """An event with a neighbour's report."""
    return beside(Pong(sequence=0, nodes=(NodeTelemetry(tier="edge", backlog_s=backlog_s),)), name, at_s)


def report(edge: ServerMachine, name: bytes, at_s: float, backlog_s: float = 0.0) -> None:
    edge.handle(reported(name, at_s, backlog_s))


def given_to(out: list[Instruction]) -> list[tuple[bytes, int]]:
    """(neighbour, request) of all offloaded work."""
    sends = [item for item in out if isinstance(item, Send) and item.target == "neighbour"]
    pairs = zip(sends, sent(out, "neighbour"), strict=True)
    return [(send.peer, message.request_id) for send, message in pairs if isinstance(message, Work)]


def busy_edge(*names: bytes) -> ServerMachine:
    """An edge whose worker started request 0 at 1.0."""
    edge = make_edge(*names)
    assert [run.request_id for run in runs(edge.handle(work(0, 1.0, (0, 3), 0, budget_s=9.0)))] == [0]
    return edge


def handing_edge() -> ServerMachine:
    """An edge that offloaded request 1 to LEFT at 1.0 with a budget of 0.5 s, and computes request 0."""
    edge = busy_edge(LEFT)
    assert given_to(edge.handle(work(1, 1.0, (0, 3), 0, budget_s=0.5))) == [(LEFT, 1)]
    return edge


def answer(request_id: int, *spans: Span) -> Result:
    return Result(request_id=request_id, exit=1, spans=spans)


def ends(out: list[Instruction]) -> list[Result | Failure]:
    """The answers among the sent messages."""
    return [message for message in sent(out, "down") if isinstance(message, Result | Failure)]


def only_end(out: list[Instruction]) -> Result | Failure:
    (end,) = ends(out)
    return end


# ---------------------------------------------------------------- completion times


@given(
    here_s=st.floats(0, 10),
    there_s=st.dictionaries(st.binary(min_size=1, max_size=2), st.floats(0, 10) | st.just(math.inf), max_size=4),
    margin_s=st.floats(0, 1),
)
def test_the_fastest_neighbour_is_chosen(here_s: float, there_s: dict[bytes, float], margin_s: float) -> None:
    """The fastest neighbour is chosen if it is faster than this edge by the margin."""
    chosen = choose(here_s, there_s, margin_s)
    soonest_s = min(there_s.values(), default=math.inf)
    assert (chosen is not None) == (soonest_s + margin_s < here_s)
    assert chosen is None or there_s[chosen] == soonest_s


@pytest.mark.parametrize("margin_s", [-0.001, math.inf, math.nan])
def test_a_margin_is_a_time(margin_s: float) -> None:
    """A margin that is negative or not finite is refused."""
    with pytest.raises(InvalidConfig, match="margin_s"):
        HandoverConfig(margin_s=margin_s)


# ---------------------------------------------------------------- choice


def test_an_idle_edge_does_its_work_itself() -> None:
    """An idle edge offloads nothing."""
    out = make_edge(LEFT).handle(work(1, 1.0, (0, 3), 0))
    assert given_to(out) == []
    assert len(runs(out)) == 1


def test_a_busy_edge_offloads_and_marks_work() -> None:
    """Offloaded work has the remaining time, and a mark that forbids offloading it again."""
    edge = busy_edge(LEFT)
    out = edge.handle(work(1, 1.0, (0, 3), 0, budget_s=0.5))
    assert [type(message) for message in sent(out, "down")] == [Ack]
    version = make.tiny_manifest().version
    assert sent(out, "neighbour") == [
        Work(request_id=1, decision=decision((0, 3)), stage=0, budget_s=0.5, handed_over=True, version=version)
    ]
    assert runs(out) == []
    assert edge.node.counters["handed_over"] == 1


@pytest.mark.parametrize(("backlog_s", "handed"), [(JOB_S - 0.0051, True), (JOB_S - 0.0049, False)])
def test_the_margin_decides(backlog_s: float, handed: bool) -> None:
    """Work is offloaded only if the gain exceeds the margin."""
    edge = busy_edge(LEFT)
    report(edge, LEFT, 1.0, backlog_s)
    assert bool(given_to(edge.handle(work(1, 1.0, (0, 3), 0)))) == handed


def test_an_old_report_counts_in_full() -> None:
    """As in every other prediction, because new work replaces what the neighbour has done since."""
    edge = make_edge(LEFT)
    report(edge, LEFT, 1.0, 0.08)
    edge.handle(work(0, 1.06, (0, 3), 0))
    assert given_to(edge.handle(work(1, 1.06, (0, 3), 0))) == []


@pytest.mark.parametrize(("time_factor", "handed"), [(1.0, True), (20.0, False)])
def test_a_much_slower_neighbour_gets_no_work(time_factor: float, handed: bool) -> None:
    edge = busy_edge(LEFT)
    pong = Pong(sequence=0, nodes=(NodeTelemetry(tier="edge", time_factor=time_factor),))
    edge.handle(Received(source="neighbour", peer=LEFT, message=pong, payload=NO_PAYLOAD, num_bytes=0, at_s=1.0))
    assert bool(given_to(edge.handle(work(1, 1.0, (0, 3), 0)))) == handed


def test_work_since_the_last_report_counts() -> None:
    """Work offloaded since the last report is added to the neighbour's backlog."""
    edge = busy_edge(LEFT, RIGHT)
    out = [edge.handle(work(request_id, 1.0, (0, 3), 0)) for request_id in (1, 2, 3)]
    assert [given_to(each) for each in out] == [[(LEFT, 1)], [(RIGHT, 2)], []]


def test_work_before_the_last_report_does_not_count_twice() -> None:
    """Work that arrived before a report is not added again."""
    for order, expected in (("ack, report", [(LEFT, 2)]), ("report, ack", [])):
        edge = busy_edge(LEFT)
        edge.handle(work(1, 1.0, (0, 3), 0))
        if order == "report, ack":
            report(edge, LEFT, 1.0)
        edge.handle(beside(Ack(request_id=1), LEFT, 1.0))
        if order == "ack, report":
            report(edge, LEFT, 1.0)
        assert given_to(edge.handle(work(2, 1.0, (0, 3), 0))) == expected, order


def test_silent_neighbours_get_nothing() -> None:
    """Nothing is offloaded to silent neighbours, or if offloading is off."""
    silent = busy_edge(LEFT)
    silent.handle(tick(1.9))
    for edge, at_s in ((silent, 2.0), (busy_edge(), 1.0), (make_edge(LEFT, handover=None), 1.0)):
        out = [*edge.handle(work(1, at_s, (0, 3), 0)), *edge.handle(work(2, at_s, (0, 3), 0))]
        assert given_to(out) == []


def test_relayed_work_and_measurements_stay() -> None:
    """Relayed work and measurements are not offloaded."""
    edge = busy_edge(LEFT)
    relayed = edge.handle(work(1, 1.0, (0, 0), 0))
    assert (len(sent(relayed, "up")), given_to(relayed)) == (1, [])
    measure = Measure(request_id=9, model="tiny", variant="fp32", start=0, stop=3, exit=1, repeats=1)
    assert given_to(edge.handle(received(measure, at_s=1.0))) == []
    later = edge.handle(computed(0, 1.0, 1.1, [LOGITS]))
    assert [item.request_id for item in later if isinstance(item, RunMeasure)] == [9]


def test_a_full_queue_offloads() -> None:
    """If the queue is full, requests are offloaded instead of refused."""
    edge = make_edge(LEFT, max_waiting=1)
    report(edge, LEFT, 1.0, 1.0)
    for request_id in (1, 2):
        edge.handle(work(request_id, 1.0, (0, 3), 0))
    report(edge, LEFT, 1.0, 0.0)
    assert given_to(edge.handle(work(3, 1.0, (0, 3), 0))) == [(LEFT, 3)]


# ---------------------------------------------------------------- one hop


def handed(request_id: int, at_s: float, cuts: tuple[int, int] = (0, 3)) -> Received:
    """An event with work from a neighbour."""
    message = Work(request_id=request_id, decision=decision(cuts), stage=cuts[0], budget_s=9.0, handed_over=True)
    return received(message, [image()], at_s=at_s, peer=b"neighbour")


def test_work_is_offloaded_once() -> None:
    """Work from a neighbour is never offloaded again."""
    edge = busy_edge(LEFT)
    assert given_to(edge.handle(handed(1, 1.0, (0, 2)))) == []
    (run,) = runs(edge.handle(computed(0, 1.0, 1.1, [LOGITS])))
    assert request_id_of(run.request_id) == 1
    (up,) = sent(edge.handle(computed(run.request_id, 1.1, 1.2, [features()])), "up")
    assert isinstance(up, Work)
    assert up.handed_over
    assert edge.node.counters["from_neighbours"] == 1


# ---------------------------------------------------------------- answers


THEIRS = Span(
    queue_s=0.01, compute_s=0.03, codec_s=0.002, dwell_s=0.1, upstream_s=0.05, sent_bytes=7, returned_bytes=8, reuse_s=0.003, batch=2
)
CLOUDS = Span(compute_s=0.02, dwell_s=0.03)


def test_the_answer_has_the_times_of_both_edges() -> None:
    """The answer has one span for the edge tier, with the neighbour's times and the transfer between the edges."""
    edge = handing_edge()
    end = only_end(edge.handle(beside(answer(1, THEIRS, CLOUDS), LEFT, 1.15, [LOGITS])))
    assert isinstance(end, Result)
    own, cloud = end.spans
    assert cloud == CLOUDS
    assert (own.queue_s, own.compute_s, own.codec_s, own.reuse_s, own.upstream_s) == pytest.approx((0.01, 0.03, 0.002, 0.003, 0.05))
    assert (own.dwell_s, own.handover_s) == pytest.approx((0.15, 0.05))
    assert (own.sent_bytes, own.returned_bytes, own.batch, own.handed_over) == (7, 8, 2, True)
    assert own.handover_bytes[0] > 100
    assert own.handover_bytes[1] == 100
    assert edge.node.counters["handovers_answered"] == 1


def test_the_breakdown_of_an_offloaded_request_is_complete() -> None:
    """The breakdown of an offloaded request sums to its latency."""
    result = only_end(handing_edge().handle(beside(answer(1, THEIRS, CLOUDS), LEFT, 1.15, [LOGITS])))
    device = make.make_device()
    device.handle(make.submit(1, 1.0, decision((0, 2))))
    (outcome,) = sent(device.handle(received(result, [LOGITS], at_s=1.25, source="up")), "down")
    assert isinstance(outcome, Outcome)
    parts = outcome.breakdown
    assert parts.total_s() == pytest.approx(outcome.latency_s) == pytest.approx(0.25)
    assert parts.handover_s == pytest.approx(0.05)
    assert parts.transfer_s == pytest.approx((0.1, 0.02))
    assert parts.serialise_s == pytest.approx((0.0, 0.1 - 0.01 - 0.03 - 0.002 - 0.05 - 0.003, 0.01))
    assert outcome.handed_over
    assert outcome.handover_bytes[1] == 100
    assert Breakdown(handover_s=1.0).total_s() == 1.0


@pytest.mark.parametrize("spans", [(), (Span(dwell_s=99.0),)])
def test_impossible_times_do_no_harm(spans: tuple[Span, ...]) -> None:
    """If a neighbour reports impossible times, the answer is still returned."""
    end = only_end(handing_edge().handle(beside(answer(1, *spans), LEFT, 1.15, [LOGITS])))
    assert isinstance(end, Result)
    assert end.spans[0].handover_s >= 0


# ---------------------------------------------------------------- recovery


@pytest.mark.parametrize("status", ["overload", "deadline", "peer_lost", "bad_input", "internal"])
def test_refused_requests_run_here(status: str) -> None:
    """A request that the neighbour refuses runs here, and is not offloaded again."""
    edge = handing_edge()
    out = edge.handle(beside(Failure(request_id=1, status=status, message="no"), LEFT, 1.05))  # type: ignore[arg-type]
    assert (ends(out), given_to(out), edge.node.counters["taken_back"]) == ([], [], 1)
    (run,) = runs(edge.handle(computed(0, 1.0, 1.1, [LOGITS])))
    assert run.request_id == 1
    end = only_end(edge.handle(computed(1, 1.1, 1.2, [LOGITS])))
    assert isinstance(end, Result)
    (span,) = end.spans
    assert (span.handover_s, span.queue_s, span.compute_s, span.dwell_s) == pytest.approx((0.05, 0.05, 0.1, 0.2))
    assert not span.handed_over


def test_a_refused_send_is_taken_back_at_once() -> None:
    """If a message to the neighbour cannot be sent, the request runs here."""
    edge = handing_edge()
    assert ends(edge.handle(Undelivered(target="neighbour", request_id=1, at_s=1.0))) == []
    assert [run.request_id for run in runs(edge.handle(computed(0, 1.0, 1.1, [LOGITS])))] == [1]


def test_requests_of_a_silent_neighbour_run_here() -> None:
    """If a neighbour is silent, its requests run here, or fail if they have expired."""
    edge = handing_edge()
    edge.handle(work(2, 1.0, (0, 3), 0, budget_s=9.0))  # waits here
    edge.handle(computed(0, 1.0, 1.0, [LOGITS]))
    edge.handle(beside(Ack(request_id=1), LEFT, 1.0))
    report(edge, LEFT, 1.04)
    assert given_to(edge.handle(work(3, 1.04, (0, 3), 0, budget_s=9.0))) == []
    assert given_to(edge.handle(work(4, 1.04, (0, 3), 0, budget_s=9.0))) == [(LEFT, 4)]
    end = only_end(edge.handle(tick(2.05)))
    assert isinstance(end, Failure)
    assert (end.request_id, end.status, end.message) == (1, "deadline", "deadline passed while a neighbour of the edge computed it")
    assert edge.node.counters["taken_back"] == 1
    assert [run.request_id for run in runs(edge.handle(computed(2, 1.0, 2.06, [LOGITS])))] == [3]
    assert [run.request_id for run in runs(edge.handle(computed(3, 2.06, 2.07, [LOGITS])))] == [4]


def test_returned_requests_can_fail() -> None:
    """A returned request that cannot run here either fails with the reason."""
    late = only_end(handing_edge().handle(beside(Failure(request_id=1, status="deadline", message=""), LEFT, 1.5)))
    assert isinstance(late, Failure)
    assert (late.status, late.message) == ("deadline", "deadline passed while a neighbour of the edge computed it")
    full = make_edge(LEFT, max_waiting=1)
    full.handle(work(0, 1.0, (0, 3), 0))
    assert given_to(full.handle(work(1, 1.0, (0, 3), 0))) == [(LEFT, 1)]
    full.handle(work(2, 1.0, (0, 3), 0))
    end = only_end(full.handle(beside(Failure(request_id=1, status="overload", message=""), LEFT, 1.01)))
    assert isinstance(end, Failure)
    assert (end.request_id, end.status) == (1, "overload")


def test_a_late_answer_is_counted_and_ignored() -> None:
    """Late answers from a neighbour are counted and ignored."""
    edge = handing_edge()
    edge.handle(beside(Failure(request_id=1, status="overload", message=""), LEFT, 1.05))
    for request_id in (0, 1, 77):
        assert ends(edge.handle(beside(answer(request_id, THEIRS), LEFT, 1.06, [LOGITS]))) == []
        assert ends(edge.handle(beside(Failure(request_id=request_id, status="internal", message=""), LEFT, 1.06))) == []
    assert edge.node.counters["late_handovers"] == 6
    edge.handle(computed(0, 1.0, 1.1, [LOGITS]))
    assert isinstance(only_end(edge.handle(computed(1, 1.1, 1.2, [LOGITS]))), Result)


def test_only_the_neighbour_with_the_request_can_answer() -> None:
    """Only the neighbour that has a request can answer it."""
    edge = busy_edge(LEFT, RIGHT)
    assert given_to(edge.handle(work(1, 1.0, (0, 3), 0))) == [(LEFT, 1)]
    assert ends(edge.handle(beside(answer(1, THEIRS), RIGHT, 1.1, [LOGITS]))) == []
    assert isinstance(only_end(edge.handle(beside(answer(1, THEIRS), LEFT, 1.1, [LOGITS]))), Result)


def test_the_cloud_answers_both_edges() -> None:
    """The cloud treats the same request from two edges as two requests, and answers both."""
    cloud = make.make_node("cloud", upstream=False)
    message = Work(request_id=1, decision=decision((0, 0)), stage=0, budget_s=9.0, handed_over=True)
    (first,) = runs(cloud.handle(received(message, [image()], at_s=1.0, peer=b"neighbour")))
    own = work(1, 1.1, (0, 0), 0, peer=b"owner")
    assert sent(cloud.handle(own), "down") == [Ack(request_id=1, queue=(0.031, 1))]
    out = cloud.handle(computed(first.request_id, 1.0, 1.2, [LOGITS]))
    (second,) = runs(out)
    assert second.payload is own.payload
    out += cloud.handle(computed(second.request_id, 1.2, 1.3, [LOGITS]))
    assert [item.peer for item in out if isinstance(item, Send)] == [b"neighbour", b"owner"]
    assert [end.request_id for end in ends(out)] == [1, 1]


# ---------------------------------------------------------------- every request ends once


class World:
    """An edge with two neighbours and one worker under random events, which counts the answers to each request."""

    def __init__(self) -> None:
        self.edge = make_edge(LEFT, RIGHT)
        self.at_s = 1.0
        self.ended: dict[int, int] = {}
        self.running: list[Run] = []
        self.beside: list[tuple[bytes, int]] = []
        self.next_id = 0

    def do(self, event: Event) -> None:
        out = self.edge.handle(event)
        self.running += runs(out)
        self.beside += given_to(out)
        for end in ends(out):
            self.ended[end.request_id] += 1

    def step(self, action: str, pick: int, wait_s: float) -> None:
        self.at_s += wait_s
        if action == "work":
            self.ended[self.next_id] = 0
            self.do(work(self.next_id, self.at_s, (0, 3), 0, budget_s=0.01 + pick / 50))
            self.next_id += 1
        elif action == "computed" and self.running:
            self.do(computed(self.running.pop().request_id, self.at_s - 0.001, self.at_s, [LOGITS]))
        elif action in ("result", "failure", "undelivered", "again") and self.beside:
            name, request_id = self.beside[pick % len(self.beside)]  # not removed, so that it may answer twice
            failure = Failure(request_id=request_id, status="overload", message="")
            events: dict[str, Event] = {
                "result": beside(answer(request_id, THEIRS), name, self.at_s, [LOGITS]),
                "failure": beside(failure, name, self.at_s),
                "undelivered": Undelivered(target="neighbour", request_id=request_id, at_s=self.at_s),
                "again": beside(Ack(request_id=request_id), name, self.at_s),
            }
            self.do(events[action])
        elif action == "report":
            self.do(reported((LEFT, RIGHT)[pick % 2], self.at_s, pick / 100))
        else:
            self.do(tick(self.at_s))


ACTIONS = ("work", "computed", "result", "failure", "undelivered", "again", "report", "tick")


@pytest.mark.slow
@settings(max_examples=150)
@given(st.lists(st.tuples(st.sampled_from(ACTIONS), st.integers(0, 20), st.sampled_from((0.0, 0.01, 0.3))), max_size=40))
def test_every_request_ends_once(steps: list[tuple[str, int, float]]) -> None:
    """After any events, every request has exactly one answer."""
    world = World()
    for _ in range(3):
        world.step("work", 10, 0.0)
    for step in steps:
        world.step(*step)
    world.at_s += 10.0
    world.do(tick(world.at_s))
    assert set(world.ended.values()) == {1}


# ---------------------------------------------------------------- reports and episodes


def test_a_status_names_the_neighbours() -> None:
    """An edge's status has its neighbours' reports, and downstream reports have one per tier."""
    edge = make_edge(LEFT, RIGHT)
    report(edge, RIGHT, 1.5, 0.25)
    pass_time(edge, 1.5, 1.95)
    (status,) = sent(edge.handle(received(StatusQuery(request_id=1), at_s=1.95)), "down")
    assert isinstance(status, StatusReport)
    assert [node.backlog_s for node in status.neighbours] == [0.25]
    assert [node.tier for node in edge.node.telemetry(1.5)][:1] == ["edge"]
    assert len([node for node in status.telemetry if node.tier == "edge"]) <= 2


def test_neighbours_are_pinged_as_such() -> None:
    """Pings to neighbours have a mark that identifies them."""
    edge = make_edge(LEFT, RIGHT)
    out = [item for item in edge.handle(tick(1.0)) if isinstance(item, Send) and item.target == "neighbour"]
    assert {item.peer for item in out} == {LEFT, RIGHT}
    assert all(isinstance(message, Ping) and message.beside for message in sent(out, "neighbour"))
    assert edge.next_tick_at_s == pytest.approx(1.1)


def starting_edge() -> ServerMachine:
    """An edge that is starting an episode, and waits for LEFT and RIGHT."""
    edge = make_edge(LEFT, RIGHT)
    out = edge.handle(make.start_episode(5, 1.0))
    assert [message for message in sent(out, "neighbour") if isinstance(message, StartEpisode)] == [
        StartEpisode(seed=5, starts_in_s=0.5)
    ] * 2
    (probe,) = [message for message in sent(out, "up") if isinstance(message, Ping)]
    edge.handle(received(Pong(sequence=probe.sequence, nodes=()), at_s=1.1, source="up"))
    assert sent(edge.handle(make.episode_started(5, 1.1)), "down") == []
    return edge


def test_an_episode_starts_when_the_neighbours_have_started_too() -> None:
    """An episode starts after all neighbours have started it."""
    edge = starting_edge()
    assert sent(edge.handle(beside(EpisodeStarted(seed=5), LEFT, 1.1)), "down") == []
    assert sent(edge.handle(beside(EpisodeStarted(seed=4), RIGHT, 1.1)), "down") == []
    assert sent(edge.handle(beside(EpisodeStarted(seed=5), RIGHT, 1.2)), "down") == [EpisodeStarted(seed=5)]


def test_a_lost_neighbour_does_not_keep_an_episode_from_starting() -> None:
    """A silent neighbour does not prevent an episode from starting."""
    edge = starting_edge()
    edge.handle(beside(EpisodeStarted(seed=5), LEFT, 1.1))
    make.hear_from_above(edge, 1.8)
    assert sent(edge.handle(tick(1.95)), "down") == [EpisodeStarted(seed=5)]


def test_a_neighbour_starts_an_episode_upstream_only() -> None:
    """A neighbour passes the start of an episode upstream only, and drops its offloaded requests."""
    edge = handing_edge()
    edge.handle(received(Ping(sequence=1, beside=True), at_s=1.0, peer=b"client"))
    out = edge.handle(make.start_episode(5, 1.1))
    assert sent(out, "neighbour") == []
    assert any(isinstance(message, StartEpisode) for message in sent(out, "up"))
    assert ends(edge.handle(beside(answer(1, THEIRS), LEFT, 1.2, [LOGITS]))) == []
    assert edge.node.counters["late_handovers"] == 1
