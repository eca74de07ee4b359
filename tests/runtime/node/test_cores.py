"""Tests of nodes with several cores, and of the memory for requests that wait."""

from __future__ import annotations

import heapq
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

import drlctl
from drlctl.runtime.artifacts import manifest
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.core.events import Run
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.server import ServerMachine
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.inference import engine
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from drlctl.runtime.messages import Failure, Result
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.workers.thread_choice import TRY_EVERY, ThreadChoice
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD
from tests.support.core.machines import (
    LOGITS,
    computed,
    image,
    make_spec,
    runs,
    sent,
    server_of,
    tick,
    tiny_manifest,
    work,
)
from tests.support.core.queue_simulation import OneModelQueue
from tests.support.live.node_thread import serving

LIMIT_S = 60.0
WHOLE = (0, 3)


def edge_with(**changes: Any) -> ServerMachine:
    return server_of(
        replace(make_spec("edge", max_waiting=99), **changes),
        HostedModels([tiny_manifest()]),
        None,
        Downstream(),
    )


def done(run: Run, at_s: float) -> Any:
    return replace(computed(run.request_id, at_s - 0.001, at_s, [LOGITS]), worker=run.worker)


def test_each_core_gets_a_request_and_only_a_lone_one_may_have_threads() -> None:
    edge = edge_with(cores=2)
    outs = []
    backlogs_s = []
    for number in range(3):
        outs.append(edge.handle(work(number, 1.0, WHOLE, 0)))
        backlogs_s.append(edge.node.make_own_telemetry(1.0).backlog_s)

    (first,), (second,), waiting = map(runs, outs)
    assert ([(run.worker, run.is_alone) for run in (first, second)], waiting) == (
        [(0, True), (1, False)],
        [],
    )
    assert backlogs_s == pytest.approx(np.array([0, 1, 1.5]) * 0.031)
    out = edge.handle(done(second, 1.01))
    assert [(type(message), message.request_id) for message in sent(out, "down")] == [(Result, 1)]
    assert [(run.worker, run.is_alone) for run in runs(out)] == [(1, False)]


def test_a_late_computation_is_no_response_to_a_new_request_with_its_id() -> None:
    edge = edge_with(cores=2)
    (old,) = runs(edge.handle(work(7, 1.0, WHOLE, 0, budget_s=0.5)))
    edge.handle(tick(2.0))
    (new,) = runs(edge.handle(work(7, 2.0, WHOLE, 0)))
    assert sent(edge.handle(done(old, 2.1)), "down") == []
    assert [type(message) for message in sent(edge.handle(done(new, 2.2)), "down")] == [Result]


@given(st.integers(1, 6), st.lists(st.floats(0.001, 1.0), min_size=1, max_size=30))
def test_the_expected_wait_is_within_one_job_of_the_true_one(
    num_workers: int, times_s: list[float]
) -> None:
    queue = OneModelQueue(99, num_workers=num_workers)
    free_at_s = [0.0] * num_workers
    for number, time_s in enumerate(times_s):
        run = Run(
            request_id=number,
            model="m",
            variant="v",
            start=0,
            stop=1,
            exit=0,
            payload=NO_PAYLOAD,
            codec="identity",
            slowdown=1.0,
        )
        assert queue.offer_job(run, time_s, np.inf, at_s=0.0) is None
        queue.start(0.0)
        heapq.heappush(free_at_s, heapq.heappop(free_at_s) + time_s)

    assert len(queue.pool.busy) == min(num_workers, len(times_s))
    assert queue.backlog_s(0.0) == pytest.approx(
        free_at_s[0], abs=max(times_s) if len(times_s) > num_workers > 1 else 1e-9
    )


def test_inputs_wait_within_a_bound_of_memory() -> None:
    edge = edge_with(max_input_bytes=2 * image().nbytes)
    outs = [edge.handle(work(number, 1.0, WHOLE, 0)) for number in range(3)]
    assert [
        [message.status for message in sent(out, "down") if isinstance(message, Failure)]
        for out in outs
    ] == [[], [], ["overload"]]
    edge.handle(done(runs(outs[0])[0], 1.01))
    assert sent(edge.handle(work(3, 1.02, WHOLE, 0)), "down") == []
    assert runs(edge_with(max_input_bytes=1).handle(work(0, 1.0, WHOLE, 0))), (
        "a single input always fits"
    )


def test_a_tenant_has_only_its_share_of_that_memory() -> None:
    tenancy = TenancyConfig(
        tenants=(TenantConfig(name="small"), TenantConfig(name="large", weight=3))
    )
    edge = edge_with(max_input_bytes=4 * image().nbytes, tenancy=tenancy)

    def is_refused(number: int, tenant: str, at_s: float) -> bool:
        event = work(number, at_s, WHOLE, 0)
        out = edge.handle(replace(event, message=replace(event.message, tenant=tenant)))
        return any(
            isinstance(message, Failure) and message.status == "overload"
            for message in sent(out, "down")
        )

    assert [is_refused(number, "large", 1.0) for number in range(4)] == [False, False, False, True]
    assert [is_refused(4, "small", 1.0), is_refused(5, "", 1.0)] == [False, True]
    edge.handle(tick(3.0))
    assert [
        edge.node.pipeline.usage.get_usage(each.name).num_bytes for each in tenancy.tenants
    ] == [0, 0], "their deadlines have passed"


@pytest.mark.long
@pytest.mark.timed
def test_hundreds_of_requests_with_time_left_are_all_answered(digits_model: Path) -> None:
    examples = load_examples(digits_model, "test").images[:200]
    topology = Topology(device=TierConfig(full_model_s=0.02, cores=3))
    config = NodeConfig(
        name="device", tier="device", model_dirs=(str(digits_model),), topology=topology
    )
    with serving(config) as device, drlctl.Client(device.address) as client:
        responses = client.infer_batch(list(examples), in_flight=len(examples), deadline_s=LIMIT_S)

    reference = Engine(digits_model)
    for response, example in zip(responses, examples, strict=True):
        np.testing.assert_allclose(
            *response.tensors.values(),
            *reference.run("fp32", 0, 7, 2, [example]),
            rtol=1e-4,
            atol=1e-4,
        )


def test_threads_and_chains_of_stages_compute_the_same(
    digits_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The weights as they were read are overwritten, as memory that was freed may be."""
    examples = [[example] for example in load_examples(digits_model, "test").images[:16]]
    plain = Engine(digits_model)
    expected = [plain.run("fp32", 0, 5, 1, example) for example in examples]
    monkeypatch.setattr(engine, "THREADED_FROM_S", 0.0)
    monkeypatch.setattr(manifest, "SMALL_WEIGHTS_BYTES", 1)
    shared = Engine(digits_model, max_threads=2)
    for segment in ((0, 5, 1), (0, 7, 2), (1, 4, None)):
        shared.load("fp32", *segment)

    assert len(shared._sessions) == 5 + 1, "five stages and the whole network"
    for weights in shared._weights[shared.manifest.variants["fp32"].weights].by_name.values():
        weights.update_inplace(np.zeros_like(weights.numpy()))

    threaded = shared.get_threaded("fp32")
    assert (plain.get_threaded("fp32"), threaded.num_threads) == (None, 2)
    with ThreadPoolExecutor(4) as threads:
        for one in (shared, threaded):
            found = list(
                threads.map(lambda example, one=one: one.run("fp32", 0, 5, 1, example), examples)
            )
            np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-4)


def test_threads_are_used_while_they_are_faster() -> None:
    choice = ThreadChoice()

    def share_with_threads(threaded_s: float) -> float:
        chosen = []
        for _ in range(5 * TRY_EVERY):
            chosen.append(choice.is_threaded())
            choice.add(threaded_s if chosen[-1] else 1.0, threaded=chosen[-1])
        return float(np.mean(chosen[-TRY_EVERY:]))

    assert [share_with_threads(threaded_s) for threaded_s in (0.6, 2.0, 0.6)] == pytest.approx(
        [0.98, 0.02, 0.98]
    )


def test_the_defaults_follow_the_host_unless_a_tier_is_emulated() -> None:
    configs = (
        TierConfig(),
        TierConfig(cores=2),
        TierConfig(threads=1),
        TierConfig(slowdown=2),
        TierConfig(slowdown=2, cores=3),
    )
    assert [(config.choose_cores(16), config.choose_threads(16)) for config in configs] == [
        (16, 16),
        (2, 2),
        (16, 1),
        (1, 1),
        (3, 1),
    ]
