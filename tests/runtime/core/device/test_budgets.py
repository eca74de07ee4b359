"""Tests of what a device charges to its budgets, and of what it does when they are used up."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import Event, Stop, Tick
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.energy.model import RadioPower, RadioStates
from drlctl.runtime.messages import Cancel, StartEpisode
from drlctl.runtime.messages.goals import DeviceGoals
from drlctl.runtime.messages.requests import MAX_CARRY_CREDITS
from drlctl.runtime.transport import tcp_model
from drlctl.site.site_config import read_limits
from tests.support.core.devices import ON_DEVICE, ON_EDGE, outcome_in
from tests.support.core.machines import (
    LOGITS,
    computed,
    make_device,
    received,
    runs,
    start_episode,
    submit,
    tick,
)
from tests.support.core.parts import failure_for, list_work, result_for
from tests.support.policies.lossy import INT8, OWN


def make_budgeted(radio_power: RadioPower | None = None, **goals: float) -> DeviceMachine:
    """Its policy offloads if it may."""
    return make_device(
        limits=RequestLimits(goals=DeviceGoals(period_s=1000.0, **goals)),
        fallback=lambda seen: ON_EDGE if seen.max_similarity else ON_DEVICE,
        radio_power=radio_power,
    )


def test_traffic_is_estimated_for_each_message_until_the_sockets_have_counted_it() -> None:
    device = make_budgeted(traffic_bytes=1e12)
    (offloaded,) = device.handle(submit(1, 1.0))
    device.handle(result_for(1, 1.0))
    _, probe, *_ = device.handle(tick(1.0))
    device.handle(submit(2, 1.0, ON_DEVICE))
    spent = device.ledger.balance.traffic.spent
    payloads = map(tcp_model.estimate_traffic, (offloaded.num_bytes, 100, probe.num_bytes))
    assert spent.total == pytest.approx(1300 + sum(payloads))
    device.handle(Tick(at_s=1.0, traffic_bytes=9000))
    assert spent.total == 9000


def test_a_used_up_traffic_budget_keeps_requests_on_the_device_until_time_has_passed() -> None:
    device = make_budgeted(traffic_bytes=1e12)
    device.ledger.charge_traffic(1e11)
    assert runs(device.handle(submit(1, 1.0)))
    assert device.requests[1].observation.prices[1] == pytest.approx(0.01)
    assert "goals.traffic_bytes" in outcome_in(device.handle(submit(2, 1.0, ON_EDGE))).message
    assert list_work(device.handle(submit(3, 100.0)))


@pytest.mark.parametrize(
    "end", [computed(1, 1.0, 1.5, [LOGITS]), received(Cancel(request_id=1), at_s=1.5)]
)
def test_a_used_up_energy_budget_refuses_requests(end: Event) -> None:
    device = make_budgeted(energy_joules=10.0)
    device.handle(submit(1, 1.0, ON_DEVICE))
    device.handle(end)
    assert device.ledger.balance.energy.spent.total == 1.0
    assert "goals.energy_joules" in outcome_in(device.handle(submit(2, 1.5))).message


def test_a_small_traffic_budget_makes_heartbeats_rare() -> None:
    """A fortieth of the budget pays for a heartbeat every 2 s."""
    device = make_budgeted(traffic_bytes=26e6)
    device.handle(tick(1.0))
    assert device.node.peers.up.heartbeat.rest_s == pytest.approx(2.0)


def test_the_next_request_pays_for_a_heartbeat_that_has_woken_the_radio() -> None:
    states = RadioStates(tail_s=3.0, tail_watts=1.0)
    device = make_budgeted(RadioPower(states=states), energy_joules=1e6)
    device.handle(tick(1.0))
    assert device.ledger.balance.energy.spent.total == pytest.approx(3.0, abs=0.01)
    for joules in (3.0, 0.0):
        device.handle(submit(1, 1.0, ON_DEVICE))
        outcome = outcome_in(device.handle(computed(1, 1.0, 1.0, [LOGITS])))
        assert outcome.energy_joules == pytest.approx(joules, abs=0.01)


@pytest.mark.parametrize("is_on_site", [False, True])
def test_an_episode_restarts_the_accounts_unless_it_is_an_experiment_on_a_site(
    *, is_on_site: bool
) -> None:
    device = make_budgeted(in_time=0.9, degrade=True)
    device.node.is_on_site = is_on_site
    for _ in range(2):
        device.handle(submit(1, 1.0, ON_DEVICE))
        device.handle(computed(1, 1.0, 1.0, [LOGITS]))
        device.handle(received(StartEpisode(seed=1, starts_in_s=0.0), at_s=1.0))
    device.handle(Stop(at_s=1.0))
    device.handle(submit(2, 1.0))
    balance, counters = device.ledger.balance, device.node.counters
    assert (balance.requests.total, balance.responses.total) == (1, is_on_site)
    assert (counters["slo_on_time"], counters["slo_missed"]) == ((1, 0) if is_on_site else (2, 1))


def test_unfinished_requests_count_towards_the_cap_on_degraded_responses() -> None:
    device = make_device(
        manifest=OWN,
        limits=read_limits("lossy.under_pressure = ['all']\nlossy.max_share = 0.5"),
        fallback=lambda seen: replace(ON_EDGE, variant="int8" if seen.max_loss == 2 else "fp32"),
    )

    def decide(*ids: int) -> list[str]:
        for each in ids:
            device.handle(submit(each, 1.0))
        return [device.requests[each].first.plan.decision.variant for each in ids]

    for request_id in range(3):
        device.handle(submit(request_id, 1.0, INT8))
        device.handle(computed(request_id, 1.0, 1.0, [LOGITS]))
    assert decide(3, 4, 5) == ["int8", "int8", "fp32"]
    device.handle(received(Cancel(request_id=4), at_s=1.0))
    assert decide(6) == ["int8"]

    device.ledger.has_news = False
    device.handle(result_for(3, 1.0))
    balance = device.ledger.balance
    assert (balance.degraded.total, balance.responses.total, device.ledger.has_news) == (1, 4, True)


def ask_for_credits(device: DeviceMachine, request_id: int, **fields: object) -> int | None:
    device.handle(submit(request_id, 1.0, ON_DEVICE, **{"num_carried": 0} | fields))
    return outcome_in(device.handle(computed(request_id, 1.0, 1.0, [LOGITS]))).carry_credits


@pytest.mark.parametrize(
    ("techniques", "fields", "may_carry"),
    [
        ("['all']", {}, True),
        ("['all']", {"exact": True}, False),
        ("['all']", {"num_carried": None}, False),
        ("['int8']", {}, False),
        ("[]", {}, False),
    ],
)
def test_only_graceful_degradation_allows_carrying(
    techniques: str, fields: dict[str, object], *, may_carry: bool
) -> None:
    device = make_device(limits=read_limits(f"lossy.under_pressure = {techniques}"))
    assert ask_for_credits(device, 0, **fields) == (MAX_CARRY_CREDITS if may_carry else None)


def test_streams_that_carry_all_they_may_share_the_cap_and_keep_to_it() -> None:
    device = make_device(
        limits=read_limits("lossy.under_pressure = ['all']\nlossy.max_share = 0.6")
    )
    unreported = dict.fromkeys("abc", 0)
    carried = dict.fromkeys("abc", 0)
    for request_id, stream in enumerate("abc" * 30):
        unreported[stream] = ask_for_credits(
            device, request_id, stream=stream, num_carried=unreported[stream]
        )
        carried[stream] += unreported[stream]
        num_carried = sum(carried.values())
        assert num_carried <= 0.6 * (num_carried + request_id + 1)

    assert min(carried.values()) > 30
    assert device.ledger.balance.degraded.total == num_carried - sum(unreported.values())


@pytest.mark.parametrize(("num_carried", "is_late"), [(0, False), (None, True)])
def test_a_request_whose_response_is_carried_gets_more_time_and_does_not_give_way(
    num_carried: int | None, *, is_late: bool
) -> None:
    device = make_device(limits=read_limits("lossy.under_pressure = ['all']"))
    device.handle(submit(0, 1.0, ON_EDGE, grace_s=30.0, num_carried=num_carried))
    device.handle(failure_for(0, 1.1, "overload"))
    request = device.requests[0]
    assert (request.is_late, request.due_at_s) == (is_late, 32.0 if is_late else 2.5)


def test_an_episode_begins_with_an_idle_radio() -> None:
    device = make_budgeted(RadioPower(states=RadioStates(tail_s=3.0, tail_watts=1.0)))
    device.handle(tick(1.0))
    device.handle(start_episode(1, 1.0))
    assert device.outcomes.heartbeat_joules == pytest.approx(3.0, abs=0.01), "of its new probe"


def test_only_computed_responses_enter_the_mean_energy() -> None:
    device = make_budgeted(energy_joules=1e6)
    device.handle(submit(1, 1.0, ON_DEVICE, deadline_s=0.5))
    device.handle(tick(1.5))
    assert (device.ledger.balance.energy.spent.total, device.ledger.balance.request_joules) == (
        1,
        0,
    )
