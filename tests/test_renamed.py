"""The names of version 0.3.0 give an error with their successor, or are still read."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

import drlctl
from drlctl.agents.own_policies import find_factory
from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.models.spec.settings import update_origins
from tests.support.live.sites import invoke_cli


def test_the_class_of_responses() -> None:
    with pytest.raises(AttributeError, match="it is now InferenceResponse"):
        _ = drlctl.Answer


def test_the_predicted_class() -> None:
    fields = dict.fromkeys(field.name for field in msgspec.structs.fields(drlctl.InferenceResponse))
    with pytest.raises(AttributeError, match="it is now 'prediction'"):
        _ = drlctl.InferenceResponse(**fields).answer


def test_the_pretrained_policy() -> None:
    with pytest.raises(InvalidInput, match="did you mean 'pretrained'"):
        find_factory("generalist")


def test_the_prediction_type() -> None:
    assert "--answer is now --prediction-type" in invoke_cli("models", "add", "--answer=map").output
    with pytest.raises(InvalidConfig, match="prediction_type"):
        drlctl.add_model("net.onnx", answer="map")
    assert update_origins({"answer": "option"}) == {"prediction_type": "option"}


def test_the_frames_of_an_image(tmp_path: Path) -> None:
    path = tmp_path / "old.toml"
    path.write_text('extends = "calm"\nworkload.inputs.frames_per_picture = 3\n')
    assert drlctl.load_scenario(path).workload.inputs.frames_per_image == 3

    with pytest.raises(InvalidConfig, match="did you mean 'frames_per_image'"):
        drlctl.load_scenario("calm", settings=["workload.inputs.frames_per_picture=3"])


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("models add net.onnx --unlabelled images", "--samples"),
        ("up --model net.onnx", "drlctl up MODEL"),
        ("study techniques --model=net", "drlctl study techniques MODEL"),
        ("demo --scenario calm", "drlctl demo SCENARIO"),
        ("install hub", "drlctl doctor --install"),
        ("move hall yard", "drlctl release --move"),
        ("remove pi", "drlctl token revoke --member"),
        ("report runs/own", "drlctl evaluate --report"),
    ],
)
def test_the_command_line(old: str, new: str) -> None:
    done = invoke_cli(*old.split())
    assert (done.exit_code, new in done.stderr) == (2, True), done.stderr


def test_the_samples() -> None:
    with pytest.raises(InvalidConfig, match="is now `samples`"):
        drlctl.add_model("net.onnx", unlabelled="images")
