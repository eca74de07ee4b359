"""Tests of ONNX Runtime sessions for graphs that come from elsewhere."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime as ort
import pytest
from onnx import TensorProto, helper, parser

from drlctl.runtime.inference import accelerators, sessions
from drlctl.runtime.inference.providers import PROVIDERS
from drlctl.runtime.inference.sessions import Graph, ProviderSession, open_session, rank_providers
from drlctl.runtime.messages import TensorSpec


def graph_that_reads(location: str) -> Graph:
    """x + w, where the file `location` has the four floats w."""
    weight = TensorProto(
        name="w", data_type=TensorProto.FLOAT, dims=[4], data_location=TensorProto.EXTERNAL
    )
    for key, value in (("location", location), ("length", "16")):
        weight.external_data.add(key=key, value=value)

    ends = [helper.make_tensor_value_info(name, TensorProto.FLOAT, [4]) for name in "xy"]
    body = helper.make_graph(
        [helper.make_node("Add", ["x", "w"], ["y"])], "reads", ends[:1], ends[1:], [weight]
    )
    model = helper.make_model(body, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    return Graph("reads", model.SerializeToString(), {}, (TensorSpec(dtype="float32", shape=(4,)),))


@pytest.mark.parametrize("location", ["secret", "../folder/secret", "/dev/zero"])
def test_a_graph_reads_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, location: str
) -> None:
    """Its weights are in the model's weights file.

    ONNX Runtime would read others from the current folder.
    """
    folder = tmp_path / "folder"
    folder.mkdir()
    (folder / "secret").write_bytes(np.arange(4, dtype=np.float32).tobytes())
    monkeypatch.chdir(folder)
    with pytest.raises(Exception, match=r"[Ee]xternal data|model_path"):
        open_session(graph_that_reads(location), "cpu")


FAULTS = {
    "rounding": lambda values: values * np.float32(1.00001),
    "negation": np.negative,
    "no scores": lambda values: values * (values > 1),
    "NaN": lambda values: values * np.nan,
}


@pytest.mark.parametrize("is_exact", [True, False])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_provider_that_computes_wrongly_is_not_used(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, fault: str, *, is_exact: bool
) -> None:
    """Neither if the user names it, nor if it is the fastest.

    The CPU stands in for the accelerator.
    """
    cuda = PROVIDERS["cuda"].full_name
    on_cpu = ort.InferenceSession

    class Accelerated(on_cpu):
        def get_providers(self) -> list[str]:
            return [cuda]

        def run(self, *arguments: Any) -> list[np.ndarray]:
            return list(map(FAULTS[fault], super().run(*arguments)))

    def open_stand_in(data: bytes, options: Any, providers: Any, **_: Any) -> Any:
        return (Accelerated if cuda in str(providers) else on_cpu)(
            data, options, ["CPUExecutionProvider"]
        )

    monkeypatch.setattr(ort, "InferenceSession", open_stand_in)
    monkeypatch.setattr(ort, "get_available_providers", lambda: [cuda, "CPUExecutionProvider"])
    monkeypatch.setattr(accelerators, "_load_cuda", lambda: "")
    monkeypatch.setattr(sessions, "_computes", lambda *_: True)
    monkeypatch.setattr(
        sessions,
        "_time_fastest_run_s",
        lambda session, _: 0.1 if isinstance(session, Accelerated) else 1.0,
    )
    boxes = np.full((1, 5, 64), 600, np.float32)
    boxes[0, 4] = np.where(np.arange(64) < 2, 0.9, 0.01)
    body = "y = Abs(x)" if is_exact else "half = Cast<to=10>(x) y = Cast<to=1>(half)"
    model = parser.parse_model(
        '<ir_version: 8, opset_import: ["": 17]> net (float[1,5,64] x) => (float[1,5,64] y)'
        f" {{ {body} }}"
    )
    graph = Graph("net", model.SerializeToString(), {}, lambda: [boxes])
    expected = "cuda" if fault == "rounding" else "cpu"
    assert ProviderSession(graph, ("cuda", "cpu")).provider == expected
    assert rank_providers(graph).order[0] == expected
    assert ("cuda: its results differ from those of the CPU" in caplog.text) == (expected == "cpu")
