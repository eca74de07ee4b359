"""A node's record on its disk.

It has the owner's limits, the release with which the node starts, and the releases that have killed
it.

A process that the kernel kills cannot write anything. So the node counts a death before it loads a
new release. It removes that count when it has run with the release for a while (the probation), or
when it shuts down cleanly.

The node calls `begin_probation` before a loading, `end_loading` after it, `keep` when it uses the
release, and `update` when that is due.
"""

from __future__ import annotations

import logging
import math
import os
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec

from drlctl.runtime.errors import InvalidRelease
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.messages import ReleaseRef, Tier
from drlctl.runtime.messages.releases import KILLS
from drlctl.runtime.storage.files import (
    encode_json,
    read_with_spare,
    write_if_changed,
    write_with_spare,
)

log = logging.getLogger(__name__)

MAX_DEATHS = 2
"""Number of deaths after which a release is refused. A single death may be a power cut."""
PROBATION_S = 60.0


class _Content(msgspec.Struct):
    used: list[ReleaseRef] = []
    """The last release, and the one before it."""
    deaths: dict[str, int] = {}
    """Number of deaths, by the hash of each release that has not passed its probation."""


def name_record(tier: Tier, controller: str) -> str:
    """The name of a node's record in its store, for the controller at this address."""
    place, key = split_address(controller)
    # A controller's key stays when its address changes.
    return f"{tier}-{sha256((key or place).encode()).hexdigest()[:16]}.json"


class ReleaseRecord:
    """The record in one file. A node works without it, so no fault of the disk raises an error."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.content = _Content()
        self._on_probation = ""
        """The hash of the release on probation; empty for none.

        One of its deaths is only counted in advance.
        """
        self._passes_at_s = math.inf
        """When the probation ends; infinite until `end_loading`."""
        self.is_saved = True
        self._limits_path = path.with_suffix(".limits")
        self.limits = b""
        """The limits of the last Rollout; empty if they are unknown.

        They have no spare copy, which could be out of date.
        """
        with suppress(OSError):
            if os.access(path.parent, os.W_OK):  # a read-only disk may have missed stricter ones
                self.limits = self._limits_path.read_bytes()
        try:
            self.content = (
                read_with_spare(path, _Content, "a record of releases", InvalidRelease, "")
                or self.content
            )
        except InvalidRelease as exc:
            log.warning("the node asks its controller for the release: %s", exc)

    @property
    def last(self) -> ReleaseRef | None:
        """The release with which the node starts."""
        return next((ref for ref in self.content.used if not self._kills(ref)), None)

    def keep_limits(self, limits: bytes) -> None:
        """Save the owner's limits.

        If the disk is full, delete the old ones, so that the next start fails closed.
        """
        self.limits = limits or self.limits
        try:
            write_if_changed(self._limits_path, self.limits)
        except OSError:
            with suppress(OSError):
                self._limits_path.unlink()

    def check(self, ref: ReleaseRef) -> None:
        """Raise InvalidRelease if the release has killed the node too often."""
        if self._kills(ref):
            raise InvalidRelease(KILLS.format(ref.number))

    def begin_probation(self, ref: ReleaseRef) -> None:
        """Count a death before the node loads or uses a release.

        The first release is exempt, as the node cannot serve without it.
        """
        deaths = self.content.deaths
        # Its death is counted already, so only the clock starts again.
        if ref.sha256 == self._on_probation:
            self._passes_at_s = math.inf
        # It has not passed a probation.
        elif self.last is not None and (ref not in self.content.used or ref.sha256 in deaths):
            self._end_probation()
            deaths[ref.sha256] = deaths.get(ref.sha256, 0) + 1
            self._on_probation = ref.sha256
            self._save()

    def end_loading(self, at_s: float) -> None:
        """Start the clock of the probation, once the release has loaded or failed with an error."""
        self._passes_at_s = min(self._passes_at_s, at_s + PROBATION_S)

    def is_due(self, at_s: float) -> bool:
        """Whether `update` has something to write."""
        return at_s >= self._passes_at_s or not self.is_saved

    def update(self, at_s: float) -> None:
        """End a probation that the node has survived, and retry any write that has failed."""
        if at_s >= self._passes_at_s:
            # The machine may have been fixed, so a rollback may try the others again.
            if self._on_probation:
                self.content.deaths.clear()
            self._end_probation()
        self._save()

    def _end_probation(self) -> None:
        self.content.deaths.pop(self._on_probation, None)
        self._on_probation = ""
        self._passes_at_s = math.inf

    def keep(self, ref: ReleaseRef) -> None:
        """Record that the node uses this release, so that it starts with it next time.

        The release before it stays as a reserve.
        """
        self.content.used = list(dict.fromkeys([ref, self.last or ref, *self.content.used]))[:2]
        self._save()

    def stop(self) -> None:
        """Take back the counted death at a clean shutdown.

        The probation continues at the next start, which may have new settings.
        """
        if self._on_probation:
            self.content.deaths[self._on_probation] -= 1
            self._save()

    def _save(self) -> None:
        try:
            write_with_spare(self._path, encode_json(self.content))
        except OSError as exc:
            if self.is_saved:
                log.warning("the release is not kept for the next start: %s", exc)
            self.is_saved = False
        else:
            self.is_saved = True

    def _kills(self, ref: ReleaseRef) -> bool:
        """Whether the release is refused.

        The one on probation is not, because this process still runs with it.
        """
        return (
            ref.sha256 != self._on_probation
            and self.content.deaths.get(ref.sha256, 0) >= MAX_DEATHS
        )
