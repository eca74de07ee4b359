"""Tests of the compute worker, which runs segments in its thread or, if they are fast, in the caller's."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.sessions import wait_unless_cancelled
from drlctl.runtime.messages import Leaving, make_local_id
from drlctl.runtime.node.workers.compute_worker import ComputeWorker, DelayLine
from drlctl.runtime.protocol.events import Computed, ComputedBatch, Run, RunBatch, Send
from drlctl.runtime.transport.codecs.payload import pack, unpack

WAIT_S = 30.0


@pytest.fixture
def woken() -> threading.Event:
    return threading.Event()


@pytest.fixture
def worker(digits_model: Path, woken: threading.Event) -> Iterator[ComputeWorker]:
    worker = ComputeWorker({"digits-cnn": Engine(digits_model)}, woken.set)
    yield worker
    worker.close()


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


def test_the_first_run_uses_the_thread(worker: ComputeWorker, digits_model: Path) -> None:
    """The first run of a segment uses the thread, because its duration is unknown."""
    assert not worker.is_quick(job(digits_model))


def run_until_quick(worker: ComputeWorker, digits_model: Path) -> None:
    """Run a segment until its smoothed time no longer includes loading."""
    while not worker.is_quick(job(digits_model)):
        worker.compute(job(digits_model))


def test_a_fast_segment_runs_in_the_callers_thread(worker: ComputeWorker, digits_model: Path) -> None:
    """A segment that takes less than QUICK_S can run in the caller's thread."""
    run_until_quick(worker, digits_model)


def test_a_paced_segment_is_never_quick(worker: ComputeWorker, digits_model: Path) -> None:
    """Segments of an emulated tier always use the thread, because they wait."""
    run_until_quick(worker, digits_model)
    assert not worker.is_quick(job(digits_model, slowdown=1.5))


def test_an_emulated_tier_loses_no_time_between_waiting_jobs(
    worker: ComputeWorker, digits_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.runtime.node.workers.compute_worker.HANDOVER_S", WAIT_S)
    paced = job(digits_model, slowdown=50)
    for has_waited in (False, True):
        worker.compute(paced)
        handed_at_s = time.perf_counter()
        done = worker.compute(msgspec.structs.replace(paced, has_waited=has_waited))
        assert (done.started_at_s < handed_at_s) == has_waited


def test_tensors_as_they_are_cost_no_codec_time(worker: ComputeWorker, digits_model: Path) -> None:
    """Only a codec's own time counts as codec time, so that emulation does not multiply the host's overhead."""
    assert worker.compute(job(digits_model, slowdown=20.0)).codec_s == 0.0
    coded = msgspec.structs.replace(job(digits_model, slowdown=20.0), codec="identity+zstd")
    assert worker.compute(coded).codec_s > 0.0


def test_both_ways_compute_the_same(worker: ComputeWorker, woken: threading.Event, digits_model: Path) -> None:
    """Both threads compute the same tensors."""
    direct = worker.compute(job(digits_model))
    worker.submit(job(digits_model))
    assert woken.wait(WAIT_S)
    threaded = worker.done.popleft()
    assert isinstance(threaded, Computed)
    np.testing.assert_array_equal(unpack(direct.payload).tensors[0], unpack(threaded.payload).tensors[0])


def batch(digits_model: Path, *, num_rows: int = 3, slowdown: float = 1.0) -> RunBatch:
    """The job for several requests, each with an image."""
    images = load_examples(digits_model, "test").images
    rows = tuple(
        msgspec.structs.replace(job(digits_model, slowdown=slowdown), request_id=number, payload=pack([images[number]]))
        for number in range(num_rows)
    )
    return RunBatch(rows=rows, fixed_fraction=0.25)


def tensors(computed: Computed) -> np.ndarray:
    """The tensors of a result."""
    return unpack(computed.payload).tensors[0]


def test_rows_of_a_batch_are_what_they_are_alone(worker: ComputeWorker, digits_model: Path) -> None:
    """Each row of a batch has its own result, and all have the same times and batch size."""
    done = worker.compute_batch(batch(digits_model))
    for row, run in zip(done.rows, batch(digits_model).rows, strict=True):
        assert (row.request_id, row.error, row.batch) == (run.request_id, "", 3)
        np.testing.assert_allclose(tensors(row), tensors(worker.compute(run)), atol=1)
    assert len({(row.started_at_s, row.finished_at_s, row.codec_s) for row in done.rows}) == 1


def test_a_bad_row_fails_alone(worker: ComputeWorker, digits_model: Path) -> None:
    """If one row is invalid, only its request fails."""
    given = batch(digits_model)
    short = msgspec.structs.replace(given.rows[1].payload, frames=(b"short",))
    rows = (given.rows[0], msgspec.structs.replace(given.rows[1], payload=short), given.rows[2])
    done = worker.compute_batch(msgspec.structs.replace(given, rows=rows))
    assert [(row.request_id, bool(row.error), row.bad_input) for row in done.rows] == [
        (0, False, False),
        (1, True, True),
        (2, False, False),
    ]
    assert [row.batch for row in done.rows if not row.error] == [1, 1]


def test_a_batch_is_paced_by_its_cost_model(worker: ComputeWorker, digits_model: Path) -> None:
    """On an emulated tier, a batch takes at least as long as its cost model says."""
    alone_s = load_manifest(digits_model).sum_reference_s("int8", 0, 1, None)
    done = worker.compute_batch(batch(digits_model, slowdown=50.0))
    assert done.rows[0].finished_at_s - done.rows[0].started_at_s >= 50 * alone_s * (0.25 + 0.75 * 3)


@pytest.mark.slow
def test_a_fast_batch_runs_in_the_callers_thread(worker: ComputeWorker, woken: threading.Event, digits_model: Path) -> None:
    """A batch can run in the caller's thread if earlier batches of its size were fast."""
    run_until_quick(worker, digits_model)
    assert not worker.is_quick(batch(digits_model))
    while not worker.is_quick(batch(digits_model)):
        assert isinstance(worker.perform(batch(digits_model)), ComputedBatch)
    worker.submit(batch(digits_model))
    assert woken.wait(WAIT_S)
    assert isinstance(worker.done.popleft(), ComputedBatch)


@pytest.mark.parametrize("num_rows", [1, 3])
def test_cancelling_ends_an_emulated_wait_and_spares_the_next_job(
    worker: ComputeWorker, woken: threading.Event, digits_model: Path, num_rows: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cancel_while_waiting(limit_s: float) -> None:
        threading.Thread(target=worker.cancel, args=[0]).start()
        wait_unless_cancelled(limit_s)

    monkeypatch.setattr("drlctl.runtime.node.workers.compute_worker.wait_unless_cancelled", cancel_while_waiting)
    worker.submit(job(digits_model, slowdown=1e9) if num_rows == 1 else batch(digits_model, slowdown=1e9))
    assert woken.wait(WAIT_S)
    done = worker.done.popleft()
    rows = done.rows if isinstance(done, ComputedBatch) else [done]
    assert [(row.error, row.bad_input) for row in rows] == [("the computation was cancelled", False)] * num_rows
    woken.clear()
    worker.cancel(0)
    worker.submit(job(digits_model))
    assert woken.wait(WAIT_S)
    assert not worker.done.popleft().error


def test_emulation_and_the_speed_meter_follow_the_scale(digits_model: Path) -> None:
    meter = Mock()
    worker = ComputeWorker({"digits-cnn": Engine(digits_model)}, lambda: None, meter=meter)
    done = worker.compute(msgspec.structs.replace(job(digits_model, slowdown=2.0), scale=500.0))
    reference_s = 500 * load_manifest(digits_model).sum_reference_s("int8", 0, 1, None)
    assert done.finished_at_s - done.started_at_s >= 2 * reference_s
    assert meter.add.call_args.args[2].reference_s == pytest.approx(reference_s)


def test_held_messages_about_one_clients_requests_can_be_dropped(woken: threading.Event) -> None:
    """One client's delayed messages can be dropped, and others keep their times and order."""
    line = DelayLine(woken.set)
    now_s = time.perf_counter()
    first, second = (Send(target="up", message=Leaving(), request_id=request_id) for request_id in (-2, make_local_id(2, 1)))
    for wait_s in (0.0, 0.06, 0.09):
        line.hold(Send(target="up", message=Leaving(), request_id=make_local_id(1, 1)), now_s + wait_s)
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
