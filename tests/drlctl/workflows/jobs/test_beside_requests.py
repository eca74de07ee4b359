"""Tests of `drlctl up` with a job that trains the served model."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file

from drlctl.client.client import Client
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.models.networks.compact import compact_mlp
from drlctl.workflows.jobs.beside_requests import copy_reference_times
from tests.support.live.processes import until, up

SCENARIO = """
name = "loop"
model = "digits-mlp"
workload = { deadline_s = 20 }
[fit]
model = "digits-mlp"
root = "edge"
data = { num_clients = 1 }
local = { learning_rate = 0.2 }
tau = { tau = 100, max_tau = 100 }
[job]
"""


def test_only_train_and_serve_trains_its_model() -> None:
    """With another model for the requests, the job has nothing to release."""
    scenario = load_scenario("train-and-serve")
    assert scenario.trains_its_model
    assert not scenario.replace_model("digits-cnn").trains_its_model
    assert not replace(scenario, job=None).trains_its_model


def test_a_later_version_is_as_fast_as_the_first(digits_model: Path) -> None:
    """Times that a busy host has measured are replaced, unless the stages differ."""
    first = load_manifest(digits_model)
    slow = {
        name: replace(info, stage_reference_s=(1.0,) * first.num_stages)
        for name, info in first.variants.items()
    }
    later = replace(first, variants=slow)
    assert copy_reference_times(first, later) == first
    other = replace(later, exit_ends=(2, *later.exit_ends[1:]))
    assert copy_reference_times(first, other) == other


@pytest.mark.long
@pytest.mark.live
def test_the_served_answers_improve_and_the_weights_are_kept(tmp_path: Path) -> None:
    """A release comes into use while all requests get answers, and plain PyTorch answers like the
    kept model with the kept weights.
    """
    (tmp_path / "loop.toml").write_text(SCENARIO)
    with (
        up(tmp_path, tmp_path / "loop.toml", "--out", str(tmp_path / "runs")) as running,
        Client() as client,
    ):
        (run,) = (tmp_path / "runs").iterdir()
        first = ensure_model("digits-mlp")
        examples = load_sample(first, "validation").select_rows(slice(40))
        until(lambda: (run / "weights.safetensors").exists(), 300)
        until(lambda: client.infer(examples.images[0]).version != load_manifest(first).version)
        responses = client.infer_batch(examples.images)
        points = running.read_snapshot()["points"]
        running.process.terminate()
        errors = running.process.communicate()[1].decode()

    assert (
        np.mean(
            [
                response.prediction == str(label)
                for response, label in zip(responses, examples.labels, strict=True)
            ]
        )
        > 0.6
    )
    assert running.process.returncode == 0
    assert any(point["num_labelled"] for point in points)
    assert not any(point["counts"]["num_missed"] for point in points)
    mean_tau = re.search(r"\d+ rounds of ([\d.]+) local steps, test loss", errors)
    assert mean_tau, errors
    assert float(mean_tau[1]) < 100, "on so fast a link, the pretrained policy shortens the rounds"
    network = compact_mlp()
    network.load_state_dict(load_file(run / "weights.safetensors"), strict=True)
    engine = Engine(run / "model")
    (served,) = engine.run("fp32", 0, engine.manifest.num_stages, 0, examples.inputs(0))
    np.testing.assert_allclose(
        served, network(torch.tensor(examples.images[0])).detach().numpy(), atol=1e-4
    )
