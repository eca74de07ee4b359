"""Tests of several clients of one node, each with its own requests, episodes and controller."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.core.clients import Clients
from drlctl.runtime.core.events import (
    ConnectionChanged,
    Event,
    Instruction,
    Received,
    RestartLinks,
    Send,
)
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from drlctl.runtime.messages import (
    Ack,
    EpisodeStarted,
    Failure,
    Message,
    Outcome,
    Ping,
    Pong,
    Result,
    ResumeEpisode,
    Span,
    StartEpisode,
    Work,
)
from drlctl.runtime.node.build import Machine
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    features,
    make_device,
    make_node,
    received,
    runs,
    sent,
    submit,
    tick,
    work,
)

A, B = b"device-A", b"device-B"


def messages_to(out: list[Instruction], peer: bytes) -> list[object]:
    """The messages sent to one downstream peer."""
    return list(
        sent([item for item in out if isinstance(item, Send) and item.peer == peer], "down")
    )


def start(peer: bytes, at_s: float, seed: int = 1, *, decides: bool = False) -> Received:
    return received(StartEpisode(seed=seed, starts_in_s=0.5, decides=decides), at_s=at_s, peer=peer)


def passed_up(out: list[Instruction]) -> list[Work]:
    return [message for message in sent(out, "up") if isinstance(message, Work)]


# ---------------------------------------------------------------- episodes


STEPS = st.lists(
    st.one_of(
        st.tuples(
            st.just("work"),
            st.integers(0, 3),
            st.sampled_from([(0, 3), (0, 2), (0, 0)]),
            st.sampled_from([0.05, 0.5]),
        ),
        st.tuples(st.just("done")),
        st.tuples(st.just("answer")),
        st.tuples(st.just("tick")),
    ),
    max_size=30,
)


def run_steps(steps: list[tuple[object, ...]], starts: set[int]) -> list[list[object]]:
    """Messages to device A after each step.

    Before the steps in `starts`, device B starts an episode.
    """
    node, at_s, by_step = make_node("edge"), 1.0, list[list[object]]()
    # So that the client's number and the messages' sizes are the same in both runs.
    node.handle(start(A, at_s))
    running, upstream = list[tuple[int, bool]](), list[Work]()

    def do(event: Event) -> None:
        out = node.handle(event)
        running.extend((run.request_id, run.exit is not None) for run in runs(out))
        upstream.extend(passed_up(out))
        by_step[-1] += messages_to(out, A)

    for index, (kind, *rest) in enumerate(steps):
        at_s += 0.02
        by_step.append([])
        if index in starts:
            do(start(B, at_s, seed=index))
        if kind == "work":
            request_id, cuts, budget_s = rest
            do(work(request_id, at_s, cuts, 0, budget_s=budget_s, peer=A))  # type: ignore[arg-type]
        elif kind == "done" and running:
            request_id, ends_here = running.pop(0)
            do(computed(request_id, at_s - 0.01, at_s, [LOGITS if ends_here else features()]))
        elif kind == "answer" and upstream:
            message = upstream.pop(0)
            result = Result(
                request_id=message.request_id, client=message.client, exit=1, spans=(Span(),)
            )
            do(received(result, [LOGITS], at_s=at_s, source="up"))
        else:
            do(tick(at_s))
    # Those of one instant have no order.
    return [sorted(messages, key=repr) for messages in by_step]


@given(steps=STEPS, starts=st.sets(st.integers(0, 29)))
def test_another_clients_episodes_change_nothing(
    steps: list[tuple[object, ...]], starts: set[int]
) -> None:
    """Device A gets the same messages at the same times, whether or not B starts episodes."""
    assert run_steps(steps, starts) == run_steps(steps, set())


def test_an_episode_drops_its_own_clients_requests_only() -> None:
    """A new episode drops only its client's requests, on this node and upstream."""
    edge, cloud = make_node("edge"), make_node("cloud", upstream=False)
    out = edge.handle(work(1, 1.0, (0, 0), 0, peer=A)) + edge.handle(
        work(1, 1.0, (0, 0), 0, peer=B)
    )
    first, second = passed_up(out)
    for message in (first, second):
        cloud.handle(
            msgspec.structs.replace(work(1, 1.0, (0, 0), 0, peer=b"edge"), message=message)
        )

    edge.handle(work(2, 1.0, (0, 3), 0, peer=A))
    edge.handle(work(2, 1.0, (0, 3), 0, peer=B))
    out = edge.handle(start(B, 1.1))
    (begun,) = [message for message in sent(out, "up") if isinstance(message, StartEpisode)]
    assert edge.node.collect_telemetry(1.1)[0].num_waiting == 0
    assert sent(cloud.handle(received(begun, at_s=1.1, peer=b"edge")), "down") == [
        EpisodeStarted(seed=1, client=begun.client)
    ]
    done = cloud.handle(computed(1, 1.0, 1.2, [LOGITS]))
    assert runs(done) == [], "B's request waited in the cloud"
    (response,) = sent(done, "down")
    assert isinstance(response, Result)
    assert (response.request_id, response.client) == (1, first.client)
    assert [
        type(message)
        for message in messages_to(
            edge.handle(received(response, [LOGITS], at_s=1.3, source="up")), A
        )
    ] == [Result]
    assert [
        type(message) for message in messages_to(edge.handle(computed(2, 1.0, 1.3, [LOGITS])), A)
    ] == [Result]
    assert edge.handle(tick(9.0))
    assert edge.node.counters["results"] == 2


def test_a_resumed_episode_moves_the_links_of_all_tiers_and_drops_nothing() -> None:
    """Time zero is as long ago as the episode has run."""
    edge = make_node()
    edge.handle(work(2, 9.0, (0, 3), 0, peer=A))
    out = edge.handle(received(ResumeEpisode(seed=4, elapsed_s=2.0), at_s=9.0, peer=B))
    (restart,) = [item for item in out if isinstance(item, RestartLinks)]
    assert (restart.seed, restart.zero_s, restart.downstream) == (4, 7.0, B)
    assert sent(out, "up") == [ResumeEpisode(seed=4, elapsed_s=2.0, client=restart.client)]
    assert len(edge.node.pipeline.requests) == 1


def test_episodes_can_start_side_by_side() -> None:
    """Two devices can start episodes with the same seed at the same time."""
    edge = make_node()
    starts = [
        message
        for peer in (A, B)
        for message in sent(edge.handle(start(peer, 1.0)), "up")
        if isinstance(message, StartEpisode)
    ]
    assert starts[0].client != starts[1].client

    # One probe measures the link for both.
    edge.handle(received(Ack(request_id=-1), at_s=1.05, source="up"))
    for peer, message in zip((B, A), reversed(starts), strict=True):
        out = edge.handle(
            received(EpisodeStarted(seed=1, client=message.client), at_s=1.1, source="up")
        )
        assert messages_to(out, peer) == [EpisodeStarted(seed=1)]


def test_shared_state_begins_anew_when_nobody_else_is_present() -> None:
    """A new episode resets shared state only if no other client was active recently."""
    device = make_device(max_in_flight=9)
    device.handle(msgspec.structs.replace(submit(1, 1.0, decision((3, 3))), peer=B))
    device.handle(computed(1, 1.0, 1.1, [LOGITS]))
    rates = []
    for at_s in (1.2, 11.2):
        device.handle(start(b"client", at_s))
        device.handle(start(b"client", at_s, decides=True))
        (observation,) = sent(device.handle(submit(2, at_s)), "down")
        rates.append(observation.arrival_rate_per_s)  # type: ignore[union-attr]

    assert rates[0] > 1.5
    assert rates[1] == pytest.approx(1.0)


# ---------------------------------------------------------------- request ids


def test_clients_may_use_the_same_ids() -> None:
    """Clients that use the same id get their own responses."""
    edge = make_node()
    sent_work = {peer: work(7, 1.0, (0, 3), 0, peer=peer) for peer in (A, B)}
    (first,) = [run for event in sent_work.values() for run in runs(edge.handle(event))]
    out = edge.handle(computed(first.request_id, 1.0, 1.1, [LOGITS]))
    (second,) = runs(out)
    assert (first.payload, second.payload) == (sent_work[A].payload, sent_work[B].payload)
    out += edge.handle(computed(second.request_id, 1.1, 1.2, [LOGITS]))
    for peer in (A, B):
        (result,) = messages_to(out, peer)
        assert isinstance(result, Result)
        assert result.request_id == 7


def test_upstream_nodes_distinguish_equal_ids() -> None:
    """Upstream nodes distinguish requests of two clients with the same id."""
    edge = make_node()
    works = [passed_up(edge.handle(work(7, 1.0, (0, 0), 0, peer=peer)))[0] for peer in (A, B)]
    assert [message.request_id for message in works] == [7, 7]
    for peer, message in zip((B, A), reversed(works), strict=True):
        response = Failure(request_id=7, client=message.client, status="internal", message="no")
        out = edge.handle(received(response, at_s=1.1, source="up"))
        assert messages_to(out, peer) == [Failure(request_id=7, status="internal", message="no")]


def pong_of(node: Machine) -> object:
    """The report of an idle node."""
    return make_node("edge").node.make_pong(0, 0.9)


# ---------------------------------------------------------------- answers after the deadline


@pytest.mark.parametrize(
    "ticks", [(), (1.2,), (1.1, 1.2, 1.25)], ids=["no tick", "one at the deadline", "several"]
)
@pytest.mark.parametrize(
    ("at_s", "status"), [(1.2 - 1e-9, "ok"), (1.2, "deadline"), (1.3, "deadline")]
)
@pytest.mark.parametrize("cuts", [(3, 3), (0, 3)], ids=["computed here", "answered above"])
def test_a_response_after_its_deadline_is_late(
    cuts: tuple[int, int], at_s: float, status: str, ticks: tuple[float, ...]
) -> None:
    """A result after the deadline fails the request, and the client gets one outcome."""
    device = make_device()
    device.handle(submit(1, 1.0, decision(cuts), deadline_s=1.2 - 1.0))
    out = [item for tick_s in ticks if tick_s <= at_s for item in device.handle(tick(tick_s))]
    result = received(
        Result(request_id=1, exit=1, spans=(Span(),)), [LOGITS], at_s=at_s, source="up"
    )
    out += device.handle(computed(1, 1.0, at_s, [LOGITS]) if cuts == (3, 3) else result)
    (outcome,) = [message for message in sent(out, "down") if isinstance(message, Outcome)]
    assert outcome.status == status
    if status == "deadline":
        assert outcome.prediction is None
    if cuts == (3, 3):
        assert outcome.energy_joules == pytest.approx(2 * outcome.latency_s), (
            "the job runs until it is cancelled"
        )


@pytest.mark.parametrize(("at_s", "expected"), [(1.2 - 1e-9, Result), (1.2, Failure)])
def test_a_node_sends_no_response_after_the_budget(at_s: float, expected: type) -> None:
    """An edge returns no result after the request's time budget."""
    for cuts in ((0, 3), (0, 0)):
        edge = make_node()
        edge.handle(work(1, 1.0, cuts, 0, budget_s=1.2 - 1.0))
        result = received(
            Result(request_id=1, exit=1, spans=(Span(),)), [LOGITS], at_s=at_s, source="up"
        )
        (response,) = sent(
            edge.handle(computed(1, 1.0, at_s, [LOGITS]) if cuts == (0, 3) else result), "down"
        )
        assert isinstance(response, expected)
        assert isinstance(response, Result) or response.status == "deadline"


# ---------------------------------------------------------------- table of clients


def test_clients_are_bounded_and_their_numbers_differ() -> None:
    """The number of known clients is limited, and active ones keep their unique numbers."""
    clients = Clients()
    steady = clients.find(b"steady", 0)
    for index in range(10_000):
        new = clients.find(b"%d" % index, 0)
        assert clients.find(b"steady", 0) is steady
        assert new.number != steady.number

    numbers = {clients.find(b"%d" % index, 0).number for index in range(10_000 - 100, 10_000)}
    assert len(numbers) == 100
    assert len({clients.find(b"new", index).number for index in range(4000)}) == 4000
    assert clients.find(b"steady", 0) is not steady


def test_a_silent_client_is_forgotten_after_two_thousand_others() -> None:
    clients = Clients()
    silent = clients.find(b"silent", 0)
    for index in range(2000):
        clients.find(b"new", index)
    assert clients.find(b"silent", 0) is not silent


@pytest.mark.parametrize(
    ("asked_at_s", "cuts", "is_guest", "is_reset"),
    [(99, (3, 3), 0, 0), (89, (3, 3), 0, 1), (89, (3, 3), 1, 0), (89, (0, 3), 0, 0)],
    ids=["a recent client", "one that has left", "a guest", "an unfinished request"],
)
def test_an_episode_renews_the_rate_limits_only_if_it_is_alone(
    asked_at_s: float, cuts: tuple[int, int], *, is_guest: bool, is_reset: bool
) -> None:
    tenant = TenantConfig(name="a", rate_requests_per_s=1e-3, burst_requests=1.0)
    edge = make_node(tenancy=TenancyConfig(tenants=(tenant,)))
    edge.handle(work(1, asked_at_s, (0, cuts[0]), 0, budget_s=99))
    edge.handle(computed(1, asked_at_s, asked_at_s + 0.031, [LOGITS]))
    edge.handle(received(StartEpisode(seed=1, starts_in_s=0, is_guest=is_guest), at_s=100, peer=B))
    assert bool(runs(edge.handle(work(2, 100, (0, 3), 0, peer=B)))) == is_reset


@pytest.mark.parametrize("is_guest", [False, True])
def test_only_a_guests_episode_keeps_the_statistics_of_server_and_link(*, is_guest: bool) -> None:
    edge = make_node()
    edge.handle(received(Ping(sequence=1), at_s=1.0, peer=A))
    edge.handle(work(1, 1.0, (0, 1), 0, peer=A))
    edge.handle(computed(1, 1.0, 1.01, [features()]))
    edge.handle(received(StartEpisode(seed=1, starts_in_s=0, is_guest=is_guest), at_s=1.01, peer=B))
    pong = edge.node.make_pong(0, 1.01)
    assert (pong.nodes[0].mean_jobs > 0) == (pong.links[0].mean_jobs > 0) == is_guest


def test_an_episode_waits_for_each_reachable_edge_and_is_answered_once() -> None:
    device = make_device()
    other = Peer(Connection(0.1, 1.0, b"other"))
    for peer in (other, Peer(Connection(0.1, 1.0, b"never heard"))):
        device.node.peers.add_route(peer)
        device.node.peers.by_name[peer.name] = peer
    other.connection.note_message(1.0)

    def answers(message: Message, peer: bytes = b"") -> list[Message]:
        event = msgspec.structs.replace(received(message, at_s=1.1, source="up"), peer=peer)
        return sent(device.handle(event), "down")

    device.handle(start(A, 1.0, seed=5))
    assert not answers(Pong(sequence=1, nodes=())) + answers(EpisodeStarted(seed=5))
    assert not answers(EpisodeStarted(seed=5), b"other"), "its link is not measured yet"
    assert answers(Pong(sequence=1, nodes=()), b"other") == [EpisodeStarted(seed=5)]
    assert not answers(EpisodeStarted(seed=5))

    device.handle(start(A, 1.1, seed=6))
    assert not answers(Pong(sequence=2, nodes=())) + answers(EpisodeStarted(seed=6))
    assert not answers(Pong(sequence=2, nodes=()), b"other")
    assert not answers(EpisodeStarted(seed=5), b"other")
    lost = ConnectionChanged(source="up", change="closed", at_s=1.2, peer=b"other")
    assert sent(device.handle(lost), "down") == [EpisodeStarted(seed=6)]


def test_an_episode_on_a_device_leaves_the_requests_of_other_clients() -> None:
    device = make_device()
    device.handle(submit(1, 1.0, decision((3, 3))))
    assert not sent(device.handle(start(B, 1.0)), "down")
