"""Decisions and predictions for a task of a small and a large model."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.heuristics.bandwidth_threshold import make_idle_states
from drlctl.envs.cost.catalogue import build_catalogue
from drlctl.envs.cost.model import CostModel, build_cost_model
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.pairing import pair
from drlctl.envs.scenario import Techniques
from drlctl.experiments.studies.techniques.trials import list_technique_names, make_all_techniques
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import read_bits
from tests.envs.profiles import make_fixed_scenario, make_observation, make_task_profile

SCENARIO = replace(make_fixed_scenario(), techniques=Techniques(picture_codecs=("webp30",)))
PROFILE = make_task_profile(SCENARIO)
CASCADE = Decision(model=PROFILE.model, variant="fp32", cuts=(1, 2), exit=1, early_exit=True)


def every_decision() -> CostModel:
    scenario, profile = pair(SCENARIO, PROFILE)
    return build_cost_model(profile, scenario)


def test_each_model_runs_on_one_tier_or_in_a_cascade_and_the_large_one_never_on_the_device() -> None:
    labels = {decision.label().removeprefix("fp32 ") for decision in every_decision().decisions if decision.codec == "identity"}
    alone = {"x0 d1-e1", "x0 d0-e1", "x0 d0-e0", "x1 d0-e2", "x1 d0-e0"}
    assert labels == alone | {"x<1 d1-e2", "x<1 d1-e1", "x<1 d0-e2", "x<1 d0-e1", "x<1 d0-e0"}


def test_an_unsure_cascade_sends_the_file_which_the_server_decodes_again() -> None:
    cascade = every_decision().restrict([CASCADE])
    large = every_decision().restrict([replace(CASCADE, cuts=(0, 2), early_exit=False)])
    assert cascade.uplink_bytes == (0.0, large.uplink_bytes[0])
    assert cascade.edge_s == pytest.approx((0.0, large.edge_s[0]), abs=1e-4)
    assert cascade.per_file_byte["uplink_bytes"].tolist() == [0, 1]


def test_a_late_cascade_has_the_errors_of_the_small_model_unless_the_device_is_late_too() -> None:
    small, large = (read_bits(bits) for bits in PROFILE.variants["fp32"].correct["validation"])
    is_sure = PROFILE.read_exits_taken("fp32", "validation") == 0
    cascade = every_decision().restrict([CASCADE])
    raw = make_idle_states(cascade, np.array([1e7, 1e3, 1e3]))
    raw.device_backlog_s = np.array([0.0, 0.0, 1.0])
    predictor = Predictor(cascade)
    expected = predictor.compute_quantities(predictor.run_exit_paths(raw))
    assert (cascade.mixture @ expected.miss)[0] == pytest.approx([0, 0, 1])
    assert (cascade.mixture @ expected.error)[0] == pytest.approx([1 - np.where(is_sure, small, large).mean(), 1 - small.mean(), 1])


def test_the_study_of_techniques_has_the_small_model_and_the_cascade() -> None:
    decisions = every_decision()
    techniques = {technique.name: technique for technique in make_all_techniques(SCENARIO, decisions)}
    assert tuple(techniques) == list_technique_names(["fp32"], ["identity", "fp16"], is_task=True)
    assert techniques["cascade"].on.decision == CASCADE
    assert all(trial.decision in decisions for technique in techniques.values() for trial in (technique.off, technique.on))


@pytest.mark.slow
def test_every_heuristic_decides_with_and_without_an_edge() -> None:
    decisions = every_decision()
    catalogue = build_catalogue(decisions, samples=200)
    assert CASCADE in catalogue or replace(CASCADE, codec="webp30") in catalogue
    near = make_observation()
    alone = replace(near, nodes=(near.nodes[0], *(replace(node, reachable=False) for node in near.nodes[1:])))
    for name, make in HEURISTICS.items():
        assert make(decisions, catalogue).decide(near) in decisions
        if name not in ("edge-only", "cloud-only"):
            assert make(decisions, catalogue).decide(alone).label() == "fp32 x0 d1-e1", name
