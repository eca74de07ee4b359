"""Tests of the decisions for live frames, in virtual time."""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.frontends.video.pacer import FramePacer
from drlctl.frontends.video.scheduler import MAX_AGE_S, FrameScheduler, FrameVerdict
from drlctl.runtime.messages import Breakdown, Decision, Outcome

SLO_S = 0.3
STILL = np.zeros((32, 32), np.float32)
ON_TIME = Outcome(request_id=0, status="ok", latency_s=0.05, deadline_s=SLO_S, carry_credits=300)


@dataclass
class Camera:
    """Ten frames a second."""

    scheduler: FrameScheduler = field(default_factory=FrameScheduler)
    arrivals_s: list[float] = field(default_factory=list)
    sent: list[int] = field(default_factory=list)
    verdicts: list[FrameVerdict] = field(default_factory=list)
    waits_s: list[float] = field(default_factory=list)

    def count(self, action: str) -> int:
        return sum(verdict.action == action for verdict in self.verdicts)


@dataclass
class Site:
    """Cameras behind one link and one worker, which both serve in the order of arrival."""

    num_cameras: int = 1
    compute_s: float = 0.02
    sending_s: float = 0.001
    round_trip_s: float = 0.01
    slo_s: float = SLO_S
    credits: int | None = 300
    thumbnail: np.ndarray | None = None
    drifts: tuple[float, ...] = ()

    def run(self, duration_s: float) -> list[Camera]:
        self._events: list[tuple[float, int, Camera, Callable[[float], None]]] = []
        self._order = itertools.count()
        self._random = random.Random(0)
        self._link_free_s = self._worker_free_s = 0.0
        self.latencies_s: list[float] = []

        cameras = [Camera() for _ in range(self.num_cameras)]
        for camera, drift in zip(cameras, self.drifts, strict=False):
            for _ in range(20):
                camera.scheduler.pacer.note_drift(drift)
        for camera in cameras:
            self._plan(self._random.random(), camera, partial(self._film, camera))

        while (event := heapq.heappop(self._events))[0] < duration_s:
            now_s, _, camera, act = event
            act(now_s)
            before_s = camera.scheduler.wake_at_s
            for verdict in camera.scheduler.take_verdicts(now_s):
                camera.verdicts.append(verdict)
                camera.waits_s.append(now_s - camera.arrivals_s[verdict.number])
            if camera.scheduler.wake_at_s not in (before_s, math.inf):
                self._plan(camera.scheduler.wake_at_s, camera, lambda _: None)
        return cameras

    def _plan(self, at_s: float, camera: Camera, act: Callable[[float], None]) -> None:
        heapq.heappush(self._events, (at_s, next(self._order), camera, act))

    def _film(self, camera: Camera, now_s: float) -> None:
        self._plan(now_s + self._random.gauss(0.1, 0.001), camera, partial(self._film, camera))
        number = len(camera.arrivals_s)
        camera.arrivals_s.append(now_s)
        if not camera.scheduler.add_frame(number, now_s, self.thumbnail):
            return

        camera.sent.append(number)
        self._link_free_s = max(self._link_free_s, now_s) + self.sending_s
        queue_s = max(0.0, self._worker_free_s - self._link_free_s)
        self._worker_free_s = self._link_free_s + queue_s + self.compute_s
        latency_s = self._worker_free_s + self.round_trip_s - now_s
        self.latencies_s.append(latency_s)
        breakdown = Breakdown(
            queue_s=(0.0, queue_s, 0.0),
            compute_s=(0.0, self.compute_s, 0.0),
            transfer_s=(latency_s - queue_s - self.compute_s, 0.0),
        )
        outcome = Outcome(
            request_id=0,
            status="ok" if latency_s <= self.slo_s else "late",
            latency_s=latency_s,
            deadline_s=self.slo_s,
            breakdown=breakdown,
            carry_credits=self.credits,
        )
        self._plan(
            now_s + latency_s, camera, lambda _: camera.scheduler.add_outcome(number, outcome)
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    "site",
    [Site(8), Site(32), Site(8, compute_s=0.001, sending_s=0.04), Site(8, compute_s=0.06)],
    ids=["server", "crowded server", "link", "device"],
)
def test_cameras_share_a_bottleneck_fairly_and_keep_it_busy_without_missing(site: Site) -> None:
    cameras = site.run(40.0)
    rates_per_s = [sum(number >= 100 for number in camera.sent) / 29.5 for camera in cameras]
    assert sum(rates_per_s) * max(site.compute_s, site.sending_s) > 0.85
    assert min(rates_per_s) > 0.5 * max(rates_per_s)
    assert np.mean(np.array(site.latencies_s[len(site.latencies_s) // 4 :]) > SLO_S) < 0.01

    for camera in cameras:
        assert [one.number for one in camera.verdicts] == list(range(len(camera.verdicts)))
        assert camera.count("own") + camera.count("carry") == len(camera.verdicts) > 380
        assert max(camera.waits_s[10:]) < SLO_S


@pytest.mark.parametrize(("queue_s", "next_frame"), [(0.1, 9), (0.6, 15)])
def test_a_wait_beyond_the_slo_puts_off_the_next_frame(queue_s: float, next_frame: int) -> None:
    """A camera with one frame a second would otherwise feed a long queue for many seconds."""
    pacer = FramePacer()
    pacer.rate_per_s = 1.0
    assert pacer.admit(0, 0.0)
    assert not any(pacer.admit(number, number / 10) for number in range(1, round(10 * queue_s) + 1))

    breakdown = Breakdown(queue_s=(0.0, queue_s, 0.0))
    pacer.follow(0, replace(ON_TIME, latency_s=queue_s + 0.05, breakdown=breakdown))
    pacer.rate_per_s = 1.0
    later = range(round(10 * queue_s) + 1, 30)
    assert next(one for one in later if pacer.admit(one, one / 10 + 1e-6)) == next_frame


def test_a_camera_whose_first_request_has_waited_long_catches_up() -> None:
    pacer = FramePacer()
    outcome = replace(ON_TIME, latency_s=2.0, breakdown=Breakdown(queue_s=(1.9, 0.0, 0.0)))
    for number in range(45):
        if pacer.admit(number, number / 10):
            pacer.follow(number, outcome)
            outcome = ON_TIME
    assert pacer.rate_per_s > 8


def test_a_short_wait_behind_each_key_frame_drops_no_frame() -> None:
    pacer = FramePacer()
    waited = replace(ON_TIME, latency_s=0.15, breakdown=Breakdown(queue_s=(0.1, 0.0, 0.0)))
    for number in range(200):
        assert pacer.admit(number, number / 10)
        pacer.follow(number, waited if number % 20 == 19 else ON_TIME)


@pytest.mark.parametrize(("codec", "slows_down"), [("camera", False), ("h264-30", True)])
def test_slow_transfers_lower_the_rate_only_if_fewer_frames_are_fewer_bytes(
    codec: str, *, slows_down: bool
) -> None:
    pacer = FramePacer()
    decision = Decision(model="m", variant="fp32", exit=0, cuts=(0, 1), codec=codec)
    for number, transfer_s in enumerate((0.3, 0.9)):
        before_per_s = pacer.rate_per_s
        assert pacer.admit(number, float(number))
        breakdown = Breakdown(transfer_s=(transfer_s, 0.0))
        pacer.follow(
            number, replace(ON_TIME, latency_s=transfer_s, breakdown=breakdown, decision=decision)
        )

    assert (pacer.rate_per_s < before_per_s) == slows_down


@pytest.mark.parametrize("slo_s", [0.3, 0.4, 2.0])
def test_a_long_round_trip_is_filled_with_exact_frames(slo_s: float) -> None:
    (camera,) = Site(round_trip_s=0.3, slo_s=slo_s, credits=None).run(12.0)
    assert camera.count("own") > 0.85 * len(camera.verdicts)
    assert camera.count("own") + camera.count("drop") == len(camera.verdicts)


@pytest.mark.parametrize(("compute_s", "slo_s"), [(0.15, 0.3), (0.6, 1.0)])
def test_a_slow_device_is_busy_and_on_time(compute_s: float, slo_s: float) -> None:
    site = Site(compute_s=compute_s, slo_s=slo_s, credits=None)
    (camera,) = site.run(30.0)
    assert max(site.latencies_s) <= slo_s
    assert camera.count("own") * compute_s > 0.8 * 30


def test_late_responses_are_carried_to_frames_that_are_on_time() -> None:
    (camera,) = Site(round_trip_s=0.45).run(10.0)
    assert Counter(one.number - one.source for one in camera.verdicts[50:]).keys() == {3}
    assert max(camera.waits_s[10:]) < SLO_S


def test_a_model_that_is_too_slow_for_carrying_gives_its_late_responses() -> None:
    (camera,) = Site(compute_s=4.0).run(30)
    actions = [verdict.action for verdict in camera.verdicts]
    assert actions.count("own") >= 6
    assert "expire" not in actions


@pytest.mark.slow
def test_a_camera_whose_boxes_drift_gets_more_detections() -> None:
    drifts = (0.0, 0.5) * 4
    cameras = Site(len(drifts), compute_s=0.06, drifts=drifts).run(60)
    calm, busy = ([len(camera.sent) for camera in cameras[first::2]] for first in (0, 1))
    assert min(busy) > 2 * max(calm)
    assert all(each.action != "expire" for camera in cameras for each in camera.verdicts[100:])


def test_a_frame_waits_for_a_later_detection_that_is_nearer() -> None:
    (camera,) = Site(compute_s=0.3, slo_s=1.0).run(20.0)
    distances = Counter(one.number - one.source for one in camera.verdicts[50:])
    assert distances[-1] > 30
    assert max(distances) <= 2


def test_a_still_scene_is_detected_once_a_second_and_answered_at_once() -> None:
    (camera,) = Site(thumbnail=STILL).run(10.0)
    assert set(np.diff(camera.sent)) <= {10, 11}
    assert camera.count("carry") == len(camera.verdicts) - len(camera.sent)
    assert max(camera.waits_s) < 0.05


def test_no_more_frames_are_carried_than_the_device_allows() -> None:
    (camera,) = Site(compute_s=0.4, credits=1, slo_s=1.0).run(20.0)
    assert 0.9 * len(camera.sent) < camera.count("carry") <= len(camera.sent)
    assert camera.count("expire") == 0


def begin() -> FrameScheduler:
    """A scheduler whose frame 0, at 0 s, has been detected and answered."""
    scheduler = FrameScheduler()
    assert scheduler.add_frame(0, 0.0, STILL)
    scheduler.add_outcome(0, ON_TIME)
    assert scheduler.take_verdicts(0.05) == [(0, "own", 0)]
    return scheduler


def test_boxes_expire_on_time_when_no_response_comes() -> None:
    scheduler = begin()
    verdicts = []
    for number in range(1, 50):
        scheduler.add_frame(number, number / 10)
        verdicts += scheduler.take_verdicts(number / 10)

    num_carried = round(10 * MAX_AGE_S)
    assert [one.action for one in verdicts[:45]] == ["carry"] * num_carried + ["expire"] * 15


def test_a_failed_frame_is_carried_and_its_report_is_repeated() -> None:
    scheduler = begin()
    assert not scheduler.add_frame(1, 0.1, STILL)
    assert scheduler.take_verdicts(0.1) == [(1, "carry", 0)]
    assert scheduler.add_frame(2, 0.2, STILL + 9)
    assert scheduler.get_num_carried(2) == 1

    scheduler.add_outcome(2, None)
    assert scheduler.take_verdicts(0.45) == [(2, "carry", 0)]
    assert scheduler.add_frame(3, 0.5, STILL + 9)
    assert scheduler.get_num_carried(3) == 2


@pytest.mark.parametrize(("at_s", "action", "source"), [(0.2, "carry", 0), (0.4, "own", 1)])
def test_the_full_model_is_preferred_to_a_smaller_one_for_a_while(
    at_s: float, action: str, source: int
) -> None:
    scheduler = begin()
    assert scheduler.add_frame(1, at_s)
    scheduler.add_outcome(1, ON_TIME, is_reduced=True)
    assert scheduler.take_verdicts(at_s + 0.05) == [(1, action, source)]


@pytest.mark.parametrize(("transfer_s", "slows_down"), [(0.01, True), (0.0, False)])
def test_a_smaller_variant_means_congestion_on_a_server_but_not_in_an_outage(
    transfer_s: float, *, slows_down: bool
) -> None:
    scheduler = FrameScheduler()
    rates_per_s = []
    for number, each_s in enumerate((0.01, transfer_s)):
        assert scheduler.add_frame(number, number / 10)
        outcome = replace(ON_TIME, breakdown=Breakdown(transfer_s=(each_s, 0.0)))
        scheduler.add_outcome(number, outcome, is_reduced=number == 1)
        rates_per_s.append(scheduler.pacer.rate_per_s)
    assert (rates_per_s[1] < rates_per_s[0]) == slows_down


def test_nothing_is_carried_across_a_cut() -> None:
    scheduler = begin()
    assert scheduler.add_frame(1, 0.1, STILL, is_cut=True)
    assert not scheduler.add_frame(2, 0.2, STILL)
    assert scheduler.take_verdicts(0.35) == []
    assert scheduler.take_verdicts(0.45) == [(1, "expire", None), (2, "expire", None)]


@pytest.mark.parametrize(("credits", "action"), [(300, "carry"), (None, "drop")])
def test_a_first_request_that_starves_is_overtaken_and_given_up(
    credits: int | None, action: str
) -> None:
    scheduler = FrameScheduler()
    assert [number for number in range(15) if scheduler.add_frame(number, number / 10)] == [0, 10]
    assert scheduler.take_overtaken(9.0) == []

    scheduler.add_outcome(10, replace(ON_TIME, carry_credits=credits))
    assert (scheduler.take_overtaken(1.5), scheduler.take_overtaken(1.5)) == ([0], [])
    scheduler.add_outcome(0, None)
    actions = [verdict.action for verdict in scheduler.take_verdicts(2.0)]
    assert actions == [action] * 10 + ["own"] + [action] * 4


def test_carrying_ends_when_a_release_turns_degradation_off() -> None:
    scheduler = begin()
    assert scheduler.add_frame(1, 0.1)
    assert not scheduler.add_frame(2, 0.2, is_stale=True)
    scheduler.add_outcome(1, replace(ON_TIME, carry_credits=None))
    assert scheduler.take_verdicts(0.2) == [(1, "own", 1), (2, "drop", None)]
    assert scheduler.list_needed() == set()
