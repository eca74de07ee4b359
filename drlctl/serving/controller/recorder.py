"""The folder that controller and learner share: recorded requests, and the learner's newest policy.

requests.jsonl        one line for each ended request: its observation, decision and outcome; no inputs and no answers
requests.old.jsonl    the lines before; both files together have at most about 2 * MAX_FILE_BYTES
candidate/            the bundle that the learner offers
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Sequence
from pathlib import Path

import msgspec

from drlctl.runtime.files import open_regular
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.messages import Ended, Observation

log = logging.getLogger(__name__)

REQUESTS_NAME = "requests.jsonl"
OLD_NAME = "requests.old.jsonl"
CANDIDATE_NAME = "candidate"
MAX_FILE_BYTES = 64 << 20
LINE_BYTES = 8192
"""Assumed length of a line when the end of a file is read.  Lines have about 1,400 bytes."""
MAX_WAITING = 1000
"""Reports that may wait for the disk."""


class Recorded(msgspec.Struct, frozen=True, kw_only=True):
    """One request that a device has reported."""

    at_s: float
    """Time of the observation, in seconds since 1970."""
    device: str
    observation: Observation
    reason: str
    """Why the policy or a rule decided, as in the metric `drlctl_decisions_total`."""
    digest: str
    """Digest of the bundle in use."""
    in_rollout: bool
    """Whether the controller was testing a candidate."""
    ended: Ended
    cost: float


class Recorder:
    """Appends requests in a thread of its own.  If the disk is slow or full, it drops them."""

    def __init__(self, folder: Path) -> None:
        """Raises OSError if the folder cannot be written."""
        folder.mkdir(parents=True, exist_ok=True)
        self._path = folder / REQUESTS_NAME
        open_regular(self._path, "ab").close()
        self._room = threading.Semaphore(MAX_WAITING)
        self._thread: JobThread[Sequence[Recorded], None] = JobThread("recorder", self._write, lambda: None)
        self._is_failing = False

    def add(self, requests: Sequence[Recorded]) -> None:
        """Record requests without waiting."""
        if requests and self._room.acquire(blocking=False):
            self._thread.submit(requests)

    def close(self) -> None:
        """Stop recording."""
        self._thread.close()

    def _write(self, requests: Sequence[Recorded]) -> None:
        self._room.release()
        try:
            with open_regular(self._path, "ab") as file:
                file.write(msgspec.json.Encoder().encode_lines(requests))
                is_full = file.tell() > MAX_FILE_BYTES
            if is_full:
                self._path.replace(self._path.with_name(OLD_NAME))
        except OSError as exc:
            if not self._is_failing:
                log.warning("requests are not recorded, because %s cannot be written: %s", self._path, exc.strerror)
            self._is_failing = True
        else:
            self._is_failing = False


def read_recorded(folder: Path, number: int) -> list[Recorded]:
    """The last `number` requests, the oldest first.  Damaged lines and missing files are skipped.  Raises OSError."""
    found: list[Recorded] = []
    for name in (REQUESTS_NAME, OLD_NAME):
        for line in reversed(_end_of(folder / name, (number - len(found)) * LINE_BYTES).splitlines()):
            try:
                found.append(msgspec.json.decode(line, type=Recorded))
            except (msgspec.MsgspecError, ValueError, RecursionError):
                continue  # the first line is cut off, and the last may still be written
            if len(found) == number:
                return found[::-1]
    return found[::-1]


def _end_of(path: Path, num_bytes: int) -> bytes:
    try:
        with open_regular(path, "rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - num_bytes))
            return file.read(num_bytes)
    except FileNotFoundError:
        return b""
