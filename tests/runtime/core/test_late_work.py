"""Tests of requests that miss their SLO: they get a response, but never at the cost of one that can
be on time.
"""

from __future__ import annotations

import pytest

from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from tests.support.core.exact_site import JOB_S, ON_DEVICE, PLACES, ExactSite
from tests.support.core.machines import image
from tests.support.faults.network import DEVICE, EDGE

TOO_SHORT_S = JOB_S / 2
LIMITS = {
    "in flight": (DEVICE, {"max_in_flight": 2}),
    "device's memory": (DEVICE, {DEVICE: {"max_input_bytes": 2 * image().nbytes}}),
    "device's queue": (DEVICE, {DEVICE: {"max_waiting": 1}}),
    "edge's memory": (EDGE, {EDGE: {"max_input_bytes": 2 * image().nbytes}}),
    "edge's queue": (EDGE, {EDGE: {"max_waiting": 1}}),
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    ("grace_s", "status"), [(5.0, "late"), (0.01, "deadline"), (0.0, "deadline")]
)
def test_a_response_after_the_slo_is_delivered_until_the_timeout(
    place: str, grace_s: float, status: str
) -> None:
    site = ExactSite(PLACES[place])
    site.request(TOO_SHORT_S, grace_s=grace_s)
    (outcome,) = site.finish()
    assert (outcome.status, outcome.prediction is not None) == (status, status == "late")
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)
    assert [
        (each.status, each.num_requests)
        for each in site.device.status(0, site.clock.now_s).decisions
    ] == [(status, 1)]


@pytest.mark.parametrize("place", PLACES)
def test_a_job_that_overruns_its_slo_is_not_computed_again(place: str) -> None:
    site = ExactSite(PLACES[place])
    site.slowdown = 3.0
    site.request(2 * JOB_S, given=PLACES[place], grace_s=5.0)
    assert (site.finish()[0].status, site.started) == ("late", {place: [0]})


@pytest.mark.parametrize("place", PLACES)
def test_late_work_gives_up_its_worker_its_place_and_its_credits(place: str) -> None:
    site = ExactSite(PLACES[place])
    site.request(TOO_SHORT_S, number=4, grace_s=5.0)
    site.wait(0.03)
    for slo_s in (1.0, 1.1):
        site.request(slo_s, grace_s=5.0)
    outcomes = site.finish()
    assert [each.status for each in outcomes] == ["late"] * 4 + ["ok"] * 2
    assert [each.latency_s for each in outcomes[4:]] == pytest.approx([JOB_S, 2 * JOB_S], abs=0.005)
    assert site.started == {place: [0, 4, 5, 0, 1, 2, 3]}


@pytest.mark.parametrize("limit", LIMITS)
def test_late_work_gives_up_its_room(limit: str) -> None:
    place, options = LIMITS[limit]
    site = ExactSite(PLACES[place], **options)
    site.request(TOO_SHORT_S, number=2, grace_s=5.0)
    site.wait(0.03)
    site.request(1.0, given=PLACES[place])
    outcome = site.finish()[-1]
    assert (outcome.status, outcome.latency_s) == ("ok", pytest.approx(JOB_S, abs=0.005))


def test_a_request_that_has_overrun_its_slo_gives_up_its_room() -> None:
    site = ExactSite(ON_DEVICE, max_in_flight=1)
    site.slowdown = 10.0
    site.request(2 * JOB_S, grace_s=5.0)
    site.wait(3 * JOB_S)
    site.slowdown = 1.0
    site.request(1.0)
    assert [each.status for each in site.finish()] == ["overload", "ok"]


def test_a_node_that_is_slower_than_usual_learns_it_again_after_a_pause() -> None:
    site = ExactSite(ON_DEVICE)
    site.slowdown = 3.0
    site.request(number=10)
    site.wait(5.0)
    for _ in range(20):
        site.request(1.5 * JOB_S, grace_s=5.0)
        site.wait(JOB_S)
    assert len(site.outcomes) >= 10 + 5


def test_late_work_of_one_tenant_leaves_room_for_that_of_another() -> None:
    tenancy = TenancyConfig(tenants=(TenantConfig(name="a"), TenantConfig(name="b")))
    site = ExactSite(ON_DEVICE, device={"tenancy": tenancy, "max_waiting": 4})
    site.request(TOO_SHORT_S, number=10, grace_s=5.0, tenant="a")
    site.request(TOO_SHORT_S, grace_s=5.0, tenant="b")
    assert site.finish()[-1].status == "late"


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("max_in_flight", [1, 64])
@pytest.mark.parametrize(
    ("slowdown", "slo_s"), [(1.0, TOO_SHORT_S), (3.0, 1.5 * JOB_S)], ids=["known", "unexpected"]
)
def test_an_overloaded_site_makes_progress_when_every_request_is_late(
    place: str, max_in_flight: int, slowdown: float, slo_s: float
) -> None:
    """Requests arrive for the time of 20 jobs, at three times the capacity."""
    site = ExactSite(PLACES[place], max_in_flight=max_in_flight)
    site.slowdown = slowdown
    for _ in range(60):
        site.request(slo_s, grace_s=2.0)
        site.wait(slowdown * JOB_S / 3)
    assert sum(responses[0][1].status == "late" for responses in site.outcomes.values()) >= 12
