"""The dashboard's curves of the site's latest training job.

They come from the file that drlctl/workflows/jobs/site_job.py writes in each round.
"""

from __future__ import annotations

from pathlib import Path

import msgspec


class RoundPoint(msgspec.Struct):
    """The fields of a RoundRecord that the dashboard shows."""

    round: int
    tau: int
    loss: float | None
    test_loss: float | None
    accuracy: float | None
    up_bytes: tuple[int, int]
    down_bytes: tuple[int, int]
    tau_by: str = ""
    serving_s: float | None = None
    used_rounds: float = 1.0


class JobHeading(msgspec.Struct):
    """The fields of a FitJob that the dashboard shows."""

    model: str
    rounds: int


class JobCurves(msgspec.Struct):
    """A job and its rounds so far."""

    job: JobHeading
    rounds: list[RoundPoint]


def read_latest_job(site: Path) -> JobCurves | None:
    """The job with the most recent round; None if there is none, or if its file is unreadable."""
    try:
        path = max(site.glob("jobs/*/last.json"), key=lambda each: each.stat().st_mtime)
        return msgspec.json.decode(path.read_bytes(), type=JobCurves)
    except OSError, ValueError, msgspec.MsgspecError:
        return None
