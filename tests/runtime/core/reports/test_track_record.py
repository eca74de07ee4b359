"""What a device remembers of how its last requests have ended."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.core.reports import track_record
from drlctl.runtime.core.reports.track_record import TrackRecord
from drlctl.runtime.messages.telemetry import RecentOutcomes


def summarise(record: TrackRecord) -> RecentOutcomes:
    return RecentOutcomes(*track_record.summarise(record))


def record_jobs(factors: np.ndarray) -> TrackRecord:
    record = TrackRecord()
    for factor in factors:
        track_record.add_verdict(record, is_miss=False)
        track_record.add_job(record, took_s=0.1 * factor, usual_s=0.1)
    return record


def test_a_new_device_has_no_record() -> None:
    assert summarise(TrackRecord()) == RecentOutcomes()


def test_the_share_of_misses_is_that_of_the_last_requests() -> None:
    record = TrackRecord()
    for number in range(400):
        track_record.add_verdict(record, is_miss=number < 200 or number % 4 == 1)
    assert summarise(record).miss_share == pytest.approx(0.25, abs=0.03)


def test_a_slower_device_is_told_from_a_noisy_one() -> None:
    slower = summarise(record_jobs(np.full(200, 1.3)))
    noisy = summarise(record_jobs(np.tile([1.0, 1.6], 100)))
    assert (slower.device_excess, slower.device_noise) == pytest.approx((0.3, 0), abs=0.02)
    assert (noisy.device_excess, noisy.device_noise) == pytest.approx((0.3, 0.3), abs=0.02)


def test_one_stall_leaves_little_trace() -> None:
    assert summarise(record_jobs(np.append(np.ones(100), 500))).device_excess < 0.04


def test_a_server_that_is_no_longer_used_is_forgotten() -> None:
    record = TrackRecord()
    for _ in range(100):
        track_record.add_verdict(record, is_miss=True)
        track_record.add_offload(record, late_s=0.05, deadline_s=0.1)
    assert summarise(record).offload_excess_s == pytest.approx(0.05, rel=0.05)

    for _ in range(300):
        track_record.add_verdict(record, is_miss=False)
    assert summarise(record).offload_excess_s < 1e-3
