"""Tests that the compiled simulator equals the nodes' own state machines where it models
everything.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Iterable, Sequence
from itertools import product
from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.envs.cost.decisions import list_allowed_decisions, list_valid_decisions
from drlctl.envs.cost.training_job import TrainingJob
from drlctl.envs.lossy import LossyConfig
from drlctl.envs.make import resolve
from drlctl.envs.objective import compute_cost
from drlctl.envs.observation_batch import RAW_FIELDS, ROW, VIDEO_ROW, RawState
from drlctl.envs.scenario import Scenario, Techniques, load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.envs.workload import BackgroundConfig, WorkloadConfig
from drlctl.runtime.core.routes import ROUTINGS
from drlctl.runtime.core.topology import DeviceGroup, EdgeGroup, LinkConfig, TierConfig
from drlctl.runtime.messages import Decision, Outcome
from drlctl.runtime.messages.goals import Goals
from drlctl.runtime.node.features import audits
from drlctl.runtime.node.features.reports import summarise_outcome
from drlctl.runtime.profiling.profile import Cores, Profile, SpeedTrace
from drlctl.runtime.transport.link_rates import CellularRate, ConstantRate, TraceRate, draw_trace
from tests.support.envs.busy import busy_scenario
from tests.support.envs.compiled import (
    BREAKING,
    NUM_ENVS,
    SEEDS,
    changed,
    profiled_scenarios,
    random_actions,
)
from tests.support.envs.compiled import run_episode as run_compiled
from tests.support.envs.event_driven import (
    DEVICE_ONLY,
    run_episode,
    with_free_results,
    without_overheads,
)
from tests.support.envs.jobs import with_job
from tests.support.envs.profiles import (
    make_profile,
    make_rich_profile,
    unemulated,
    with_cores,
    with_files,
    with_h264,
    with_techniques,
    with_video,
)
from tests.support.envs.simulated_job import JOB, LONG, SHORT, constant, varying

pytestmark = pytest.mark.slow

TRACES = Path(os.environ.get("DRLCTL_DATA", "")) / "network" / "nuwins.jsonl.gz"
NUM_REQUESTS = 120
MAY_DEGRADE = LossyConfig(under_pressure=("all",))
PATIENT_S = 60.0
"""A deadline with which no request is refused."""


def check(scenario: Scenario, profile: Profile, decisions: Sequence[Decision]) -> list[Outcome]:
    """Compare latencies, costs and all observed fields. Returns the last episode's outcomes."""
    scenario, profile = with_free_results(shortened(scenario)), without_overheads(profile)
    actions = random_actions(len(decisions), NUM_REQUESTS)
    compiled = run_compiled(
        VectorSim(scenario, profile, NUM_ENVS, decisions=decisions, pool_size=1), actions
    )
    for env, seed in enumerate(SEEDS):
        observations, outcomes, job = run_episode(
            scenario, profile, seed, [decisions[action] for action in actions[:, env]]
        )
        assert compiled.answered[:, env].tolist() == [
            outcome.status == "ok" for outcome in outcomes
        ]
        np.testing.assert_allclose(
            compiled.latency_s[:, env],
            [outcome.latency_s for outcome in outcomes],
            rtol=0,
            atol=1e-4,
        )
        costs = [compute_cost(scenario.objective, outcome) for outcome in outcomes]
        np.testing.assert_allclose(compiled.cost[:, env], costs, rtol=0, atol=1e-3)
        begun = np.array([observation.at_s > 1.0 for observation in observations])
        by_nodes = RawState.from_observations(observations)

        # A device does not observe requests that it refuses at once, so they are not in its trends.
        trends = (
            RAW_FIELDS[TREND_ROWS]
            if by_nodes.num_in_flight.max() >= scenario.topology.max_in_flight
            else ()
        )
        check_observed(compiled.observed[begun, :, env], by_nodes.matrix.T[begun], trends)
        reserve = 0.0 if by_nodes.reserve is None else by_nodes.reserve.T
        np.testing.assert_allclose(compiled.reserve[:, :, env], reserve, rtol=0, atol=1e-4)
        if by_nodes.offers is not None:
            offered_bytes = by_nodes.offers[0, : len(VIDEO_ROW)].T[begun]
            assert np.isclose(compiled.video[begun, :, env], offered_bytes, rtol=1e-3).mean() > 0.98
        if job is not None and by_nodes.job is not None:
            np.testing.assert_allclose(compiled.job[:, :, env], by_nodes.job.T, rtol=0, atol=1e-6)
            assert compiled.loss_drop[env] == pytest.approx(job.loss_drop, abs=1e-9)
    return outcomes


def shortened(scenario: Scenario) -> Scenario:
    """The scenario with fewer requests."""
    return msgspec.structs.replace(
        scenario, workload=msgspec.structs.replace(scenario.workload, num_requests=NUM_REQUESTS)
    )


def soften(scenario: Scenario, timeout_s: float) -> Scenario:
    """The scenario with a soft SLO.

    The pauses of late work are whole seconds. If they were multiples of the heartbeats' period,
    rounding would decide which of the two comes first.
    """
    period_s = 1.037 * scenario.topology.telemetry_period_s
    return msgspec.structs.replace(
        scenario,
        workload=msgspec.structs.replace(scenario.workload, soft_slo=True, timeout_s=timeout_s),
        topology=msgspec.structs.replace(scenario.topology, telemetry_period_s=period_s),
    )


def check_observed(ours: np.ndarray, by_nodes: np.ndarray, unlike: tuple[str, ...]) -> None:
    """Check that each field agrees in at least 98 % of the observations."""
    agree = np.isclose(ours, by_nodes, rtol=1e-2, atol=1e-6)
    rows = [row for row, name in enumerate(RAW_FIELDS) if name not in unlike]
    assert agree[:, rows].mean(axis=0).min() >= 0.98, {
        RAW_FIELDS[row]: agree[:, row].mean() for row in rows if not agree[:, row].all()
    }


def long_except(names: Iterable[str], *short: str) -> list[object]:
    """The names as cases of a test. All but those in `short` have the marker `long`."""
    return [name if name in short else pytest.param(name, marks=pytest.mark.long) for name in names]


def with_each_slo(names: Iterable[str], *short: tuple[str, str]) -> list[object]:
    """Each name with a hard and a soft SLO. All but the pairs in `short` have the marker `long`."""
    return [
        pytest.param(*case, marks=() if case in short else pytest.mark.long)
        for case in product(names, ("hard", "soft"))
    ]


@pytest.mark.parametrize(
    "name",
    long_except(
        profiled_scenarios(),
        "links vary both ways",
        "few in flight",
        "overload",
        "several cores",
        "a radio that often sleeps",
        "a radio that wakes slowly",
        "hot machines",
        "outages and loss",
    ),
)
def test_it_is_exact(name: str) -> None:
    """Both simulators give the same results for any decisions and links."""
    scenario = profiled_scenarios()[name]
    profile = make_profile(scenario)
    if not scenario.topology.uplink.emulated:  # `with_free_results` changes emulated links only
        profile = msgspec.structs.replace(profile, result_bytes=0)
    check(scenario, profile, list_valid_decisions(profile))


SOFT = {
    **{name: (scenario, 30.0) for name, scenario in profiled_scenarios().items()},
    "overload with timeouts": (profiled_scenarios()["overload"], 1.5),
    "outages with timeouts": (profiled_scenarios()["outages and loss"], 0.6),
    "an SLO that few can meet": (changed(workload__deadline_s=0.05), 2.0),
    "a goal": (changed(goals=Goals(in_time=0.9, period_s=5.0)), 30.0),
}
"""Name -> a scenario, and the timeout of its requests."""


@pytest.mark.parametrize(
    "name",
    long_except(
        SOFT,
        "overload",
        "few in flight",
        "several cores",
        "outages and loss",
        "overload with timeouts",
        "a goal",
        "hot machines",
    ),
)
def test_it_is_exact_with_a_soft_slo(name: str) -> None:
    """Both simulators make the same requests late work, and end them at the same times."""
    scenario = soften(*SOFT[name])
    profile = make_profile(scenario)
    if not scenario.topology.uplink.emulated:
        profile = msgspec.structs.replace(profile, result_bytes=0)

    outcomes = check(scenario, profile, list_valid_decisions(profile))
    statuses = {outcome.status for outcome in outcomes}
    assert statuses != {"ok"} or scenario.workload.rate_per_s < 2
    assert statuses > {"ok", "late"} or "timeouts" not in name


def test_it_is_exact_when_slow_jobs_are_preempted() -> None:
    """Machines that are suddenly slow still compute requests after their deadlines."""
    scenario = soften(changed(), 30.0)
    factors = (1.0, 3.0, 1.0), (0.5, 1.0, 2.0), (6.0, 0.7, 90.0), (1.0, 40.0, 1.0)
    profile = msgspec.structs.replace(
        make_profile(scenario), speed_trace=SpeedTrace(factors, 0.217)
    )
    outcomes = check(scenario, profile, list_valid_decisions(profile))
    assert sum(outcome.status == "late" for outcome in outcomes) >= 10


def test_both_count_late_work_as_a_miss_before_it_ends() -> None:
    """The price of a miss, which the goal sets, is the same in each observation."""
    scenario = with_free_results(shortened(soften(*SOFT["a goal"])))
    profile = without_overheads(make_profile(scenario))
    decisions = list_valid_decisions(profile)
    prices = []
    for simulator in (VectorSim, EventSim):
        sim = simulator(scenario, profile, NUM_ENVS, decisions=decisions, pool_size=1)
        sim.reset(SEEDS)
        actions = random_actions(len(decisions), NUM_REQUESTS - 1)
        prices.append([sim.step(row).raw.prices for row in actions][NUM_REQUESTS // 2 :])

    np.testing.assert_allclose(*prices, rtol=1e-6)
    assert np.ptp(np.array(prices[0])[:, 0]) > 0


def test_it_is_exact_with_varying_speeds() -> None:
    scenario = changed(workload__deadline_s=0.3)
    steady = make_profile(scenario)
    profile = msgspec.structs.replace(
        steady, speed_trace=SpeedTrace(((1.0, 3.0, 1.0), (0.5, 1.0, 2.0), (2.0, 0.7, 1.0)), 0.217)
    )
    check(scenario, profile, list_valid_decisions(profile))
    usual_s, varied_s = (
        {
            round(summarise_outcome(0, one).busy_s[0], 9)
            for one in run_episode(shortened(scenario), each, 0, [DEVICE_ONLY] * NUM_REQUESTS)[1]
            if one.status == "ok"
        }
        for each in (steady, profile)
    )
    assert [max(usual_s) * factor for factor in (0.5, 1, 2)] == pytest.approx(sorted(varied_s))


@pytest.mark.parametrize("deadline_s", [0.3, PATIENT_S])
def test_it_is_exact_with_codecs_and_early_exits(deadline_s: float) -> None:
    """Both simulators give the same results with codecs and early exits."""
    scenario = with_techniques(changed(workload__deadline_s=deadline_s))
    profile = make_rich_profile(scenario)
    check(scenario, profile, list_valid_decisions(profile, scenario.techniques))


@pytest.mark.parametrize("deadline_s", [0.3, PATIENT_S])
def test_it_is_exact_with_image_files(deadline_s: float) -> None:
    """Both simulators give the same results if inputs are image files of different sizes, which may
    be encoded anew.
    """
    techniques = Techniques(codecs=("identity", "int8+zstd"), image_codecs=("webp30",))
    scenario = with_techniques(changed(workload__deadline_s=deadline_s), techniques)
    profile = with_files(make_rich_profile(scenario))
    check(scenario, profile, list_valid_decisions(profile, techniques))


DEGRADING = {
    "outages": {"topology__uplink": BREAKING},
    "two cores": {
        "topology__uplink": BREAKING,
        "topology__device": TierConfig(full_model_s=0.2, cores=2),
    },
    "overload": {"workload__rate_per_s": 60.0, "workload__burst_rate_per_s": 90.0},
    "bursts": {
        "workload__deadline_s": 0.1,
        "workload__rate_per_s": 6.0,
        "workload__burst_rate_per_s": 20.0,
    },
    "waivers": {"topology__uplink": BREAKING, "goals": Goals(in_time=0.7)},
    "an energy budget": {"topology__uplink": BREAKING, "goals": Goals(energy_joules=1e9)},
}


@pytest.mark.parametrize(
    ("name", "slo"),
    with_each_slo(DEGRADING, ("outages", "soft"), ("bursts", "hard"), ("waivers", "soft")),
)
def test_it_is_exact_with_a_safety_net(
    name: str, slo: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without audits, both simulators insure the same requests, and give them the same backups."""
    monkeypatch.setattr(audits, "SAMPLED_SHARE", 0.0)
    monkeypatch.setattr(audits, "URGENT_AFTER", math.inf)
    techniques = Techniques(codecs=("identity", "int8+zstd"), image_codecs=("webp30",))
    camera = {"workload__rate_per_s": 10.0, "workload__deadline_s": 0.3, "lossy": MAY_DEGRADE}
    scenario = with_techniques(changed(**camera | DEGRADING[name]), techniques)
    if slo == "soft":
        scenario = soften(scenario, 30.0)
    profile = with_files(make_rich_profile(scenario))
    outcomes = check(scenario, profile, list_valid_decisions(profile, techniques))
    assert sum(outcome.first_decision is not None for outcome in outcomes) >= 10


H264 = ("h264-24", "h264-30", "h264-36")
VIDEOS = {
    "camera": (("camera", "identity"), {"workload__deadline_s": 0.3}),
    "camera with a cloud": (("camera", "identity"), {"workload__deadline_s": PATIENT_S}),
    "camera with outages": (("camera", "identity"), {"topology__uplink": BREAKING}),
    "h264": (H264, {"workload__deadline_s": 0.3}),
    "h264 with a cloud": (H264, {"workload__deadline_s": PATIENT_S}),
}


@pytest.mark.parametrize("name", long_except(VIDEOS, "camera with outages", "h264 with a cloud"))
def test_it_is_exact_with_a_video(name: str) -> None:
    """They differ if an edge refuses to pass a packet on, or much happens during an encoding."""
    codecs, changes = VIDEOS[name]
    scenario = with_video(changed(lossy=LossyConfig(always=("all",)), **changes))
    profile = with_h264(with_files(make_profile(scenario)))
    offloads = ((0, 7), (0, 0)) if "cloud" in name else ((0, 7),)
    decisions = [
        decision
        for decision in list_allowed_decisions(profile, scenario)
        if decision.cuts == (7, 7) or (decision.cuts in offloads and decision.codec in codecs)
    ]
    assert set(codecs) <= {decision.codec for decision in decisions}
    check(scenario, profile, decisions)


@pytest.mark.parametrize("job", [JOB, SHORT, LONG], ids=["medium", "short rounds", "long rounds"])
@pytest.mark.parametrize(
    "make",
    [
        pytest.param(busy_scenario, marks=pytest.mark.long),
        varying,
        pytest.param(constant, marks=pytest.mark.long),
    ],
)
def test_it_is_exact_with_a_training_job(make: Callable[[], Scenario], job: TrainingJob) -> None:
    """Both simulators give the same latencies, rounds and losses with a concurrent training job."""
    scenario = make()
    profile = make_profile(scenario)
    check(*with_job(scenario, profile, job), list_valid_decisions(profile))


def test_it_is_exact_with_a_training_job_and_a_soft_slo() -> None:
    scenario = soften(varying(), 30.0)
    profile = make_profile(scenario)
    check(*with_job(scenario, profile, JOB), list_valid_decisions(profile))


TREND_ROWS = slice(ROW["mean_neighbours_load"], ROW["recent_gap_s"] + 1)
AVOIDED = (
    "cloud_reachable",
    "cloud_backlog_s",
    "cloud_age_s",
    "cloud_num_own",
    "cloud_num_waiting",
)
"""Fields that differ while a device avoids a cloud that has failed.

The compiled simulator has no circuit breakers.
"""
UNEQUAL = {"rack": EdgeGroup(time_factor=0.7, cores=2), "box": EdgeGroup(count=2, time_factor=1.6)}
OWN_LINK = LinkConfig(
    rate=CellularRate(median_bytes_per_s=2e6),
    down_rate=ConstantRate(bytes_per_s=1e12),
    delay_s=0.013,
    jitter_s=0.002,
)
APART = {
    "near": EdgeGroup(time_factor=1.3),
    "far": EdgeGroup(count=2, uplink=OWN_LINK, wan=OWN_LINK),
}
IN_CELLS = {
    "old": DeviceGroup(count=4, time_factor=1.7, per_cell=2),
    "new": DeviceGroup(cores=2, uplink=OWN_LINK, edges=("box-1", "rack")),
}
FLEETS = {
    "one edge": {"topology__num_devices": 5},
    "three edges": {"topology__num_devices": 7, "topology__num_edges": 3},
    "few in flight": {"topology__num_devices": 4, "topology__max_in_flight": 3},
    "outages": {
        "topology__num_devices": 4,
        "topology__num_edges": 2,
        "topology__routing": "home",
        "topology__uplink": BREAKING,
        "topology__wan": BREAKING,
    },
    "failover to other edges": {
        "topology__num_devices": 4,
        "topology__edges": APART,
        "topology__uplink": BREAKING,
    },
    **{
        f"routes by {rule}": {
            "topology__num_devices": 5,
            "topology__edges": UNEQUAL,
            "topology__routing": rule,
        }
        for rule in ROUTINGS
    },
    "links of their own": {"topology__num_devices": 3, "topology__edges": APART},
    "a direct link to the cloud": {"topology__num_devices": 7, "topology__cloud_uplink": OWN_LINK},
    "edges and the cloud in turn": {
        "topology__num_devices": 3,
        "topology__edges": UNEQUAL,
        "topology__cloud_uplink": OWN_LINK,
        "topology__routing": "round-robin",
    },
    "an overloaded cell": {
        "topology__devices": {"phone": DeviceGroup(count=6, time_factor=4.0, per_cell=6)},
    },
    "unequal devices in cells": {"topology__edges": UNEQUAL, "topology__devices": IN_CELLS},
}


@pytest.mark.parametrize(
    ("name", "slo"),
    with_each_slo(
        FLEETS,
        ("outages", "hard"),
        ("failover to other edges", "soft"),
        ("edges and the cloud in turn", "hard"),
        ("unequal devices in cells", "hard"),
        ("an overloaded cell", "soft"),
    ),
)
def test_it_is_exact_with_several_devices(name: str, slo: str) -> None:
    scenario = with_free_results(
        changed(workload__num_requests=40, workload__rate_per_s=8.0, **FLEETS[name])
    )
    if slo == "soft":
        scenario = soften(scenario, 3.0)
    profile = without_overheads(make_profile(scenario))
    decisions = list_valid_decisions(profile)
    costs, observed, contention = [], [], {VectorSim: [], EventSim: []}
    time_factors = {VectorSim: [], EventSim: []}
    for simulator in (VectorSim, EventSim):
        sim = simulator(scenario, profile, NUM_ENVS, decisions=decisions, pool_size=1)
        raw = sim.reset(SEEDS)
        costs.append(np.zeros((NUM_ENVS, sim.num_requests)))
        observed.append([])
        for actions in random_actions(len(decisions), sim.num_requests):
            observed[-1].append(raw.matrix.T)
            time_factors[simulator].append(
                np.ones((2, NUM_ENVS)) if raw.machines is None else raw.machines[:2]
            )
            contention[simulator].append(
                np.zeros((4, NUM_ENVS)) if raw.contention is None else raw.contention[:4]
            )
            step = sim.step(actions)
            raw = step.raw
            costs[-1][step.ended.env, step.ended.request] = step.ended.cost

    np.testing.assert_allclose(*costs, rtol=0, atol=1e-3)
    np.testing.assert_allclose(*time_factors.values())
    assert np.min(np.mean(contention[VectorSim], axis=(0, 2))) > 5e-4
    assert (
        np.isclose(contention[VectorSim], contention[EventSim], rtol=0.02, atol=1e-4).mean() > 0.95
    )
    unlike = {"few in flight": RAW_FIELDS[TREND_ROWS], "outages": AVOIDED}.get(name, ())
    check_observed(*(np.concatenate(each[len(each) // 4 :]) for each in observed), unlike=unlike)


def test_overheads_add_up() -> None:
    """Without queueing, both simulators give the same latencies with runtime overheads."""
    calm = changed(
        workload=WorkloadConfig(rate_per_s=0.7, burst_rate_per_s=0.7), background=BackgroundConfig()
    )
    scenario = shortened(with_techniques(calm))
    profile = make_rich_profile(scenario)
    uplink = msgspec.structs.replace(scenario.topology.uplink, rate=ConstantRate(bytes_per_s=1e6))
    scenario = msgspec.structs.replace(
        scenario, topology=msgspec.structs.replace(scenario.topology, uplink=uplink)
    )
    decisions = list_valid_decisions(profile, scenario.techniques)
    actions = random_actions(len(decisions), NUM_REQUESTS)
    compiled = run_compiled(
        VectorSim(scenario, profile, NUM_ENVS, decisions=decisions, pool_size=1), actions
    )
    for env, seed in enumerate(SEEDS):
        outcomes = run_episode(
            scenario, profile, seed, [decisions[action] for action in actions[:, env]]
        ).outcomes
        ours = np.array([outcome.latency_s for outcome in outcomes])
        assert np.isclose(ours, compiled.latency_s[:, env], rtol=0, atol=1e-9).mean() > 0.9


def mean_costs(
    scenario: Scenario, profile: Profile, num_episodes: int, varied_share: float = 0.0
) -> list[float]:
    """The cost of the queue price in each simulator, which decides on its own observations."""
    costs = []
    for simulator in (VectorSim, EventSim):
        sim = simulator(
            shortened(scenario),
            profile,
            num_episodes,
            expected_error=True,
            pool_size=1,
            varied_share=varied_share,
        )
        rule, raw, total = QueuePrice(sim.cost_model), sim.reset(range(1, 1 + num_episodes)), 0.0
        for _ in range(NUM_REQUESTS):
            step = sim.step(rule.choose(raw))
            raw, total = step.raw, total - step.reward.mean()
        costs.append(total / NUM_REQUESTS)
    return costs


@pytest.mark.long
def test_both_agree_on_cores_whose_threads_make_a_lone_request_faster() -> None:
    """Nodes learn the speed of single threads from their slowdown."""
    scenario = unemulated(changed(workload__rate_per_s=30.0))
    profile = with_cores(make_profile(scenario), Cores(3, 1.6))
    patient = msgspec.structs.replace(
        scenario, workload=msgspec.structs.replace(scenario.workload, deadline_s=PATIENT_S)
    )
    check(patient, profile, list_valid_decisions(profile))
    compiled, by_nodes = mean_costs(scenario, profile, 16)
    assert compiled == pytest.approx(by_nodes, rel=0.02)


@pytest.mark.long
def test_both_agree_on_the_prices_of_a_crowd() -> None:
    scenario = load_scenario(
        "congested", settings=["topology.num_devices=32", "workload.num_requests=20"]
    )
    costs = []
    for simulator in (VectorSim, EventSim):
        sim = simulator(*resolve(scenario, None), 4, expected_error=True, pool_size=1)
        rule, raw, total = QueuePrice(sim.cost_model), sim.reset(range(4)), 0.0
        assert raw.contention is not None
        assert raw.contention[3:].tolist() == [[31] * 4, [1] * 4]
        for _ in range(sim.num_requests):
            step = sim.step(rule.choose(raw))
            raw, total = step.raw, total - step.reward.mean()
        costs.append(total)
    assert costs[0] == pytest.approx(costs[1], rel=0.03)


@pytest.mark.long
def test_audits_hardly_change_the_cost_with_a_soft_slo() -> None:
    """Only the event-driven simulator has them."""
    scenario = load_scenario("camera", settings=["workload.soft_slo=true"])
    compiled, by_nodes = mean_costs(*resolve(scenario, None), num_episodes=12)
    assert compiled == pytest.approx(by_nodes, rel=0.02)


@pytest.mark.long
def test_both_agree_on_varied_episodes() -> None:
    compiled, by_nodes = mean_costs(*resolve("cellular", None), num_episodes=12, varied_share=1.0)
    assert compiled == pytest.approx(by_nodes, rel=0.02)


@pytest.mark.long
@pytest.mark.skipif(
    not TRACES.exists(), reason="DRLCTL_DATA does not say where network/nuwins.jsonl.gz is"
)
@pytest.mark.parametrize("name", ["congested", "grocery"])
def test_both_agree_on_measured_traces(name: str) -> None:
    scenario, profile = resolve(name, None)
    uplink = msgspec.structs.replace(
        scenario.topology.uplink, rate=TraceRate(path=str(TRACES), direction="up")
    )
    scenario = msgspec.structs.replace(
        scenario, topology=msgspec.structs.replace(scenario.topology, uplink=uplink)
    )
    compiled, by_nodes = mean_costs(scenario, profile, num_episodes=16)
    assert compiled == pytest.approx(by_nodes, rel=0.02)


def test_an_episodes_estimates_come_from_its_own_trace(tmp_path: Path) -> None:
    """The file also has a trace that is 2,000 times slower, which other seeds draw."""
    (tmp_path / "two.jsonl").write_text(
        "".join(json.dumps({"t": [0, 600], "mbps": [mbps] * 2}) + "\n" for mbps in (40, 0.02))
    )
    rate = TraceRate(path=str(tmp_path / "two.jsonl"))
    assert draw_trace(rate, 0, "uplink", "up").max() < 1e4, "the trace of a link without an episode"
    seed = next(seed for seed in range(99) if draw_trace(rate, seed, "uplink", "up").min() > 1e6)
    scenario = shortened(changed(topology__uplink=LinkConfig(rate=rate, delay_s=0.01)))
    observations = run_episode(
        scenario, make_profile(scenario), seed, [DEVICE_ONLY] * NUM_REQUESTS
    ).observations
    assert min(observation.links[0].rate_bytes_per_s for observation in observations) > 1e6
