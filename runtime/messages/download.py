"""The progress of a node's download of a release."""

from __future__ import annotations

from collections import deque

import msgspec

from drlctl.runtime.messages.common import Count, Name, NotNegative

RATE_WINDOW_S = 10.0
"""The rate of a download is its mean over this time."""
SAMPLE_PERIOD_S = 0.5


class Download(msgspec.Struct, frozen=True, kw_only=True):
    """How far a node is with the model files that it lacks."""

    name: Name
    """The name of the node."""
    done_bytes: Count
    total_bytes: Count
    bytes_per_s: NotNegative
    """The recent rate; 0 if it is not yet known, or if nothing arrives."""

    @property
    def share(self) -> float:
        """The completed share, in [0, 1]."""
        return self.done_bytes / max(self.total_bytes, 1)

    def describe(self) -> str:
        """Such as `12.0 of 37.0 MB (32%) at 4.00 Mbit/s, 50 s left`."""
        text = f"{self.done_bytes / 1e6:,.1f} of {self.total_bytes / 1e6:,.1f} MB"
        text += f" ({self.share:.0%})"
        if not self.bytes_per_s:
            return text
        left_s = (self.total_bytes - self.done_bytes) / self.bytes_per_s
        left = f"{left_s:.0f} s" if left_s < 120 else f"{left_s / 60:,.0f} min"
        return f"{text} at {self.bytes_per_s * 8 / 1e6:,.2f} Mbit/s, {left} left"


class DownloadMeter:
    """Measures the rate of one node's download."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._samples: deque[tuple[float, int]] = deque()
        """Times and completed bytes within RATE_WINDOW_S."""
        self._total_bytes = 0

    def measure(self, done_bytes: int, total_bytes: int, at_s: float) -> Download:
        """Record how far the download is. Another total begins a new one."""
        if total_bytes != self._total_bytes:
            self._total_bytes = total_bytes
            self._samples.clear()
        if not self._samples or at_s >= self._samples[-1][0] + SAMPLE_PERIOD_S:
            self._samples.append((at_s, done_bytes))
        while at_s > self._samples[0][0] + RATE_WINDOW_S:
            self._samples.popleft()

        first_at_s, first_bytes = self._samples[0]
        span_s = at_s - first_at_s
        rate = max(0, done_bytes - first_bytes) / span_s if span_s >= SAMPLE_PERIOD_S else 0.0
        return Download(
            name=self._name, done_bytes=done_bytes, total_bytes=total_bytes, bytes_per_s=rate
        )
