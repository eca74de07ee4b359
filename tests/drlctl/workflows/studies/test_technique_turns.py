"""Tests of the order of runs in `drlctl study techniques`."""

from __future__ import annotations

from pathlib import Path

import msgspec

from drlctl.envs.scenario import EvaluationConfig, load_scenario
from drlctl.experiments.studies.techniques.trials import Technique, TechniqueTrial
from drlctl.runtime.messages import Decision
from drlctl.runtime.models.spec.options import make_default_name
from drlctl.workflows.studies.techniques import NUM_BLOCKS, alternate_trials, split_into_blocks


def make_technique(name: str) -> Technique:
    trial = TechniqueTrial(
        scenario=load_scenario("calm"),
        decision=Decision(model="digits-cnn", variant="fp32", cuts=(7, 7), exit=2),
    )
    return Technique(name=name, what="", off=trial, on=trial)


def test_off_and_on_alternate() -> None:
    """A technique's runs with off and on follow each other, and blocks alternate which is first."""
    turns = alternate_trials([make_technique("a"), make_technique("b")], (5, 6))
    assert [(seed, name) for seed, name, _ in turns] == [
        (5, "a: off"), (5, "a: on"), (5, "b: off"), (5, "b: on"),
        (6, "a: on"), (6, "a: off"), (6, "b: on"), (6, "b: off"),
    ]  # fmt: skip


def test_blocks_have_the_evaluations_requests() -> None:
    """The blocks add up to at least the evaluation's requests, and none is too short."""
    scenario = load_scenario("calm")
    blocks = split_into_blocks(scenario).evaluation
    total = scenario.evaluation.num_requests * len(scenario.evaluation.seeds)
    assert len(set(blocks.seeds)) == NUM_BLOCKS
    assert total <= NUM_BLOCKS * blocks.num_requests < total + NUM_BLOCKS
    tiny = msgspec.structs.replace(
        scenario, evaluation=EvaluationConfig(seeds=(1,), num_requests=3)
    )
    assert split_into_blocks(tiny).evaluation.num_requests >= 20


def test_names_follow_architecture_and_data(tmp_path: Path) -> None:
    """A model's default name consists of its factory, its added exits and the data's folder."""
    data = str(tmp_path / "rooms")
    assert make_default_name("resnet-small", data) == "resnet-small@rooms"
    assert make_default_name("rooms:Rooms", data, 2) == "Rooms+2@rooms"
