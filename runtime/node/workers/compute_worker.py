"""Computes jobs in a worker process.

This module also has the thread with which a node delays messages on emulated links.

A job is a Run, which is one request's segment, or a RunBatch, whose rows are several Runs of the
same segment. It has three steps: decode the input, run the stages, and encode the output
(`ComputeWorker._compute`). Reference seconds are the manifest's durations times `Run.scale`. An
emulated tier takes `slowdown` times as long, so its thread waits.
"""

from __future__ import annotations

import heapq
import itertools
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np

from drlctl.runtime.core.events import Computed, ComputedBatch, Run, RunBatch, Send, fail_job
from drlctl.runtime.errors import (
    InvalidInput,
    InvalidTensor,
    MalformedMessage,
    MissingFile,
    SystemFailure,
    describe_error,
)
from drlctl.runtime.host.durations import ShortestDurations
from drlctl.runtime.host.limits import count_usable_cores
from drlctl.runtime.inference.batching import estimate_batch_s
from drlctl.runtime.inference.boxes import find_objects
from drlctl.runtime.inference.class_maps import read_class_map
from drlctl.runtime.inference.early_exit import run_segment
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.predictions import is_prediction, omit_outputs
from drlctl.runtime.inference.sessions import raise_if_cancelled, wait_unless_cancelled
from drlctl.runtime.inference.speed import Timing
from drlctl.runtime.inference.text_batches import run_texts
from drlctl.runtime.messages import Status, extract_client
from drlctl.runtime.node.workers.channel import Done
from drlctl.runtime.node.workers.speed_meter import SpeedMeter
from drlctl.runtime.node.workers.thread_choice import ThreadChoice
from drlctl.runtime.transport.codecs.payload import IDENTITY, Payload, Unpacked, pack, unpack
from drlctl.runtime.transport.codecs.raw import make_tensor_spec

HANDOVER_S = 5e-3
"""On an emulated tier, a waiting job begins when the one before it ends.

The host may start it this much later, and catch up.
"""
NOT_DECODED = Timing(0.0, 0.0)


class _Ran(NamedTuple):
    """The outputs of a job's segment for each input, and the exit that gave them.

    `reference_s` is the reference time of all inputs together, at the typical size.
    """

    outputs: list[list[np.ndarray]]
    exit: int | None
    reference_s: float


class ComputeWorker:
    """Computes segments on its callers' threads, which share the engines.

    On emulated tiers they wait until the tier would be done.
    """

    def __init__(
        self,
        engines: Mapping[str, Engine],
        meter: SpeedMeter,
        diagnose: Callable[[Run, Exception], Status] = lambda _, error: classify_error(error),
    ) -> None:
        """`meter` gets the durations of requests that run without a batch.

        `diagnose` gives the status of a Run that has raised an error.
        """
        self._diagnose = diagnose
        self._engines = engines
        self._meter = meter
        self._codecs = ShortestDurations()
        """The shortest codec time of each kind of job, which emulated tiers multiply."""
        self._choices: defaultdict[Hashable, ThreadChoice] = defaultdict(ThreadChoice)
        """For each segment, the choice between one thread and several, by their measured durations.
        """
        self._free_at_s = defaultdict[int, float](float)
        """When the emulated tier has finished the last job of each worker."""
        self._busy: set[int] = set()
        self._last_end_s = 0.0
        """The workers that have a job, and when one last ended. They tell whether jobs overlap."""
        self._decoders = ThreadPoolExecutor(count_usable_cores(), "decoder")

    def perform(self, job: Run | RunBatch) -> Done:
        """Decode, compute and encode.

        If a batch fails, no row is blamed, and the scheduler runs each alone.
        """
        worker = job.rows[0].worker
        self._busy.add(worker)
        try:
            if isinstance(job, Run):
                return self._compute((job,), 0.0)[0]
            return ComputedBatch(
                rows=tuple(self._compute(job.rows, job.fixed_fraction)), at_s=time.perf_counter()
            )
        except Exception as exc:  # noqa: BLE001  # any error of ONNX Runtime must end this job only
            status = self._diagnose(job, exc) if isinstance(job, Run) else "internal"
            return fail_job(job, status, describe_error(exc), time.perf_counter())
        finally:
            self._last_end_s = time.perf_counter()
            self._busy.discard(worker)

    def _compute(self, rows: Sequence[Run], fixed_fraction: float) -> list[Computed]:
        """Decode, compute and encode the rows as one batch.

        Each row waits for the decoding and encoding of all rows. `fixed_fraction` is the share of
        one row's reference time that a batch takes only once.
        """
        raise_if_cancelled()
        first = rows[0]
        engine = self._engines[first.model]
        is_on_cpu = engine.is_on_cpu(first.variant)
        scale = sum(row.scale for row in rows) / len(rows)
        if first.start < first.stop:
            # A speed measurement in the background would slow these stages down.
            self._meter.make_way()

        started_at_s = time.perf_counter()
        unpacked = [unpack(row.payload) for row in rows]
        is_parallel = len(rows) > 1 and not is_on_cpu  # the cores of an accelerator's host are idle
        tensors = [each.tensors for each in unpacked]
        if is_parallel:
            read = self._decoders.map(self._read, rows, tensors)
        else:
            read = map(self._read, rows, tensors, strict=True)
        # For each row: its input tensors, and the Timing of decoding its image file.
        inputs, decodings = zip(*read, strict=True)
        read_at_s = time.perf_counter()
        outputs, exit, typical_s = self._run(first, inputs, fixed_fraction, scale)
        raise_if_cancelled()
        reference_s = scale * typical_s

        # A job that has shared an accelerator or threads may have waited, which is not slowness.
        has_overlapped = len(self._busy) > 1 or self._last_end_s > read_at_s
        has_own_core = is_on_cpu and not first.is_alone
        if len(rows) == 1 and (has_own_core or not has_overlapped):
            stages = Timing(time.perf_counter() - read_at_s, reference_s)
            self._record_speed(engine, first, stages, decodings[0])

        payloads = [
            self._pack_response(row, exit, tensors)
            if exit is not None
            else pack(tensors, row.codec)
            for row, tensors in zip(rows, outputs, strict=True)
        ]
        codecs_s = list(map(_sum_codec_s, rows, unpacked, payloads, strict=True))
        decoding_s = min(sum(decoding.took_s for decoding in decodings), read_at_s - started_at_s)
        codec_s = sum(codecs_s) + decoding_s
        overran = False

        # An emulated tier multiplies reference times and shortest codec times, so that it does not
        # multiply the noise of the host.
        if first.slowdown > 1:
            least_s = sum(
                map(self._find_least_codec_s, rows, outputs, payloads, codecs_s, strict=True)
            )
            least_s += sum(decoding.reference_s for decoding in decodings)
            codec_s = max(codec_s, first.slowdown * least_s)
            emulated_s = first.slowdown * (reference_s + least_s)
            overran = time.perf_counter() - started_at_s >= emulated_s
            # Date the start back to the end of the worker's last job.
            if all(row.has_waited for row in rows):
                started_at_s = max(self._free_at_s[first.worker], started_at_s - HANDOVER_S)
            wait_unless_cancelled(started_at_s + emulated_s - time.perf_counter())
            self._free_at_s[first.worker] = started_at_s + emulated_s

        finished_at_s = time.perf_counter()
        return [
            Computed(
                request_id=row.request_id,
                payload=payload,
                exit=exit,
                started_at_s=started_at_s,
                finished_at_s=finished_at_s,
                at_s=finished_at_s,
                codec_s=min(codec_s, finished_at_s - started_at_s),
                overran=overran and row is first,
                batch=len(rows) if row.start < row.stop else 0,
                worker=row.worker,
            )
            for row, payload in zip(rows, payloads, strict=True)
        ]

    def _record_speed(self, engine: Engine, job: Run, stages: Timing, decoding: Timing) -> None:
        """Add the timings of a job that was not part of a batch to the speed estimate."""
        is_whole = job.stop - job.start == engine.manifest.num_stages and not job.early
        if engine.manifest.variants[job.variant].preprocessing:
            # The variant has its own size, but the reference time of decoding is the full size's.
            decoding = NOT_DECODED
        self._meter.add(
            engine, job.variant, stages, decoding, is_alone=job.is_alone, is_whole=is_whole
        )

    def _pack_response(self, job: Run, exit: int, outputs: Sequence[np.ndarray]) -> Payload:
        """The outputs of an exit, or the objects or the class map in them.

        Broken outputs must not pass for an image without objects. Logits with NaN are sent as they
        are, and the device finds out whether the input is to blame.
        """
        manifest = self._engines[job.model].manifest
        if job.wants_map and manifest.is_segmenter:
            class_map = read_class_map(manifest, outputs)
            return pack(outputs if class_map is None else [class_map])
        if not job.wants_objects:
            return pack(omit_outputs(outputs, job.omitted))
        if not is_prediction(manifest, job.variant, exit, outputs):
            raise SystemFailure(
                "the detector's outputs have the wrong type or shape, or are not finite"
            )

        try:
            return pack(
                [
                    find_objects(
                        outputs,
                        manifest.reading,
                        manifest.frame[:2],
                        with_duplicates=job.wants_objects == "all",
                    )
                ]
            )
        except InvalidTensor as exc:  # the request is not to blame
            raise SystemFailure(str(exc)) from exc

    def _run(
        self, job: Run, inputs: Sequence[Sequence[np.ndarray]], fixed_fraction: float, scale: float
    ) -> _Ran:
        """Run the stages.

        A job with spare cores uses one thread or several, as its ThreadChoice says.
        """
        engine = self._engines[job.model]
        threaded = engine.get_threaded(job.variant) if job.is_alone else None
        if threaded is None:
            return _run_on(engine, job, inputs, fixed_fraction)
        choice = self._choices[job.model, job.variant, job.start, job.stop, job.exit, len(inputs)]
        is_threaded = choice.is_threaded()
        started_at_s = time.perf_counter()
        result = _run_on(threaded if is_threaded else engine, job, inputs, fixed_fraction)
        choice.add((time.perf_counter() - started_at_s) / scale, threaded=is_threaded)
        return result

    def _read(self, job: Run, tensors: Sequence[np.ndarray]) -> tuple[Sequence[np.ndarray], Timing]:
        """The tensors of the job's first cut, decoded if they are an image file.

        Raises InvalidImage.
        """
        if len(tensors) != 1 or tensors[0].ndim != 1:
            return tensors, NOT_DECODED
        manifest = self._engines[job.model].manifest
        (file,) = tensors
        if (
            manifest.images is None
            or job.start > 0
            or not manifest.is_file((make_tensor_spec(file),))
        ):
            return tensors, NOT_DECODED

        started_at_s = time.perf_counter()
        # Without stages, the image goes on as cut 0.
        image = manifest.decode(file, job.variant if job.stop else "")
        return [image], Timing(
            time.perf_counter() - started_at_s, manifest.images.estimate_reference_s(file.size)
        )

    def _find_least_codec_s(
        self, job: Run, tensors: Sequence[np.ndarray], payload: Payload, took_s: float
    ) -> float:
        """The shortest time that this host has needed for the codecs of such a job.

        `took_s`: the time of this job.
        """
        key = (job.model, job.variant, job.payload.codec, job.start, payload.codec, job.stop)
        if not took_s:  # no codec has run, so there is nothing to time again
            return self._codecs.add(key, took_s, None)

        def time_again_s() -> float:
            return _sum_codec_s(job, unpack(job.payload), pack(tensors, payload.codec)) / job.scale

        return job.scale * self._codecs.add(key, took_s / job.scale, time_again_s)


class DelayLine:
    """Delays Sends until their release times, in its own thread."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._heap: list[tuple[float, int, Send]] = []
        self._order = itertools.count()
        self._changed = threading.Condition()
        self._closed = False
        self.released: deque[Send] = deque()
        self._thread = threading.Thread(target=self._loop, name="delay-line", daemon=True)
        self._thread.start()

    def hold(self, send: Send, release_at_s: float) -> None:
        """Release a message at its time. Messages with the same release time keep their order."""
        with self._changed:
            heapq.heappush(self._heap, (release_at_s, next(self._order), send))
            if self._heap[0][2] is send:
                self._changed.notify()

    def drop(self, client: int) -> None:
        """Remove the delayed messages of a client's requests, also from `released`."""
        with self._changed:
            self._heap = [
                entry for entry in self._heap if extract_client(entry[2].request_id) != client
            ]
            heapq.heapify(self._heap)
            kept = [send for send in self.released if extract_client(send.request_id) != client]
            self.released.clear()
            self.released.extend(kept)

    def flush(self) -> None:
        """Release all messages now, in their order."""
        with self._changed:
            while self._heap:
                self.released.append(heapq.heappop(self._heap)[2])

    @property
    def is_done(self) -> bool:
        """Whether no message about a request waits."""
        with self._changed:
            # -1: about no request.
            return not self.released and all(send.request_id < 0 for _, _, send in self._heap)

    def close(self) -> None:
        """Stop the thread. Safe to call twice."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._thread.join()

    def _loop(self) -> None:
        while True:
            with self._changed:
                if self._closed:
                    return
                rest_s = self._heap[0][0] - time.perf_counter() if self._heap else None
                if rest_s is None or rest_s > 0:
                    self._changed.wait(rest_s)
                    continue
                self.released.append(heapq.heappop(self._heap)[2])
            self._wake()


def classify_error(error: Exception) -> Status:
    """The status of a request whose job has raised this error.

    What this machine lacks is not the input's fault.
    """
    if isinstance(error, MemoryError):
        return "overload"
    if isinstance(error, InvalidInput | MalformedMessage) and not isinstance(error, MissingFile):
        return "bad_input"
    return "internal"


def _run_on(
    engine: Engine, job: Run, inputs: Sequence[Sequence[np.ndarray]], fixed_fraction: float
) -> _Ran:
    segment = (job.variant, job.start, job.stop, job.exit)
    if len(inputs) > 1:
        reference_s = estimate_batch_s(
            engine.manifest.sum_reference_s(*segment), fixed_fraction, len(inputs)
        )
        return _Ran(engine.run_batch(*segment, inputs), job.exit, reference_s)
    if job.start < job.stop and engine.manifest.is_text_list(job.variant, job.start, inputs[0]):
        outputs = run_texts(engine, segment, inputs[0], () if job.exit is None else job.omitted)
        return _Ran([outputs], job.exit, engine.manifest.sum_reference_s(*segment))
    response = run_segment(engine, *segment, early=job.early, tensors=inputs[0])
    return _Ran([response.tensors], response.exit, response.reference_s)


def _sum_codec_s(job: Run, unpacked: Unpacked, payload: Payload) -> float:
    """Host time of the codecs.

    Reading and writing plain tensors is overhead of the runtime, which emulated tiers do not
    multiply.
    """
    decode_s = unpacked.decode_s if job.payload.codec != IDENTITY else 0.0
    return decode_s + (payload.encode_s if payload.codec != IDENTITY else 0.0)
