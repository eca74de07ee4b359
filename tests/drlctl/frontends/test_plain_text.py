"""A model with a tokenizer takes plain text, as samples and as requests."""

from __future__ import annotations

import asyncio
import json
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, strategies
from tokenizers import Tokenizer, models, pre_tokenizers, processors

from drlctl import AsyncClient, Client
from drlctl.client import text_responses
from drlctl.client.request_inputs import to_input
from drlctl.runtime.artifacts import text_input
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.artifacts.text_input import TOKEN_INPUTS, TextInput, tokenize
from drlctl.runtime.errors import InvalidDataset, InvalidModel, InvalidTensor
from drlctl.runtime.host import limits
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.added import hub
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.process import NodeLoop
from tests.support.live.http_device import call_api, serving_http
from tests.support.models.onnx_files import arrays, write
from tests.support.models.texts import declare_pooling

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "red", "green"]
INPUTS = [TensorType(name=name, dtype="int64", shape=(1, None)) for name in TOKEN_INPUTS]
ENCODER = """(int64[N,T] input_ids, int64[N,T] attention_mask, int64[N,T] token_type_ids)
=> (float[N,T,2] last_hidden_state) {
    a = Gather(words, input_ids)  b = Gather(segments, token_type_ids)
    last_hidden_state = Add(a, b)
}"""


def make_tokenizer() -> Tokenizer:
    tokenizer = Tokenizer(
        models.WordLevel({word: index for index, word in enumerate(WORDS)}, "[UNK]")
    )
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.post_processor = processors.BertProcessing(("[SEP]", 3), ("[CLS]", 2))
    return tokenizer


@given(
    strategies.lists(
        strategies.lists(strategies.sampled_from(WORDS[4:])).map(" ".join), min_size=1, max_size=2
    ),
    strategies.integers(5, 12),
    strategies.sampled_from(["left", "right"]),
)
def test_texts_are_truncated_as_by_the_tokenizer(
    texts: list[str], max_tokens: int, side: Any
) -> None:
    original = make_tokenizer()
    spec = TextInput(
        tokenizer=zlib.compress(original.to_str().encode()),
        max_tokens=max_tokens,
        truncation_side=side,
    )
    original.enable_truncation(max_tokens, direction=side)
    expected = original.encode(*texts)

    found = tokenize(spec, texts, INPUTS)
    assert [each[0].tolist() for each in found.tensors] == [
        expected.ids,
        expected.attention_mask,
        expected.type_ids,
    ]
    assert found.is_truncated == bool(expected.overflowing)


@pytest.mark.parametrize("content", [b"", b"no zlib", zlib.compress(b"{}")])
def test_a_broken_tokenizer_is_a_typed_error(content: bytes) -> None:
    with pytest.raises(InvalidModel, match="tokenizer"):
        tokenize(TextInput(tokenizer=content, max_tokens=8), ["red"], INPUTS)


@pytest.fixture(scope="module")
def embedder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An embedder that returns the mean of the tokens' ids, and the mean of their types."""
    folder = tmp_path_factory.mktemp("text")
    declare_pooling(folder, {"pooling_mode": "mean"})
    make_tokenizer().save(str(folder / "tokenizer.json"))
    (folder / "sentence_bert_config.json").write_text(
        '{"max_seq_length": 8, "do_lower_case": true}'
    )
    (folder / "samples.txt").write_text("red green\n\ngreen\tred red\n")
    file = write(
        folder,
        ENCODER,
        words=np.float32([[index, 0] for index in range(6)]),
        segments=np.float32([[0, 0], [0, 1]]),
    )
    return build_spec(
        add_spec(str(file), ModelOptions(samples=str(folder / "samples.txt"))), folder
    )


@pytest.fixture(scope="module")
def device(embedder: Path) -> Iterator[tuple[str, NodeLoop]]:
    config = NodeConfig(name="device", tier="device", model_dirs=(str(embedder),))
    with serving_http(config) as running:
        yield running


@pytest.fixture
def frontend(device: tuple[str, NodeLoop]) -> str:
    return device[0]


@pytest.mark.live
def test_http_takes_a_text_or_a_pair_and_returns_only_the_embedding(frontend: str) -> None:
    def embed(body: Any, headers: dict[str, str] | None = None) -> tuple[Any, Any]:
        status, reply = call_api(frontend, "/v2/models/net/infer", body, headers)
        assert status == 200, reply
        (output,) = reply["outputs"]
        return pytest.approx(output["data"]), reply.get("notes")

    assert embed(b"RED green") == ([(2 + 4 + 5 + 3) / 4, 0], [])
    assert embed({"text": "red", "text_pair": "green"}) == ([(2 + 4 + 3 + 5 + 3) / 5, 2 / 5], [])
    assert embed(b"{", {"Content-Type": "text/plain"}) == ([(2 + 1 + 3) / 3, 0], [])
    text = {"name": "text", "shape": [1], "datatype": "BYTES", "data": ["red"]}
    assert embed({"inputs": [text], "outputs": [{"name": "sentence_embedding"}]}) == ([3, 0], None)
    # The tokenizer's own truncation would need gigabytes for this pair.
    assert embed({"text": "red " * 10_000, "text_pair": "red " * 10_000})[1] == [
        "the text was truncated to 8 tokens"
    ]

    for broken in (
        b"\xff\xd8\xff",
        b"a" * 100_001,
        b"{",
        {"text": []},
        {"text": ["red", 1]},
        {"text": ["red"] * 1025},
        {"text": ["red " * 1000] * 300},
        {"text": ["red"] * 2, "text_pair": ["red"] * 3},
        {"inputs": [text | {"shape": [1, 2], "data": ["red", "red"]}]},
        {"text": "red", "pair": "red"},
        b'{"text": "\\ud800"}',
    ):
        assert call_api(frontend, "/v2/models/net/infer", broken)[0] == 400


@pytest.mark.live
def test_http_takes_a_list_of_texts(frontend: str) -> None:
    path = "/v2/models/net/infer"
    texts = ["red", "green " * 9, "green", ""]
    alone = [call_api(frontend, path, {"text": text})[1] for text in texts]
    for count in (1, 4):
        items = call_api(frontend, path, {"text": texts[:count]})[1]["items"]
        assert [(item["outputs"], item["notes"]) for item in items] == [
            (reply["outputs"], reply["notes"]) for reply in alone[:count]
        ]

    pairs = call_api(frontend, path, {"text": "red", "text_pair": ["green", "red red"]})[1]
    types = [item["outputs"][0]["data"][1] for item in pairs["items"]]
    assert types == pytest.approx([2 / 5, 3 / 6])

    given = {"name": "text", "shape": [2, 1], "datatype": "BYTES", "data": ["red", ""]}
    tokens, means = call_api(frontend, path, {"inputs": [given]})[1]["outputs"]
    assert (means["shape"], means["data"]) == ([2, 2], [3, 0, 2.5, 0])
    assert (tokens["shape"], tokens["data"][::2]) == ([2, 3, 2], [2, 4, 3, 2, 3, 0])


@pytest.mark.live
def test_http_takes_a_list_whose_escaped_characters_have_over_a_megabyte(frontend: str) -> None:
    status, reply = call_api(frontend, "/v2/models/net/infer", {"text": ["é" * 1000] * 200})
    assert (status, len(reply["items"])) == (200, 200)


@pytest.mark.live
def test_padding_may_not_make_the_outputs_of_a_list_larger_than_a_message(
    frontend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(text_responses, "MAX_TENSOR_BYTES", 400)

    def send(texts: list[str]) -> tuple[int, Any]:
        given = {"name": "text", "shape": [len(texts)], "datatype": "BYTES", "data": texts}
        return call_api(frontend, "/v2/models/net/infer", {"inputs": [given]})

    assert send([""] * 20)[0] == 200
    status, reply = send([""] * 19 + ["red red"])
    assert status == 400
    assert "float32[20, 4, 2]" in reply["error"]


@pytest.mark.live
@pytest.mark.parametrize("is_async", [False, True])
def test_a_batch_of_texts_shares_requests(device: tuple[str, NodeLoop], *, is_async: bool) -> None:
    _, node = device
    batch: list[Any] = ["red " * (index % 5) + "green" * (index % 2) for index in range(40)]
    batch += [{"text": "red", "text_pair": text} for text in batch[:9]] + [b"green", "red"]

    async def infer_async(items: list[Any]) -> Any:
        async with AsyncClient(node.address) as client:
            return await client.infer_batch(items, deadline_s=60, tensors=True)

    with Client(node.address) as client:

        def infer_batch(items: list[Any]) -> Any:
            if is_async:
                return asyncio.run(infer_async(items))
            return client.infer_batch(items, deadline_s=60, tensors=True)

        before = node.machine.node.counters["requests"]
        responses = infer_batch(batch)
        assert node.machine.node.counters["requests"] - before < len(batch) / 2
        for data, response in zip(batch, responses, strict=True):
            alone = client.infer(data, tensors=True, deadline_s=60)
            np.testing.assert_equal(response.tensors, alone.tensors)
            assert response.notes == alone.notes

        with pytest.raises(InvalidTensor, match="valid Unicode"):
            infer_batch([*batch[:20], "\ud800", "red"])


@pytest.mark.live
def test_texts_go_alone_if_the_device_refuses_lists(
    device: tuple[str, NodeLoop], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Manifest, "is_text_list", lambda *_: False)
    with Client(device[1].address) as client:
        responses = client.infer_batch(["red", "green"] * 6, deadline_s=60)
    means = [each.tensors["sentence_embedding"][0, 0] for each in responses]
    assert means == pytest.approx([3, 10 / 3] * 6)


@pytest.mark.live
def test_texts_and_tokenizers_that_would_exhaust_the_memory_are_refused(
    frontend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    text_input._load_tokenizer.cache_clear()
    for module in (text_input, limits):
        monkeypatch.setattr(module, "read_free_memory_bytes", lambda: 0)
    long = {"name": "text", "shape": [1], "datatype": "BYTES", "data": ["a" * 3_000_000]}

    for body, expected_status, reason in (
        (b"red", 503, "tokenizer needs"),
        ({"inputs": [long]}, 503, "needs 36 MB"),
        (b"a" * 500_000, 400, "500000 bytes"),
        ("\ufdfa".encode() * 10_000, 400, "got 180000"),
    ):
        status, reply = call_api(frontend, "/v2/models/net/infer", body)
        assert status == expected_status
        assert reason in reply["error"]


@pytest.mark.long
def test_a_reranker_of_the_hub_matches_its_pipeline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    transformers = pytest.importorskip("transformers", reason="needs the extra `hub`")
    sizes = {
        "hidden_size": 8,
        "intermediate_size": 8,
        "num_hidden_layers": 1,
        "num_attention_heads": 1,
    }
    config = transformers.BertConfig(vocab_size=8, num_labels=1, initializer_range=1.0, **sizes)
    transformers.set_seed(0)
    transformers.BertForSequenceClassification(config).save_pretrained(tmp_path)
    (tmp_path / "vocab.txt").write_text("\n".join([*WORDS, "[MASK]"]))
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"model_max_length": 64}))
    monkeypatch.setattr(hub, "fetch", lambda _: hub.Fetched(tmp_path, None))

    engine = Engine(build_spec(add_spec("hf://me/net", ModelOptions()), tmp_path))
    pipeline = transformers.pipeline("text-classification", str(tmp_path), function_to_apply="none")
    for pair in (
        {"text": "Red?", "text_pair": "green red"},
        {"text": "green", "text_pair": "red green " * 50},
    ):
        (score,) = engine.run(
            "fp32", *engine.manifest.whole_segment, to_input(pair, engine.manifest).tensors
        )
        assert score.item() == pytest.approx(pipeline(pair, truncation=True)["score"], abs=1e-3)

    ones = np.ones((2, 5), np.int64)
    with pytest.raises(InvalidDataset, match="lack token_type_ids"):
        add_spec(
            "hf://me/net",
            ModelOptions(samples=arrays(tmp_path, input_ids=ones, attention_mask=ones)),
        )
