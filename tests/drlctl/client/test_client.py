"""Test of the way of a user's own model: added, measured, trained for, served and asked."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from drlctl.client.client import Client
from tests.support.live.cli import RunHere
from tests.support.live.processes import up

pytestmark = [pytest.mark.timed, pytest.mark.long]

SCENARIO = """
name = "texts"
model = "digits-cnn"
queue_factors = [1, 1, 1]
[topology]
telemetry_period_s = 0.05
decision_budget_s = 1.0
[workload]
deadline_s = 7.0
num_requests = 30
[training]
timesteps = 256
num_envs = 8
[evaluation]
max_repeats = 0
keep_awake = false
"""
"""Nothing is emulated, and deadlines are long for busy hosts."""
CLASSES = ["arts", "science", "sports"]


def save_classifier(path: Path) -> None:
    """An ONNX file whose response is the class, token % 3, of the most tokens under the mask."""
    nodes = [
        helper.make_node("Gather", ["topics", "input_ids"], ["a"]),
        helper.make_node("Cast", ["attention_mask"], ["b"], to=TensorProto.FLOAT),
        helper.make_node("Unsqueeze", ["b", "last_axis"], ["c"]),
        helper.make_node("Mul", ["a", "c"], ["d"]),
        helper.make_node("ReduceSum", ["d", "time_axis"], ["e"], keepdims=0),
        helper.make_node("MatMul", ["e", "weight"], ["logits"]),
    ]
    arrays = {
        "topics": np.tile(np.eye(3, dtype=np.float32), (4, 1)),
        "weight": np.eye(3, dtype=np.float32),
    }
    arrays |= {"last_axis": np.int64([2]), "time_axis": np.int64([1])}
    inputs = [
        helper.make_tensor_value_info(name, TensorProto.INT64, ["N", "T"])
        for name in ("input_ids", "attention_mask")
    ]
    outputs = [helper.make_tensor_value_info("logits", TensorProto.FLOAT, ["N", 3])]
    graph = helper.make_graph(
        nodes,
        "texts",
        inputs,
        outputs,
        [numpy_helper.from_array(array, name) for name, array in arrays.items()],
    )
    onnx.save(
        helper.make_model(graph, opset_imports=[helper.make_opsetid("", 13)], ir_version=8), path
    )


def test_a_foreign_model_needs_four_commands(
    tmp_path: Path, run_here: RunHere, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`models add`, `train`, `up` and `infer` each do what is missing, and name the next command.

    Both inputs arrive, by the command and by the Python interface, and the response's tensors can
    be saved.
    """
    monkeypatch.setenv("DRLCTL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("drlctl.agents.training.train.NUM_HELD_OUT", 8)
    monkeypatch.setattr("drlctl.envs.simulation.calibration.NUM_REQUESTS", 24)
    save_classifier(tmp_path / "texts.onnx")
    ids = np.random.default_rng(0).integers(0, 4, (30, 6)) * 3 + np.arange(30)[:, None] % 3
    mask = np.int64(np.arange(6) < 2) * np.ones((30, 1), np.int64)
    ids[:, 2:] += np.where(ids[:, 2:] % 3 == 2, -1, 1)  # another class, in the padding
    np.savez(
        tmp_path / "texts.npz",
        input_ids=ids,
        attention_mask=mask,
        labels=np.arange(30) % 3,
        classes=np.array(CLASSES),
    )
    added = run_here("models", "add", "texts.onnx", "--data", "texts.npz", cwd=tmp_path)
    assert "100.0%" in added.stdout
    assert added.stdout.endswith("next: drlctl train texts\n")
    for target in (("texts",), ("texts.onnx", "--input", "1x6,attention_mask=1x6")):
        split = json.loads(run_here("models", "split", *target, "--json", cwd=tmp_path).stdout)
        assert split["cuts"][0]["tensors"] == ["input_ids", "attention_mask"]

    scenario = tmp_path / "own.toml"
    scenario.write_text(SCENARIO)
    trained = run_here("train", str(scenario), "texts", "--out", "trained", cwd=tmp_path)
    assert trained.stdout.endswith(f"next: drlctl up {scenario} --bundle trained/bundle\n"), (
        trained.stderr
    )
    assert (tmp_path / "profiles" / "texts.json").is_file()

    # A busy host is drift.
    with up(
        tmp_path,
        scenario,
        "--bundle",
        str(tmp_path / "trained" / "bundle"),
        "--set",
        "site.max_drift=1e9",
    ):
        asked = run_here(
            "infer", "texts.npz", "--index", "2", "--output", "prediction.npz", cwd=tmp_path
        )
        assert "prediction  sports  (confidence" in asked.stdout
        assert np.load(tmp_path / "prediction.npz")["logits"].argmax() == 2
        described = json.loads(run_here("infer", "texts.npz", "--json", cwd=tmp_path).stdout)
        assert described["prediction"] == described["classes"][0]["name"] == "arts"
        assert described["tensors"][0]["shape"] == [1, 3]
        with Client() as client:
            response = client.infer({"input_ids": ids[1], "attention_mask": mask[1]})
            unmasked = client.infer({"input_ids": ids[1], "attention_mask": np.ones(6, np.int64)})

    assert (response.prediction, response.outcome.status, response.outcome.decided_by) == (
        "science",
        "ok",
        "policy",
    )
    assert response.outcome.deadline_s == 7.0
    assert response.confidence == pytest.approx(response.classes[0].probability)
    np.testing.assert_array_equal(response.tensors["logits"], [[0, 2, 0]])
    assert unmasked.prediction != "science"
