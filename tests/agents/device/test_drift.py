"""Tests of drift: it is noticed, the corrected rule decides, and it ends."""

from __future__ import annotations

import json

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from drlctl.agents.device.drift import DriftWatch, compare_link_times
from drlctl.controller.dashboard.explanation import explain
from drlctl.controller.dashboard.snapshot import take_snapshot
from drlctl.controller.metrics import Metrics
from drlctl.controller.roster import Sender
from drlctl.controller.supervisor import SILENT_S, Supervisor
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.comparison import RequestComparer
from drlctl.envs.cost.ranges import LinkRange
from drlctl.runtime.messages import DecisionOrigin, DeviceReport, Drift, LinkView, NodeTelemetry
from drlctl.runtime.profiling.profile import Cores
from tests.support.envs.profiles import make_observation
from tests.support.policies.harness import (
    Harness,
    device_of,
    heuristic_bundle,
    make_pair,
    released,
    share_on,
    supervised,
    true_model,
)


def beyond(supervisor: Supervisor, name: str = "device") -> dict[str, float]:
    return {drift.part: drift.ratio for drift in supervisor.drift[name] if drift.is_beyond_limit}


@pytest.mark.parametrize(
    ("rate", "times"), [(1e4, (0.03, 0.12)), (2e5, (0.025, 0.025)), (1e7, (0.021, 0.0201))]
)
def test_a_link_is_compared_with_the_nearest_rate_of_its_training(
    rate: float, times: tuple[float, float]
) -> None:
    link = LinkView(rate_bytes_per_s=rate, delay_s=0.01, outstanding_bytes=0, age_s=0)
    assert compare_link_times(
        link, LinkRange(lowest_bytes_per_s=1e5, highest_bytes_per_s=1e6, delay_s=0.01), 1000, 0.3
    ) == pytest.approx(times)


def test_the_cost_of_a_request_uses_the_expected_error() -> None:
    ended, model = (
        replace(supervised()[1].run(0.25)[0], latency_s=0.05, energy_joules=0.1),
        true_model(),
    )
    error = model.expected_error[model.find(ended.decision)]
    assert RequestComparer(model).compute_cost(ended) == pytest.approx(
        4 * 0.05 + 0.2 * 0.1 + 2 * error
    )
    assert RequestComparer(model).compute_cost(
        replace(ended, correct=False), by_label=True
    ) == pytest.approx(4 * 0.05 + 0.2 * 0.1 + 2)
    assert RequestComparer(model).compute_cost(
        replace(ended, status="overload", decision=None)
    ) == pytest.approx(4 * 0.3 + 1 + 2 + 0.02)


@pytest.mark.parametrize(("factor", "ratio"), [(0.5, 0.5), (1.0, 1.0), (3.0, 1.0), (6.0, 2.0)])
def test_any_time_between_all_threads_and_one_is_as_expected(factor: float, ratio: float) -> None:
    model = replace(true_model(), tier_cores=(Cores(4, 3.0),) * 3)
    index = next(
        index
        for index, each in enumerate(model.decisions)
        if each.cuts[0] == model.exit_ends[each.exit]
    )
    decision = model.decisions[index]
    ended = replace(
        supervised()[1].run(0.25)[0],
        decision=decision,
        exit=decision.exit,
        busy_s=(factor * model.device_s[index], 0.0, 0.0),
    )
    expected_s, measured_s = RequestComparer(model).compare_times(make_observation(), ended)[
        "device"
    ]
    assert measured_s / expected_s == pytest.approx(ratio)


@pytest.mark.parametrize("status", ["ok", "late"])
def test_a_large_input_is_expected_to_take_longer(status: str) -> None:
    ended = replace(supervised()[1].run(0.25)[0], status=status)
    times = RequestComparer(true_model()).compare_times(
        replace(make_observation(), input_scale=50.0), ended
    )
    assert times["edge"].expected_s == pytest.approx(50 * ended.busy_s[1])


def test_on_the_direct_route_the_cloud_is_compared_with_the_edge_that_the_policy_saw() -> None:
    model = true_model()
    index = next(
        index
        for index, each in enumerate(model.decisions)
        if each.cuts == (0, model.exit_ends[each.exit])
    )
    decision = replace(model.decisions[index], cuts=(0, 0))
    ended = replace(
        supervised()[1].run(0.25)[0],
        decision=decision,
        exit=decision.exit,
        busy_s=(0.0, 0.0, model.edge_s[index]),
    )
    seen = make_observation(cloud__reachable=False)
    device, edge, cloud = seen.nodes
    times = RequestComparer(model).compare_times(
        replace(seen, nodes=(device, replace(edge, time_factor=0.25), cloud)), ended
    )
    assert "edge" not in times
    assert times["cloud"].measured_s / times["cloud"].expected_s == pytest.approx(4.0)


def test_small_and_short_changes_are_no_drift() -> None:
    _, harness = supervised()
    harness.slowdowns = {"edge": 1.5, "uplink": 1.5}
    ended = harness.run(5)
    harness.slowdowns = {"uplink": 10}
    ended += harness.run(1)
    harness.slowdowns = {}
    assert {each.decided_by for each in ended + harness.run(5)} == {"policy"}


def test_a_slow_link_is_drift_within_seconds_and_only_for_its_device(
    caplog: pytest.LogCaptureFixture,
) -> None:
    supervisor, harness = supervised()
    other = device_of(supervisor, b"second")
    other.name = "other"
    harness.run(5)
    harness.slowdowns = {"uplink": 10}
    harness.run(3)
    assert beyond(supervisor).keys() == {"uplink"}
    assert [
        record.details["part"] for record in caplog.records if record.msg == "drift begins"
    ] == ["uplink"]
    assert {each.decided_by for each in harness.run(1)} == {"fallback"}
    assert {each.decided_by for each in other.run(3)} == {"policy"}
    assert not beyond(supervisor, "other")
    harness.slowdowns = {}
    assert harness.run(3)[-1].decided_by == "policy"
    supervisor.tick(harness.now_s + SILENT_S + 1)
    assert not supervisor.drift


def after_varied_training() -> tuple[Supervisor, Harness]:
    supervisor = Supervisor(
        released(heuristic_bundle(build_action_set_costs(*make_pair(varied_share=0.5)))),
        Metrics(lambda: True),
    )
    return supervisor, device_of(supervisor, b"first")


@pytest.mark.parametrize("slowdown", [0.01, 10, 1000])
def test_after_varied_training_no_link_is_drift(slowdown: float) -> None:
    _, harness = after_varied_training()
    ended = harness.run(2)
    harness.slowdowns = {"uplink": slowdown}
    assert {each.decided_by for each in ended + harness.run(8)} == {"policy"}


def test_far_more_requests_than_in_training_are_drift() -> None:
    """20 requests a second, where the heaviest bursts of the training had 5."""
    supervisor = Supervisor(
        released(heuristic_bundle(replace(true_model(), shortest_gap_s=0.2))), Metrics(lambda: True)
    )
    harness = device_of(supervisor, b"first")
    assert harness.run(6)[-1].decided_by == "fallback"
    assert beyond(supervisor) == {"load": pytest.approx(0.25, rel=0.1)}


def test_the_drift_of_a_lost_link_is_forgotten() -> None:
    supervisor, harness = supervised()
    harness.slowdowns = {"uplink": 10}
    harness.run(3)
    assert beyond(supervisor)
    harness.tiers = ("device",)
    harness.run(5)
    assert not beyond(supervisor)


def test_without_a_limit_drift_is_only_reported() -> None:
    supervisor, harness = supervised(1e9)
    harness.slowdowns = {"edge": 8}
    assert {each.decided_by for each in harness.run(5)} == {"policy"}
    assert {drift.part: drift.ratio for drift in supervisor.drift["device"]}[
        "edge"
    ] == pytest.approx(8)


@pytest.mark.slow
@pytest.mark.parametrize(("slowdown", "recovery_s"), [(15, 10), (1000, 20)])
def test_a_slow_edge_is_avoided_until_it_is_fast_again(slowdown: float, recovery_s: float) -> None:
    """At 1000 it never answers, so the device gets no times of it."""
    supervisor, harness = supervised()
    assert share_on("edge", harness.run(5)) == 1
    harness.slowdowns = {"edge": slowdown}
    harness.run(5)
    later = harness.run(10)
    assert "edge" in beyond(supervisor)
    assert share_on("edge", later) < 0.05
    assert sum(each.status != "ok" for each in later) <= (2 if slowdown == 1000 else 0)
    harness.slowdowns = {}
    harness.run(recovery_s)
    assert not beyond(supervisor)
    assert share_on("edge", harness.run(1)) == 1


def test_a_fast_device_is_found_although_the_policy_never_uses_it() -> None:
    """A bundle of an emulated scenario meets real machines."""
    supervisor, harness = supervised()
    harness.slowdowns = {"device": 0.02, "edge": 0.3, "uplink": 0.01}
    assert share_on("edge", harness.run(1)) == 1
    harness.run(15)
    assert beyond(supervisor)["device"] == pytest.approx(0.02)
    assert share_on("device", harness.run(5)) > 0.9


def test_drift_is_reported_but_does_not_displace_a_rule() -> None:
    supervisor = Supervisor(
        released(heuristic_bundle(), policy_spec="greedy"), Metrics(lambda: True)
    )
    harness = device_of(supervisor, b"first")
    harness.slowdowns = {"edge": 8}
    assert {each.decided_by for each in harness.run(5)} == {"policy"}
    assert "edge" in beyond(supervisor)


def test_the_requests_for_another_model_are_no_drift_of_the_load() -> None:
    for model, parts in (("digits-cnn", {"load"}), ("other", set())):
        watch = DriftWatch(replace(true_model(), shortest_gap_s=1.0))
        origins = (DecisionOrigin(observation=make_observation(model=model), reason="policy"),) * 30
        for at_s in range(10):
            watch.read(
                DeviceReport(
                    name="d", emulated=False, nodes=(), links=(), ended=(), origins=origins
                ),
                at_s,
            )
        assert watch.beyond == parts


ANY, AMOUNT = (
    st.sampled_from([0.0, 5e-324, 0.01, 1.7e308]),
    st.sampled_from([0.0, 5e-324, 0.01, 1e6]),
)


@pytest.mark.long
@settings(max_examples=40)
@given(
    rate=ANY,
    delay_s=ANY,
    busy_s=AMOUNT,
    deadline_s=AMOUNT,
    count=st.sampled_from([0, 1, 2**64 - 1]),
    status=st.sampled_from(["ok", "deadline"]),
    is_known=st.booleans(),
)
def test_no_report_breaks_the_controller_or_its_page(
    *,
    rate: float,
    delay_s: float,
    busy_s: float,
    deadline_s: float,
    count: int,
    status: str,
    is_known: bool,
) -> None:
    supervisor, harness = supervised()
    usual = harness.run(0.25)[0]
    decision = (
        usual.decision if is_known else replace(usual.decision, exit=count, cuts=(count, count))
    )
    ended = replace(
        usual,
        decision=decision,
        status=status,
        exit=count,
        latency_s=busy_s,
        deadline_s=deadline_s,
        busy_s=(busy_s,) * 3,
    )
    link = LinkView(rate_bytes_per_s=rate, delay_s=delay_s, outstanding_bytes=rate, age_s=0)
    report = DeviceReport(
        name="d",
        emulated=False,
        nodes=(NodeTelemetry(tier="edge"),) * 3,
        links=(link, link),
        ended=(ended, ended),
    )
    seen = replace(
        make_observation(file_bytes=count),
        request_id=ended.request_id,
        links=(link, link),
        deadline_s=delay_s,
    )
    report = replace(
        report,
        origins=(
            DecisionOrigin(
                observation=seen,
                reason="policy",
                digest=heuristic_bundle().manifest.digest,
                turn=count,
            ),
        ),
    )
    drift = Drift(part="edge", expected_s=1e6, measured_s=max(busy_s, 1e-9), is_beyond_limit=True)
    report = replace(report, drift=(drift,))
    supervisor.offer(released(heuristic_bundle(made_at="2021")))
    for at_s in range(1, 25):
        supervisor.read(Sender(b"first"), report, at_s)

    json.dumps(msgspec.to_builtins(supervisor.drift), allow_nan=False)
    msgspec.json.encode(
        [
            take_snapshot(supervisor),
            explain(supervisor.history.requests.list_entries()[-1], supervisor.loaded.policies),
        ]
    )
    assert device_of(supervisor, b"honest").run(1)[-1].decided_by == "policy"
