"""Tests of the search for teachers, of their lessons, and of the network that learns from them."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

from drlctl.agents.learned.network import ScoringNetwork, price_first_feature
from drlctl.envs.features.encoder import CANDIDATE, STATE, Features
from drlctl.envs.make import load_shipped_profile, resolve
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.pretraining.__main__ import pretrain
from drlctl.experiments.pretraining.distillation import SHAPE, distil
from drlctl.experiments.pretraining.lessons import (
    Match,
    label_observations,
    play_match,
    search_teachers,
)
from drlctl.experiments.pretraining.scenarios import SampledScenario
from drlctl.experiments.pretraining.teachers import Teachers, draw_teachers
from drlctl.runtime.errors import InvalidInput

GREEDY = ScoringNetwork(*price_first_feature(SHAPE))


def price_only(*names: str) -> Teachers:
    """A teacher for each feature, who prices nothing else."""
    constants = np.eye(len(CANDIDATE))[[CANDIDATE[name] for name in names]]
    return Teachers(np.zeros_like(constants), constants)


def observe(mask: list[list[bool]], **features: list[float]) -> Features:
    """Observations that differ only in their masks."""
    candidates = np.zeros((*np.shape(mask), len(CANDIDATE)), np.float32)
    for name, values in features.items():
        candidates[:, :, CANDIDATE[name]] = values
    return Features(np.zeros((len(mask), len(STATE)), np.float32), candidates, np.array(mask))


def test_teachers_choose_in_a_lesson_as_in_their_episodes() -> None:
    rng = np.random.default_rng(0)
    teachers = draw_teachers(30, rng)
    mask = (rng.random((30, 6)) < 0.7) | (np.arange(6) == 3)
    seen = observe(mask.tolist())._replace(
        candidates=rng.random((30, 6, len(CANDIDATE)), np.float32)
    )

    played = teachers.choose(GREEDY, seen)
    everywhere = teachers.choose_all(GREEDY, seen)
    assert played.tolist() == everywhere.diagonal().tolist()
    assert mask[np.arange(30), played].all()
    assert everywhere[:, 0].tolist() == GREEDY.compute_logits(*seen[:3]).argmax(axis=1).tolist()


def test_a_candidate_has_the_regret_of_the_best_teacher_who_chooses_it() -> None:
    """The second and the third teacher choose alike, and nobody chooses the last candidate."""
    seen = observe(
        [[True, True, True], [False, True, False]],
        extra_cost=[0.0, 0.1, 0.2],
        latency=[0.5, 0.1, 0.3],
        wait=[0.5, 0.1, 0.3],
    )
    match = Match(price_only("extra_cost", "latency", "wait"), np.array([3.0, 2.0, 8.0]), seen)
    lesson = label_observations(match, GREEDY, np.random.default_rng(0))

    assert lesson.mask.tolist() == [[True] * 3 + [False] * 5]  # the other one leaves no choice
    assert lesson.candidates[0, :3, 0].tolist() == pytest.approx([0.1, 0.0, 0.2])
    of_cheapest = 0.5 / (0.5 + 0.25)  # it costs 50 % more, and differs in half of its decisions
    expected = [0.0, of_cheapest, of_cheapest + 0.1 + 0.4, *[0.0] * 5]
    assert lesson.regrets[0].tolist() == pytest.approx(expected)


@pytest.mark.slow
def test_one_lesson_teaches_a_greedy_fleet_to_spare_its_edge() -> None:
    settings = [
        "topology.num_devices=32",
        "workload.num_requests=16",
        "workload.rate_per_s=16",
        "workload.burst_rate_per_s=18",
    ]
    scenario, profile = resolve(load_scenario("grocery", settings=settings), None)
    problem = SampledScenario(scenario, profile, profile.list_tier_decisions("int8")[:2])
    rng = np.random.default_rng(0)
    torch.manual_seed(0)

    lesson = label_observations(search_teachers(problem, GREEDY, rng), GREEDY, rng)
    taught = ScoringNetwork(*distil(lesson, num_updates=100))
    before, after = (
        play_match(problem, each, draw_teachers(1, rng), 2048, np.random.default_rng(1)).costs[0]
        for each in (GREEDY, taught)
    )
    assert after < 0.97 * before


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")  # pytest has threads
def test_a_stopped_training_goes_on_to_the_same_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("NUM_SCENARIOS", "NUM_UPDATES", "NUM_LAST_UPDATES"):
        monkeypatch.setattr(f"drlctl.experiments.pretraining.__main__.{name}", 3)
    profiles = [load_shipped_profile("digits-cnn")]

    def train(seed: int = 0) -> dict[str, np.ndarray]:
        return dict(pretrain(profiles, num_rounds=2, seed=seed, folder=tmp_path).arrays)

    whole = train()
    (tmp_path / "round-2.safetensors").unlink()
    written_at_ns = (tmp_path / "round-1.safetensors").stat().st_mtime_ns
    with pytest.raises(InvalidInput, match="with --seed 0, got 1"):
        train(seed=1)
    np.testing.assert_equal(train(), whole)
    assert (tmp_path / "round-1.safetensors").stat().st_mtime_ns == written_at_ns
