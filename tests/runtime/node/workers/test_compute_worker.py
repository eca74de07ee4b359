"""Tests of the compute worker, and of the delay line."""

from __future__ import annotations

import threading
import time
from pathlib import Path
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.core.events import Computed, Run, RunBatch, Send
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.sessions import Cancellation, wait_unless_cancelled
from drlctl.runtime.messages import Leaving, make_local_id
from drlctl.runtime.node.workers.compute_worker import ComputeWorker, DelayLine
from drlctl.runtime.transport.codecs.payload import pack, unpack
from tests.support.models.onnx_files import add, arrays, write

WAIT_S = 30.0


@pytest.fixture
def woken() -> threading.Event:
    return threading.Event()


@pytest.fixture
def worker(digits_model: Path) -> ComputeWorker:
    return ComputeWorker({"digits-cnn": Engine(digits_model)}, Mock())


def job(digits_model: Path, *, slowdown: float = 1.0) -> Run:
    image = load_examples(digits_model, "test").images[0]
    return Run(
        request_id=7,
        model="digits-cnn",
        variant="int8",
        start=0,
        stop=1,
        exit=None,
        payload=pack([image]),
        codec="identity",
        slowdown=slowdown,
    )


def test_an_emulated_tier_loses_no_time_between_waiting_jobs(
    worker: ComputeWorker, digits_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.runtime.node.workers.compute_worker.HANDOVER_S", WAIT_S)
    paced = job(digits_model, slowdown=50)
    for has_waited in (False, True):
        worker.perform(paced)
        handed_at_s = time.perf_counter()
        done = worker.perform(msgspec.structs.replace(paced, has_waited=has_waited))
        assert (done.started_at_s < handed_at_s) == has_waited


def test_tensors_as_they_are_cost_no_codec_time(worker: ComputeWorker, digits_model: Path) -> None:
    """Only a codec's own time counts as codec time, so that emulation does not multiply the host's
    overhead.
    """
    assert worker.perform(job(digits_model, slowdown=20.0)).codec_s == 0.0
    coded = msgspec.structs.replace(job(digits_model, slowdown=20.0), codec="identity+zstd")
    assert worker.perform(coded).codec_s > 0.0


def batch(digits_model: Path, *, num_rows: int = 3, slowdown: float = 1.0) -> RunBatch:
    """The job for several requests, each with an image."""
    images = load_examples(digits_model, "test").images
    rows = tuple(
        msgspec.structs.replace(
            job(digits_model, slowdown=slowdown), request_id=number, payload=pack([images[number]])
        )
        for number in range(num_rows)
    )
    return RunBatch(rows=rows, fixed_fraction=0.25)


def tensors(computed: Computed) -> np.ndarray:
    """The tensors of a result."""
    return unpack(computed.payload).tensors[0]


def test_rows_of_a_batch_are_what_they_are_alone(worker: ComputeWorker, digits_model: Path) -> None:
    """Each row of a batch has its own result, and all have the same times and batch size."""
    done = worker.perform(batch(digits_model))
    for row, run in zip(done.rows, batch(digits_model).rows, strict=True):
        assert (row.request_id, row.error, row.batch) == (run.request_id, "", 3)
        np.testing.assert_allclose(tensors(row), tensors(worker.perform(run)), atol=1)
    assert len({(row.started_at_s, row.finished_at_s, row.codec_s) for row in done.rows}) == 1


def test_a_bad_row_is_blamed_only_when_it_runs_alone(
    worker: ComputeWorker, digits_model: Path
) -> None:
    given = batch(digits_model)
    short = msgspec.structs.replace(given.rows[1].payload, frames=(b"short",))
    rows = (given.rows[0], msgspec.structs.replace(given.rows[1], payload=short), given.rows[2])
    done = worker.perform(msgspec.structs.replace(given, rows=rows))
    assert [row.status for row in done.rows if row.error] == ["internal"] * 3
    assert worker.perform(rows[1]).status == "bad_input"


def test_a_batch_is_paced_by_its_cost_model(worker: ComputeWorker, digits_model: Path) -> None:
    """On an emulated tier, a batch takes at least as long as its cost model says."""
    alone_s = load_manifest(digits_model).sum_reference_s("int8", 0, 1, None)
    done = worker.perform(batch(digits_model, slowdown=50.0))
    assert done.rows[0].finished_at_s - done.rows[0].started_at_s >= 50 * alone_s * (
        0.25 + 0.75 * 3
    )


def test_cancelling_ends_an_emulated_wait(
    worker: ComputeWorker, digits_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cancellation = Cancellation()

    def cancel_while_waiting(limit_s: float) -> None:
        threading.Thread(target=cancellation.cancel).start()
        wait_unless_cancelled(limit_s)

    monkeypatch.setattr(
        "drlctl.runtime.node.workers.compute_worker.wait_unless_cancelled", cancel_while_waiting
    )
    with cancellation:
        done = worker.perform(job(digits_model, slowdown=1e9))
    assert (done.error, done.status) == ("the computation was cancelled", "internal")


@pytest.mark.slow
def test_a_lack_of_memory_is_not_the_inputs_fault(tmp_path: Path) -> None:
    graph = """(int64[1,N] x) => (float[1,N] y) {
        size = ReduceMax<axes=[1], keepdims=0>(x)  zeros = ConstantOfShape(size)
        sum = ReduceSum(zeros)  z = Cast<to=1>(x)  y = Add(z, sum)
    }"""
    engine = add(write(tmp_path, graph), samples=arrays(tmp_path, x=np.arange(8).reshape(4, 2)))
    payload = pack([np.full((1, 3), 10**13)])
    stop = engine.manifest.num_stages
    run = Run(
        request_id=1,
        model="net",
        variant="fp32",
        start=0,
        stop=stop,
        exit=0,
        payload=payload,
        codec="identity",
        slowdown=1,
    )
    assert ComputeWorker({"net": engine}, Mock()).perform(run).status == "overload"


def test_emulation_and_the_speed_meter_follow_the_scale(digits_model: Path) -> None:
    meter = Mock()
    worker = ComputeWorker({"digits-cnn": Engine(digits_model)}, meter)
    done = worker.perform(msgspec.structs.replace(job(digits_model, slowdown=2.0), scale=500.0))
    reference_s = 500 * load_manifest(digits_model).sum_reference_s("int8", 0, 1, None)
    assert done.finished_at_s - done.started_at_s >= 2 * reference_s
    assert meter.add.call_args.args[2].reference_s == pytest.approx(reference_s)


def test_held_messages_about_one_clients_requests_can_be_dropped(woken: threading.Event) -> None:
    """One client's delayed messages can be dropped, and others keep their times and order."""
    line = DelayLine(woken.set)
    now_s = time.perf_counter()
    first, second = (
        Send(target="up", message=Leaving(), request_id=request_id)
        for request_id in (-2, make_local_id(2, 1))
    )
    for wait_s in (0.0, 0.06, 0.09):
        line.hold(
            Send(target="up", message=Leaving(), request_id=make_local_id(1, 1)), now_s + wait_s
        )

    line.hold(second, now_s + 0.1)
    line.hold(first, now_s + 0.05)
    line.drop(1)
    try:
        while len(line.released) < 2:
            assert woken.wait(WAIT_S)
            woken.clear()
        assert list(line.released) == [first, second]
    finally:
        line.close()
