"""Tests that a device's SLO attainment is what its clients see."""

from __future__ import annotations

import io
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import astuple, replace

from drlctl.operate.status import build_status
from drlctl.operate.status_screen import print_status
from drlctl.runtime.core.device.ledger import load_ledger, save_ledger
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import ReleaseLoaded, Tick
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.messages import Cancel, Confirmation, ReleaseRef, Rollout
from drlctl.runtime.messages.goals import DeviceGoals, summarise_goals
from drlctl.runtime.messages.health import Condition
from drlctl.runtime.node.features.releases import Releases
from tests.support.core.machines import LOGITS, computed, make_device, received, sent, submit


@pytest.fixture
def device() -> DeviceMachine:
    device = make_device(upstream=False, controller=True)
    release_slo(device, slo_s=1.0, at_s=0.0)
    return device


def release_slo(device: DeviceMachine, slo_s: float, at_s: float) -> None:
    limits = msgspec.json.encode(RequestLimits(deadline_s=slo_s, goals=DeviceGoals(in_time=0.99)))
    device.handle(received(Rollout(limits=limits), at_s=at_s, source="controller"))
    device.handle(Tick(at_s=at_s, condition=Condition()))


def serve(device: DeviceMachine, at_s: float, took_s: float, deadline_s: float = 1.0) -> None:
    device.handle(submit(99, at_s, deadline_s=deadline_s, grace_s=30))
    device.handle(computed(99, at_s, at_s + took_s, [LOGITS]))


def show_status(device: DeviceMachine, at_s: float) -> str:
    device.handle(Tick(at_s=at_s, condition=Condition()))
    assert not device.node.counters["faults"]
    screen = io.StringIO()
    print_status(build_status({"pi": device.status(0, at_s)}), screen)
    return " ".join(screen.getvalue().split())


def test_a_waiting_request_is_one_miss_from_its_slo_on(device: DeviceMachine) -> None:
    serve(device, at_s=0.5, took_s=0.1)
    for number in range(3):
        device.handle(submit(number, 1.0, grace_s=30, waited_s=0.2))
    assert "100.00% of requests were on time" in show_status(device, 1.7)

    while_waiting = show_status(device, 1.9)
    (report,) = sent(device.handle(Tick(at_s=2.5)), "controller")
    assert report.slo_totals == (1, 3)

    device.handle(computed(0, 1.0, 3.0, [LOGITS]))
    device.handle(received(Cancel(request_id=1), at_s=3.0))
    after_timeout = show_status(device, 40.0)
    assert not device.requests
    for text in (while_waiting, after_timeout):
        assert "25.00% of requests were on time" in text
        assert "3 of its last 4 requests" in text
        assert "4 requests since the start, 3 missed" in text


@pytest.mark.parametrize(("waited_s", "num_missed"), [(0.5, 0), (0.99, 1), (1.5, 1)])
def test_a_hang_up_is_a_miss_if_the_client_has_waited_for_the_slo(
    device: DeviceMachine,
    waited_s: float,
    num_missed: int,
) -> None:
    device.handle(submit(0, 1.0, grace_s=30))
    device.handle(received(Cancel(request_id=0), at_s=1.0 + waited_s))
    device.handle(Tick(at_s=5.0))
    balance = device.ledger.balance
    assert balance.requests.total == balance.misses.total == num_missed


def test_refusals_are_misses_unless_the_input_is_bad(device: DeviceMachine) -> None:
    for number in range(5):  # four may be in flight
        device.handle(submit(number, 1.0, grace_s=30))
    device.slo.count_frontend_refusal("overload")
    device.slo.count_frontend_refusal("bad_input")
    balance = device.ledger.balance
    assert balance.requests.total == balance.misses.total == 2
    assert device.node.counters["failed_overload"] == 2


def test_a_request_counts_under_the_release_and_the_slo_of_its_arrival(
    device: DeviceMachine,
) -> None:
    releases = device.node.get_feature(Releases)

    def use_release(number: int, at_s: float) -> None:
        ref = ReleaseRef(number=number, sha256="0" * 64, num_bytes=1, max_drift=2.0)
        device.handle(received(Rollout(present=ref), at_s=at_s, source="controller"))
        device.handle(ReleaseLoaded(ref=ref, at_s=at_s))
        assert releases.view.present == number

    use_release(1, at_s=0.1)
    device.handle(submit(0, 0.2, grace_s=30))
    use_release(2, at_s=0.3)
    release_slo(device, slo_s=2.0, at_s=0.3)
    device.handle(computed(0, 0.2, 1.5, [LOGITS]))
    serve(device, at_s=1.6, took_s=0.1)

    (report,) = sent(device.handle(Tick(at_s=2.5)), "controller")
    assert [(each.release, each.slo_s, each.status) for each in report.ended] == [
        (1, 1.0, "late"),
        (2, 2.0, "ok"),
    ]
    assert [astuple(each)[:4] for each in report.release_totals] == [(1, 1.0, 0, 1), (2, 2.0, 1, 0)]

    for number in range(3, 10):
        use_release(number, at_s=number)
        serve(device, at_s=number, took_s=0.1)
    assert [each.release for each in device.slo.totals] == [6, 7, 8, 9]


def test_only_a_changed_slo_starts_a_new_count(device: DeviceMachine) -> None:
    for at_s in (1.0, 3.0, 5.0):
        serve(device, at_s, took_s=1.5)
    device.handle(submit(0, 7.0, grace_s=30))
    release_slo(device, slo_s=1.0, at_s=7.1)
    assert "SLO violated" in show_status(device, 7.1)

    release_slo(device, slo_s=20.0, at_s=7.2)
    device.handle(computed(0, 7.0, 8.5, [LOGITS]))
    serve(device, at_s=9.0, took_s=1.5)  # its client has yet to learn the new SLO
    assert show_status(device, 11.0).startswith("everything works SLO has no data")

    serve(device, at_s=11.0, took_s=1.5, deadline_s=20.0)
    (goal,) = device.status(0, 13.0).goals
    assert (goal.has_data, goal.state, goal.value, goal.price) == (True, "met", 1.0, 0.0)


@pytest.mark.parametrize(("slo_s", "num_missed"), [(1.0, 1), (2.0, 0)])
def test_a_restart_keeps_the_count_of_the_same_slo(
    device: DeviceMachine,
    tmp_path: Path,
    slo_s: float,
    num_missed: int,
) -> None:
    serve(device, at_s=1.0, took_s=1.5)
    save_ledger(tmp_path / "ledger.json", msgspec.to_builtins(device.ledger))
    ledger = load_ledger(tmp_path / "ledger.json")
    ledger.follow_slo(slo_s)
    assert ledger.balance.misses.total == num_missed


def test_a_ledger_without_an_slo_keeps_its_count(tmp_path: Path) -> None:
    save_ledger(tmp_path / "ledger.json", {"balance": {"misses": {"total": 3}}})
    ledger = load_ledger(tmp_path / "ledger.json")
    ledger.follow_slo(1.0)
    assert ledger.balance.misses.total == 3


def test_a_device_without_requests_does_not_count_as_meeting_the_slo(device: DeviceMachine) -> None:
    unused = device.status(0, 1.0).goals
    (summary,) = summarise_goals({"unused": unused})
    assert summary.describe() == "SLO has no data on unused: no requests yet (target 99%)"

    serve(device, at_s=1.0, took_s=0.1)
    (summary,) = summarise_goals({"unused": unused, "used": device.status(0, 2.0).goals})
    assert summary.describe().startswith("SLO met on used: 100.00%")


def test_a_deadline_just_below_the_slo_counts_and_the_status_has_the_latest_misses(
    device: DeviceMachine,
) -> None:
    serve(device, at_s=1.0, took_s=1.5, deadline_s=0.95)
    serve(device, at_s=3.0, took_s=0.1, deadline_s=0.5)
    device.handle(submit(0, 4.0, grace_s=30))
    assert device.status(0, 5.5).goals[0].value == pytest.approx(1 / 3)
    device.handle(computed(0, 4.0, 5.6, [LOGITS]))
    serve(device, at_s=6.0, took_s=0.4)
    assert list(device.slo.fastest_s.values()) == pytest.approx([0.1])


def respond_to_remote_client(device: DeviceMachine) -> None:
    """The device takes 0.1 s, and cannot know how long the client has waited before."""
    device.handle(submit(0, 1.0, grace_s=30, confirms=True))
    (outcome,) = sent(device.handle(computed(0, 1.0, 1.1, [LOGITS])), "down")
    assert (outcome.status, outcome.awaits_confirmation) == ("ok", True)


def count(device: DeviceMachine, at_s: float) -> tuple[int, int]:
    counters = device.status(0, at_s).counters
    totals = counters.get("slo_on_time", 0), counters.get("slo_missed", 0)
    assert totals == (counters.get("results", 0), counters.get("failed_late", 0))
    return totals


@pytest.mark.parametrize(("latency_s", "totals"), [(0.9, (1, 0)), (1.6, (0, 1))])
def test_a_request_counts_once_with_the_latency_that_its_client_confirms(
    device: DeviceMachine, latency_s: float, totals: tuple[int, int]
) -> None:
    respond_to_remote_client(device)
    assert count(device, 2.1) == (0, 0), "the confirmation may be on its way"

    for _ in range(2):
        device.handle(received(Confirmation(request_id=0, latency_s=latency_s), at_s=2.2))
    device.handle(received(Rollout(), at_s=2.3, source="controller"))
    (report,) = sent(device.handle(Tick(at_s=2.5)), "controller")
    assert [each.latency_s for each in report.ended] == [latency_s]
    assert count(device, 99.0) == totals


def test_a_response_that_is_never_confirmed_is_a_miss(device: DeviceMachine) -> None:
    respond_to_remote_client(device)
    assert count(device, 5.0) == (0, 1)


@pytest.mark.parametrize(("at_s", "totals"), [(1.5, (1, 0)), (2.1, (0, 1))])
def test_a_cancellation_ends_the_wait_for_a_confirmation(
    device: DeviceMachine, at_s: float, totals: tuple[int, int]
) -> None:
    respond_to_remote_client(device)
    device.handle(received(Cancel(request_id=0), at_s=at_s))
    assert count(device, at_s) == totals


def test_a_small_response_needs_no_confirmation_if_the_start_is_known(
    device: DeviceMachine,
) -> None:
    device.handle(replace(submit(0, 1.0, grace_s=30, confirms=True), lag_s=0.0))
    (outcome,) = sent(device.handle(computed(0, 1.0, 1.1, [LOGITS])), "down")
    assert not outcome.awaits_confirmation
    assert count(device, 1.1) == (1, 0)
