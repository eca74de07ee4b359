"""The dashboard's estimates against simulated runs without drlctl."""

from __future__ import annotations

import pytest

from benchmarks.serving.sites.generator import GPU, NAMED_SITES
from benchmarks.serving.sites.spec import Disturbance, Hardware, SiteSpec
from benchmarks.serving.without_drlctl import TOLERANCE_POINTS, play, score_baselines
from drlctl.runtime.core.device.baselines import BaselineEstimator
from drlctl.runtime.core.device.slo import NEITHER_ON_TIME
from drlctl.runtime.core.request import Request

pytestmark = pytest.mark.slow

CAMERA = SiteSpec((10,), 0.3, GPU, device=Hardware(10.0), duration_s=18)
OUTAGE = Disturbance("uplink dip", 4, 12, factor=0.0)


@pytest.mark.long
@pytest.mark.parametrize(
    ("site", "device_percent", "server_percent"),
    [
        pytest.param(CAMERA, 0, 100, id="slow device"),
        pytest.param(CAMERA._replace(device=Hardware(3.0)), 55, 100, id="overloaded device"),
        pytest.param(CAMERA._replace(uplink_mbit=0.9), 0, 55, id="weak link"),
        pytest.param(CAMERA._replace(disturbance=OUTAGE), 0, 60, id="outage"),
        pytest.param(CAMERA._replace(edge=Hardware(3.0)), 0, 55, id="overloaded server"),
        pytest.param(
            CAMERA._replace(rates_per_s=(5,) * 4, edge=Hardware(1.5)), 0, 55, id="shared server"
        ),
        pytest.param(NAMED_SITES["gpu-batches"], 0, 100, id="batches"),
    ],
)
def test_the_estimates_are_near_real_runs(
    site: SiteSpec, device_percent: float, server_percent: float
) -> None:
    scores = score_baselines(site).values()
    real = [score.real for score in scores]
    assert real == pytest.approx([device_percent, server_percent], abs=TOLERANCE_POINTS)
    assert [score.estimated for score in scores] == pytest.approx(real, abs=TOLERANCE_POINTS)


def test_estimating_changes_no_decision(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both runs discard the estimates, so that their reports take the same time on the link."""
    site = CAMERA._replace(device=Hardware(3.0), disturbance=OUTAGE, degrades=True)
    judge = BaselineEstimator.judge

    def judge_and_discard(estimator: BaselineEstimator, request: Request) -> object:
        judge(estimator, request)
        return NEITHER_ON_TIME

    runs = []
    for substitute in (judge_and_discard, lambda *_: NEITHER_ON_TIME):
        monkeypatch.setattr(BaselineEstimator, "judge", substitute)
        (device,) = play(site)
        runs.append((device.outcomes.totals.decisions(), device.outcomes.totals.count_latencies()))
    assert runs[0] == runs[1]
