"""Tests of when a device decides and starts requests: credits, deadlines, tenants, input sizes and
outages.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.core.device.dispatcher import _select_scanned
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import ConnectionChanged, Received
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from drlctl.runtime.messages import (
    Cancel,
    Decision,
    NodeTelemetry,
    Observation,
    Pong,
    Result,
    StartEpisode,
    Work,
)
from drlctl.runtime.messages.goals import DeviceGoals
from drlctl.runtime.transport.codecs import PACKED
from drlctl.runtime.transport.codecs.payload import pack
from tests.support.core.exact_site import (
    DELAY_S,
    IN_CLOUD,
    JOB_S,
    ON_DEVICE,
    ON_EDGE,
    PLACES,
    ExactSite,
)
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    image,
    make_device,
    make_spec,
    pass_time,
    received,
    runs,
    sent,
    submit,
    tick,
    tiny_manifest,
)
from tests.support.core.parts import failure_for, list_work, report_servers, result_for
from tests.support.faults.network import DEVICE, EDGE

SLOW = {"slowdown": 1000.0}


def choose_least_backlog(seen: Observation) -> Decision:
    device, edge, _ = seen.nodes
    return ON_EDGE if edge.reachable and edge.backlog_s <= device.backlog_s + 0.013 else ON_DEVICE


def lose_edge(site: ExactSite) -> None:
    site.kill(EDGE)
    site.processes[DEVICE].handle(
        ConnectionChanged(source="up", change="closed", at_s=site.clock.now_s)
    )


def test_an_offloaded_request_takes_two_messages() -> None:
    quiet, busy = ExactSite(ON_EDGE), ExactSite(ON_EDGE)
    busy.request(number=5)
    for site in (quiet, busy):
        site.wait(1.0)
    assert Counter(map(type, busy.messages)) - Counter(map(type, quiet.messages)) == {
        Work: 5,
        Result: 5,
    }


@pytest.mark.parametrize("given", [None, ON_EDGE])
@pytest.mark.parametrize(("cores", "window"), [(1, 2), (4, 5)])
def test_a_server_gets_just_enough_requests_to_stay_busy(
    given: Decision | None, cores: int, window: int
) -> None:
    site = ExactSite(ON_EDGE, edge={"cores": cores})
    site.request(number=5 * cores, given=given)
    assert len(site.list_messages(Work)) == window
    site.wait(1.5 * JOB_S)
    assert len(site.list_messages(Work)) == window + cores
    assert site.finish()[-1].latency_s == pytest.approx(5 * JOB_S, abs=11 * DELAY_S)


def test_the_policy_is_asked_once_when_a_machine_has_a_credit() -> None:
    site = ExactSite(choose_least_backlog, has_cloud=False)
    site.request(number=8)
    assert len(site.seen) == 3
    assert {each.status for each in site.finish()} == {"ok"}
    assert [each.request_id for each in site.seen] == list(range(8))
    assert site.seen[3].deadline_s == pytest.approx(5.0 - JOB_S)


def test_the_policy_may_wait_for_a_busy_machine_and_sees_who_else_waits() -> None:
    site = ExactSite(ON_EDGE)
    site.request(number=5)
    assert [each.nodes[1].backlog_s for each in site.seen] == pytest.approx(
        [0.0, 0.1, 0.2, 0.3, 0.4]
    )
    site.finish()
    assert site.started == {EDGE: [0, 1, 2, 3, 4]}


def test_the_devices_backlog_has_its_stages_of_attempts_that_wait_for_a_credit() -> None:
    """The cloud's credit lets the policy decide all requests at once."""
    site = ExactSite(decision((1, 3)))
    site.request(number=10)
    backlogs_s = [each.nodes[0].backlog_s for each in site.seen]
    assert backlogs_s == pytest.approx(JOB_S * 10 / 31 * np.arange(10))


@pytest.mark.parametrize("place", PLACES)
def test_an_urgent_request_overtakes_patient_ones(place: str) -> None:
    site = ExactSite(PLACES[place])
    site.request(number=4)
    site.wait(0.01)
    site.request(0.4)
    assert {each.status for each in site.finish()} == {"ok"}
    assert site.started == {place: [0, 4, 1, 2, 3]}


def test_a_request_waits_for_the_device_although_it_seems_too_late() -> None:
    """The jobs turn out to be twice as fast as expected, so all six are on time."""
    site = ExactSite(ON_DEVICE)
    site.slowdown = 0.5
    site.request(4.5 * JOB_S, number=6)
    assert [each.status for each in site.finish()] == ["ok"] * 6


@pytest.mark.parametrize(("place", "num_waiting"), [(DEVICE, 4), (EDGE, 3)])
def test_the_status_counts_all_requests_that_wait_on_the_device(
    place: str, num_waiting: int
) -> None:
    site = ExactSite(PLACES[place])
    site.request(3.5 * JOB_S, number=5, given=PLACES[place])
    assert site.device.status(0, site.clock.now_s).telemetry[0].num_waiting == num_waiting


def test_an_idle_machine_gets_its_request_from_the_middle_of_a_long_queue() -> None:
    site = ExactSite(ON_EDGE)
    site.request(6.0, number=25)
    site.request(7.0, number=25)
    site.request(6.5, given=IN_CLOUD)
    assert site.finish()[-1].latency_s == pytest.approx(JOB_S, abs=5 * DELAY_S)


def test_an_urgent_request_that_is_barely_on_time_goes_before_a_patient_one() -> None:
    site = ExactSite(ON_EDGE, device=SLOW)
    site.request(3.25 * JOB_S, number=3)
    site.request(7 * JOB_S, number=3)
    assert [each.status for each in site.finish()] == ["ok"] * 6
    assert [each.request_id for each in site.list_messages(Work)] == list(range(6))


@pytest.mark.parametrize(
    "limit",
    [
        {"max_waiting": 2},
        {"tenancy": TenancyConfig(tenants=(TenantConfig(name="a", deadline_s=3.5 * JOB_S),))},
    ],
)
def test_the_limits_of_the_devices_queue_count_the_attempts_that_wait_for_it(
    limit: dict[str, object],
) -> None:
    site = ExactSite(ON_DEVICE, device=limit)
    site.request(number=4)
    assert [each.status for each in site.finish()] == ["ok", "ok", "ok", "overload"]


@pytest.mark.parametrize("place", [DEVICE, EDGE])
def test_what_cannot_be_on_time_is_refused_before_its_deadline_and_never_computed(
    place: str,
) -> None:
    site = ExactSite(PLACES[place], device=SLOW if place == EDGE else {}, has_cloud=False)
    site.request(0.45, number=10)
    outcomes = site.finish()
    assert sum(each.status == "ok" for each in outcomes) == len(site.started[place]) == 4
    assert max(each.latency_s for each in outcomes) < 0.45
    assert {each.status for each in outcomes} == {"ok", "overload"}


def make_shared_site(place: str, weight: float = 1.0) -> ExactSite:
    """Only the machine at `place` has credits."""
    shared = {
        "tenancy": TenancyConfig(
            tenants=(TenantConfig(name="a", weight=weight), TenantConfig(name="b"))
        ),
        "max_waiting": 200,
    }
    site = ExactSite(
        PLACES[place],
        has_cloud=False,
        max_in_flight=200,
        device=shared | (SLOW if place == EDGE else {}),
        edge=shared,
    )
    if place == DEVICE:
        lose_edge(site)
    return site


@pytest.mark.parametrize("place", [DEVICE, EDGE])
def test_a_flood_of_earlier_deadlines_does_not_delay_another_tenant(place: str) -> None:
    site = make_shared_site(place)
    site.request(3.0, number=25, tenant="a")
    site.wait(0.25)
    site.request(5.0, tenant="b")
    outcome = site.finish()[-1]
    assert outcome.status == "ok"
    assert outcome.latency_s < 2 * JOB_S


@pytest.mark.parametrize("place", [DEVICE, EDGE])
def test_a_flood_of_late_work_does_not_starve_that_of_another_tenant(place: str) -> None:
    site = make_shared_site(place)
    for tenant in "aaaab":
        site.request(JOB_S / 2, grace_s=1.0, tenant=tenant)
    for _ in range(15):
        site.request(JOB_S / 2, grace_s=1.0, tenant="a")
        site.wait(0.9 * JOB_S)
    assert site.finish()[4].status == "late"


@pytest.mark.parametrize("place", [DEVICE, EDGE])
def test_tenants_share_a_machine_by_their_weights(place: str) -> None:
    site = make_shared_site(place, weight=3.0)
    for tenant in "ab":
        site.request(20.0, number=25, tenant=tenant)
    site.wait(24 * JOB_S)
    assert sum(request_id < 25 for request_id in site.started[place][:24]) == pytest.approx(
        18, abs=1
    )


@pytest.mark.parametrize("place", [DEVICE, EDGE])
def test_estimates_follow_the_size_of_the_input(place: str) -> None:
    manifest = replace(
        tiny_manifest(), own_inputs=(TensorType(name="x", dtype="uint8", shape=(1, None)),)
    )
    site = ExactSite(PLACES[place], manifest=manifest)
    for num_values, deadline_s in [(40, 5.0)] * 3 + [(1, 0.05), (40, 0.5)]:
        site.request(deadline_s, tensor=np.zeros((1, num_values), np.uint8))
        outcomes = site.finish()
    assert [each.input_scale for each in site.seen] == [10, 10, 10, 0.25, 10]
    assert [each.status for each in outcomes] == ["ok"] * 4 + ["deadline"]
    assert site.started == {place: [0, 1, 2, 3]}


@pytest.mark.parametrize("was_sent", [False, True])
def test_a_slow_device_waits_for_the_end_of_an_outage(*, was_sent: bool) -> None:
    site = ExactSite(choose_least_backlog, device=SLOW)
    site.request(1.0, number=was_sent)
    lose_edge(site)
    site.request(1.0, number=not was_sent)
    site.wait(0.3)
    site.start(EDGE)
    assert [(each.status, each.decision) for each in site.finish()] == [("ok", ON_EDGE)]


@pytest.mark.parametrize("place", PLACES)
def test_a_very_urgent_request_preempts_a_patient_one_which_starts_again(place: str) -> None:
    site = ExactSite(PLACES[place])
    site.request(number=2)
    site.wait(0.01)
    site.request(1.6 * JOB_S)
    assert {each.status for each in site.finish()} == {"ok"}
    assert site.started[place][:2] == [0, 2]
    assert sorted(site.started[place][2:]) == [0, 1]


def test_a_preempted_job_costs_the_energy_of_both_its_runs() -> None:
    site = ExactSite(ON_DEVICE)
    site.request(10 * JOB_S)
    site.wait(0.2 * JOB_S)
    site.request(1.6 * JOB_S)
    patient, urgent = site.finish()
    assert patient.energy_joules == pytest.approx(1.2 * urgent.energy_joules, rel=0.01)


def test_urgent_requests_do_not_starve_a_patient_one() -> None:
    site = ExactSite(ON_DEVICE)
    site.request(10 * JOB_S)
    site.wait(0.2 * JOB_S)
    for _ in range(10):
        site.request(1.6 * JOB_S)
        site.wait(1.2 * JOB_S)
    assert site.finish()[0].status == "ok"
    assert site.started[DEVICE].count(0) == 4


def test_what_is_shed_from_a_burst_is_not_sent() -> None:
    site = ExactSite(ON_EDGE, device=SLOW)
    site.request(4.5 * JOB_S, number=10)
    num_answered = sum(each.status == "ok" for each in site.finish())
    assert len(site.list_messages(Work)) == num_answered == 4
    counters = site.device.node.counters
    assert (counters["results"], counters["failed_overload"], counters["refused_wait"]) == (4, 6, 6)


def test_requests_that_wait_for_a_lost_server_go_elsewhere_at_once() -> None:
    site = ExactSite(ON_EDGE)
    site.request(number=5)
    lose_edge(site)
    assert [each.latency_s for each in site.finish()] == pytest.approx(
        [JOB_S * number for number in range(1, 6)], abs=0.01
    )


def test_a_request_is_sent_at_most_twice() -> None:
    site = ExactSite(ON_EDGE, device=SLOW)
    site.request()
    for _ in range(3):
        lose_edge(site)
        site.start(EDGE)
        site.wait(JOB_S)
    assert (site.finish()[0].status, len(site.list_messages(Work))) == ("peer_lost", 2)


def test_no_request_waits_in_a_long_outage() -> None:
    site = ExactSite(choose_least_backlog, device=SLOW)
    lose_edge(site)
    site.wait(30.0)
    site.request()
    assert [(each.status, each.latency_s) for each in site.finish()] == [("deadline", 0.0)]


def test_in_an_outage_a_device_that_is_barely_fast_enough_answers() -> None:
    site = ExactSite(choose_least_backlog)
    lose_edge(site)
    site.request(1.1 * JOB_S)
    assert site.finish()[0].status == "ok"


@pytest.mark.parametrize(
    "limits", [RequestLimits(max_similarity=0.0), RequestLimits(tenant_similarities={"": 0.0})]
)
def test_a_new_privacy_limit_holds_for_requests_that_wait_for_a_credit(
    limits: RequestLimits,
) -> None:
    site = ExactSite(ON_EDGE)
    site.request(number=4)
    site.device.node.limits = limits
    assert [(each.status, each.leakage) for each in site.finish()] == [("ok", 1.0)] * 2 + [
        ("ok", 0.0)
    ] * 2


def test_a_split_request_that_is_at_risk_before_it_is_sent_is_still_hedged() -> None:
    """The edge has a backlog of 1 s and then freezes. The device needs 32 ms for its own stage."""
    site = ExactSite(decision((1, 3)), has_cloud=False)
    site.processes[EDGE].frozen = True
    site.processes[DEVICE].receive(
        "up", b"", Pong(sequence=0, nodes=(NodeTelemetry(tier="edge", backlog_s=1.0),))
    )
    site.request(0.5)
    assert [(each.status, each.decision) for each in site.finish()] == [("ok", ON_DEVICE)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("decides", "deadlines_s", "grace_s"),
    [(True, [0.43], 0.0), (False, [0.27, 0.6], 0.0), (False, [0.27, 0.6], 1.0)],
)
@pytest.mark.parametrize("has_outage", [False, True])
def test_an_episode_and_an_application_get_the_same_outcomes(
    *, has_outage: bool, decides: bool, deadlines_s: list[float], grace_s: float
) -> None:
    """The load is twice the capacity.

    An agent's decision comes in a later event, after a worker may have started another job. That
    matters only with unequal deadlines.
    """

    def play(start: StartEpisode | None) -> list[tuple[object, ...]]:
        # So that no two events coincide.
        site = ExactSite(choose_least_backlog, has_cloud=False, device={"slowdown": 4.1})
        if start is not None:
            site.tell(start)

        site.wait(0.5)
        rng = random.Random(0)
        if has_outage:
            site.clock.at(site.clock.now_s + 0.5, lose_edge, site)
            site.clock.at(site.clock.now_s + 1.0, site.start, EDGE)

        for _ in range(80):
            site.request(rng.choice(deadlines_s), grace_s=grace_s)
            site.wait(rng.expovariate(40))
        return [(each.status, each.decision, each.latency_s) for each in site.finish()]

    application = play(None)
    assert 20 < sum(status == "ok" for status, *_ in application) < 60
    expected = [
        (status, chosen, pytest.approx(latency_s, abs=DELAY_S))
        for status, chosen, latency_s in application
    ]
    assert play(StartEpisode(seed=1, starts_in_s=0.0, decides=decides)) == expected


@pytest.mark.parametrize("place", [DEVICE, EDGE])
def test_a_preempted_job_counts_once_towards_its_rate_limit(place: str) -> None:
    tenancy = TenancyConfig(
        tenants=(TenantConfig(name="a", rate_requests_per_s=0.01, burst_requests=2.0),)
    )
    site = ExactSite(PLACES[place], **{place: {"tenancy": tenancy}})
    site.request(given=PLACES[place])
    site.wait(0.01)
    site.request(1.5 * JOB_S)
    assert [each.status for each in site.finish()] == ["ok", "ok"]
    assert site.started == {place: [0, 1, 0]}


def test_a_new_privacy_limit_holds_while_the_device_computes_its_part() -> None:
    site = ExactSite(decision((1, 3)))
    site.request()
    site.device.node.limits = RequestLimits(max_similarity=0.0)
    assert [(each.status, each.leakage) for each in site.finish()] == [("ok", 0.0)]
    assert not site.list_messages(Work)


@pytest.mark.parametrize(
    ("rate_bytes_per_s", "traffic_bytes", "num_probes"),
    [(1e6, None, 1), (1e5, None, 0), (1e8, None, 0), (1e6, 1e12, 0)],
)
def test_large_tensors_wait_for_one_large_probe_of_an_unclear_link(
    rate_bytes_per_s: float, traffic_bytes: float | None, num_probes: int
) -> None:
    site = ExactSite(ON_DEVICE)
    node = site.device.node
    node.limits = RequestLimits(goals=DeviceGoals(traffic_bytes=traffic_bytes))
    node.pipeline.estimator.sizes.estimate_response_bytes = lambda _: 2_000_000
    for number in range(2):
        node.peers.up.estimate.rate_bytes_per_s = rate_bytes_per_s
        site.processes[DEVICE].handle(
            replace(submit(number, site.clock.now_s), payload=pack([image()], PACKED))
        )
        site.finish()

    assert len(site.seen) == 2
    assert (
        sum(seen.links[0].rate_bytes_per_s > rate_bytes_per_s for seen in site.seen) == num_probes
    )


def make_offloading(num_others: int = 0, **options: Any) -> DeviceMachine:
    """A device whose idle edge has eight cores."""
    device = make_device(fallback=lambda _: ON_EDGE, **options)
    report_servers(device, NodeTelemetry(tier="edge", slowdown=1.0, cores=8), num_others=num_others)
    return device


@pytest.mark.parametrize(
    ("end", "miss_share"),
    [
        (result_for(1, 1.5), 0.49),
        (result_for(1, 2.5), 0.51),
        (failure_for(1, 1.5, "internal"), 0.51),
        (failure_for(1, 1.5, "bad_input"), 0.5),
    ],
)
def test_congestion_control_learns_of_each_miss_but_not_of_bad_inputs(
    end: Received, miss_share: float
) -> None:
    device = make_offloading()
    state = device.node.peers.up.estimate.congestion
    state.miss_share = 0.5
    device.handle(submit(1, 1.0, ON_EDGE, grace_s=9.0))
    device.handle(end)
    assert state.miss_share == pytest.approx(miss_share)


@pytest.mark.parametrize(
    ("num_others", "is_cancelled", "deadline_s", "stalled_at_s"),
    [
        (0, False, 1.0, 1.231),
        (1, True, 1.0, 1.231),
        (1, True, 0.1, 1.131),
        (0, True, 1.0, math.inf),
    ],
)
def test_nothing_more_is_sent_on_a_link_that_has_stalled(
    num_others: int, deadline_s: float, stalled_at_s: float, *, is_cancelled: bool
) -> None:
    """The reply to the first request is expected at 1.031 s."""
    for at_s in (1.12, 1.14, 1.22, 1.24):
        device = make_offloading(num_others)
        device.handle(submit(1, 1.0, ON_EDGE))
        if is_cancelled:
            device.handle(received(Cancel(request_id=1), at_s=1.0))
        assert bool(list_work(device.handle(submit(2, at_s, ON_EDGE, deadline_s)))) == (
            at_s < stalled_at_s
        )


def test_a_request_waits_until_abandoned_responses_have_left_the_downlink() -> None:
    device = make_offloading()
    device.node.peers.up.estimate.abandoned_until_s = 1.05
    assert not list_work(device.handle(submit(1, 1.0, ON_EDGE)) + pass_time(device, 1.0, 1.049))
    assert list_work(pass_time(device, 1.049, 1.051))


@pytest.mark.parametrize(
    ("window", "num_others", "is_hedged"), [(5, 1, 1), (5, 0, 0), (math.inf, 1, 0)]
)
def test_on_a_link_that_others_congest_a_tight_request_is_hedged_at_once(
    window: float, num_others: int, is_hedged: int
) -> None:
    device = make_offloading(num_others)
    device.node.peers.up.estimate.congestion.window = window
    assert len(runs(device.handle(submit(1, 1.0, deadline_s=0.05)))) == is_hedged


def test_a_request_without_a_credit_is_decided_shortly_before_its_deadline() -> None:
    device = make_device(upstream=False, asks=True)
    device.handle(submit(0, 1.0, ON_DEVICE))
    assert not device.handle(submit(1, 1.0)) + device.handle(tick(1.89))
    assert [type(each) for each in sent(device.handle(tick(1.91)), "down")] == [Observation]


@pytest.mark.parametrize("given", [ON_DEVICE, ON_EDGE])
def test_without_admission_control_a_hopeless_request_is_tried(given: Decision) -> None:
    spec = replace(
        make_spec("device"), tenancy=TenancyConfig(admission=False), has_fixed_times=True
    )
    device = make_offloading(spec=spec)
    assert device.handle(submit(1, 1.0, given, deadline_s=0.01, grace_s=9.0))
    assert not device.requests[1].is_late


def test_only_the_ends_of_a_long_queue_and_a_few_late_requests_are_scanned() -> None:
    queue = [Mock(is_late=id >= 50, due_at_s=id, request_id=id, options=[]) for id in range(60)]
    assert [each.request_id for each in _select_scanned(queue)] == [*range(16), *range(34, 54)]


@pytest.mark.parametrize(("deadline_s", "wait_s"), [(5.0, 0.1), (0.5, 0.05)])
def test_a_request_waits_only_briefly_for_a_probe(deadline_s: float, wait_s: float) -> None:
    device = make_offloading()
    device.node.pipeline.estimator.sizes.estimate_response_bytes = lambda _: 400_000
    event = replace(submit(1, 1.0, deadline_s=deadline_s), payload=pack([image()], PACKED))
    assert device.handle(event)[0].num_bytes > 131_072
    assert list(device.dispatcher.timers.values()) == pytest.approx([1 + wait_s])


@pytest.mark.parametrize("has_edge_answered", [False, True])
def test_a_miss_holds_late_work_back_and_tests_the_link_again(*, has_edge_answered: bool) -> None:
    device = make_offloading()
    up = device.node.peers.up
    up.estimate.rate_bytes_per_s, up.estimate.is_current = 1e5, True
    up.heartbeat.next_ping_at_s = 9.0
    device.handle(submit(1, 1.0, ON_EDGE if has_edge_answered else ON_DEVICE))
    device.handle(result_for(1, 1.1) if has_edge_answered else computed(1, 1.0, 1.1, [LOGITS]))
    out = device.handle(submit(2, 1.1, ON_EDGE, deadline_s=0.01, grace_s=9.0))
    assert (not list_work(out), device.next_tick_at_s) == (has_edge_answered, pytest.approx(1.1))
    if has_edge_answered:  # for the time of 50 transfers
        assert device.dispatcher.retry_at_s == pytest.approx(1.1 + 50 * 164 / 1e5)


@pytest.mark.parametrize(("measured_bytes", "response_s"), [(1e6, 0.5), (100, 1.0)])
def test_a_miss_doubts_a_downlink_that_no_awaited_response_will_measure(
    measured_bytes: float, response_s: float
) -> None:
    device = make_offloading()
    device.handle(submit(1, 1.0, ON_EDGE))
    link = device.node.peers.up.estimate
    link.response_bytes, link.response_s = measured_bytes, 1.0
    device.dispatcher.note_miss(1.0)
    assert link.response_s == response_s
