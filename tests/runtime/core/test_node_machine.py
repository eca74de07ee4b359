"""Tests of the state machine of edge and cloud nodes."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.core.events import (
    ConnectionChanged,
    CutOff,
    Instruction,
    Note,
    Received,
    RestartLinks,
    Send,
    Stop,
    Tick,
    Undelivered,
)
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.inference.batching import BatchingConfig
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from drlctl.runtime.messages import (
    NOBODY,
    Ack,
    Cancel,
    EpisodeStarted,
    Failure,
    Leaving,
    Message,
    NodeTelemetry,
    Ping,
    Pong,
    Result,
    Span,
    StartEpisode,
    StatusQuery,
    StatusReport,
    Tier,
    Work,
    extract_client,
)
from drlctl.runtime.messages.health import Condition
from drlctl.runtime.transport.codecs.payload import pack
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    episode_started,
    features,
    hear_from_upstream,
    image,
    make_node,
    make_spec,
    pass_time,
    received,
    runs,
    sent,
    server_of,
    start_episode,
    tick,
    tiny_manifest,
    work,
)
from tests.support.core.parts import (
    HALF_SPEED,
    failure_for,
    list_work,
    report_servers,
    report_speed,
    result_for,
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


def list_failures(out: list[Instruction]) -> list[tuple[int, str]]:
    failures = [each for each in sent(out, "down") if isinstance(each, Failure)]
    return [(each.request_id, each.status) for each in failures]


def test_a_stopping_server_waits_for_each_device_and_for_its_requests() -> None:
    edge = make_node()
    for peer in (b"a", b"b", b"gone"):
        edge.handle(received(Ping(sequence=1), at_s=1.0, peer=peer))
    edge.handle(received(Leaving(), at_s=1.0, peer=b"gone"))
    assert [send.peer for send in edge.handle(Stop(at_s=1.0))] == [b"a", b"b"]
    for peer in (b"a", b"b"):
        assert not edge.node.may_stop(2.0)
        edge.handle(received(Leaving(), at_s=1.0, peer=peer))
    assert edge.node.may_stop(1.0)
    assert (edge.status(0, 1.0).stopping, edge.node.down.peers) == (True, [b"a", b"b"])
    edge.handle(work(1, 1.0, (0, 3), 0))
    assert not edge.node.may_stop(1.0)


@pytest.mark.parametrize("end", [result_for(1, 1.1), received(Cancel(request_id=1), at_s=1.1)])
def test_a_stopping_cloud_is_released_once_when_it_has_no_more_work(end: Received) -> None:
    edge = make_node()
    edge.handle(work(1, 1.0, (0, 0), 0))
    out = edge.handle(received(Leaving(), at_s=1.0, source="up")) + edge.handle(tick(1.0))
    assert Leaving() not in sent(out, "up")
    assert "a node is leaving" in [each.text for each in out if isinstance(each, Note)]
    assert list_failures(edge.handle(work(2, 1.0, (0, 0), 0))) == [(2, "peer_lost")]
    out = edge.handle(end)
    assert (Leaving() in sent(out, "up")) == (end.source == "up")
    out += edge.handle(received(Leaving(), at_s=1.1, source="up")) if end.source == "up" else []
    assert sent(out + pass_time(edge, 1.1, 1.3), "up").count(Leaving()) == 1


def test_a_lost_cloud_fails_only_the_work_that_it_has_and_is_reported() -> None:
    edge = make_node()
    edge.handle(work(1, 1.0, (0, 0), 0))
    edge.handle(work(2, 1.0, (0, 1), 0))
    for target, request_id in (("down", 1), ("controller", 1), ("up", 2)):
        assert not edge.handle(Undelivered(target=target, request_id=request_id, at_s=1.0))
    assert edge.node.counters == {"requests": 2, "undelivered_down": 1, "undelivered_up": 1}
    edge.handle(Tick(at_s=1.0, condition=Condition()))
    assert not edge.node.condition.faults

    out = edge.handle(ConnectionChanged(source="up", change="closed", at_s=1.0))
    assert list_failures(out) == [(1, "peer_lost")]
    assert not edge.node.peers.up.list_transfers()
    edge.handle(Tick(at_s=1.0, condition=Condition()))
    assert "the cloud" in edge.node.condition.faults["link"]
    assert len(edge.status(0, 1.0).telemetry) == 1


def test_a_node_reports_its_readings_and_logs_its_overload() -> None:
    edge = make_node(max_waiting=1)
    for request_id in range(3):
        edge.handle(work(request_id, 1.0, (0, 3), 0))
    edge.handle(replace(computed(0, 1.0, 1.031, [LOGITS]), overran=True))
    edge.handle(computed(1, 1.031, 1.062, [LOGITS]))
    *_, note = edge.handle(Tick(at_s=1.1, memory_bytes=7, is_sick=True))
    assert note.text == "overload: requests are refused"

    edge.handle(Tick(at_s=1.1, providers={"tiny/fp32": ("cuda",)}))
    edge.node.throttle_bytes_per_s = 1000
    status = edge.status(0, 1.1)
    own = status.telemetry[0]
    assert (own.memory_bytes, own.is_sick, own.num_overruns) == (7, True, 1)
    assert (status.providers, status.emulated) == ({"tiny/fp32": ("cuda",)}, True)
    for emulation in ({"slowdown": 2.0}, {"has_emulated_link": True}):
        assert make_node(**emulation).status(0, 1.0).emulated


def test_an_edge_passes_on_all_properties_of_a_request() -> None:
    edge = make_node()
    event = work(7, 1.0, (0, 0), 0, tenant="a", fresh=True, grace_s=2.0, deadline_s=3.0)
    message = replace(
        event.message, is_late=True, keeps_place=True, omitted=(1,), wants_objects=True
    )
    (passed_on,) = sent(edge.handle(replace(event, message=message, member="pi")), "up")
    assert passed_on == replace(message, member="pi", version=tiny_manifest().version)


def test_an_endless_budget_is_cut_to_a_finite_one() -> None:
    (passed_on,) = sent(make_node().handle(work(7, 1.0, (0, 0), 0, budget_s=1e300)), "up")
    assert (passed_on.budget_s, passed_on.grace_s) == (1e9, 0.0)


def test_a_span_separates_queueing_computing_and_coding() -> None:
    edge = make_node()
    edge.handle(work(1, 1.0, (0, 3), 0))
    done = replace(computed(1, 1.125, 1.5, [LOGITS]), codec_s=0.125, batch=2)
    (result,) = sent(edge.handle(done), "down")
    assert result.spans == (
        Span(queue_s=0.125, compute_s=0.25, codec_s=0.125, dwell_s=0.5, batch=2),
    )


@pytest.mark.parametrize(
    ("event", "status", "counter"),
    [
        (work(1, 1.0, (0, 3), 0, version="old"), "peer_lost", "other_version"),
        (work(1, 1.0, (0, 2), 0, decision=decision((2, 2), 0)), "bad_input", "bad_input"),
        (work(1, 1.0, (3, 3), 3), "bad_input", "bad_input"),
        (
            replace(work(1, 1.0, (0, 3), 0), payload=pack([image()], "fp16")),
            "bad_input",
            "bad_input",
        ),
    ],
)
def test_work_that_does_not_fit_is_refused_and_counted(
    event: Received, status: str, counter: str
) -> None:
    edge = make_node()
    assert list_failures(edge.handle(event)) == [(1, status)]
    assert edge.node.counters == {counter: 1}


@pytest.mark.parametrize(("controller", "status"), [("", "bad_input"), ("tcp://c:1", "peer_lost")])
def test_an_unknown_model_may_come_with_the_next_release(controller: str, status: str) -> None:
    models = HostedModels([replace(tiny_manifest(), model="other")])
    edge = server_of(make_spec("edge"), models, None, Downstream(), controller=controller)
    assert list_failures(edge.handle(work(1, 1.0, (0, 3), 0, version="new"))) == [(1, status)]


def test_a_timeout_says_where_the_request_was_and_spares_a_new_one_with_an_old_id() -> None:
    edge = make_node()
    for request_id, cuts in enumerate([(0, 0), (0, 3), (0, 3), (0, 0)]):
        edge.handle(work(request_id, 1.0, cuts, 0, budget_s=0.2))
    edge.handle(received(Cancel(request_id=3), at_s=1.0))
    edge.handle(work(3, 1.0, (0, 0), 0))
    places = ["waiting for the cloud", "running on the edge", "queued on the edge"]
    texts = [each.message for each in sent(edge.handle(tick(1.2)), "down")]
    assert texts == [f"timed out while {place}" for place in places]
    assert (edge.node.counters["cancelled"], edge.node.counters["failed_deadline"]) == (1, 3)


@pytest.mark.parametrize(
    ("at_s", "admission", "is_sent"), [(1.07, 1, 1), (1.09, 1, 0), (1.09, 0, 1)]
)
def test_work_that_the_cloud_cannot_finish_on_time_is_not_sent(
    at_s: float, *, admission: bool, is_sent: bool
) -> None:
    edge = make_node(tenancy=TenancyConfig(admission=admission))
    report_servers(edge, NodeTelemetry(tier="cloud", slowdown=1.0))
    edge.handle(work(1, 1.0, (0, 1), 0, budget_s=0.1))
    assert len(list_work(edge.handle(computed(1, 1.0, at_s, [features()])))) == is_sent


def test_a_failure_that_claims_success_is_an_error() -> None:
    edge = make_node()
    edge.handle(work(1, 1.0, (0, 0), 0))
    assert list_failures(edge.handle(failure_for(1, 1.1, "ok"))) == [(1, "internal")]


def test_others_are_told_the_load_of_a_request_at_full_capacity() -> None:
    """The job takes 186 ms alone, and 1.5 times that on two workers, whose batches gain 1.6."""
    edge = make_node(
        slowdown=3.0, cores=2, batching=BatchingConfig(max_batch=4, fixed_fraction=0.5)
    )
    report_speed(edge, replace(HALF_SPEED, speedup=1.5))
    edge.handle(received(Ping(sequence=1), at_s=1.0, peer=b"other"))
    edge.handle(work(1, 1.0, (0, 3), 0))
    (pong,) = sent(edge.handle(received(Ping(sequence=2), at_s=1.5, peer=b"other")), "down")
    assert pong.others_load == pytest.approx(0.186 * 1.5 / 3.2 / 0.5)


@pytest.mark.parametrize(
    ("budget_s", "is_late", "number", "pressure"),
    [(0.04, False, 2, 0.3), (0.04, False, 9, 1.0), (0.04, True, 2, 0.0), (0.02, False, 2, 0.0)],
)
def test_requests_that_would_wait_too_long_raise_the_pressure_for_a_while(
    budget_s: float, number: int, pressure: float, *, is_late: bool
) -> None:
    edge = make_node()
    edge.handle(work(99, 1.0, (0, 3), 0))
    for request_id in range(number):
        assert list_failures(
            edge.handle(work(request_id, 1.0, (0, 3), 0, budget_s=budget_s, is_late=is_late))
        )
    (report,) = edge.node.make_own_telemetry(21.0).capacities.values()
    assert report.pressure == pytest.approx(pressure / math.e)


@pytest.mark.parametrize(("tier", "backlog_s"), [("edge", 0.031), ("cloud", 0.124)])
def test_only_an_edges_receipt_has_the_wait_of_one_member(tier: Tier, backlog_s: float) -> None:
    node, cuts = make_node(tier, upstream=False), (0, 3 if tier == "edge" else 0)
    for request_id in range(4):
        node.handle(replace(work(request_id, 1.0, cuts, 0), member="busy"))
    (pong,) = sent(node.handle(replace(received(Ping(sequence=1), at_s=1.0), member="new")), "down")
    assert pong.receipt.backlog_s == pytest.approx(backlog_s)


@pytest.mark.parametrize(
    ("fields", "is_late", "refused"),
    [({}, False, 1), ({}, True, 9), ({"is_late": True}, True, 1), ({"tenant": "b"}, False, 9)],
)
def test_a_greedy_member_gives_up_memory_within_its_tenant(
    fields: dict[str, Any], refused: int, *, is_late: bool
) -> None:
    """Each tenant has room for two inputs."""
    tenancy = TenancyConfig(tenants=(TenantConfig(name="a"), TenantConfig(name="b")))
    edge = make_node(max_input_bytes=16, tenancy=tenancy)
    for request_id in range(2):
        edge.handle(replace(work(request_id, 1.0, (0, 0), 0, **fields), member="greedy"))
    if "tenant" in fields:
        edge.handle(replace(work(7, 1.0, (0, 0), 0), member="x"))
        edge.handle(replace(work(8, 1.0, (0, 0), 0), member="y"))
    out = edge.handle(work(9, 1.0, (0, 0), 0, is_late=is_late))
    assert (list_failures(out), edge.node.counters["refused_memory"]) == (
        [(refused, "overload")],
        1,
    )


def test_a_single_input_may_exceed_the_memory_limit() -> None:
    assert runs(make_node(max_input_bytes=1).handle(work(1, 1.0, (0, 3), 0)))
