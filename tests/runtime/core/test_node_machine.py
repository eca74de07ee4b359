"""Tests of the state machine of edge and cloud nodes."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.core.events import CutOff, Note, RestartLinks, Send, Undelivered
from drlctl.runtime.messages import (
    NOBODY,
    Ack,
    Cancel,
    EpisodeStarted,
    Failure,
    Message,
    NodeTelemetry,
    Ping,
    Pong,
    Result,
    Span,
    StartEpisode,
    StatusQuery,
    StatusReport,
    Work,
    extract_client,
)
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    episode_started,
    features,
    hear_from_upstream,
    image,
    make_node,
    received,
    runs,
    sent,
    start_episode,
    tick,
    work,
)


def only(messages: list[object], kind: type) -> object:
    (found,) = [message for message in messages if isinstance(message, kind)]
    return found


def test_work_is_computed_and_answered() -> None:
    """The node with the last stage returns the logits and its times."""
    edge = make_node()
    out = edge.handle(work(7, 1.0, cuts=(1, 3), stage=1))
    assert sent(out, "down") == []
    (run,) = runs(out)
    assert (run.start, run.stop, run.exit) == (1, 3, 1)
    (response,) = sent(edge.handle(computed(7, 1.1, 1.3, [LOGITS])), "down")
    assert isinstance(response, Result)
    (span,) = response.spans
    assert (span.queue_s, span.compute_s, span.dwell_s) == pytest.approx((0.1, 0.2, 0.3))


def test_work_goes_on_upwards_after_our_stages() -> None:
    """After its stages, a node sends the activations upstream, with the remaining time."""
    edge = make_node()
    edge.handle(work(7, 1.0, cuts=(1, 2), stage=1, budget_s=0.5))
    out = edge.handle(computed(7, 1.0, 1.2, [features()]))
    (up,) = sent(out, "up")
    assert isinstance(up, Work)
    assert (up.stage, up.decision.cuts) == (2, (1, 2))
    assert up.budget_s == pytest.approx(0.3)


def test_a_node_without_stages_relays() -> None:
    """A node without stages of the decision passes work and answer on."""
    edge = make_node()
    out = edge.handle(work(7, 1.0, cuts=(1, 1), stage=1))
    assert runs(out) == []
    assert len(sent(out, "up")) == 1
    down = sent(
        edge.handle(
            received(
                Result(request_id=7, exit=1, spans=(Span(dwell_s=0.1),)),
                [LOGITS],
                at_s=1.4,
                source="up",
            )
        ),
        "down",
    )
    (result,) = down
    assert isinstance(result, Result)
    assert result.spans[0].upstream_s == pytest.approx(0.4)
    assert result.spans[1].dwell_s == 0.1


def test_one_runs_at_a_time_and_the_rest_wait_in_order() -> None:
    """Jobs run one at a time, in order of arrival."""
    edge = make_node()
    assert len(runs(edge.handle(work(1, 1.0, (0, 3), 0)))) == 1
    assert runs(edge.handle(work(2, 1.0, (0, 3), 0))) == []
    assert runs(edge.handle(work(3, 1.0, (0, 3), 0))) == []
    assert [run.request_id for run in runs(edge.handle(computed(1, 1.0, 1.1, [LOGITS])))] == [2]
    assert [run.request_id for run in runs(edge.handle(computed(2, 1.1, 1.2, [LOGITS])))] == [3]


def test_a_full_queue_refuses_with_overload() -> None:
    """Requests above `max_waiting` fail with `overload`."""
    edge = make_node(max_waiting=1)
    edge.handle(work(1, 1.0, (0, 3), 0))
    edge.handle(work(2, 1.0, (0, 3), 0))
    failure = only(sent(edge.handle(work(3, 1.0, (0, 3), 0)), "down"), Failure)
    assert isinstance(failure, Failure)
    assert failure.status == "overload"


def test_expired_work_is_not_started_and_says_deadline() -> None:
    """A request that expires in the queue fails with `deadline` and does not run."""
    edge = make_node()
    edge.handle(work(1, 1.0, (0, 3), 0))
    edge.handle(work(2, 1.0, (0, 3), 0, budget_s=0.1))
    out = edge.handle(computed(1, 1.0, 1.5, [LOGITS]))
    assert runs(out) == []
    failure = only(sent(out, "down"), Failure)
    assert isinstance(failure, Failure)
    assert (failure.request_id, failure.status) == (2, "deadline")


def test_expired_requests_leave_the_queue() -> None:
    """Expired requests leave their places in the queue to others."""
    edge = make_node(max_waiting=2)
    edge.handle(work(1, 1.0, (0, 3), 0, budget_s=50.0))
    edge.handle(work(2, 1.0, (0, 3), 0, budget_s=5.0))
    edge.handle(work(3, 1.0, (0, 3), 0, budget_s=0.1))
    edge.handle(tick(1.2))
    assert sent(edge.handle(work(4, 1.3, (0, 3), 0, budget_s=5.0)), "down") == []
    edge.handle(tick(8.0))
    edge.handle(work(5, 8.0, (0, 3), 0, budget_s=5.0))
    edge.handle(work(9, 8.1, (0, 3), 0, budget_s=50.0))
    out = edge.handle(computed(1, 1.0, 9.0, [LOGITS]))
    assert [run.request_id for run in runs(out)] == [5]
    out = edge.handle(computed(5, 9.0, 9.1, [LOGITS]))
    assert [run.request_id for run in runs(out)] == [9]


def test_backlog_counts_waiting_work_and_the_rest_of_the_running() -> None:
    """The backlog is the expected time of the waiting jobs plus the rest of the running one."""
    edge = make_node()
    edge.handle(work(1, 1.0, (0, 3), 0))
    edge.handle(work(2, 1.0, (0, 3), 0))
    own = edge.node.collect_telemetry(1.01)[0]
    assert own.backlog_s == pytest.approx(0.052)
    assert own.num_waiting == 1


def test_wrong_tensors_are_refused_and_the_node_goes_on() -> None:
    """Unexpected tensors fail with `bad_input`, and the next request runs."""
    edge = make_node()
    bad = Work(request_id=1, decision=decision((0, 3)), stage=0, budget_s=1.0)
    failure = only(
        sent(edge.handle(received(bad, [np.zeros(3, np.float32)], at_s=1.0)), "down"), Failure
    )
    assert isinstance(failure, Failure)
    assert failure.status == "bad_input"
    assert "carries uint8[1, 1, 2, 2]" in failure.message
    assert len(runs(edge.handle(work(2, 1.0, (0, 3), 0)))) == 1


@pytest.mark.parametrize(("cuts", "stage"), [((1, 3), 0), ((2, 3), 3), ((0, 2), 2)])
def test_work_at_a_stage_that_is_not_ours_is_refused(cuts: tuple[int, int], stage: int) -> None:
    """Work for a stage of another tier is refused."""
    failure = only(sent(make_node().handle(work(1, 1.0, cuts, stage)), "down"), Failure)
    assert isinstance(failure, Failure)
    assert failure.status == "bad_input"


def test_a_retry_is_not_computed_twice() -> None:
    """A repeated request is ignored."""
    edge = make_node()
    edge.handle(work(1, 1.0, (0, 3), 0))
    assert sent(edge.handle(work(1, 1.0, (0, 3), 0)), "down") == []
    edge.handle(computed(1, 1.0, 1.1, [LOGITS]))
    assert edge.node.counters["duplicates"] == 1
    assert edge.node.counters["results"] == 1


def test_refused_messages_are_not_outstanding() -> None:
    """A message that the socket refused does not count as outstanding."""
    edge = make_node()
    edge.handle(work(7, 1.0, cuts=(1, 1), stage=1))
    assert edge.node.peers.up is not None
    assert edge.node.peers.up.unacknowledged_bytes(7) > 0
    edge.handle(Undelivered(target="up", request_id=7, at_s=1.1))
    assert edge.node.peers.up.unacknowledged_bytes(7) == 0


def test_an_episode_drops_delayed_messages() -> None:
    """A new episode first drops its client's delayed messages."""
    edge = make_node()
    (passed_up,) = [
        item
        for item in edge.handle(work(7, 1.0, cuts=(1, 1), stage=1))
        if isinstance(item, Send) and item.target == "up"
    ]
    cancel, drop, *others = edge.handle(start_episode(1, 1.1))
    assert cancel.message == Cancel(request_id=7)
    assert drop == RestartLinks(
        client=extract_client(passed_up.request_id), seed=1, zero_s=1.6, downstream=b"client"
    )
    assert [type(message) for message in sent(others, "up")] == [StartEpisode, Ping]
    assert {extract_client(item.request_id) for item in others if isinstance(item, Send)} == {
        NOBODY
    }


def test_requests_of_a_silent_upstream_node_fail() -> None:
    """If the upstream node is silent, its requests and new ones fail with `peer_lost`."""
    edge = make_node()
    edge.handle(work(1, 0.7, (0, 0), 0, budget_s=9.0))
    failure = only(sent(edge.handle(tick(1.7)), "down"), Failure)
    assert isinstance(failure, Failure)
    assert failure.status == "peer_lost"
    again = only(sent(edge.handle(work(2, 1.8, (0, 0), 0)), "down"), Failure)
    assert isinstance(again, Failure)
    assert again.status == "peer_lost"


def test_a_refused_send_upwards_is_peer_lost() -> None:
    """If a message upstream cannot be sent, its request fails at once."""
    edge = make_node()
    edge.handle(work(1, 0.7, (0, 0), 0))
    failure = only(
        sent(edge.handle(Undelivered(target="up", request_id=1, at_s=0.7)), "down"), Failure
    )
    assert isinstance(failure, Failure)
    assert failure.status == "peer_lost"


def test_a_late_result_is_counted_not_answered() -> None:
    """A result for an ended request is counted and ignored."""
    edge = make_node()
    out = edge.handle(
        received(Result(request_id=5, exit=1, spans=()), [LOGITS], at_s=1.0, source="up")
    )
    assert sent(out, "down") == []
    assert edge.node.counters["late_results"] == 1


def test_pong_carries_own_and_upper_telemetry_aged() -> None:
    """The response to a ping has this node's report, and the upstream ones with their ages."""
    edge = make_node()
    (pong,) = sent(edge.handle(received(Ping(sequence=3), at_s=1.1)), "down")
    assert isinstance(pong, Pong)
    assert pong.sequence == 3
    assert pong.nodes[0].tier == "edge"
    assert pong.nodes[-1].tier == "cloud"
    assert pong.nodes[-1].age_s == pytest.approx(0.55)


def test_pings_keep_their_period() -> None:
    """There is one ping per period, even if a tick was late."""
    edge = make_node()
    hear_from_upstream(edge, 10.0)
    assert len([m for m in sent(edge.handle(tick(10.0)), "up") if isinstance(m, Ping)]) >= 1
    assert sent(edge.handle(tick(10.05)), "up") == []
    hear_from_upstream(edge, 10.3)
    assert len(sent(edge.handle(tick(10.35)), "up")) == 1
    assert edge.next_tick_at_s == pytest.approx(10.4)


def test_an_episode_starts_after_the_upstream_node() -> None:
    """An episode starts after the upstream node has started it and the link was measured."""
    edge = make_node()
    out = edge.handle(start_episode(5, 1.0))
    pings = [m for m in sent(out, "up") if isinstance(m, Ping)]
    assert sent(edge.handle(episode_started(5, 1.1)), "down") == []
    down = sent(
        edge.handle(received(Pong(sequence=pings[0].sequence, nodes=()), at_s=1.2, source="up")),
        "down",
    )
    assert down == [EpisodeStarted(seed=5)]


def test_episode_start_forgets_unfinished_requests() -> None:
    """A new episode drops unfinished requests."""
    cloud = make_node("cloud", upstream=False)
    cloud.handle(work(1, 1.0, (0, 0), 0))
    cloud.handle(work(2, 1.0, (0, 0), 0))
    assert EpisodeStarted(seed=1) in sent(cloud.handle(start_episode(1, 1.1)), "down")
    assert runs(cloud.handle(computed(1, 1.0, 1.2, [LOGITS]))) == []


@pytest.mark.parametrize(
    "message",
    [
        Ack(request_id=1),
        Failure(request_id=1, status="internal", message="not so"),
        Result(request_id=1, exit=1, spans=(Span(),)),
        Pong(sequence=1, nodes=(NodeTelemetry(tier="cloud", backlog_s=9.0),)),
        EpisodeStarted(seed=2),
    ],
)
def test_only_upstream_nodes_can_answer(message: Message) -> None:
    """Answers, acknowledgements and reports from downstream peers are ignored."""
    edge = make_node()
    edge.handle(start_episode(2, 0.9))
    edge.handle(work(1, 1.0, (0, 0), 0))
    known = edge.node.collect_telemetry(1.1)
    tensors = [LOGITS] if isinstance(message, Result) else []
    assert edge.handle(received(message, tensors, at_s=1.1, peer=b"stranger")) == []
    assert edge.node.collect_telemetry(1.1) == known
    assert edge.node.counters["unexpected"] == 1
    response = edge.handle(
        received(Result(request_id=1, exit=1, spans=(Span(),)), [LOGITS], at_s=1.2, source="up")
    )
    assert isinstance(only(sent(response, "down"), Result), Result)


@pytest.mark.parametrize(
    "late",
    [
        Result(request_id=7, exit=1, spans=(Span(),)),
        Failure(request_id=7, status="overload", message=""),
    ],
)
def test_a_late_response_does_not_end_a_newer_request(late: Result | Failure) -> None:
    """A late response does not end a newer request with the same id."""
    edge = make_node()
    edge.handle(work(7, 1.0, (0, 0), 0, budget_s=0.1))
    edge.handle(tick(1.2))
    edge.handle(work(7, 1.3, (0, 3), 0))
    tensors = [LOGITS] if isinstance(late, Result) else []
    assert edge.handle(received(late, tensors, at_s=1.31, source="up")) == []
    assert isinstance(
        only(sent(edge.handle(computed(7, 1.3, 1.4, [LOGITS])), "down"), Result), Result
    )


def test_status_tells_who_it_is() -> None:
    """A status query is answered with the node's tier and models."""
    out = make_node().handle(received(StatusQuery(request_id=4), at_s=1.0, peer=b"someone"))
    (send,) = [item for item in out if isinstance(item, Send)]
    assert send.peer == b"someone"
    (status,) = sent(out, "down")
    assert isinstance(status, StatusReport)
    assert (status.tier, status.emulated, status.models) == ("edge", False, ("tiny",))


def test_images_are_not_needed_twice() -> None:
    """A relaying node does not keep the input."""
    edge = make_node()
    edge.handle(work(1, 1.0, (0, 0), 0))
    assert edge.node.pipeline.requests[1].payload.frames == ()
    assert image().shape == (1, 1, 2, 2)


def test_an_ended_request_causes_no_tick() -> None:
    """The deadline of an ended request causes no tick."""
    cloud = make_node("cloud", upstream=False)
    cloud.handle(work(1, 1.0, cuts=(1, 1), stage=1, budget_s=0.5))
    cloud.handle(work(2, 1.1, cuts=(1, 1), stage=1, budget_s=0.7))
    assert cloud.next_tick_at_s == pytest.approx(1.5)
    cloud.handle(computed(1, 1.0, 1.2, [LOGITS]))
    assert cloud.next_tick_at_s == pytest.approx(1.8)
    cloud.handle(computed(2, 1.2, 1.3, [LOGITS]))
    assert cloud.next_tick_at_s == float("inf")


def test_an_error_ends_only_the_message_that_caused_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its sender gets a failure, or is cut off if its message has no response.

    Then the node goes on.
    """
    edge = make_node()

    def broken(*arguments: object) -> None:
        raise ZeroDivisionError

    with monkeypatch.context() as patch:
        patch.setattr(edge.node, "status", broken)
        patch.setattr(edge.node.down, "register", broken)
        note, *response = edge.handle(received(StatusQuery(request_id=3), at_s=1.0))
        assert isinstance(note, Note)
        assert (note.level, note.details["event"], note.details["error"]) == (
            "error",
            "StatusQuery",
            "ZeroDivisionError: ",
        )
        (failure,) = sent(response, "down")
        assert isinstance(failure, Failure)
        assert (failure.request_id, failure.status) == (3, "internal")
        assert edge.handle(received(Ping(sequence=1), at_s=1.0, peer=b"downstream"))[1:] == [
            CutOff(peer=b"downstream")
        ]
    assert isinstance(
        only(sent(edge.handle(received(Ping(sequence=1), at_s=1.0)), "down"), Pong), Pong
    )
    assert edge.node.counters["faults"] == 2
