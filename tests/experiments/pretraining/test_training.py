"""Tests of the teachers, of their lessons, and of the network that learns from them."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.network import ScoringNetwork, Weights, price_first_feature
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.envs.cost.action_set import build_action_set_costs, sample_states
from drlctl.envs.features.encoder import CANDIDATE, STATE, Encoder
from drlctl.envs.make import load_shipped_profile, resolve
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.pretraining.distillation import (
    LEAST_SHARE,
    SHAPE,
    UNTRIED_REGRET,
    compute_regrets,
    distil,
)
from drlctl.experiments.pretraining.ensemble import NUM_MEMBERS, merge, train_network
from drlctl.experiments.pretraining.lessons import Lesson, make_lesson
from drlctl.experiments.pretraining.rounds import collect_lessons
from drlctl.experiments.pretraining.scenarios import SampledScenario
from drlctl.experiments.pretraining.teachers import TeacherPolicy, draw_teachers
from drlctl.runtime.errors import InvalidInput


@pytest.mark.slow
def test_the_first_teacher_is_the_heuristic_and_all_keep_to_the_mask() -> None:
    model = build_action_set_costs(*resolve("congested", None))
    rng = np.random.default_rng(0)
    raw = sample_states(model, 200, rng)
    teachers, policy = draw_teachers(200, rng), TeacherPolicy(model)

    of_first = policy.choose(teachers.take(np.zeros(200, int)), raw)
    np.testing.assert_array_equal(of_first, QueuePrice(model, dtype=np.float32).choose(raw))
    of_all = policy.choose(teachers, raw)
    assert Encoder(model).encode(raw).mask[np.arange(200), of_all].all()
    assert (of_all != of_first).any()


def test_a_candidate_has_the_regret_of_the_best_teacher_who_chooses_it() -> None:
    """The second and the third teacher choose alike, and nobody chooses the third candidate."""
    candidates = np.zeros((1, 4, len(CANDIDATE)), np.float32)
    candidates[0, 2, CANDIDATE["extra_cost"]] = 0.2
    lesson = Lesson(
        np.zeros((1, len(STATE)), np.float32),
        candidates,
        mask=np.array([[True, True, True, False]]),
        choices=np.array([[0, 1, 1]], np.int8),
        costs=np.float32([3, 2, 8]),
    )
    of_first = 0.5 / (1 + LEAST_SHARE)  # it costs 50 % more, and differs in all its decisions
    expected = [of_first, 0.0, of_first + UNTRIED_REGRET + 0.4, 0.0]
    assert compute_regrets(lesson)[0].tolist() == pytest.approx(expected)


@pytest.mark.slow
def test_a_merged_network_avoids_what_any_member_rules_out() -> None:
    """Each member has a high price for one feature. Only the last candidate has neither."""
    candidates = np.zeros((1, 8, 3, len(CANDIDATE)), np.float32)
    candidates[..., 0, CANDIDATE["miss"]] = candidates[..., 1, CANDIDATE["error"]] = 1
    candidates[..., 2, CANDIDATE["extra_cost"]] = candidates[..., 2, CANDIDATE["queue_regret"]] = 1
    state, mask = np.zeros((1, 8, len(STATE)), np.float32), np.ones((1, 8, 3), bool)

    def make_member(feature: str) -> Weights:
        member = price_first_feature(SHAPE)
        member.arrays["output_bias"][CANDIDATE[feature]] = np.log(20)
        return member

    def choose(weights: Weights) -> int:
        logits = ScoringNetwork(*weights).compute_logits(state[0, 0], candidates[0, 0], mask[0, 0])
        return int(logits.argmax())

    members = [make_member("miss"), make_member("error")]
    lessons = Lesson(state, candidates, mask, np.zeros(0), np.zeros(0))
    assert list(map(choose, members)) == [1, 0]
    assert choose(merge(members, lessons, seed=0, num_updates=60)) == 2
    assert np.finfo(np.float32).tiny / 2 > 0, "denormal numbers work again after the training"


@pytest.mark.long
def test_one_lesson_teaches_a_network_to_beat_the_heuristic_in_its_scenario() -> None:
    settings = ["topology.uplink.rate.median_bytes_per_s=2500000", "objective.miss=50"]
    scenario, profile = resolve(load_scenario("congested", settings=settings), None)
    held_out = HeldOut(scenario, profile, None, 16)
    problem = SampledScenario(scenario, profile, held_out.cost_model.decisions)
    lesson = make_lesson(problem, np.random.default_rng(0))
    assert lesson is not None

    network = ScoringNetwork(*distil(Lesson(*(each[None] for each in lesson)), 0, num_updates=150))
    taught = held_out.costs(lambda seen: network.compute_logits(*seen[:3]).argmax(axis=1))
    assert taught.mean() < 0.92 * held_out.evaluate_policy(QueuePrice(held_out.cost_model)).mean()


@pytest.mark.long
def test_a_stopped_training_goes_on_to_the_same_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.experiments.pretraining.rounds.NUM_SCENARIOS", 2)
    monkeypatch.setattr("drlctl.experiments.spread.count_usable_processors", lambda: 1)
    profiles = [load_shipped_profile("digits-cnn")]

    shares: list[float] = []

    def note_share(_: str, share: float) -> None:
        shares.append(share)

    def train(seed: int = 0) -> dict[str, np.ndarray]:
        lessons = collect_lessons(profiles, effort=0.01, seed=seed, folder=tmp_path)
        return dict(train_network(lessons, seed, num_updates=30, progress=note_share).arrays)

    whole = train()
    assert shares == sorted(shares)
    assert len(set(shares)) == NUM_MEMBERS + 1

    (tmp_path / "sites-1.safetensors").unlink()
    written_at_ns = (tmp_path / "generated-1.safetensors").stat().st_mtime_ns
    with pytest.raises(InvalidInput, match="with --seed 0, got 1"):
        train(seed=1)
    np.testing.assert_equal(train(), whole)
    assert (tmp_path / "generated-1.safetensors").stat().st_mtime_ns == written_at_ns
