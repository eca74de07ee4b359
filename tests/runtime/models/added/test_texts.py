"""Text models have their maker's pooling, and take any length."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.added import hub
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.graph.onnx_file import read_graph
from drlctl.runtime.models.graph.pooling import pool_predictions
from drlctl.runtime.models.graph.untouched import wrap_onnx_model
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from tests.support.models.onnx_files import arrays, predictions, write
from tests.support.models.texts import declare_pooling

TABLE = np.array([[50, 50], [1, -2], [4, -8], [-2, -5]], np.float32)
"""The vector of each token. 0 is the padding."""
IDS = np.array([[0, 1, 2, 3, 0]])


def write_encoder(folder: Path) -> str:
    signature = (
        "(int64[N,T] input_ids, int64[N,T] attention_mask) => (float[N,T,2] last_hidden_state)"
    )
    return str(
        write(folder, signature + "{ last_hidden_state = Gather(table, input_ids) }", table=TABLE)
    )


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"pooling_mode_cls_token": True, "pooling_mode_mean_tokens": False}, [1, -2]),
        ({"pooling_mode_mean_tokens": True}, [1, -5]),
        ({"pooling_mode_max_tokens": True}, [4, -2]),
        ({"pooling_mode_lasttoken": True}, [-2, -5]),
        ({"pooling_mode": "weightedmean"}, [0.5, -5.5]),
        ({"pooling_mode": "mean_sqrt_len_tokens"}, [3 / 3**0.5, -15 / 3**0.5]),
    ],
)
def test_a_file_gets_the_declared_pooling_without_its_padding(
    config: dict[str, Any], expected: list[float], tmp_path: Path
) -> None:
    declare_pooling(tmp_path, config)
    spec = add_spec(write_encoder(tmp_path), ModelOptions())
    assert (spec.prediction_type, spec.reading.outputs) == ("embedding", (1,))
    outputs = wrap_onnx_model(read_graph(Path(str(spec.graph))))([IDS, np.sign(IDS)])
    np.testing.assert_array_equal(outputs["last_hidden_state"], TABLE[IDS])
    np.testing.assert_allclose(outputs["sentence_embedding"], [expected], rtol=1e-5)


def test_without_a_mask_all_tokens_count() -> None:
    network = pool_predictions(lambda inputs: {"tokens": TABLE[inputs[0]]}, ["mean"], ["input_ids"])
    np.testing.assert_allclose(
        network([IDS])["sentence_embedding"], TABLE[IDS].mean(axis=1), rtol=1e-5
    )


@pytest.mark.parametrize(
    ("config", "further"),
    [
        ({"pooling_mode": "mean"}, ["Dense"]),
        ({"pooling_mode": "mean", "include_prompt": False}, []),
        ({"pooling_mode_cls_token": True, "pooling_mode_mean_tokens": True}, []),
    ],
)
def test_a_pooling_that_would_not_be_the_makers_is_refused(
    config: dict[str, Any], further: list[str], tmp_path: Path
) -> None:
    declare_pooling(tmp_path, config, *further)
    file = write_encoder(tmp_path)
    with pytest.raises(InvalidModel, match="--prediction-type tensors"):
        add_spec(file, ModelOptions())
    assert (
        len(add_spec(file, ModelOptions(settings=Settings(prediction_type="tensors"))).own_outputs)
        == 1
    )


def test_an_encoder_that_declares_no_pooling_gets_a_warning(tmp_path: Path) -> None:
    file = write_encoder(tmp_path)
    assert "no output is a sentence embedding" in add_spec(file, ModelOptions()).warnings[0]


class Encoder(nn.Module):
    def forward(
        self, input_ids: torch.Tensor, attention_mask: torch.Tensor
    ) -> dict[str, torch.Tensor]:
        tokens = nn.functional.embedding(input_ids, torch.tensor(TABLE)) + attention_mask[..., None]
        return {"last_hidden_state": tokens, "pooler_output": tokens[:, 0]}


@pytest.mark.slow
@pytest.mark.parametrize("has_data", [True, False])
def test_a_module_of_the_hub_is_pooled_at_any_length(
    *, has_data: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    declare_pooling(tmp_path, {"pooling_mode_mean_tokens": True}, "Normalize")
    (tmp_path / "config.json").write_text('{"architectures": ["BertModel"]}')
    monkeypatch.setattr(hub, "fetch", lambda _: hub.Fetched(tmp_path, None))
    monkeypatch.setattr(hub, "_load_transformers", lambda *_: Encoder())
    options = ModelOptions(samples=arrays(tmp_path, input_ids=IDS, attention_mask=np.sign(IDS)))
    engine = Engine(
        build_spec(add_spec("hf://me/net", options if has_data else ModelOptions()), tmp_path)
    )
    assert engine.manifest.output_names == ("last_hidden_state", "sentence_embedding")
    for ids in (np.array([[2]]), np.arange(31)[None] % 4):
        assert engine.manifest.own_inputs[0].allows(ids.shape)
        mean = TABLE[ids[ids > 0]].mean(axis=0) + 1
        for _, embedding in predictions(engine, [ids, np.sign(ids)]):
            np.testing.assert_allclose(embedding, [mean / np.linalg.norm(mean)], rtol=1e-5)


class Branching(nn.Module):
    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return ids * (2.0 if ids.shape[1] > 100 else 3.0)


@pytest.mark.slow
def test_a_module_whose_export_is_wrong_for_long_texts_keeps_its_length(tmp_path: Path) -> None:
    spec = add_spec(f"{__name__}:Branching", ModelOptions(shape=(1, 5), dtype="int64"))
    manifest = Engine(build_spec(spec, tmp_path)).manifest
    assert manifest.own_inputs[0].shape == (1, 5)
    assert "answers differently for 101 tokens" in manifest.warnings[0]


class Reranker(nn.Module):
    def forward(
        self,
        input_ids: torch.Tensor,
        attention_mask: torch.Tensor,
        token_type_ids: torch.Tensor | None = None,
    ) -> torch.Tensor:
        return (
            input_ids * attention_mask + (0 if token_type_ids is None else token_type_ids)
        ).float()


def test_a_module_without_examples_keeps_its_token_types() -> None:
    assert list(add_spec(f"{__name__}:Reranker", ModelOptions()).inputs) == [
        "input_ids",
        "attention_mask",
        "token_type_ids",
    ]


@pytest.mark.parametrize(("width", "variants"), [(256, ("fp32", "int8")), (16, ("fp32",))])
def test_large_matrix_products_get_int8_by_default(
    width: int, variants: tuple[str, ...], tmp_path: Path
) -> None:
    graph = (
        f"(float[1,{width}] x) => (float[1,{width}] y) {{ a = MatMul(x, first)  b = Relu(a)  y ="
        " MatMul(b, second) }"
    )
    matrix = np.eye(width, dtype=np.float32)
    file = write(tmp_path, graph, first=matrix, second=matrix)
    assert (
        add_spec(str(file), ModelOptions(samples=arrays(tmp_path, x=matrix))).variants == variants
    )
