"""Tests of the device's state machine."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import VariantInput
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.device.outcomes import EndedRequests, read_objects
from drlctl.runtime.core.events import FrontendFull, Instruction, Received, Send, Source, Stop
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.energy.model import RadioPower, RadioStates
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from drlctl.runtime.messages import (
    Cancel,
    Decided,
    Decision,
    Failure,
    Observation,
    Outcome,
    Refused,
    Result,
    Span,
    StartEpisode,
    Submit,
    TensorSpec,
    Work,
)
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.runtime.transport.frames import from_frames
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    features,
    image,
    make_device,
    make_spec,
    received,
    runs,
    sent,
    start_episode,
    submit,
    tick,
    tiny_manifest,
    work,
)
from tests.support.core.messages import VIEW
from tests.support.core.parts import HOSTED, failure_for, list_work, result_for
from tests.support.policies.lossy import INT8, OWN


def outcome_of(instructions: list[Instruction]) -> Outcome:
    (outcome,) = [message for message in sent(instructions, "down") if isinstance(message, Outcome)]
    return outcome


def on_device(observation: Observation) -> Decision:
    return decision((3, 3))


def decided(request_id: int, chosen: Decision, at_s: float) -> object:
    return received(Decided(request_id=request_id, decision=chosen), at_s=at_s)


def test_a_given_decision_is_carried_out_on_the_device() -> None:
    """A device-only decision of the client returns the most probable class and its probability."""
    device = make_device()
    (run,) = runs(device.handle(submit(1, 1.0, decision((3, 3)))))
    assert (run.start, run.stop, run.exit) == (0, 3, 1)
    outcome = outcome_of(device.handle(computed(1, 1.0, 1.2, [LOGITS])))
    assert (outcome.status, outcome.prediction, outcome.decided_by) == ("ok", 1, "client")
    assert outcome.confidence == pytest.approx(np.exp(2) / np.exp([0, 2, 1]).sum())
    assert outcome.latency_s == pytest.approx(0.2)
    assert outcome.link_bytes == (0, 0)
    assert outcome.leakage == 0.0


@pytest.mark.parametrize(
    ("label", "correct"), [("b", True), ("a", False), ("unknown", False), ("", None)]
)
def test_a_response_is_compared_with_the_label_of_its_request(
    label: str, *, correct: bool | None
) -> None:
    """Labels are names, so they hold for versions that number their classes differently."""
    device = make_device()
    event = submit(1, 1.0, decision((3, 3)))
    device.handle(
        msgspec.structs.replace(
            event,
            message=Submit(
                request_id=1, model="tiny", deadline_s=1.0, decision=decision((3, 3)), label=label
            ),
        )
    )
    assert outcome_of(device.handle(computed(1, 1.0, 1.2, [LOGITS]))).correct is correct


def test_energy_is_compute_above_idle_plus_radio() -> None:
    """Energy is (busy - idle power) * compute time, plus the radio's energy for the bytes and the
    sending time.
    """
    device = make_device()
    device.handle(submit(1, 1.0, decision((1, 3))))
    (work,) = [
        item
        for item in device.handle(computed(1, 1.0, 1.1, [features()]))
        if getattr(item, "target", "") == "up"
    ]
    size = sum(len(frame) for frame in work.frames)
    result = Result(request_id=1, exit=1, spans=(Span(dwell_s=0.05),))
    outcome = outcome_of(device.handle(received(result, [LOGITS], at_s=1.3, source="up")))
    assert outcome.energy_joules == pytest.approx(2 * 0.1 + 1e-6 * size + size / 1e6)


def test_energy_counts_up_to_the_deadline() -> None:
    """Computing counts as energy up to the deadline only."""
    device = make_device()
    device.handle(submit(1, 1.0, decision((1, 3)), deadline_s=0.3))
    outcome = outcome_of(device.handle(tick(1.3)))
    assert outcome.status == "deadline"
    assert outcome.energy_joules == pytest.approx(2 * 0.3)
    assert outcome.breakdown.compute_s[0] == pytest.approx(0.3)


def test_outcomes_share_the_radios_energy() -> None:
    """A transmission during another one's tail pays only for the longer tail."""
    states = RadioStates(
        promotion_s=0.5,
        promotion_watts=4.0,
        tail_s=3.0,
        tail_watts=1.0,
        receive_slope_watts_per_byte_per_s=1e-3,
    )
    device = make_device(
        radio_power=RadioPower(slope_watts_per_byte_per_s=0.0, base_watts=0.0, states=states)
    )
    joules = []
    for request_id, at_s in ((1, 1.0), (2, 2.6)):
        device.handle(submit(request_id, at_s, decision((0, 3)), deadline_s=5.0))
        result = received(
            Result(request_id=request_id, exit=1, spans=(Span(),)),
            [LOGITS],
            at_s=at_s + 0.8,
            source="up",
        )
        joules.append(outcome_of(device.handle(result)).energy_joules)

    # sent at 1.5 after the promotion, answered at 1.8; sent at 2.6, answered at 3.4; answers have
    # 100 bytes
    assert joules == pytest.approx([2.0 + 3.0 + 0.3 + 0.1, 0.8 + 0.8 + 0.1], abs=1e-2)


def test_the_episodes_client_is_asked_and_obeyed() -> None:
    """Without a decision in the request, the device asks the episode's client and executes its
    decision.
    """
    device = make_device(asks=True)
    (observed,) = sent(device.handle(submit(1, 1.0)), "down")
    assert isinstance(observed, Observation)
    assert observed.nodes[1].backlog_s == 0.25
    assert observed.nodes[1].age_s == pytest.approx(0.4)
    (work,) = sent(device.handle(decided(1, decision((0, 3)), 1.01)), "up")
    assert isinstance(work, Work)
    assert work.stage == 0


def test_no_response_within_the_budget_means_fallback() -> None:
    """If the episode's client does not answer within the budget, the fallback decides, and the late
    decision is ignored.
    """
    device = make_device(asks=True, fallback=on_device)
    device.handle(submit(1, 1.0))
    assert device.next_tick_at_s <= 1.02
    assert len(runs(device.handle(tick(1.021)))) == 1
    assert device.node.counters["fallbacks"] == 1
    assert sent(device.handle(decided(1, decision((0, 3)), 1.03)), "up") == []
    assert device.node.counters["late_decisions"] == 1
    assert outcome_of(device.handle(computed(1, 1.021, 1.1, [LOGITS]))).decided_by == "fallback"


def test_an_invalid_decision_from_the_episodes_client_means_fallback() -> None:
    """If the episode's client's decision is invalid, the fallback decides."""
    device = make_device(asks=True, fallback=on_device)
    device.handle(submit(1, 1.0))
    assert len(runs(device.handle(decided(1, decision((0, 9)), 1.001)))) == 1
    assert device.node.counters["bad_decisions"] == 1


def test_an_invalid_fallback_stays_on_the_device() -> None:
    """If the fallback's decision is invalid, the request runs on the device."""
    device = make_device(
        fallback=lambda observation: Decision(model="another", variant="fp32", cuts=(0, 0), exit=0)
    )
    (run,) = runs(device.handle(submit(1, 1.0)))
    assert (run.model, run.start, run.stop) == ("tiny", 0, 3)
    assert device.node.counters["bad_decisions"] == 1
    assert outcome_of(device.handle(computed(1, 1.0, 1.1, [LOGITS]))).decided_by == "fallback"


def test_the_deadline_is_kept() -> None:
    """At the deadline the client gets a failure, and a later result is ignored."""
    device = make_device()
    device.handle(submit(1, 1.0, decision((0, 3)), deadline_s=0.3))
    assert device.next_tick_at_s <= 1.3
    outcome = outcome_of(device.handle(tick(1.3)))
    assert (outcome.status, outcome.latency_s) == ("deadline", pytest.approx(0.3))
    late = device.handle(
        received(Result(request_id=1, exit=1, spans=()), [LOGITS], at_s=1.4, source="up")
    )
    assert sent(late, "down") == []


def test_a_failure_upstream_reaches_the_client() -> None:
    """Status and message of a failure on another node reach the client."""
    device = make_device()
    device.handle(submit(1, 1.0, decision((0, 3))))
    failure = Failure(request_id=1, status="overload", message="the edge's queue is full")
    outcome = outcome_of(device.handle(received(failure, at_s=1.1, source="up")))
    assert (outcome.status, outcome.message) == ("overload", "the edge's queue is full")


@pytest.mark.parametrize("source", ["down", "up"])
def test_only_the_episodes_client_can_decide(source: Source) -> None:
    """Decisions and refusals from other peers are ignored."""
    device = make_device(asks=True)
    device.handle(submit(1, 1.0))
    for message in (
        Decided(request_id=1, decision=decision((3, 3))),
        Refused(request_id=1, message="no"),
    ):
        assert device.handle(received(message, at_s=1.001, source=source, peer=b"other")) == []
    assert device.node.counters["unexpected"] == 2
    assert len(sent(device.handle(decided(1, decision((0, 3)), 1.002)), "up")) == 1


def test_work_is_no_request_of_a_device() -> None:
    """A device refuses work from other nodes, and continues to serve."""
    device = make_device()
    (failure,) = sent(device.handle(work(5, 1.0, (3, 3), 0)), "down")
    assert isinstance(failure, Failure)
    assert (failure.request_id, failure.status) == (5, "bad_input")
    assert len(runs(device.handle(submit(5, 1.1, decision((3, 3)))))) == 1


def test_an_episode_ends_the_requests_of_the_last_one() -> None:
    """A new episode ends all unfinished requests with one failed outcome each."""
    device = make_device()
    for number, cuts in enumerate([(3, 3), (3, 3), (0, 3)]):
        device.handle(submit(number, 1.0, decision(cuts)))

    out = device.handle(start_episode(2, 1.1))
    outcomes = [message for message in sent(out, "down") if isinstance(message, Outcome)]
    assert [outcome.request_id for outcome in outcomes] == [0, 1, 2]
    assert {(outcome.status, outcome.message) for outcome in outcomes} == {
        ("peer_lost", "dropped: a new episode begins")
    }
    for outcome in outcomes:
        assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s) == pytest.approx(0.1)

    assert (
        sent(device.handle(computed(0, 1.0, 1.2, [LOGITS])) + device.handle(tick(9.0)), "down")
        == []
    )


def test_an_episode_begins_with_payloads_of_unknown_size() -> None:
    """A new episode forgets the measured sizes of compressed payloads, so that episodes are
    reproducible.
    """
    device, coded = make_device(), msgspec.structs.replace(decision((1, 3)), codec="topk10")

    def committed_bytes(request_id: int, at_s: float) -> float:
        device.handle(submit(request_id, at_s, coded))
        return device.requests[request_id].first.estimate.uplink_bytes

    first = committed_bytes(1, 1.0)
    device.handle(computed(1, 1.0, 1.1, [features()]))
    device.handle(
        received(Result(request_id=1, exit=1, spans=(Span(),)), [LOGITS], at_s=1.2, source="up")
    )
    assert committed_bytes(2, 1.3) != first
    device.handle(computed(2, 1.3, 1.4, [features()]))
    device.handle(start_episode(2, 1.5))
    assert committed_bytes(3, 1.6) == first


def test_a_repeated_id_has_its_own_decision_budget() -> None:
    """A request with a repeated id has its own decision budget."""
    device = make_device(asks=True, fallback=on_device)
    device.handle(submit(1, 1.0))
    device.handle(decided(1, decision((3, 3)), 1.002))
    device.handle(computed(1, 1.002, 1.005, [LOGITS]))
    device.handle(submit(1, 1.01))
    assert runs(device.handle(tick(1.02))) == []
    assert len(runs(device.handle(tick(1.03)))) == 1
    assert device.node.counters["decision_timeouts"] == 1


def test_too_many_in_flight_is_overload_at_once() -> None:
    """Above the limit of requests in flight, a request fails with `overload`."""
    device = make_device(max_in_flight=1)
    device.handle(submit(1, 1.0, decision((3, 3))))
    assert outcome_of(device.handle(submit(2, 1.0, decision((3, 3))))).status == "overload"
    assert device.node.counters["refused_queue_full"] == 1


@pytest.mark.parametrize(
    ("message", "tensors", "words"),
    [
        (Submit(request_id=1, model="other", deadline_s=1.0), [image()], "does not exist"),
        (
            Submit(request_id=1, model="tiny", deadline_s=1.0),
            [np.zeros((1, 1, 3, 3), np.uint8)],
            "carries uint8[1, 1, 2, 2]",
        ),
        (
            Submit(request_id=1, model="tiny", deadline_s=1.0),
            [np.zeros((1, 1, 2, 2), np.float32)],
            "got float32",
        ),
        (Submit(request_id=1, model="tiny", deadline_s=1.0), [], "got nothing"),
        (
            Submit(request_id=1, model="tiny", deadline_s=1.0, decision=decision((1, 7))),
            [image()],
            "go past exit",
        ),
        (
            Submit(request_id=1, model="tiny", deadline_s=1.0, decision=decision((0, 0), exit=5)),
            [image()],
            "does not exist",
        ),
    ],
)
def test_bad_input_is_one_clear_answer(
    message: Submit, tensors: list[np.ndarray], words: str
) -> None:
    """An invalid request fails with `bad_input` and the reason."""
    device = make_device()
    outcome = outcome_of(device.handle(received(message, tensors, at_s=1.0)))
    assert outcome.status == "bad_input"
    assert words in outcome.message
    assert len(runs(device.handle(submit(2, 1.0, decision((3, 3)))))) == 1


def test_long_model_names_are_truncated_in_errors() -> None:
    """An error message has only the first characters of a long model name."""
    outcome = outcome_of(
        make_device().handle(
            received(Submit(request_id=1, model="x" * 50_000, deadline_s=1.0), [image()], at_s=1.0)
        )
    )
    assert outcome.status == "bad_input"
    assert len(outcome.message) < 250


def test_a_non_finite_answer_is_a_failure() -> None:
    """Logits that are not finite fail the request."""
    device = make_device()
    device.handle(submit(1, 1.0, decision((3, 3))))
    bad = np.full((1, 3), np.nan, dtype=np.float32)
    assert outcome_of(device.handle(computed(1, 1.0, 1.1, [bad]))).status == "internal"


NAN = np.full((1, 3), np.nan, np.float32)


@pytest.mark.parametrize("varying", [False, True])
@pytest.mark.parametrize(
    ("outputs", "exit", "is_passed_on"),
    [
        ([NAN], 1, True),
        ([NAN], 2, False),
        ([NAN[:, :2]], 1, False),
        ([NAN.T], 1, False),
        ([LOGITS.astype(np.int32)], 1, False),
    ],
)
def test_only_outputs_of_the_right_type_pass_as_not_finite(
    outputs: list[np.ndarray], exit: int, *, is_passed_on: bool, varying: bool
) -> None:
    """A user's network may turn the client's floats into NaN.

    Any other output is the fault of a node, and no client gets it.
    """
    tiny = tiny_manifest()
    manifest = msgspec.structs.replace(
        tiny,
        variants={"fp32": msgspec.structs.replace(tiny.variants["fp32"], varying=varying)},
        own_inputs=(TensorType(name="x", dtype="float32", shape=(1, 2)),),
        own_outputs=(TensorType(name="y", dtype="float32", shape=(None, 3)),),
    )
    device = make_device(manifest=manifest)
    message = Submit(
        request_id=1, model="tiny", deadline_s=1.0, decision=decision((0, 3)), with_output=True
    )
    device.handle(received(message, [np.ones((1, 2), np.float32)], at_s=1.0))
    (send,) = device.handle(
        received(Result(request_id=1, exit=exit, spans=(Span(),)), outputs, at_s=1.1, source="up")
    )
    assert (send.message.status, bool(send.payload.frames)) == (
        "bad_input" if is_passed_on else "internal",
        is_passed_on,
    )


@pytest.mark.parametrize("exit", [-1, 2])
def test_a_response_of_an_exit_that_is_not_there_is_a_failure(exit: int) -> None:
    """A result for an unknown exit fails the request."""
    device = make_device()
    device.handle(submit(1, 1.0, decision((1, 3))))
    device.handle(computed(1, 1.0, 1.1, [features()]))
    result = Result(request_id=1, exit=exit, spans=(Span(dwell_s=0.05),))
    assert (
        outcome_of(device.handle(received(result, [LOGITS], at_s=1.3, source="up"))).status
        == "internal"
    )


def test_a_model_without_classes_answers_without_a_prediction() -> None:
    """A generator's request succeeds without a prediction."""
    device = make_device(manifest=msgspec.structs.replace(tiny_manifest(), classes=()))
    device.handle(submit(1, 1.0, decision((3, 3))))
    outcome = outcome_of(device.handle(computed(1, 1.0, 1.1, [LOGITS])))
    assert (outcome.status, outcome.exit, outcome.prediction, outcome.confidence) == (
        "ok",
        1,
        None,
        None,
    )


@pytest.mark.parametrize("wanted", [False, True])
def test_the_output_follows_the_outcome_when_they_are_wanted(*, wanted: bool) -> None:
    """The output tensor is sent only to clients that ask for it."""
    device = make_device()
    message = Submit(
        request_id=1, model="tiny", deadline_s=1.0, decision=decision((3, 3)), with_output=wanted
    )
    device.handle(received(message, [image()], at_s=1.0))
    (response,) = device.handle(computed(1, 1.0, 1.1, [LOGITS]))
    assert isinstance(response, Send)
    _, tensors = from_frames(response.frames)
    assert [tensor.tolist() for tensor in tensors] == ([LOGITS.tolist()] if wanted else [])


def test_observation_counts_own_requests_and_bytes() -> None:
    """The observation has the number of own requests per tier, and the bytes that are not
    acknowledged.
    """
    device = make_device(asks=True, max_in_flight=9)
    device.handle(submit(1, 1.0, decision((1, 2))))
    device.handle(submit(2, 1.0, decision((3, 3))))
    (observation,) = sent(device.handle(submit(3, 1.1)), "down")
    assert isinstance(observation, Observation)
    assert [node.num_own for node in observation.nodes] == [2, 1, 1]
    assert observation.links[0].outstanding_bytes > 16
    assert observation.links[1].outstanding_bytes > 16
    assert observation.num_in_flight == 2


def test_arrival_rate_follows_its_definition() -> None:
    """The arrival rate is an exponential average: rate <- rate * exp(-gap / T) + 1 / T."""
    device = make_device(asks=True, max_in_flight=9)
    for request_id, at_s in enumerate((1.0, 1.5)):
        device.handle(submit(request_id, at_s))
    *_, observation = sent(device.handle(submit(7, 2.0)), "down")
    decay = np.exp(-0.5)
    assert isinstance(observation, Observation)
    assert observation.arrival_rate_per_s == pytest.approx((decay + 1) * decay + 1)


def test_without_an_edge_the_device_still_decides() -> None:
    """Without an edge, the fallback decides, and both tiers count as unreachable."""
    device = make_device(upstream=False, fallback=on_device)
    assert len(runs(device.handle(submit(1, 1.0)))) == 1


@given(steps=st.lists(st.floats(1e-4, 0.05), min_size=6, max_size=6), dwell=st.floats(0.0, 1.0))
def test_the_breakdown_tiles_the_latency(steps: list[float], dwell: float) -> None:
    """The parts of a three-tier request sum to its latency."""
    device: DeviceMachine = make_device(asks=True)
    at = [1.0]
    for step in steps:
        at.append(at[-1] + step)

    device.handle(submit(1, at[0], deadline_s=5.0))
    device.handle(decided(1, decision((1, 2)), min(at[1], at[0] + 0.019)))
    device.handle(computed(1, at[2], at[3], [features()]))
    waited = at[5] - at[3]
    edge_dwell = waited * dwell
    spans = (
        Span(
            queue_s=edge_dwell * 0.1,
            compute_s=edge_dwell * 0.2,
            dwell_s=edge_dwell,
            upstream_s=edge_dwell * 0.5,
        ),
        Span(queue_s=0.0, compute_s=edge_dwell * 0.3, dwell_s=edge_dwell * 0.4),
    )
    outcome = outcome_of(
        device.handle(
            received(Result(request_id=1, exit=1, spans=spans), [LOGITS], at_s=at[5], source="up")
        )
    )
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s, abs=1e-9)
    assert outcome.latency_s == pytest.approx(at[5] - at[0])


@pytest.mark.parametrize("ends_at", ["asking", "waiting", "computing", "upstream"])
def test_failed_requests_tile_too(ends_at: str) -> None:
    """The parts of a failed request sum to its latency."""
    device = make_device(asks=True, max_in_flight=9)
    device.decider.budget_s = 9.0
    if ends_at == "waiting":
        device.handle(submit(9, 1.0, decision((3, 3)), deadline_s=9.0))

    device.handle(submit(1, 1.0, deadline_s=0.3))
    if ends_at != "asking":
        device.handle(
            decided(1, decision((0, 3)) if ends_at == "upstream" else decision((3, 3)), 1.1)
        )

    outcome = outcome_of(device.handle(tick(1.31)))
    assert outcome.status == "deadline"
    assert outcome.breakdown.total_s() == pytest.approx(0.31)


# ---------------------------------------------------------------- what may leave


def private(
    request_id: int, at_s: float, given: Decision | None, max_similarity: float
) -> Received:
    """A request with a limit for what can be rebuilt from the data that leave the device."""
    event = submit(request_id, at_s, given)
    return msgspec.structs.replace(
        event, message=msgspec.structs.replace(event.message, max_similarity=max_similarity)
    )


def test_a_decision_that_shows_too_much_is_refused() -> None:
    """Devices refuse a client's decision beyond the request's limit, and replace a controller's by
    the fallback's.
    """
    manifest = tiny_manifest()
    fp32 = msgspec.structs.replace(
        manifest.variants["fp32"], reconstruction_ssim=(1.0, 0.9, 0.4, 0.2)
    )
    device = make_device(
        manifest=msgspec.structs.replace(manifest, variants=manifest.variants | {"fp32": fp32}),
        asks=True,
    )
    refused = outcome_of(device.handle(private(1, 1.0, decision((1, 3)), 0.5)))
    assert refused.status == "bad_input"
    assert "SSIM of 0.90; this request allows at most 0.50" in refused.message
    assert runs(device.handle(private(2, 1.0, decision((2, 3)), 0.5)))  # cut 2 is within the limit
    device.handle(computed(2, 1.0, 1.1, [features()]))
    device.handle(private(3, 1.2, None, 0.5))
    (run,) = runs(device.handle(decided(3, decision((0, 3)), 1.21)))
    assert run.stop == 3
    assert device.node.counters["bad_decisions"] == 1


def test_what_was_not_measured_may_not_leave() -> None:
    """Without measurements, a request with a limit stays on the device."""
    device = make_device()
    assert outcome_of(device.handle(private(1, 1.0, decision((2, 3)), 0.99))).status == "bad_input"
    assert runs(device.handle(private(2, 1.0, decision((3, 3)), 0.0)))


def test_the_limit_of_the_device_holds_for_client_controller_and_fallback() -> None:
    """The client's decision is refused.

    The others are replaced, so that the request is answered.
    """
    device = make_device(
        limits=RequestLimits(max_similarity=0.0), asks=True, fallback=lambda _: decision((0, 3))
    )
    assert outcome_of(device.handle(submit(1, 1.0, decision((0, 3))))).status == "bad_input"
    (observation,) = sent(device.handle(submit(2, 1.0)), "down")
    assert observation.max_similarity == 0.0
    (run,) = runs(device.handle(decided(2, decision((1, 3)), 1.01)))
    assert run.stop == 3
    outcome = outcome_of(device.handle(computed(2, 1.01, 1.1, [LOGITS])))
    assert (outcome.status, outcome.link_bytes) == ("ok", (0, 0))
    assert device.node.counters["over_max_similarity"] == 3


def test_a_rate_limit_counts_requests_that_are_only_passed_on() -> None:
    """Offloading is no way around it."""
    tenancy = TenancyConfig(
        tenants=(TenantConfig(name="slow", rate_requests_per_s=0.1, burst_requests=1.0),)
    )
    device = make_device(spec=msgspec.structs.replace(make_spec("device"), tenancy=tenancy))
    assert any(
        isinstance(message, Work)
        for message in sent(device.handle(submit(1, 1.0, decision((0, 3)))), "up")
    )
    assert outcome_of(device.handle(submit(2, 1.0, decision((0, 3))))).status == "overload"
    assert device.node.counters["refused_rate"] == 1


def test_a_client_decides_its_own_requests_and_no_others() -> None:
    """It is asked on its own connection, within the budget. So is another client that decides."""
    device = make_device(asks=True, fallback=on_device)
    device.handle(
        received(StartEpisode(seed=1, starts_in_s=0.0, decides=True), at_s=1.0, peer=b"guest")
    )
    (others,) = sent(device.handle(submit(1, 1.0)), "down")
    (own,), held = (
        sent(device.handle(msgspec.structs.replace(submit(one, 1.0), peer=b"guest")), "down")
        for one in (1, 2)
    )
    assert not held, "a client has one open question at a time"
    for observed, peer, num_sent in (
        (others, b"guest", 0),
        (own, b"client", 0),
        (own, b"guest", 1),
    ):
        response = Decided(request_id=observed.request_id, decision=decision((0, 3)))
        assert len(sent(device.handle(received(response, at_s=1.001, peer=peer)), "up")) == num_sent

    device.handle(tick(1.022))
    assert device.node.counters["decision_timeouts"] == 2


@pytest.mark.parametrize(
    ("shape", "variant"), [((1, 1, 4, 4), "small"), ((2, 1, 4, 4), "fp32"), ((1, 1, 2, 8), "fp32")]
)
def test_a_tensor_that_a_variant_cannot_resize_is_computed_exactly(
    shape: tuple[int, ...], variant: str
) -> None:
    pixels = TensorSpec(shape=(1, 1, 4, 4), dtype="uint8")
    own = (TensorType(name="x", dtype="float32", shape=None),)
    full = tiny_manifest().variants["fp32"]
    full = replace(full, cuts=((pixels,), *full.cuts[1:]))
    variants = {"fp32": full, "small": replace(full, preprocessing=VariantInput(own, None, pixels))}
    small = replace(decision((3, 3)), variant="small")
    device = make_device(
        manifest=replace(tiny_manifest(), own_inputs=own, variants=variants),
        fallback=lambda _: small,
    )
    (run,) = runs(
        device.handle(
            received(
                Submit(request_id=1, model="tiny", deadline_s=1.0),
                [np.zeros(shape, np.float32)],
                at_s=1.0,
            )
        )
    )
    assert run.variant == variant


@pytest.mark.parametrize(
    ("event", "words"),
    [
        (submit(1, 1.0, wants_objects=True), "needs a detector"),
        (submit(1, 1.0, omitted=(0,)), "may omit only"),
        (submit(1, 1.0, INT8, exact=True), "demands an exact response"),
        (replace(submit(1, 1.0), payload=pack([image()], "fp16")), "expects raw inputs"),
    ],
)
def test_options_that_do_not_fit_are_refused(event: Received, words: str) -> None:
    device = make_device(manifest=OWN)
    assert words in outcome_of(device.handle(event)).message
    assert device.node.counters["failed_bad_input"] == 1


def test_a_repeated_request_is_ignored_and_a_stopping_device_takes_no_new_one() -> None:
    device = make_device()
    assert [len(device.handle(submit(1, 1.0, decision((3, 3))))) for _ in range(2)] == [1, 0]
    device.handle(Stop(at_s=1.0))
    assert outcome_of(device.handle(submit(2, 1.0))).status == "peer_lost"
    device.handle(received(Cancel(request_id=1), at_s=1.0))
    counters = device.node.counters
    assert (counters["duplicates"], counters["cancelled"], device.num_arrivals) == (1, 1, 2)


def test_the_observation_has_the_times_of_a_request_that_has_waited() -> None:
    device = make_device(asks=True)
    device.handle(received(StartEpisode(seed=1, starts_in_s=0.25, decides=True), at_s=0.75))
    device.handle(submit(1, 1.0))
    device.handle(submit(2, 1.005, waited_s=0.25, fresh=True))
    (seen,) = sent(device.handle(decided(1, decision((3, 3)), 1.015)), "down")
    assert (seen.at_s, seen.waited_s, seen.deadline_s) == pytest.approx((0.015, 0.26, 0.74))
    assert (seen.trends.num_requests, seen.trends.gap_s) == pytest.approx((2, 0.0051))
    assert list_work(device.handle(decided(2, decision((0, 3)), 1.02)))[0].fresh


def test_each_part_of_the_latency_by_hand() -> None:
    device = make_device(asks=True)
    device.handle(submit(1, 1.0, deadline_s=9.0, waited_s=0.5))
    device.handle(decided(1, decision((1, 2)), 1.01))
    device.handle(replace(computed(1, 1.03, 1.1, [features()]), codec_s=0.03, at_s=1.15))
    edge = Span(queue_s=0.1, compute_s=0.2, codec_s=0.3, reuse_s=0.4, upstream_s=0.9, dwell_s=2.5)
    outcome = outcome_of(device.handle(result_for(1, 4.0, edge, Span(compute_s=0.7, dwell_s=0.7))))
    parts = outcome.breakdown
    assert (parts.client_s, parts.decision_s, parts.postprocess_s) == pytest.approx((0.5, 0.01, 0))
    assert (*parts.queue_s, *parts.compute_s) == pytest.approx((0.02, 0.1, 0, 0.04, 0.2, 0.7))
    assert (*parts.codec_s, *parts.serialise_s) == pytest.approx((0.03, 0.3, 0, 0.05, 0.6, 0))
    assert (*parts.transfer_s, outcome.leakage) == pytest.approx((0.35, 0.2, 1.0))


def test_the_bytes_on_the_wan_are_those_that_the_edge_has_counted() -> None:
    device = make_device()
    device.handle(submit(1, 1.0, decision((0, 1))))
    edge = Span(sent_bytes=700, returned_bytes=90)
    outcome = outcome_of(device.handle(result_for(1, 1.5, edge, Span())))
    assert (outcome.link_bytes[1], outcome.down_bytes[1]) == (700, 90)


def test_the_totals_have_the_latencies_of_responses_and_a_limited_number_of_kinds() -> None:
    totals, plan = EndedRequests(), HOSTED.plan(decision((3, 3)))
    for number in (*range(302), 0):
        each = replace(plan, decision=replace(plan.decision, variant=str(number)))
        totals.add(each, "client", "ok" if number else "overload", 0.5)
    counts = {each.variant: each.num_requests for each in totals.decisions()}
    assert (len(counts), counts["0"], counts["other"]) == (301, 2, 2)
    latencies = totals.count_latencies()
    assert (max(latencies.numbers), latencies.total_s) == (301, 150.5)


@pytest.mark.parametrize(
    ("at_s", "peer", "ended"),
    [(1.6, b"client", [3, 2]), (1.4, b"client", [3]), (1.6, b"other", [])],
)
def test_a_full_frontend_ends_late_work_and_then_requests_that_have_waited_long(
    at_s: float, peer: bytes, ended: list[int]
) -> None:
    device = make_device(upstream=False, spec=replace(make_spec("device"), has_fixed_times=True))
    for event in (submit(1, 1.0), submit(2, 1.0), submit(3, 1.0, deadline_s=0, grace_s=9)):
        device.handle(event)
    out = [each for _ in range(3) for each in device.handle(FrontendFull(peer=peer, at_s=at_s))]
    assert [each.request_id for each in sent(out, "down")] == ended


@pytest.mark.parametrize(
    ("exit", "width", "is_valid"), [(0, 6, 1), (1, 6, 1), (2, 6, 0), (-1, 6, 0), (1, 5, 0)]
)
def test_objects_need_an_exit_of_the_model_and_six_columns(
    exit: int, width: int, is_valid: int
) -> None:
    objects = pack([np.zeros((2, width), np.float32)])
    assert (read_objects(tiny_manifest(), "fp32", exit, objects) is not None) == is_valid


def test_an_earlier_exit_is_a_loss_and_a_failure_is_neither_correct_nor_wrong() -> None:
    device = make_device()
    for request_id in (1, 2):
        device.handle(submit(request_id, 1.0, decision((0, 3)), label="b", deadline_s=1e300))
    early = received(Result(request_id=1, exit=0, spans=()), [LOGITS], at_s=1.1, source="up")
    assert outcome_of(device.handle(early)).losses
    assert device.requests[2].due_at_s == device.requests[2].expires_at_s == 1 + 1e9
    assert outcome_of(device.handle(failure_for(2, 1.1, "internal"))).correct is None


def test_a_training_job_gets_the_tau_of_a_decision_and_keeps_the_device_awake() -> None:
    device = make_device(
        fallback=lambda seen: replace(decision((0, 3)), tau=seen.request_id or None)
    )
    job = device.observer.job = Mock(view=lambda _: VIEW, set_tau=Mock(return_value=[]))
    for request_id in (0, 7):
        device.handle(submit(request_id, 1.0))
    job.set_tau.assert_called_once_with(7, 1.0)
    for at_s in (2.0, 99.0):
        device.handle(tick(at_s))
    assert device.node.peers.up.heartbeat.rest_s == 0
