"""Inspection of inputs for a node's result cache and frame filter."""

from __future__ import annotations

import time
from functools import partial
from timeit import timeit
from typing import NamedTuple

import numpy as np

from drlctl.runtime.core.events import Inspect, Inspected
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.host.durations import ShortestDurations
from drlctl.runtime.inference.cache import Fingerprint
from drlctl.runtime.inference.fingerprint import hash_payload
from drlctl.runtime.inference.thumbnails import make_thumbnail
from drlctl.runtime.media.images import decode_image, read_header
from drlctl.runtime.node.workers.compute_worker import classify_error
from drlctl.runtime.transport.codecs.payload import unpack


class Inspector:
    """Performs Inspect instructions in a worker process."""

    def __init__(self) -> None:
        self._durations = ShortestDurations()

    def inspect(self, job: Inspect) -> Inspected:
        """Inspect on the caller's thread. On emulated tiers this takes the tier's time."""
        started_at_s = time.perf_counter()
        inspection = Inspection()
        error = ""
        try:
            inspection = inspect_input(job)
            if job.slowdown > 1:
                self._pace(job, started_at_s)
        # The request goes on without an inspection, unless its input is to blame.
        except Exception as exc:  # noqa: BLE001
            error = str(exc) if classify_error(exc) == "bad_input" else ""

        finished_at_s = time.perf_counter()
        return Inspected(
            request_id=job.request_id,
            payload=job.payload,
            started_at_s=started_at_s,
            finished_at_s=finished_at_s,
            at_s=finished_at_s,
            fingerprint=inspection.fingerprint,
            thumbnail=inspection.thumbnail,
            error=error,
        )

    def _pace(self, job: Inspect, started_at_s: float) -> None:
        """Wait until the emulated tier would be done.

        The time is based on the shortest such inspection, so that host noise is not multiplied.
        """
        what = (job.digest, job.sketcher is not None, job.thumbnail_side)
        key = (job.payload.specs, job.payload.codec, *what)
        least_s = self._durations.add(
            key,
            time.perf_counter() - started_at_s,
            lambda: timeit(partial(inspect_input, job), number=1),
        )
        time.sleep(max(0.0, started_at_s + job.slowdown * least_s - time.perf_counter()))


class Inspection(NamedTuple):
    """The requested results of an inspection; others are None."""

    fingerprint: Fingerprint | None = None
    thumbnail: np.ndarray | None = None


def inspect_input(job: Inspect) -> Inspection:
    """Inspect an input as requested.

    Raises InvalidInput if it should be an image and is none; MalformedMessage.
    """
    if not (job.digest or job.thumbnail_side):
        read_header(job.payload.frames[0])
    needs_tensors = job.thumbnail_side or (job.digest and job.sketcher is not None)
    tensors = unpack(job.payload).tensors if needs_tensors else []
    if tensors and job.framing is not None:
        tensors = [decode_image(tensors[0].data, *job.framing)]

    fingerprint = None
    if job.digest:
        sketch = job.sketcher.sketch(tensors) if job.sketcher is not None else None
        fingerprint = Fingerprint(digest=hash_payload(job.payload), sketch=sketch)
    if not job.thumbnail_side:
        return Inspection(fingerprint)

    image, *others = tensors
    if others:
        raise InvalidTensor(
            f"the frame filter needs inputs of one image, got {1 + len(others)} tensors"
        )
    return Inspection(fingerprint, make_thumbnail(image, job.thumbnail_side))
