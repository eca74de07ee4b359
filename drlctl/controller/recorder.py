"""The folder of recorded requests, from which `drlctl train --site` fits the simulator.

requests/MODEL/DEVICE.jsonl    one line for each ended request: observation, speeds, decision and
                               outcome; no inputs and no responses
requests/MODEL/DEVICE.old      the lines before

Each device has its own files for each model, and its own share of the write queue. So a busy device
pushes out only its own requests.
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import threading
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import msgspec

from drlctl.envs.cost.speeds import TierSpeed
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.messages import Ended, Observation, Tier
from drlctl.runtime.storage.files import open_regular

log = logging.getLogger(__name__)

REQUESTS_NAME = "requests"
NEW, OLD = ".jsonl", ".old"
MAX_FILE_BYTES = 8 << 20
MAX_RECORDED_DEVICES = 16
REPLACED_AFTER_S = 3600.0
"""A further device replaces one that has had no request for so long."""
RETRY_S = 60.0
LINE_BYTES = 8192
"""Assumed length of a line when the end of a file is read. Lines have about 1,700 bytes."""
MAX_WAITING, MAX_WAITING_OF_DEVICE = 1000, 200
"""Reports that may wait for the disk."""


class Recorded(msgspec.Struct, frozen=True, kw_only=True):
    """One request that a device has reported."""

    at_s: float
    """Time of the observation, in seconds since 1970."""
    device: str
    observation: Observation
    speeds: dict[Tier, TierSpeed] = {}
    """The speeds of the tiers that the device reached."""
    memory_bytes: dict[Tier, int] = {}
    """The peak resident set size of their nodes."""
    reason: str = ""
    """Why the policy or a heuristic decided, as in the metric `drlctl_decisions_total`."""
    digest: str = ""
    """Digest of the policy that had the request."""
    ended: Ended
    cost: float = 0.0
    num_omitted: int = 0
    """Requests just before it that the device has not reported."""


class Recorder:
    """Appends requests in a thread of its own. If the disk is slow or full, it drops them."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder / REQUESTS_NAME
        self._num_waiting = Counter[str]()
        self._counting = threading.Lock()
        self._thread: JobThread[Sequence[Recorded], None] = JobThread(
            "recorder", self._write, lambda: None
        )
        self._is_failing = False
        self._left_out: set[tuple[str, str]] = set()
        """Devices and models for which there was no room. They are tried again at `_retry_at_s`."""
        self._retry_at_s = 0.0

    def add(self, requests: Sequence[Recorded]) -> None:
        """Record requests of one device without waiting."""
        if time.monotonic() >= self._retry_at_s:
            self._retry_at_s = time.monotonic() + RETRY_S
            self._left_out.clear()

        requests = [
            one for one in requests if (one.device, one.observation.model) not in self._left_out
        ]
        if not requests:
            return

        with self._counting:
            if (
                self._num_waiting[requests[0].device] < MAX_WAITING_OF_DEVICE
                and self._num_waiting.total() < MAX_WAITING
            ):
                self._num_waiting[requests[0].device] += 1
                self._thread.submit(requests)

    def close(self) -> None:
        """Stop recording."""
        self._thread.close()

    def _write(self, requests: Sequence[Recorded]) -> None:
        device = requests[0].device
        with self._counting:
            self._num_waiting -= Counter([device])

        try:
            for model in {one.observation.model for one in requests}:
                self._append(
                    device, model, [one for one in requests if one.observation.model == model]
                )
        except OSError as exc:
            if not self._is_failing:
                log.warning(
                    "requests are not recorded, because %s cannot be written: %s",
                    self._folder,
                    exc.strerror,
                )
            self._is_failing = True
        else:
            self._is_failing = False

    def _append(self, device: str, model: str, requests: Sequence[Recorded]) -> None:
        path = self._folder / _make_file_name(model) / (_make_file_name(device) + NEW)
        if not path.exists() and not self._make_room(path.parent):
            self._left_out.add((device, model))
            return
        with open_regular(path, "ab") as file:
            file.write(msgspec.json.Encoder().encode_lines(requests))
            is_full = file.tell() > MAX_FILE_BYTES
        if is_full:
            path.replace(path.with_suffix(OLD))
            open_regular(path, "ab").close()

    def _make_room(self, folder: Path) -> bool:
        """Whether there is room for the files of one more device."""
        folder.mkdir(parents=True, exist_ok=True)
        written = {path: path.lstat().st_mtime for path in folder.glob(f"*{NEW}")}
        if len(written) < MAX_RECORDED_DEVICES:
            return True
        oldest = min(written, key=written.__getitem__)
        if time.time() - written[oldest] < REPLACED_AFTER_S:
            return False
        oldest.with_suffix(OLD).unlink(missing_ok=True)
        oldest.unlink()
        return True


def _make_file_name(name: str) -> str:
    """A safe and distinct file name for a device or a model, whose name may have any characters."""
    readable = re.sub(r"[^A-Za-z0-9_-]", "_", name)[:40]
    digest = hashlib.sha256(name.encode()).hexdigest()[:8]
    return f"{readable}-{digest}"


def read_by_device(folder: Path, model: str, number: int) -> list[list[Recorded]]:
    """The last `number` requests for a model of each device that has any, the oldest first.

    Damaged lines are skipped. Raises OSError.
    """
    found = (
        _read_last_requests(path, number)
        for path in sorted((folder / REQUESTS_NAME / _make_file_name(model)).glob(f"*{NEW}"))
    )
    return [requests for requests in found if requests]


def _read_last_requests(path: Path, number: int) -> list[Recorded]:
    found: list[Recorded] = []
    decoder = msgspec.json.Decoder(Recorded)
    for each in (path, path.with_suffix(OLD)):
        for line in reversed(_read_tail(each, (number - len(found)) * LINE_BYTES).splitlines()):
            try:
                found.append(decoder.decode(line))
            except msgspec.MsgspecError, ValueError, RecursionError:
                continue  # the first line is cut off, and the last may still be written
            if len(found) == number:
                return found[::-1]
    return found[::-1]


def _read_tail(path: Path, num_bytes: int) -> bytes:
    try:
        with open_regular(path, "rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - num_bytes))
            return file.read(num_bytes)
    except FileNotFoundError:
        return b""
