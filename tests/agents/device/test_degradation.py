"""The contract of graceful degradation, on a device with the pretrained policy and an edge in
virtual time.
"""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.device.device_policy import PolicyLoader
from drlctl.agents.device.model_policy import pack_policy
from drlctl.agents.device.pretrained import build_all_decisions, make_general_policy
from drlctl.envs.cost.degradation import DegradationMask
from drlctl.envs.cost.insurance import Insurance, Latencies
from drlctl.envs.cost.latency import INPUT, Inputs
from drlctl.envs.cost.model import FileInputs
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.core.device.backups import list_backup_decisions
from drlctl.runtime.core.device.outcomes import name_losses
from drlctl.runtime.core.node_spec import HostedModel
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.core.request import Response
from drlctl.runtime.messages import Outcome
from drlctl.runtime.messages.telemetry import Trends
from drlctl.runtime.node.build import Machine
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.profiling.reference import build_manifest_profile
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD
from tests.support.core.exact_site import DEVICE, JOB_S, ON_EDGE, ExactSite
from tests.support.core.machines import make_device, make_spec, runs, submit
from tests.support.envs.profiles import make_observation
from tests.support.policies.lossy import EVIDENCE, EXACT, FULL, INT8, OWN, scenario_of

TIMES_S = {"fp32": JOB_S, "int8": JOB_S / 2, "pruned": JOB_S / 5}
LADDER = replace(
    OWN,
    variants={
        name: replace(FULL, stage_reference_s=(time_s / 3,) * 3, head_reference_s=(0.0, 0.0))
        for name, time_s in TIMES_S.items()
    },
    evidence={
        name: replace(EVIDENCE, num_changed=number)
        for name, number in (("int8", 0), ("pruned", 60), ("exit 0", 500))
    },
)
"""By the default weights, both variants would always be cheaper than the full model."""
CAPACITY_PER_S = 2 / JOB_S
DEGRADE = 'lossy.under_pressure=["all"]'


class DegradingSite(ExactSite):
    def __init__(self, *settings: str, policy_spec: str = "") -> None:
        scenario = scenario_of([DEGRADE, "workload.deadline_s=1", *settings])
        files = pack_policy(
            make_general_policy(build_manifest_profile(LADDER), scenario, policy_spec)
        )[1]
        self.policy = PolicyLoader(NodeConfig(name="device", tier="device")).load(
            policy_spec, files, LADDER, 2.0, scenario.allowance
        )
        self._limits = RequestLimits(allowance=scenario.allowance, goals=scenario.device_goals)
        super().__init__(ON_EDGE, has_cloud=False, manifest=LADDER)

    def make(self, name: str) -> Machine:
        if name != DEVICE:
            return super().make(name)
        spec = replace(
            make_spec(name, max_waiting=64), has_fixed_times=True, upstream_slowdowns=(1.0, 1.0)
        )
        return make_device(
            policy=self.policy, limits=self._limits, spec=spec, max_in_flight=64, manifest=LADDER
        )

    def play(self, load: float, **fields: Any) -> list[Outcome]:
        """Four seconds of requests, at this multiple of the exact capacity."""
        for _ in range(round(4 * load * CAPACITY_PER_S)):
            self.request(1.0, **fields)
            self.wait(1 / (load * CAPACITY_PER_S))
        return self.finish()


@pytest.mark.parametrize("policy_spec", ["", "greedy"])
@pytest.mark.parametrize(
    ("deadline_s", "losses"), [(10.0, ""), (0.13, ""), (0.09, "int8"), (0.04, "pruned")]
)
def test_an_idle_site_serves_the_best_variant_that_meets_the_deadline(
    policy_spec: str, deadline_s: float, losses: str
) -> None:
    site = DegradingSite(policy_spec=policy_spec)
    site.request(deadline_s)
    assert [(each.status, each.losses) for each in site.finish()] == [("ok", losses)]
    assert not site.device.node.counters["fallbacks"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("load", "variants"), [(0.9, {""}), (1.5, {"", "int8"}), (3.0, {"", "int8", "pruned"})]
)
def test_a_busy_site_degrades_only_as_far_as_it_must_and_recovers(
    load: float, variants: set[str]
) -> None:
    site = DegradingSite()
    assert {(each.status, each.losses) for each in site.play(load)} == {
        ("ok", name) for name in variants
    }
    site.request(1.0)
    assert not site.finish()[-1].losses


@pytest.mark.slow
def test_the_cap_holds_after_every_response_and_is_used() -> None:
    site = DegradingSite("lossy.max_share=0.2")
    site.play(3.0)
    ended = sorted(
        (responses[0] for responses in site.outcomes.values()), key=lambda response: response[0]
    )
    counts = itertools.accumulate(
        bool(outcome.losses) for _, outcome in ended if outcome.status == "ok"
    )
    shares = [count / number for number, count in enumerate(counts, 1)]
    assert 0.15 < max(shares) <= 0.2
    assert site.device.status(0, site.clock.now_s).goals[0].value == shares[-1]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [(), ('lossy.always=["all"]',)])
def test_a_caller_that_demands_exact_responses_gets_them_late_and_still_offloads(
    settings: tuple[str, ...],
) -> None:
    site = DegradingSite(*settings)
    outcomes = site.play(1.5, exact=True, grace_s=30.0)
    assert {(each.status, each.losses) for each in outcomes} == {("ok", ""), ("late", "")}
    assert Counter(each.decision for each in outcomes)[ON_EDGE] > 20
    assert not site.device.node.counters["loss_not_allowed"]


def test_a_named_technique_is_used_at_any_time_and_outside_the_cap() -> None:
    site = DegradingSite('lossy.always=["int8"]', "lossy.max_share=0.01")
    site.request(10.0)
    assert [each.losses for each in site.finish()] == ["int8"]


@pytest.mark.parametrize(
    ("deadline_s", "variant", "served"),
    [
        (10.0, "int8", ("", "fallback")),
        (0.09, "int8", ("int8", "policy")),
        (0.09, "pruned", ("int8", "fallback")),
    ],
)
def test_a_custom_policy_degrades_no_further_than_needed(
    deadline_s: float, variant: str, served: tuple[str, str]
) -> None:
    site = DegradingSite(policy_spec="greedy")
    site.policy._named_policy.decide = lambda *_: replace(INT8, variant=variant)
    site.request(deadline_s)
    assert [(each.losses, each.decided_by) for each in site.finish()] == [served]


def test_a_backup_may_degrade_as_far_as_the_policy() -> None:
    weak = replace(
        LADDER,
        evidence=LADDER.evidence
        | {"pruned": replace(EVIDENCE, num_changed=EVIDENCE.num_examples // 2)},
    )
    assert [each.variant for each in list_backup_decisions(weak, Allowance(degrades=True))] == list(
        TIMES_S
    )


def test_a_lossy_decision_contradicts_the_demand_for_an_exact_response() -> None:
    site = DegradingSite()
    site.request(given=INT8, exact=True)
    assert [each.status for each in site.finish()] == ["bad_input"]


@pytest.mark.parametrize(
    ("cap", "exact", "variant"), [(1.0, False, "int8"), (1.0, True, "fp32"), (0.5, False, "fp32")]
)
def test_a_backup_keeps_the_cap_and_the_demand(cap: float, *, exact: bool, variant: str) -> None:
    scenario = scenario_of([DEGRADE, f"lossy.max_share={cap}"])
    device = make_device(
        manifest=LADDER, limits=scenario.episode_limits, fallback=lambda _: ON_EDGE
    )
    # The edge has a longer backlog, and the full model would leave the client too little time.
    (run,) = runs(device.handle(submit(1, 1.0, deadline_s=0.11, exact=exact)))
    assert run.variant == variant


def test_a_tight_energy_budget_is_a_reason_to_degrade() -> None:
    site = ExactSite(EXACT, manifest=LADDER)
    site.request(max_similarity=0.0)
    site.finish()
    predictor = Predictor(
        build_all_decisions(build_manifest_profile(LADDER), scenario_of([DEGRADE]))
    )
    exact_joules = predictor.predict_one(site.seen[0]).energy_joules[
        predictor.cost_model.find(EXACT)
    ]
    for misses, variants in ((0.04, {"fp32"}), (0.08, {"fp32", "int8"}), (0.2, set(TIMES_S))):
        allowed = predictor.predict_one(
            replace(site.seen[0], prices=(0.0, 0.0, misses / exact_joules))
        ).allowed
        assert {
            each.variant for each in itertools.compress(predictor.cost_model.decisions, allowed)
        } == variants


def test_a_lucky_accuracy_does_not_rank_a_variant_above_the_full_model() -> None:
    unlucky = replace(FULL, accuracy=dict.fromkeys(FULL.accuracy, (0.5, 0.8)))
    costs = build_all_decisions(
        build_manifest_profile(replace(OWN, variants=OWN.variants | {"fp32": unlucky})),
        scenario_of([DEGRADE]),
    )
    assert costs.expected_error[costs.find(EXACT)] < costs.expected_error[costs.find(INT8)]


def test_a_choice_that_mostly_disagrees_is_no_way_to_degrade() -> None:
    assert not Allowance(degrades=True).allows(LADDER, replace(EXACT, exit=0))


@pytest.mark.parametrize(
    ("exit", "reused", "losses"),
    [
        (1, "no", ""),
        (0, "no", "exit 0"),
        (1, "cache-exact", ""),
        (0, "cache-similar", "exit 0, cache-similar"),
    ],
)
def test_a_response_names_the_exit_that_was_taken_and_inexact_reuse(
    exit: int, reused: Any, losses: str
) -> None:
    manifest = replace(
        OWN, variants={"fp32": replace(FULL, exit_thresholds=(0.5,), exit_shares=(0.5, 0.5))}
    )
    plan = HostedModel("tiny", manifest, "").plan(replace(EXACT, early_exit=True))
    assert name_losses(manifest, plan, Response(NO_PAYLOAD, exit, reused)) == losses


@pytest.mark.parametrize(("spare_share", "is_kept"), [(0.9, False), (1.1, True)])
def test_the_full_model_must_leave_time_for_half_of_the_requests_that_arrive_while_it_waits(
    spare_share: float, *, is_kept: bool
) -> None:
    """Four requests arrive during the wait, and each would occupy the link for 10 s.

    So the reserve is 20 s.
    """
    model = build_all_decisions(build_manifest_profile(LADDER), scenario_of([DEGRADE])).restrict(
        [EXACT, INT8]
    )
    state = Inputs(1, np.float64)
    state.rows[[INPUT["arrival_rate_per_s"], INPUT["waited_s"]], 0] = 4, 0
    state.deadline_s = 11 + 20 * spare_share
    wait_s = np.ones((2, 1))
    link_s = np.array([[10.0], [1.0]])
    kept = DegradationMask(model).drop_overloading(
        np.ones((2, 1), bool), state, wait_s + link_s, wait_s, link_s
    )
    assert kept[:, 0].tolist() == [is_kept, True]


def test_without_spare_time_a_partition_stays_usable_if_it_is_lighter_than_the_backup() -> None:
    """Under a privacy limit, an overloaded device would otherwise compute every request whole."""
    partitions = [replace(each, cuts=(cut, 3)) for each, cut in ((INT8, 1), (EXACT, 2))]
    every = build_all_decisions(build_manifest_profile(LADDER), scenario_of([DEGRADE]))
    model = every.restrict([replace(INT8, cuts=(3, 3)), *partitions])
    state = Inputs(1, np.float64)
    state.fill(RawState.from_observation(make_observation(deadline_s=1.0)), model)
    state.mean_gap_s = np.array([JOB_S / 10])
    reserve = np.array([[JOB_S / 2], [0.0]])

    times = Latencies(model.mean("device_s")[:, None], *np.zeros((5, 3, 1)))
    loss = Insurance(model).assess(state, reserve, np.ones((3, 1), bool), times).loss
    assert np.isfinite(loss[:, 0]).tolist() == [True, True, False]


@pytest.mark.parametrize(("load", "is_usable"), [(0.4, True), (1.2, False)])
def test_an_insured_request_leaves_a_busy_server_time_for_the_next_ones(
    load: float, *, is_usable: bool
) -> None:
    """The full model would be on time after a long wait, but only int8 lets the queue shrink."""
    offloads = [replace(each, cuts=(0, 3)) for each in (EXACT, INT8)]
    every = build_all_decisions(build_manifest_profile(LADDER), scenario_of([DEGRADE]))
    model = every.restrict([*offloads, replace(EXACT, variant="pruned", cuts=(3, 3))])
    edge_s = model.mean("edge_s")[:, None]
    rate_per_s = load / (edge_s[0, 0] * model.cores("edge").load_factor)
    state = Inputs(1, np.float64)
    observation = make_observation(deadline_s=1.0, arrival_rate_per_s=rate_per_s)
    state.fill(RawState.from_observation(observation), model)
    state.mean_gap_s = np.array([1 / rate_per_s])
    reserve = np.array([[JOB_S / 5], [0.9]])

    wait_s = 0.7 * (edge_s > 0)
    times = Latencies(
        model.mean("device_s")[:, None], wait_s + edge_s, wait_s, *np.zeros((3, 3, 1))
    )
    loss = Insurance(model).assess(state, reserve, np.ones((3, 1), bool), times).loss
    assert np.isfinite(loss[:, 0]).tolist() == [is_usable, True, True]


@pytest.mark.parametrize(
    ("decoding_s", "size", "variant"),
    [
        (JOB_S / 2, {"tensor_bytes": 1000}, "int8"),
        (JOB_S / 2, {"file_bytes": 1}, "int8"),
        (JOB_S / 2, {"file_bytes": 1000}, "pruned"),
        (JOB_S / 10, {"file_bytes": 1000}, "int8"),
        (JOB_S / 10, {"file_bytes": 5000}, "pruned"),
    ],
)
def test_an_insured_request_counts_only_the_decoding_of_its_own_input(
    decoding_s: float, size: dict[str, int], variant: str
) -> None:
    """A mean file has 1000 bytes, and takes `decoding_s`. Half a job's time rules out int8."""
    every = build_all_decisions(build_manifest_profile(LADDER), scenario_of([DEGRADE]))
    local = every.restrict([replace(EXACT, variant=name, cuts=(3, 3)) for name in TIMES_S])
    model = replace(
        local,
        device_s=tuple(time_s + decoding_s for time_s in local.device_s),
        files=FileInputs(mean_bytes=1000, decode_s_per_byte=(decoding_s / 1000, 0.0, 0.0)),
    )
    spare_s = 0.9 * JOB_S
    observation = make_observation(deadline_s=spare_s, arrival_rate_per_s=0.0, **size)
    insured = replace(
        observation,
        reserve_s=JOB_S / 5,
        spare_s=spare_s,
        trends=Trends(num_requests=32, gap_s=10.0),
    )

    choice = Predictor(model).run(RawState.from_observation(insured)).insured
    assert choice is not None
    assert model.decisions[choice.loss.argmin()].variant == variant
