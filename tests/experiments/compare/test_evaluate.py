"""Tests of evaluations: order of episodes, failures, repetitions and records."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np
import psutil
import pytest

from drlctl.agents.rollout import EvaluatedPolicy, OnDevice
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.system import SystemStep
from drlctl.envs.workload import draw_requests
from drlctl.experiments.compare.evaluate import Evaluation, adapt_for_evaluation, evaluate, schedule
from drlctl.experiments.compare.make_records import RecordSources, make_latency_forecast
from drlctl.experiments.results.records import RecordWriter, group_by_policy, read_records
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.messages import Decision, Observation, Outcome
from tests.support.envs.profiles import make_observation, make_profile, make_scenario
from tests.support.experiments.toy_system import (
    EDGE,
    EXIT_ENDS,
    NUM_EXAMPLES,
    SPLIT,
    Breaking,
    Fixed,
    QueueSystem,
    ShortestQueue,
    toy_policies,
    toy_scenario,
)
from tests.support.host import linux

SCENARIO = toy_scenario()


def evaluate_all(**options: object) -> Evaluation:
    """Evaluate all toy policies on all seeds."""
    return evaluate(
        SCENARIO,
        lambda: QueueSystem(SCENARIO),
        toy_policies(),
        SCENARIO.evaluation.seeds,
        **options,
    )  # type: ignore[arg-type]


def test_each_policy_meets_each_request_once() -> None:
    """There is one record for each policy, seed and request."""
    evaluated = evaluate_all()
    assert Counter(record.policy for record in evaluated.records) == dict.fromkeys(
        toy_policies(), 180
    )
    assert len({(record.policy, record.key) for record in evaluated.records}) == 5 * 180
    assert evaluated.failures == ()


def test_all_policies_meet_the_same_requests() -> None:
    """Arrival times and images depend on the seed and the request, not on the policy."""
    evaluated = evaluate_all(sources=RecordSources(num_examples=NUM_EXAMPLES))
    requests = {(record.key, record.arrival_s, record.example) for record in evaluated.records}
    assert len(requests) == 180
    drawn = draw_requests(SCENARIO.workload, 2, NUM_EXAMPLES)
    second = sorted(
        (record for record in evaluated.records if record.seed == 2 and record.policy == "random"),
        key=lambda record: record.key,
    )
    assert [record.arrival_s for record in second] == drawn.arrival_s.tolist()
    assert [record.example for record in second] == drawn.example.tolist()


def test_turns_are_fair() -> None:
    """Policies run seed by seed, each at every position about equally often."""
    names = list("abcdefgh")
    turns = schedule(names, [1, 2, 3, 4])
    assert [seed for _, seed in turns] == [seed for seed in (1, 2, 3, 4) for _ in names]
    places = {
        name: [turns[8 * index : 8 * index + 8].index((name, index + 1)) for index in range(4)]
        for name in names
    }
    assert all(abs(np.mean(place) - 3.5) <= 0.5 for place in places.values())


class Device(QueueSystem):
    """A system that starts its episode only when all other devices have started theirs."""

    def __init__(
        self, together: threading.Barrier, other_devices: Sequence[QueueSystem] = ()
    ) -> None:
        super().__init__(SCENARIO)
        self.other_devices, self._together = tuple(other_devices), together

    def reset(self, seed: int) -> SystemStep:
        self._together.wait(timeout=10.0)
        return super().reset(seed)


def test_all_devices_run_an_episode_at_the_same_time() -> None:
    """The requests of the second device follow those of the first, and its policy draws other
    random numbers.
    """
    together = threading.Barrier(2)
    policy = {"random": toy_policies()["random"]}
    fleet = msgspec.structs.replace(SCENARIO, topology=Topology(num_devices=2))
    evaluated = evaluate(fleet, lambda: Device(together, [Device(together)]), policy, [1])
    alone = evaluate(SCENARIO, lambda: QueueSystem(SCENARIO), policy, [1]).records
    assert evaluated.failures == ()
    first, second = evaluated.records[: len(alone)], evaluated.records[len(alone) :]
    assert [(record.key, record.device, record.cost) for record in first] == [
        (record.key, 0, record.cost) for record in alone
    ]
    assert [(record.request_id, record.device) for record in second] == [
        (len(alone) + number, 1) for number in range(len(alone))
    ]
    assert [record.decision for record in second] != [record.decision for record in first]


def test_a_policy_sees_an_episode_as_it_would_alone() -> None:
    """A policy's results do not depend on the policies that ran before it."""
    together = [record for record in evaluate_all().records if record.policy == "random"]
    alone = evaluate(
        SCENARIO,
        lambda: QueueSystem(SCENARIO),
        {"random": toy_policies()["random"]},
        SCENARIO.evaluation.seeds,
    )
    assert [(record.key, record.cost) for record in together] == [
        (record.key, record.cost) for record in alone.records
    ]


def test_a_failed_episode_is_reported_and_the_rest_runs() -> None:
    """If the system fails, the episode is reported, and a new system runs the others."""
    made: list[Breaking] = []

    def make() -> Breaking:
        made.append(Breaking(SCENARIO, lambda seed: seed == 2))
        return made[-1]

    evaluated = evaluate(
        SCENARIO, make, {"edge-only": Fixed("e", EDGE), "learned": ShortestQueue()}, (1, 2, 3)
    )
    assert {(failure.policy, failure.seed) for failure in evaluated.failures} == {
        ("edge-only", 2),
        ("learned", 2),
    }
    assert all(
        "SystemFailure: the edge node died" in failure.error for failure in evaluated.failures
    )
    assert Counter(record.seed for record in evaluated.records) == {1: 120, 3: 120}
    assert len(made) == 3
    assert [system.num_closed for system in made] == [1, 1, 1]


def test_a_policy_that_raises_loses_only_its_own_episodes() -> None:
    """An exception in a policy affects only its own episodes."""

    class Wrong(Fixed):
        def decide(self, observation: Observation) -> Decision:
            """A bug."""
            raise KeyError("nothing")

    evaluated = evaluate(
        SCENARIO,
        lambda: QueueSystem(SCENARIO),
        {"wrong": Wrong("w", EDGE), "edge-only": Fixed("e", EDGE)},
        (1,),
    )
    assert [failure.policy for failure in evaluated.failures] == ["wrong"]
    assert "KeyError" in evaluated.failures[0].error
    assert len(evaluated.records) == 60


def test_without_a_new_system_the_rest_is_reported() -> None:
    """If no new system can be started, all remaining episodes are reported as failed after one
    attempt.
    """
    tries: list[int] = []

    def make() -> QueueSystem:
        tries.append(1)
        if len(tries) > 1:
            raise SystemFailure("no free port")
        return Breaking(SCENARIO, lambda seed: seed == 2)

    evaluated = evaluate(SCENARIO, make, {"edge-only": Fixed("e", EDGE)}, (1, 2, 3, 4))
    assert [(failure.seed, failure.error.split(": ")[1]) for failure in evaluated.failures] == [
        (2, "the edge node died"),
        (3, "no free port"),
        (4, "no free port"),
    ]
    assert len(tries) == 2
    assert len(evaluated.records) == 60


def test_a_system_that_cannot_be_made_at_all_is_an_error() -> None:
    """If the first system cannot be started, the evaluation raises its error."""

    def make() -> QueueSystem:
        raise SystemFailure("no free port")

    with pytest.raises(SystemFailure, match="no free port"):
        evaluate(SCENARIO, make, {"edge-only": Fixed("e", EDGE)}, (1,))


def test_records_are_on_disk_as_episodes_end(tmp_path: Path) -> None:
    """After an interruption, the records of all finished episodes are on disk, and the system is
    closed.
    """
    systems: list[QueueSystem] = []

    def make() -> QueueSystem:
        systems.append(QueueSystem(SCENARIO))
        return systems[-1]

    def stop_in_fourth(text: str, share: float) -> None:
        if share > 0.35:
            raise KeyboardInterrupt

    with RecordWriter(tmp_path / "records.jsonl") as writer, pytest.raises(KeyboardInterrupt):
        evaluate(SCENARIO, make, toy_policies(), (1, 2), writer=writer, progress=stop_in_fourth)
    assert len(group_by_policy(read_records(tmp_path / "records.jsonl"))) == 3
    assert systems[0].num_closed == 1


class Scripted:
    """A steal-time meter with given values for consecutive episodes."""

    def __init__(self, shares: list[float | None]) -> None:
        self._shares = iter(shares)

    def __call__(self) -> Scripted:
        return self

    def fraction(self) -> float | None:
        """The next value."""
        return next(self._shares)


def repeated(
    monkeypatch: pytest.MonkeyPatch,
    shares: list[float | None],
    max_repeats: int = 2,
    **options: object,
) -> Evaluation:
    """Evaluate one policy on four seeds; the first four values are those of the first attempts."""
    monkeypatch.setattr("drlctl.experiments.compare.evaluate.StealMeter", Scripted(shares))
    evaluation = msgspec.structs.replace(SCENARIO.evaluation, max_repeats=max_repeats)
    scenario = msgspec.structs.replace(SCENARIO, evaluation=evaluation)
    return evaluate(
        scenario,
        lambda: QueueSystem(scenario),
        {"edge-only": Fixed("e", EDGE)},
        (1, 2, 3, 4),
        **options,
    )  # type: ignore[arg-type]


def stolen(evaluated: Evaluation) -> dict[int, set[tuple[float | None, int]]]:
    """Seed -> set of (steal time, attempts) in the records."""
    return {
        seed: {
            (record.host_steal, record.attempts)
            for record in evaluated.records
            if record.seed == seed
        }
        for seed in (1, 2, 3, 4)
    }


def test_episodes_with_most_steal_time_are_repeated(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The episodes with most steal time are repeated, as many as allowed, and the attempt with less
    of it counts.
    """
    with RecordWriter(tmp_path / "records.jsonl") as writer:
        evaluated = repeated(monkeypatch, [0.1, 0.5, 0.0, 0.2, 0.01, 0.3], writer=writer)
    assert stolen(evaluated) == {1: {(0.1, 1)}, 2: {(0.01, 2)}, 3: {(0.0, 1)}, 4: {(0.2, 2)}}
    assert len({record.key for record in evaluated.records}) == len(evaluated.records)
    assert sorted(record.key for record in read_records(tmp_path / "records.jsonl")) == sorted(
        record.key for record in evaluated.records
    )


def test_nothing_is_repeated_unnecessarily(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is repeated with little or unknown steal time, or if no repetitions are allowed."""
    for shares, max_repeats in (([0.0, 0.02, 0.01, 0.0], 2), ([None] * 4, 2), ([0.5] * 4, 0)):
        assert {
            attempts
            for seen in stolen(repeated(monkeypatch, list(shares), max_repeats)).values()
            for _, attempts in seen
        } == {1}


def test_a_disturbed_episode_is_kept_when_the_second_attempt_ends_early(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """If a repetition is interrupted, the first attempt stays on disk."""

    def stop_in_fifth(text: str, share: float) -> None:
        if "repeated" in text:
            raise KeyboardInterrupt

    with RecordWriter(tmp_path / "records.jsonl") as writer, pytest.raises(KeyboardInterrupt):
        repeated(monkeypatch, [0.1, 0.5, 0.0, 0.2], writer=writer, progress=stop_in_fifth)
    records = read_records(tmp_path / "records.jsonl")
    assert (
        len({record.key for record in records})
        == len(records)
        == 4 * SCENARIO.workload.num_requests
    )


@pytest.mark.slow
@linux
@pytest.mark.parametrize("wanted", [False, True])
def test_processors_are_kept_awake_while_live_episodes_are_played(*, wanted: bool) -> None:
    """If the scenario says so, processors are kept busy during live episodes, and records have a
    mark for it.
    """
    others, seen = set(psutil.Process().children()), set[bool]()

    def spinning() -> bool:
        return set(psutil.Process().children()) > others

    evaluation = msgspec.structs.replace(SCENARIO.evaluation, keep_awake=wanted)
    scenario = msgspec.structs.replace(SCENARIO, evaluation=evaluation)
    policies = {"edge-only": Fixed("e", EDGE)}
    evaluated = evaluate(
        scenario,
        lambda: QueueSystem(scenario),
        policies,
        (1,),
        progress=lambda *_: seen.add(spinning()),
    )
    assert {record.kept_awake for record in evaluated.records} == seen == {wanted}
    assert not spinning()


def test_progress_counts_up() -> None:
    """Progress counts the finished requests of each episode."""
    reports: list[tuple[float, str]] = []
    evaluate_all(progress=lambda text, share: reports.append((round(share, 9), text)))
    shares, texts = zip(*reports, strict=True)
    assert list(shares) == sorted(shares)
    assert (shares[0], shares[-1]) == (0, 1)
    assert len(set(shares)) > len(set(texts)) == 15
    assert texts[0] == "live: learned, seed 1"


def test_remote_and_local_policies_run_together() -> None:
    """Remote and local policies run in one evaluation, and both have the device's decision time."""
    policies: dict[str, EvaluatedPolicy] = {
        "learned": OnDevice(name="bundle"),
        "edge-only": Fixed("e", EDGE),
    }
    evaluated = evaluate(
        SCENARIO, lambda: QueueSystem(SCENARIO, released=ShortestQueue()), policies, (1,)
    )
    groups = group_by_policy(evaluated.records)
    assert {record.decision_s for record in groups["learned"]} == {0.001}
    assert {record.thinking_s for record in groups["learned"]} == {None}
    assert all(record.thinking_s is not None for record in groups["edge-only"])


def test_records_have_predictions() -> None:
    """Records have the placement, the predicted latency and the simulator's latency."""
    sources = RecordSources(
        exit_ends=EXIT_ENDS,
        forecast=lambda observation, decision: observation.at_s + decision.cuts[1],
        replayer=QueueSystem(SCENARIO, 1.1),
    )
    evaluated = evaluate(
        SCENARIO, lambda: QueueSystem(SCENARIO), {"split": Fixed("s", SPLIT)}, (1,), sources=sources
    )
    first = evaluated.records[0]
    assert first.placement == "device+edge+cloud"
    assert first.decision_label == "int8 x1 d1-e2"
    assert first.predicted_latency_s == pytest.approx(first.arrival_s + 2)
    assert first.simulated_latency_s == pytest.approx(1.1 * first.latency_s)
    assert first.cost == pytest.approx(sum(first.cost_terms.values()))


def test_records_say_what_was_reused() -> None:
    """Records of reused predictions have their kind and tier, and no predicted latency."""

    class Reusing(QueueSystem):
        """Every prediction comes from the cloud's cache."""

        def _ended(self, now_s: float) -> tuple[Outcome, ...]:
            reused = {"exit": 1, "reused": "cache-exact", "reused_at": "cloud"}
            return tuple(
                msgspec.structs.replace(outcome, **reused) for outcome in super()._ended(now_s)
            )

    sources = RecordSources(
        forecast=lambda observation, decision: 1.0, replayer=QueueSystem(SCENARIO)
    )
    for make, expected in (
        (QueueSystem, (None, "no", None)),
        (Reusing, (1, "cache-exact", "cloud")),
    ):
        evaluated = evaluate(
            SCENARIO,
            lambda make=make: make(SCENARIO),
            {"split": Fixed("s", SPLIT)},
            (1,),
            sources=sources,
        )  # type: ignore[misc]
        assert {(record.exit, record.reused, record.reused_at) for record in evaluated.records} == {
            expected
        }
        assert {record.predicted_latency_s for record in evaluated.records} == {
            1.0 if expected[1] == "no" else None
        }
        assert {record.simulated_status for record in evaluated.records} == {"ok"}


def test_the_cost_models_own_forecast() -> None:
    """The forecast is the cost model's idle latency, and None for unknown decisions."""
    scenario = make_scenario()
    cost_model = build_cost_model(make_profile(scenario), scenario)
    decision, observation = cost_model.decisions[-1], make_observation()
    expected = Predictor(cost_model).predict_one(observation).latency_s
    assert make_latency_forecast(cost_model)(observation, decision) == pytest.approx(
        expected[cost_model.find(decision)]
    )
    with_tau = msgspec.structs.replace(decision, tau=5)  # which concerns the training job only
    assert make_latency_forecast(cost_model)(observation, with_tau) == make_latency_forecast(
        cost_model
    )(observation, decision)
    assert (
        make_latency_forecast(cost_model.restrict(cost_model.decisions[:5]))(observation, decision)
        is None
    )


def test_a_simulator_that_cannot_replay_does_not_lose_live_records() -> None:
    """If the simulator cannot replay an episode, its columns stay empty."""
    sources = RecordSources(replayer=Breaking(SCENARIO, lambda seed: True))
    evaluated = evaluate(
        SCENARIO, lambda: QueueSystem(SCENARIO), {"split": Fixed("s", SPLIT)}, (1,), sources=sources
    )
    assert len(evaluated.records) == 60
    assert {record.simulated_status for record in evaluated.records} == {None}


def test_held_out_episodes_are_as_long_as_the_evaluation_says() -> None:
    """Episodes have the evaluation's number of requests, not the workload's."""
    scenario = toy_scenario(num_requests=60)
    longer = adapt_for_evaluation(type(scenario)(name="x", workload=scenario.workload))
    assert longer.workload.num_requests == longer.evaluation.num_requests == 200
