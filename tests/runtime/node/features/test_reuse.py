"""Tests of result caches and frame filters in the nodes' state machines."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import Inspect, Inspected, Instruction, Run
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.messages import (
    Decided,
    Decision,
    Failure,
    Observation,
    Outcome,
    Result,
    Span,
    StartEpisode,
    StatusQuery,
    StatusReport,
    TensorSpec,
    Work,
)
from drlctl.runtime.node.build import Machine
from drlctl.runtime.node.workers.input_inspector import inspect_input
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.runtime.transport.frames import from_frames
from drlctl.site.site_config import read_limits
from tests.support.core.machines import (
    LOGITS,
    decision,
    features,
    make_spec,
    received,
    runs,
    sent,
    server_of,
    tick,
    tiny_manifest,
)
from tests.support.core.reuse import (
    LOOK_S,
    caching_device,
    caching_node,
    compute_on_device,
    image,
    looked,
    outcome_of,
    result_of,
    settle,
    submit_image,
    work_of,
    worked,
)

EDGE_ALL, EDGE_CUT = decision((0, 3)), decision((1, 3))
OTHER_LOGITS = np.array([[3.0, 0.0, 1.0]], dtype=np.float32)


def two_variants() -> Manifest:
    """The small model in two variants, the second less accurate, both with thresholds."""
    bare = tiny_manifest()
    info = msgspec.structs.replace(
        bare.variants["fp32"], exit_thresholds=(0.5,), exit_shares=(0.5, 0.5)
    )
    accuracies = {"fp32": (0.8, 0.9), "int8": (0.7, 0.85)}
    variants = {
        name: msgspec.structs.replace(info, accuracy={"validation": values})
        for name, values in accuracies.items()
    }
    return msgspec.structs.replace(bare, variants=variants)


def test_each_model_s_inputs_are_sketched_as_its_own() -> None:
    """Two models with different input shapes have their own sketches."""
    tiny = tiny_manifest()
    wide = TensorSpec(shape=(1, 1, 4, 4), dtype="uint8")
    cuts = ((wide,), *tiny.variants["fp32"].cuts[1:])
    other = msgspec.structs.replace(
        tiny,
        model="other",
        variants={"fp32": msgspec.structs.replace(tiny.variants["fp32"], cuts=cuts)},
    )
    edge = server_of(
        make_spec("edge"),
        HostedModels([tiny, other]),
        None,
        Downstream(),
        cache=CacheConfig(max_distance=8),
    )
    for number, manifest in enumerate((tiny, other)):
        values = np.arange(np.prod(manifest.input.shape), dtype=np.uint8).reshape(
            manifest.input.shape
        )
        (inspection,) = edge.handle(
            work_of(number, 1.0, msgspec.structs.replace(EDGE_ALL, model=manifest.model), 0, values)
        )
        assert inspect_input(inspection).fingerprint.sketch is not None


def a_run(request_id: int) -> Run:
    """A job for the whole model."""
    return Run(
        request_id=request_id,
        model="tiny",
        variant="fp32",
        start=0,
        stop=3,
        exit=1,
        payload=pack([]),
        codec="identity",
        slowdown=1,
    )


def compute_on_edge(
    node: Machine,
    request_id: int,
    at_s: float,
    given: Decision,
    *,
    stage: int,
    tensor: np.ndarray,
    **more: str,
) -> Result:
    (run,) = runs(settle(node, work_of(request_id, at_s, given, stage, tensor, **more)))  # type: ignore[arg-type]
    return result_of(node.handle(worked(run, at_s + LOOK_S)))


def counters(node: Machine, at_s: float) -> dict[str, int]:
    # Expired requests come before it.
    *_, status = sent(node.handle(received(StatusQuery(request_id=99), at_s=at_s)), "down")
    assert isinstance(status, StatusReport)
    return status.counters


# ---------------------------------------------------------------- hits


def test_the_same_image_again_is_answered_by_the_device_at_once() -> None:
    """A repeated image is answered from the device's cache, without compute and transfer."""
    device = caching_device()
    first = compute_on_device(device, 1, 1.0, image())
    out = settle(device, submit_image(2, 2.0, image(), decision((3, 3))))
    second = outcome_of(out)
    assert (first.reused, first.reused_at) == ("no", None)
    assert (second.reused, second.reused_at) == ("cache-exact", "device")
    assert (second.prediction, second.confidence, second.exit) == (
        first.prediction,
        first.confidence,
        first.exit,
    )
    assert runs(out) == sent(out, "up") == []
    assert second.link_bytes == second.down_bytes == (0, 0)
    assert second.breakdown.reuse_s == pytest.approx((LOOK_S, 0.0, 0.0))
    assert second.breakdown.total_s() == pytest.approx(second.latency_s) == pytest.approx(LOOK_S)
    assert second.energy_joules == pytest.approx(2.0 * LOOK_S)
    assert (
        first.breakdown.total_s() == pytest.approx(first.latency_s) == pytest.approx(0.1 + LOOK_S)
    )
    assert first.energy_joules == pytest.approx(2.0 * (0.1 + LOOK_S))


@pytest.mark.parametrize(("given_", "stage"), [(EDGE_ALL, 0), (EDGE_CUT, 1)])
def test_the_same_work_again_is_answered_by_the_edge_at_once(given_: Decision, stage: int) -> None:
    """Repeated work is answered from the edge's cache, for raw inputs and for activations."""
    edge, tensor = caching_node(), image() if stage == 0 else features()
    compute_on_edge(edge, 1, 1.0, given_, stage=stage, tensor=tensor)
    out = settle(edge, work_of(2, 2.0, given_, stage, tensor))
    result = result_of(out)
    assert [type(message) for message in sent(out, "down")] == [Result]
    assert (result.reused, result.reused_at, result.exit) == ("cache-exact", "edge", 1)
    assert runs(out) == sent(out, "up") == []
    (span,) = result.spans
    assert (span.reuse_s, span.dwell_s, span.queue_s, span.compute_s) == pytest.approx(
        (LOOK_S, LOOK_S, 0.0, 0.0)
    )
    ((logits,),) = [
        from_frames(item.frames)[1] for item in out if getattr(item, "target", "") == "down"
    ]  # type: ignore[union-attr]
    np.testing.assert_array_equal(logits, LOGITS)


def test_the_edge_remembers_what_the_cloud_computed() -> None:
    """The edge also caches results of the cloud."""
    edge = caching_node()
    assert len(sent(settle(edge, work_of(1, 1.0, decision((0, 0)), 0, image())), "up")) == 1
    edge.handle(
        received(Result(request_id=1, exit=1, spans=(Span(),)), [LOGITS], at_s=1.2, source="up")
    )
    out = settle(edge, work_of(2, 2.0, decision((0, 0)), 0, image()))
    assert sent(out, "up") == []
    assert result_of(out).reused == "cache-exact"


def test_a_hit_on_the_edge_is_not_stored_on_the_device() -> None:
    """A response from the edge's cache is marked in the outcome, and not stored on the device."""
    device = caching_device()
    for request_id in (1, 2):
        assert (
            len(
                sent(
                    settle(device, submit_image(request_id, request_id, image(), decision((0, 3)))),
                    "up",
                )
            )
            == 1
        )
        spans = (Span(dwell_s=0.01, reuse_s=0.004),)
        result = Result(
            request_id=request_id, exit=1, spans=spans, reused="cache-similar", reused_at="edge"
        )
        outcome = outcome_of(
            device.handle(received(result, [LOGITS], at_s=request_id + 0.1, source="up"))
        )
        assert (outcome.reused, outcome.reused_at) == ("cache-similar", "edge")
        assert outcome.breakdown.reuse_s == pytest.approx((LOOK_S, 0.004, 0.0))
        assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)
        assert outcome.link_bytes[0] > 0


def test_the_cache_is_searched_after_the_decision() -> None:
    """The cache is searched after the decision, which is part of the key."""
    device = caching_device(asks=True)
    for request_id in (1, 2):
        (asked,) = sent(
            settle(device, submit_image(request_id, float(request_id), image())), "down"
        )
        assert isinstance(asked, Observation)
        assert asked.num_in_flight == 0
        out = device.handle(
            received(
                Decided(request_id=request_id, decision=decision((3, 3))), at_s=request_id + 0.01
            )
        )
        if request_id == 1:
            device.handle(worked(runs(out)[0], 1.02))

    outcome = outcome_of(out)
    assert (outcome.reused, outcome.decided_by) == ("cache-exact", "controller")
    assert outcome.breakdown.decision_s == pytest.approx(0.01 - LOOK_S)
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)


def test_an_early_decision_is_ignored() -> None:
    """A decision that arrives before the observation was sent is ignored."""
    device = caching_device(asks=True)
    (inspect,) = device.handle(submit_image(1, 1.0, image()))
    assert (
        device.handle(received(Decided(request_id=1, decision=decision((3, 3))), at_s=1.0001)) == []
    )
    assert isinstance(inspect, Inspect)
    assert len(sent(device.handle(looked(inspect, 1.001)), "down")) == 1


# ---------------------------------------------------------------- what is not shared


def test_every_difference_in_the_key_is_a_miss() -> None:
    """Another image, tenant, variant, exit or early exit is a miss."""
    device = caching_device(manifest=two_variants())
    asked = [
        (image(), decision((3, 3)), ""),
        (image(1), decision((3, 3)), ""),
        (image(), decision((3, 3)), "someone"),
        (image(), msgspec.structs.replace(decision((3, 3)), variant="int8"), ""),
        (image(), decision((2, 2), exit=0), ""),
        (image(), msgspec.structs.replace(decision((3, 3)), early_exit=True), ""),
    ]
    for at_s in (1.0, 3.0):
        for index, (tensor, chosen, tenant) in enumerate(asked):
            out = settle(
                device, submit_image(index, at_s + 0.2 * index, tensor, chosen, tenant=tenant)
            )
            for run in runs(out):
                device.handle(worked(run, at_s + 0.2 * index, exit=chosen.exit))
            assert len(runs(out)) == (at_s == 1.0)

    assert (counters(device, 9.0)["cache_misses"], counters(device, 9.0)["cache_hits_exact"]) == (
        6,
        6,
    )


def test_the_key_of_raw_inputs_ignores_cuts() -> None:
    """For raw inputs, the key does not depend on the cuts."""
    device = caching_device()
    settle(device, submit_image(1, 1.0, image(), decision((0, 3))))
    device.handle(
        received(Result(request_id=1, exit=1, spans=(Span(),)), [LOGITS], at_s=1.2, source="up")
    )
    assert (
        outcome_of(settle(device, submit_image(2, 2.0, image(), decision((3, 3))))).reused
        == "cache-exact"
    )


def test_tenants_travel_up() -> None:
    """Work for the edge has the client's tenant."""
    device = caching_device()
    (up,) = sent(
        settle(device, submit_image(1, 1.0, image(), decision((0, 3)), tenant="someone")), "up"
    )
    assert isinstance(up, Work)
    assert up.tenant == "someone"


def test_an_early_exits_answer_is_remembered_as_that_exits() -> None:
    """A cached response of an early exit has that exit and its logits."""
    device = caching_device(manifest=two_variants())
    early = msgspec.structs.replace(decision((3, 3)), early_exit=True)
    first = outcome_of(
        device.handle(
            worked(
                runs(settle(device, submit_image(1, 1.0, image(), early)))[0],
                1.0,
                OTHER_LOGITS,
                exit=0,
            )
        )
    )
    second = outcome_of(settle(device, submit_image(2, 2.0, image(), early)))
    assert (first.exit, first.prediction) == (second.exit, second.prediction) == (0, 0)
    assert second.reused == "cache-exact"


def test_a_fresh_request_is_computed_and_not_remembered() -> None:
    """A `fresh` request uses no cache on any node."""
    device = caching_device()
    compute_on_device(device, 1, 1.0, image())
    out = device.handle(submit_image(2, 2.0, image(), decision((0, 3)), fresh=True))
    (up,) = sent(out, "up")
    assert isinstance(up, Work)
    assert up.fresh
    edge = caching_node()
    for request_id in (1, 2):
        assert (
            len(
                runs(edge.handle(work_of(request_id, request_id, EDGE_ALL, 0, image(), fresh=True)))
            )
            == 1
        )
        edge.handle(worked(a_run(request_id), request_id))
    assert counters(edge, 9.0)["cache_stored"] == 0


# ---------------------------------------------------------------- similar inputs


@pytest.mark.parametrize(
    ("max_distance", "kind"), [(None, "no"), (0, "no"), (256, "cache-similar")]
)
def test_a_similar_image_is_served_within_the_bound_only(
    max_distance: int | None, kind: str
) -> None:
    """A similar image is a hit only within the distance bound."""
    device = caching_device(CacheConfig(max_distance=max_distance))
    compute_on_device(device, 1, 1.0, image(3))
    out = settle(device, submit_image(2, 2.0, image(200), decision((3, 3))))
    assert (outcome_of(out).reused if kind != "no" else len(runs(out))) == (
        kind if kind != "no" else 1
    )


def test_the_tensors_of_a_cut_are_served_by_equal_ones_only() -> None:
    """Activations are a hit only if they are equal."""
    edge = caching_node(CacheConfig(max_distance=256))
    rng = np.random.default_rng(0)
    tensor = rng.standard_normal((1, 4)).astype(np.float32)
    compute_on_edge(edge, 1, 1.0, EDGE_CUT, stage=1, tensor=tensor)
    assert len(runs(settle(edge, work_of(2, 2.0, EDGE_CUT, 1, tensor * np.float32(1.001))))) == 1


# ---------------------------------------------------------------- what is never stored


@pytest.mark.parametrize(
    "ending",
    [
        lambda run: msgspec.structs.replace(worked(run, 1.0), error="x"),
        lambda run: msgspec.structs.replace(worked(run, 1.0), error="x", status="bad_input"),
        lambda run: worked(run, 1.0, np.array([[np.nan, 0, 1]], dtype=np.float32)),
        lambda run: worked(run, 1.0, np.zeros((1, 2), dtype=np.float32)),
        lambda run: worked(run, 1.0, exit=0),
        lambda run: tick(2.5),
    ],
    ids=["internal", "bad-input", "not-finite", "too-few-classes", "another-exit", "deadline"],
)
def test_only_answers_are_stored(ending: object) -> None:
    """Failed requests and invalid responses are not stored."""
    edge = caching_node()
    (run,) = runs(settle(edge, work_of(1, 1.0, EDGE_ALL, 0, image())))
    edge.handle(ending(run))  # type: ignore[operator]
    assert counters(edge, 3.0)["cache_stored"] == 0


def test_results_from_clients_are_ignored() -> None:
    """A result from a client neither ends a request nor is stored."""
    edge = caching_node()
    settle(edge, work_of(1, 1.0, decision((0, 0)), 0, image()))
    assert (
        edge.handle(
            received(
                Result(request_id=1, exit=1, spans=()), [OTHER_LOGITS], at_s=1.1, peer=b"client"
            )
        )
        == []
    )
    assert counters(edge, 2.0)["cache_stored"] == 0


def test_a_failed_inspection_is_bad_input() -> None:
    """If an input cannot be inspected, the request fails with the reason."""
    edge = caching_node()
    (inspect,) = [
        item
        for item in edge.handle(work_of(1, 1.0, EDGE_ALL, 0, image()))
        if isinstance(item, Inspect)
    ]
    failed = Inspected(
        request_id=1,
        payload=inspect.payload,
        started_at_s=1.0,
        finished_at_s=1.1,
        at_s=1.1,
        error="no such frame",
    )
    (failure,) = sent(edge.handle(failed), "down")
    assert isinstance(failure, Failure)
    assert (failure.status, failure.message) == ("bad_input", "no such frame")
    assert counters(edge, 2.0)["cache_stored"] == 0


def test_a_known_answer_does_not_come_after_the_deadline() -> None:
    """If the inspection ends after the deadline, the request fails."""
    device = caching_device()
    compute_on_device(device, 1, 1.0, image())
    (inspect,) = device.handle(submit_image(2, 2.0, image(), decision((3, 3))))
    assert isinstance(inspect, Inspect)
    outcome = outcome_of(device.handle(looked(inspect, 3.5)))
    assert (outcome.status, outcome.reused) == ("deadline", "no")
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)


def test_a_late_inspection_is_ignored() -> None:
    """A late inspection is ignored, even if a new request has the same id."""
    edge = caching_node()
    (inspect,) = [
        item
        for item in edge.handle(work_of(1, 1.0, EDGE_ALL, 0, image()))
        if isinstance(item, Inspect)
    ]
    edge.handle(tick(2.5))
    assert edge.handle(looked(inspect, 2.6)) == []
    edge.handle(work_of(1, 3.0, EDGE_ALL, 0, image(9)))
    assert edge.handle(looked(inspect, 3.1)) == []
    assert counters(edge, 3.2)["late_inspections"] == 2


# ---------------------------------------------------------------- removal


def test_answers_age() -> None:
    """A cached response expires after its lifetime."""
    device = caching_device(CacheConfig(ttl_s=5.0))
    compute_on_device(device, 1, 1.0, image())
    assert (
        outcome_of(settle(device, submit_image(2, 5.0, image(), decision((3, 3))))).reused
        == "cache-exact"
    )
    assert len(runs(settle(device, submit_image(3, 7.0, image(), decision((3, 3)))))) == 1


def test_a_budget_of_nothing_keeps_nothing() -> None:
    """With a budget of 0, nothing is stored, and requests succeed."""
    device = caching_device(CacheConfig(max_bytes=0))
    for at_s in (1.0, 2.0):
        assert compute_on_device(device, 1, at_s, image()).status == "ok"
    assert counters(device, 3.0)["cache_refused"] == 2


@pytest.mark.parametrize("node", ["device", "edge"])
def test_an_episode_begins_with_nothing_remembered(node: str) -> None:
    """A new episode clears the cache, but not its counters."""
    start = received(StartEpisode(seed=1, starts_in_s=0.5), at_s=2.0)
    if node == "device":
        device = caching_device()
        compute_on_device(device, 1, 1.0, image())
        device.handle(start)
        assert len(runs(settle(device, submit_image(2, 3.0, image(), decision((3, 3)))))) == 1
        assert counters(device, 4.0)["cache_stored"] == 1
    else:
        edge = caching_node()
        compute_on_edge(edge, 1, 1.0, EDGE_ALL, stage=0, tensor=image())
        edge.handle(start)
        assert len(runs(settle(edge, work_of(2, 3.0, EDGE_ALL, 0, image())))) == 1


def test_without_a_cache_nothing_is_looked_at() -> None:
    """Without a cache and a filter, inputs are not inspected."""
    device, edge = caching_device(None), caching_node(None)
    for request_id in (1, 2):
        assert [
            type(item)
            for item in device.handle(
                submit_image(request_id, request_id, image(), decision((3, 3)), stream="door")
            )
        ] == [Run]
        device.handle(worked(a_run(request_id), request_id))

    assert len(runs(edge.handle(work_of(1, 1.0, EDGE_ALL, 0, image())))) == 1
    assert not any(name.startswith(("cache_", "filter_")) for name in counters(device, 4.0))


# ---------------------------------------------------------------- streams


FILTER = FilterConfig(threshold=4.0, max_age_s=10.0)


def test_an_unchanged_frame_is_answered_as_the_last_processed_one() -> None:
    """An unchanged frame gets the last response of its stream, without a decision, compute or
    transfer.
    """
    device = caching_device(None, filter=FILTER)
    first = compute_on_device(device, 1, 1.0, image(100), stream="door")
    out = settle(device, submit_image(2, 2.0, image(101), stream="door"))
    second = outcome_of(out)
    assert (second.status, second.reused, second.reused_at, second.decision) == (
        "ok",
        "filter-unchanged",
        "device",
        None,
    )
    assert (second.prediction, second.confidence, second.exit) == (
        first.prediction,
        first.confidence,
        first.exit,
    )
    assert second.breakdown.reuse_s[0] == pytest.approx(LOOK_S)
    assert second.breakdown.total_s() == pytest.approx(second.latency_s)
    assert runs(out) == sent(out, "up") == []
    assert compute_on_device(device, 3, 2.5, image(100), stream="garden").reused == "no"
    assert (
        compute_on_device(device, 4, 2.7, image(100), stream="door", tenant="someone").reused
        == "no"
    )
    assert compute_on_device(device, 5, 2.9, image(200), stream="door").reused == "no"


@pytest.mark.parametrize(
    ("ordered", "reused"),
    [
        ("topology.device.filter.threshold = 4", "filter-unchanged"),
        ("topology.device.cache.max_distance = 256", "cache-similar"),
        ("topology.device.filter.threshold = 3\ntopology.device.cache.max_distance = 255", "no"),
        ("", "no"),
    ],
)
def test_the_settings_of_an_older_release_are_not_laxer_than_the_last_order(
    ordered: str, reused: str
) -> None:
    device = caching_device(CacheConfig(max_distance=256), filter=FILTER)
    compute_on_device(device, 1, 1.0, image(100), stream="door")
    device.node.limits = read_limits(ordered)
    out = settle(device, submit_image(2, 2.0, image(101), decision((3, 3)), stream="door"))
    assert ("no" if runs(out) else outcome_of(out).reused) == reused


def test_a_frame_is_compared_with_processed_ones_only() -> None:
    """A failed frame is no reference for later ones."""
    device = caching_device(None, filter=FILTER)
    (run,) = runs(settle(device, submit_image(1, 1.0, image(100), decision((3, 3)), stream="door")))
    device.handle(msgspec.structs.replace(worked(run, 1.0), error="broken"))
    assert compute_on_device(device, 2, 2.0, image(100), stream="door").reused == "no"
    assert counters(device, 3.0)["filter_first"] == 2


def test_an_episode_begins_with_no_frame_known() -> None:
    """A new episode clears the filter's reference frames."""
    device = caching_device(None, filter=FILTER)
    compute_on_device(device, 1, 1.0, image(100), stream="door")
    device.handle(received(StartEpisode(seed=1, starts_in_s=0.5), at_s=2.0))
    assert (
        len(runs(settle(device, submit_image(2, 3.0, image(100), decision((3, 3)), stream="door"))))
        == 1
    )


def test_similar_hits_do_not_answer_unchanged_frames() -> None:
    """Cached responses for similar images are not reused for unchanged frames, so that errors do
    not accumulate.
    """
    device = caching_device(CacheConfig(max_distance=256), filter=FILTER)
    compute_on_device(device, 1, 1.0, image(3))
    assert (
        outcome_of(
            settle(device, submit_image(2, 2.0, image(200), decision((3, 3)), stream="door"))
        ).reused
        == "cache-similar"
    )
    assert counters(device, 2.5)["filter_first"] == 1
    settle(device, submit_image(3, 3.0, image(200), decision((3, 3)), stream="door"))
    assert counters(device, 3.5)["filter_first"] == 2


# ---------------------------------------------------------------- random sequences


@pytest.mark.slow
@settings(max_examples=60)
@given(
    st.lists(
        st.tuples(
            st.integers(0, 3),
            st.sampled_from(["", "a"]),
            st.sampled_from(["ok", "fail", "episode"]),
        ),
        max_size=25,
    )
)
def test_a_hit_is_always_the_response_that_was_computed_for_that_input(
    steps: list[tuple[int, str, str]],
) -> None:
    """After any requests, hits are exactly the inputs computed since the episode began."""
    device, known, at_s = caching_device(), set[tuple[int, str]](), 1.0
    for request_id, (level, tenant, ending) in enumerate(steps):
        at_s += 2.0
        if ending == "episode":
            device.handle(received(StartEpisode(seed=1, starts_in_s=0.5), at_s=at_s))
            known.clear()
            continue

        response = np.array([[level, 1.5, 0.5]], dtype=np.float32)
        out = settle(
            device, submit_image(request_id, at_s, image(level), decision((3, 3)), tenant=tenant)
        )
        assert (runs(out) == []) is ((level, tenant) in known)
        outcome = finish(device, out, at_s, response, fails=ending == "fail")
        if outcome.status == "ok":
            known.add((level, tenant))
            assert outcome.prediction == int(response.argmax())
        assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)


def finish(
    device: DeviceMachine, out: list[Instruction], at_s: float, response: np.ndarray, *, fails: bool
) -> Outcome:
    if not runs(out):
        return outcome_of(out)
    done = worked(runs(out)[0], at_s + LOOK_S, response)
    return outcome_of(
        device.handle(msgspec.structs.replace(done, error="broken") if fails else done)
    )


def test_a_demand_for_an_exact_response_bypasses_the_caches() -> None:
    device = caching_device()
    compute_on_device(device, 1, 1.0, image())
    event = submit_image(2, 2.0, image(), decision((3, 3)))
    exact = msgspec.structs.replace(event.message, exact=True)
    assert len(runs(settle(device, msgspec.structs.replace(event, message=exact)))) == 1
