"""Tests of the order of runs and the choice of model in `drlctl techniques`."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from drlctl.envs.scenario import EvaluationConfig, load_scenario
from drlctl.experiments.studies.techniques.trials import Technique, Trial
from drlctl.runtime.errors import InvalidConfig, UnknownModel
from drlctl.runtime.messages import Decision
from drlctl.runtime.models.spec.fingerprints import hash_data, hash_factory
from drlctl.runtime.models.spec.variant_names import BuildOptions, default_name
from drlctl.runtime.models.spec.zoo import ZOO
from drlctl.workflows.modelling.building import choose_model, is_made_for, is_made_of
from drlctl.workflows.studies.techniques import NUM_BLOCKS, in_blocks, in_turns


def make_technique(name: str) -> Technique:
    trial = Trial(scenario=load_scenario("calm"), decision=Decision(model="digits-cnn", variant="fp32", cuts=(7, 7), exit=2))
    return Technique(name=name, what="", off=trial, on=trial)


def silent(text: str, share: float) -> None:
    """Ignores progress."""


def test_off_and_on_alternate() -> None:
    """A technique's runs with off and on follow each other, and blocks alternate which is first."""
    turns = in_turns([make_technique("a"), make_technique("b")], (5, 6))
    assert [(seed, name) for seed, name, _ in turns] == [
        (5, "a: off"), (5, "a: on"), (5, "b: off"), (5, "b: on"),
        (6, "a: on"), (6, "a: off"), (6, "b: on"), (6, "b: off"),
    ]  # fmt: skip


def test_blocks_have_the_evaluations_requests() -> None:
    """All blocks together have at least as many requests as the evaluation, and none is too short."""
    scenario = load_scenario("calm")
    blocks = in_blocks(scenario).evaluation
    total = scenario.evaluation.num_requests * len(scenario.evaluation.seeds)
    assert len(set(blocks.seeds)) == NUM_BLOCKS
    assert total <= NUM_BLOCKS * blocks.num_requests < total + NUM_BLOCKS
    tiny = msgspec.structs.replace(scenario, evaluation=EvaluationConfig(seeds=(1,), num_requests=3))
    assert in_blocks(tiny).evaluation.num_requests >= 20


def test_names_follow_architecture_and_data(tmp_path: Path) -> None:
    """A model's default name consists of its factory, its added exits and the data's folder."""
    data = str(tmp_path / "rooms")
    assert default_name("resnet-small", data) == "resnet-small@rooms"
    assert default_name("rooms:Rooms", data, 2) == "Rooms+2@rooms"


def test_a_model_is_trained_on_data_only() -> None:
    """Without model and data, the scenario's model is used; training options without data and unknown models are refused."""
    assert choose_model("", "", BuildOptions(), silent) == ""
    with pytest.raises(InvalidConfig, match="--data"):
        choose_model("", "digits-cnn", BuildOptions(epochs=3), silent)
    with pytest.raises(UnknownModel, match="nobody"):
        choose_model("", "nobody", BuildOptions(), silent)


def test_a_model_of_other_data_is_not_taken(tmp_path: Path) -> None:
    """A saved model is not reused after its data folder changed."""
    rooms = tmp_path / "rooms"
    rooms.mkdir()
    (rooms / "one.png").write_bytes(b"1")
    spec = msgspec.structs.replace(ZOO["digits-cnn"], dataset=str(rooms.resolve()), data_sha256=hash_data(rooms))
    assert is_made_for(spec, str(rooms))
    assert not is_made_for(spec, "digits")
    (rooms / "one.png").write_bytes(b"2")
    assert not is_made_for(spec, str(rooms))
    assert is_made_for(ZOO["digits-cnn"], "digits")
    assert not is_made_for(ZOO["resnet"], "digits")


def test_a_model_of_another_network_is_not_taken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A saved model is not reused if its module is another one or was edited."""
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "own_rooms.py").write_text("def Rooms(): ...\n")
    (tmp_path / "own_halls.py").write_text("def Rooms(): ...\n")
    target = "own_rooms:Rooms"
    spec = msgspec.structs.replace(ZOO["digits-cnn"], factory=target, code_sha256=hash_factory(target))
    assert is_made_of(spec, target)
    assert not is_made_of(spec, "own_halls:Rooms")
    (tmp_path / "own_rooms.py").write_text("def Rooms():\n    return None\n")
    assert not is_made_of(spec, target)
    assert is_made_of(ZOO["resnet"], "resnet")
    assert not is_made_of(spec, "resnet")
