"""The states of cameras and receivers, for the log, the pages, MQTT and `drlctl status`."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Literal

import msgspec

from drlctl.runtime.host.logs import log_state

PartState = Literal["starting", "ok", "down", "failing", "slow", "ended"]
PROBLEM_STATES = ("down", "failing", "slow")
"""A camera is down without frames, and failing if they get no responses. A receiver is down if it
takes no results, and slow if it takes too few.
"""


class PartReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a camera or a receiver."""

    name: str
    place: str
    """A path, or only the scheme, host and port of a URL."""
    state: PartState
    since: datetime
    reason: str
    """The cause of a problem."""

    @property
    def has_problem(self) -> bool:
        """Whether someone should look at it."""
        return self.state in PROBLEM_STATES


class CameraReport(PartReport, frozen=True, kw_only=True):
    """A camera, with its counts since the start."""

    fps: float
    """Responses per second, over the last few seconds."""
    answered: int
    failed: int


class ReceiverReport(PartReport, frozen=True, kw_only=True):
    """A receiver, with its counts of results since the start."""

    sent: int
    dropped: int


class CamerasStates(msgspec.Struct, frozen=True, kw_only=True):
    """The states of all parts of one `drlctl cameras`."""

    cameras: tuple[PartReport, ...]
    receivers: tuple[PartReport, ...]
    live_view: str = ""
    """The URL of its page; empty if it has none."""

    def list_parts(self) -> list[tuple[str, PartReport]]:
        """Each part, after the word for its kind."""
        return [
            *(("camera", camera) for camera in self.cameras),
            *(("receiver", receiver) for receiver in self.receivers),
        ]

    def describe_problems(self) -> list[str]:
        """A sentence for each part that has a problem."""
        return [
            f"{kind} {part.name} has been {part.state.upper()} since {_format_time(part.since)}:"
            f" {part.reason}"
            for kind, part in self.list_parts()
            if part.has_problem
        ]

    def summarise(self) -> str:
        """One line about the cameras and receivers that work."""
        counts = [
            f"{sum(part.state == 'ok' for part in parts)} of {len(parts)} {kind}"
            for kind, parts in (("cameras", self.cameras), ("receivers", self.receivers))
            if parts
        ]
        view = f" Live view: {self.live_view}" if self.live_view else ""
        return f"{' and '.join(counts)} work.{view}"


class CamerasReport(CamerasStates, frozen=True, kw_only=True):
    """The states with their counts."""

    cameras: tuple[CameraReport, ...]
    receivers: tuple[ReceiverReport, ...]

    def describe_totals(self) -> list[str]:
        """A line with the counts of each part."""
        return [
            *(
                f"camera {each.name}: {each.answered} frames answered, {each.failed} failed"
                for each in self.cameras
            ),
            *(
                f"receiver {each.name}: {each.sent} results sent, {each.dropped} dropped"
                for each in self.receivers
            ),
        ]


class StateKeeper:
    """Remembers since when a part has had its state, and logs each change. For one thread."""

    def __init__(self, kind: str, name: str) -> None:
        self.state: PartState = "starting"
        self.since = datetime.now(UTC).replace(microsecond=0)
        self._kind = kind
        self._name = name

    def update(self, state: PartState, reason: str, began: datetime | None = None) -> None:
        """Note the present state. `began`: the start of a problem, if that was before now."""
        if state == self.state:
            return

        self.state = state
        began = began if began and state in PROBLEM_STATES else datetime.now(UTC)
        self.since = began.replace(microsecond=0)
        if state in PROBLEM_STATES:
            details = {"since": _format_time(self.since), "reason": reason}
            log_state(f"{self._kind} {self._name} is {state}", details, "warning")
        else:
            log_state(f"{self._kind} {self._name} {'works' if state == 'ok' else 'has ended'}", {})


def _format_time(time: datetime) -> str:
    return f"{time.astimezone():%Y-%m-%d %H:%M:%S}"
