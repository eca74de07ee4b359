"""Tests of summaries and of the conclusions from them."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.agents.tuning.held_out import is_clearly_less
from drlctl.envs.system import JobReport
from drlctl.experiments.compare.evaluate import EpisodeFailure
from drlctl.experiments.compare.report.conclusions import list_caveats, write_headline
from drlctl.experiments.compare.report.summarise import split_latency, summarise
from drlctl.experiments.compare.report.summary import Simulator, load_summary
from drlctl.experiments.results.columns import tabulate_arms
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Breakdown
from drlctl.runtime.profiling.reproduction import Reproduction
from drlctl.runtime.storage.files import encode_json, write_json
from tests.support.experiments.records import make_record
from tests.support.experiments.summaries import COSTLIER, INFO, NOISE, summary_of, three_seeds
from tests.support.experiments.toy_system import DEVICE, EDGE, toy_scenario

POLICY_KEYS = {
    "requests", "failed", "cost_mean", "cost_ci95", "latency_p50_s", "latency_p95_s",
    "miss_fraction", "accuracy", "energy_joules_mean", "uplink_bytes_mean", "decision_p50_s",
}  # fmt: skip


def test_figures_by_hand() -> None:
    """A policy's figures have hand-computed values."""
    home = {"decision": DEVICE, "placement": "device", "exit": 0}
    edge = {"decision": EDGE, "placement": "edge", "exit": 2}
    records = [
        make_record(
            request_id=0, latency_s=0.1, cost=1.0, energy_joules=0.2, link_bytes=(100, 40), **home
        ),
        make_record(
            request_id=1,
            latency_s=0.2,
            cost=2.0,
            correct=False,
            leakage=1.0,
            decision_s=0.004,
            **edge,
        ),
        make_record(
            request_id=2,
            latency_s=0.4,
            cost=3.0,
            down_bytes=(8, 0),
            decision_s=0.002,
            decided_by="fallback",
            **edge,
        ),
        make_record(
            request_id=3, latency_s=0.01, status="overload", correct=None, cost=4.0, decision=None
        ),
    ]
    policy = summary_of(records, learned=None).policies["edge-only"]
    assert (policy.requests, policy.failed, policy.cost_mean, policy.miss_fraction) == (
        4,
        1,
        2.5,
        0.5,
    )
    assert policy.accuracy == 0.5
    assert policy.energy_joules_mean == pytest.approx(0.05)
    assert policy.uplink_bytes_mean == 25
    assert (policy.wan_bytes_mean, policy.downlink_bytes_mean, policy.leakage_mean) == (10, 2, 0.25)
    assert policy.exits == pytest.approx({"0": 1 / 3, "2": 2 / 3})

    # 0.1, 0.2 and two misses, whose deadline does not count.
    assert policy.latency_p50_s == pytest.approx(0.2)
    assert policy.latency_p95_s is None
    assert policy.decision_p50_s == pytest.approx(0.003)
    assert policy.thinking_p50_s is None
    assert policy.statuses == {"ok": 3, "overload": 1}
    assert policy.fallbacks == 1
    assert [(share.placement, share.fraction) for share in policy.decisions] == [
        ("edge", 2 / 3),
        ("device", 1 / 3),
    ]
    assert policy.cost_ci95[0] < 2.5 < policy.cost_ci95[1]


def test_promised_keys() -> None:
    """summary.json has all documented keys."""
    data = msgspec.json.decode(
        encode_json(summary_of(three_seeds("learned", NOISE), three_seeds("greedy", COSTLIER)))
    )
    assert {"scenario", "policies", "sim_to_live", "versions", "seed", "command"} <= data.keys()
    assert all(
        data["policies"].keys() == {"learned", "greedy"} and policy.keys() >= POLICY_KEYS
        for policy in data["policies"].values()
    )


def test_saved_is_loaded(tmp_path: Path) -> None:
    """A summary survives saving and loading, and the error for a corrupt file names it."""
    summary = summary_of(three_seeds("learned", NOISE), three_seeds("greedy", COSTLIER))
    write_json(tmp_path / "summary.json", summary)
    assert load_summary(tmp_path / "summary.json") == summary
    for bad in (
        b"{}",
        b"\xff",
        b'{"schema": 1',
        encode_json(msgspec.structs.replace(summary, schema=9)),
    ):
        (tmp_path / "summary.json").write_bytes(bad)
        with pytest.raises(InvalidInput, match=r"summary\.json"):
            load_summary(tmp_path / "summary.json")


def test_the_breakdown_is_complete() -> None:
    """The parts in reports sum to the whole latency."""
    breakdown = Breakdown(
        client_s=1,
        preprocess_s=2,
        decision_s=4,
        queue_s=(8, 16, 32),
        compute_s=(64, 128, 256),
        serialise_s=(512, 1024, 2048),
        transfer_s=(4096, 8192),
        postprocess_s=16384,
    )
    assert split_latency(breakdown)["queue edge"] == 16
    assert sum(split_latency(breakdown).values()) == breakdown.total_s() == 2**15 - 1


def test_a_win_is_paired_and_signed() -> None:
    """A constant paired difference has a zero-width interval, relative to the heuristic's cost."""
    summary = summary_of(
        three_seeds("learned", NOISE),
        three_seeds("greedy", COSTLIER),
        three_seeds("random", [9.0] * 40),
    )
    comparison = summary.comparison
    assert comparison is not None
    assert comparison.reference == "greedy"
    absolute, relative = comparison.difference.absolute, comparison.difference.relative
    assert relative is not None
    assert (absolute.low, absolute.high) == pytest.approx((-0.2, -0.2))
    assert (relative.low, relative.high) == pytest.approx((-0.2 / np.mean(COSTLIER),) * 2)
    assert list(summary.policies) == ["learned", "greedy", "random"]
    assert write_headline(summary).startswith(
        "learned beats the best baseline, greedy: cost -16.0% (95 % interval -16.0% to -16.0%)."
    )


def test_a_loss_is_called_one() -> None:
    """If the learned policy costs more, the headline says so."""
    headline = write_headline(
        summary_of(three_seeds("learned", COSTLIER), three_seeds("greedy", NOISE))
    )
    assert "loses to the best baseline, greedy" in headline
    assert "cost +19.0%" in headline


@pytest.mark.parametrize("factor", [1.0002, 0.9998])
def test_a_difference_that_is_written_as_zero_is_a_tie(factor: float) -> None:
    nearly = [factor * cost for cost in NOISE]
    groups = three_seeds("learned", nearly), three_seeds("greedy", NOISE)
    assert write_headline(summary_of(*groups)).startswith(
        "learned ties with the best baseline, greedy: cost 0.0% (95 % interval 0.0% to 0.0%)."
    )

    others = summary_of(*groups, three_seeds("random", COSTLIER), learned=None, reference="random")
    assert "but not clearly cheaper than" in write_headline(others)
    costs = np.array([nearly, NOISE])
    assert not is_clearly_less(*costs)
    assert not is_clearly_less(*costs[::-1])


@pytest.mark.parametrize("simulator", ["compiled", None])
def test_a_simulation_that_contradicts_the_recording_gives_no_verdict(
    simulator: Simulator | None,
) -> None:
    records = [*three_seeds("learned", NOISE), *three_seeds("edge-only", COSTLIER)]
    info = msgspec.structs.replace(
        INFO, learned="learned", reproduction=make_reproduction(0.47, 0.003)
    )
    summary = summarise(info, toy_scenario(), tabulate_arms(records), simulator=simulator)

    assert write_headline(summary).startswith(
        "No verdict, because the simulation does not reproduce the recording: 47.0% of 1,000"
        " recorded requests were on time, and 0.3% of the simulated ones"
    )
    assert summary.comparison is None
    is_measured = simulator is None
    assert bool(summary.with_and_without) == is_measured
    assert (summary.policies["edge-only"].difference is not None) == is_measured


@pytest.mark.parametrize(
    ("on_time_fractions", "latencies_s", "has_failed"),
    [
        ((0.9, 0.96), (0.1, 0.1), False),
        ((0.9, 0.98), (0.1, 0.1), True),
        ((1.0, 1.0), (0.1, 0.19), False),
        ((1.0, 1.0), (0.1, 0.21), True),
        ((1.0, 1.0), (0.004, 0.04), False),
    ],
)
def test_the_tolerances_of_a_simulation_hold_in_both_directions(
    on_time_fractions: tuple[float, float], latencies_s: tuple[float, float], *, has_failed: bool
) -> None:
    for order in (1, -1):
        reproduction = make_reproduction(*on_time_fractions[::order], *latencies_s[::order])
        assert reproduction.has_failed == has_failed
        assert ("does not reproduce" in reproduction.describe()) == has_failed


def make_reproduction(
    recorded: float, simulated: float, recorded_s: float = 0.1, simulated_s: float = 0.1
) -> Reproduction:
    return Reproduction(
        num_requests=1000,
        recorded_on_time_fraction=recorded,
        simulated_on_time_fraction=simulated,
        sampling_error=0.02,
        recorded_latency_s=recorded_s,
        simulated_latency_s=simulated_s,
        deadline_s=0.5,
    )


def test_a_win_over_the_simulators_choice_hides_no_loss() -> None:
    records = [
        *three_seeds("learned", COSTLIER),
        *three_seeds("greedy", [2 * cost for cost in NOISE]),
        *three_seeds("edge-only", NOISE),
    ]
    info = msgspec.structs.replace(INFO, learned="learned", best_heuristic="greedy")
    headline = write_headline(
        summarise(info, toy_scenario(), tabulate_arms(records), records=records)
    )
    assert headline.startswith("learned beats the simulator's best baseline, greedy")
    assert "It loses to edge-only, the best in this run: cost +19.0%" in headline


def test_noise_is_not_called_a_win() -> None:
    """If the interval contains 0, the headline names no winner."""
    luck = np.random.default_rng(0).normal(size=40)
    lucky = three_seeds("learned", (np.array(NOISE) - 0.02).tolist())
    lucky = [
        msgspec.structs.replace(record, cost=record.cost - 0.1 * luck[record.seed])
        for record in lucky
    ]
    summary = summary_of(lucky, three_seeds("greedy", NOISE))
    assert summary.comparison is not None
    assert summary.comparison.difference.absolute.mean < 0
    assert "ties with the best baseline, greedy: cost -" in write_headline(summary)


def test_one_episode_of_a_job_decides_nothing() -> None:
    """A single episode with a training job has no interval and no conclusion."""
    job = JobReport(num_rounds=2, num_steps=10, initial_loss=2.0, final_loss=1.5)
    learned_records = three_seeds("learned", COSTLIER, job=job, cost_terms={"training": -0.1})
    other_records = three_seeds("greedy", NOISE, job=job, cost_terms={"training": -0.1})
    first = [record for record in (*learned_records, *other_records) if record.seed == 1]
    summary = summary_of(first)
    assert summary.comparison is None
    assert summary.policies["greedy"].difference is None
    assert "too few common episodes to compare learned" in write_headline(summary)
    three = summary_of(learned_records, other_records)
    assert three.comparison is not None


def test_the_headline_has_the_share_of_equal_decisions() -> None:
    """The headline has the share of requests with the same decision."""
    learned_records = [
        make_record(policy="learned", request_id=index, decision=EDGE, cost=1.0 + index)
        for index in range(4)
    ]
    other_records = [
        make_record(policy="greedy", request_id=index, decision=decision, cost=4.0 - index)
        for index, decision in enumerate((EDGE, DEVICE, EDGE, DEVICE))
    ]
    summary = summary_of(learned_records, other_records)
    assert summary.comparison is not None
    assert summary.comparison.alike_fraction == 0.5
    assert write_headline(summary).endswith("They take the same decision for 50% of the requests.")


def test_a_tau_makes_no_other_decision() -> None:
    """Decisions that differ only in tau count as the same."""
    with_tau = msgspec.structs.replace(EDGE, tau=5)
    summary = summary_of(
        three_seeds("learned", NOISE, decision=with_tau),
        three_seeds("greedy", COSTLIER, decision=EDGE),
    )
    assert summary.comparison is not None
    assert summary.comparison.alike_fraction == 1.0


def test_an_incomplete_policy_is_neither_best_nor_hidden() -> None:
    """A heuristic without results on all seeds cannot be the best one, and a caveat names it."""
    easy = [record for record in three_seeds("edgent", [0.1] * 40) if record.seed == 1]
    failure = EpisodeFailure(policy="edgent", seed=2, error="SystemFailure: died")
    summary = summary_of(
        three_seeds("learned", NOISE), three_seeds("greedy", COSTLIER), easy, failures=(failure,)
    )
    assert summary.comparison is not None
    assert summary.comparison.reference == "greedy"
    caveats = " / ".join(list_caveats(summary))
    assert "edgent, seed 2: SystemFailure: died" in caveats
    assert "episodes are missing" in caveats


def test_emulation_is_said_aloud() -> None:
    """Caveats name the emulated and modelled parts."""
    caveats = list_caveats(summary_of(three_seeds("learned", NOISE)))
    assert any("device: EMULATED" in line for line in caveats)
    assert any("energy: MODELLED" in line for line in caveats)


@pytest.mark.parametrize(("steal", "is_named"), [(0.25, True), (0.01, False), (None, False)])
def test_steal_time_is_a_caveat(steal: float | None, *, is_named: bool) -> None:
    """A caveat names policies with much steal time."""
    summary = summary_of(
        three_seeds("learned", NOISE, host_steal=0.0),
        three_seeds("greedy", COSTLIER, host_steal=steal),
    )
    assert summary.policies["greedy"].host_steal_max == steal
    assert (
        any(
            "25%" in line and "greedy" in line and "learned" not in line
            for line in list_caveats(summary)
        )
        is is_named
    )


def test_repeated_episodes_are_counted_and_said() -> None:
    """A caveat has the number of repeated episodes."""
    summary = summary_of(three_seeds("learned", NOISE), three_seeds("greedy", COSTLIER, attempts=2))
    assert [summary.policies[name].episodes_repeated for name in ("learned", "greedy")] == [0, 3]
    assert sum("3 episodes were repeated" in line for line in list_caveats(summary)) == 1


def test_what_the_simulator_leaves_out_is_said_aloud() -> None:
    """A caveat names techniques that the simulator does not model."""
    scenario, records = toy_scenario(), three_seeds("learned", NOISE)
    lossy = msgspec.structs.replace(scenario, codecs=("int8",))
    for used, left_out in ((scenario, 0), (lossy, 1)):
        summary = summarise(INFO, used, tabulate_arms(records))
        assert len(summary.not_modelled) == left_out
        assert (
            sum("not modelled by the simulator: codecs" in line for line in list_caveats(summary))
            == left_out
        )


@pytest.mark.parametrize("learned", [None, "learned"])
def test_heuristics_alone_are_compared_too(learned: str | None) -> None:
    """Without results of the learned policy, the summary compares the heuristics."""
    summary = summary_of(
        three_seeds("greedy", NOISE), three_seeds("edge-only", COSTLIER), learned=learned
    )
    assert summary.comparison is None
    assert summary.learned is None
    assert write_headline(summary).startswith("greedy is cheapest")


@pytest.mark.parametrize("reference", ["greedy", "mine"])
def test_the_cheapest_policy_is_not_declared_the_winner_of_a_tie(reference: str) -> None:
    def compare_with(extra_by_seed: dict[int, float]) -> str:
        mine = [
            msgspec.structs.replace(record, cost=record.cost + extra_by_seed[record.seed])
            for record in three_seeds("mine", NOISE)
        ]
        greedy = three_seeds("greedy", NOISE)
        return write_headline(summary_of(greedy, mine, learned=None, reference=reference))

    assert compare_with({1: -0.1, 2: 0.1, 3: 0.1}).endswith(", but not clearly cheaper than mine.")
    assert compare_with({1: 0.2, 2: 0.2, 3: 0.2}).endswith(" a request.")


def test_without_common_requests_nothing_is_paired() -> None:
    """Without common seeds, there is no comparison."""
    learned_records = [record for record in three_seeds("learned", NOISE) if record.seed == 1]
    other_records = [record for record in three_seeds("greedy", NOISE) if record.seed == 2]
    assert summary_of(learned_records, other_records).comparison is None


def test_no_records_no_summary() -> None:
    """Without records, the error has the episodes' failures."""
    with pytest.raises(InvalidInput, match="SystemFailure: died"):
        summarise(
            INFO,
            toy_scenario(),
            {},
            failures=[EpisodeFailure(policy="a", seed=1, error="SystemFailure: died")],
        )


@pytest.mark.parametrize(("reference", "sign"), [("greedy", 1), (None, -1)])
def test_a_difference_is_the_row_against_the_reference(reference: str | None, sign: int) -> None:
    """That also holds if the reference is the learned policy, which is the default.

    The reference has no difference.
    """
    summary = summary_of(
        three_seeds("greedy", NOISE), three_seeds("learned", COSTLIER), reference=reference
    )
    assert summary.reference == (reference or "learned")
    differences = {name: policy.difference for name, policy in summary.policies.items()}
    assert differences.pop(summary.reference) is None
    (row,) = differences.values()
    assert row is not None
    assert row.absolute.mean == pytest.approx(sign * 0.2)


def test_neither_the_bound_nor_a_fixed_tau_is_the_best_heuristic() -> None:
    """Both may be cheaper than every heuristic."""
    cheap = [three_seeds(name, NOISE) for name in ("learned", "clairvoyant", "learned, tau 5")]
    comparison = summary_of(*cheap, three_seeds("greedy", COSTLIER)).comparison
    assert comparison is not None
    assert comparison.reference == "greedy"


@pytest.mark.parametrize(
    ("num_fallbacks", "is_reported"), [(0, False), (1, False), (2, True), (39, True)]
)
def test_a_policy_that_the_fallback_replaced_is_reported(
    num_fallbacks: int, *, is_reported: bool
) -> None:
    """From more than 1 % on, a sentence has the share and what helps."""
    records = [
        make_record(
            policy="edgent",
            request_id=index,
            decided_by="fallback" if index < num_fallbacks else "controller",
        )
        for index in range(120)
    ]
    caveats = [line for line in list_caveats(summary_of(records)) if "the fallback decided" in line]
    assert bool(caveats) == is_reported
    if is_reported:
        assert f"{num_fallbacks / 120:.0%} of edgent's requests" in caveats[0]
        assert "topology.decision_budget_s" in caveats[0]
