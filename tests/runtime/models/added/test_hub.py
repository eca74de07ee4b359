"""Tests of models from the Hugging Face hub, with a folder in place of the hub."""

from __future__ import annotations

import inspect
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import onnx
import pytest
import torch
from safetensors.torch import load_file, save_file

from drlctl.runtime.errors import InvalidModel, MissingExtra, PeerLost, UnknownModel
from drlctl.runtime.models.added.hub import Fetched, fetch, network
from drlctl.runtime.models.learn.export import export_graph
from drlctl.runtime.storage.files import write_atomically

BERT = b'{"architectures": ["BertModel"]}'


class FakeHub:
    """huggingface_hub with one repository, which downloads into a folder."""

    errors = SimpleNamespace(HFValidationError=ValueError)
    constants = SimpleNamespace(ENDPOINT="https://hub")

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.files: dict[str, bytes] = {}
        self.downloaded: set[str] = set()
        self.failure: Exception | None = None

    def model_info(self, repository: str, revision: str | None) -> Any:
        if self.failure:
            raise self.failure
        return SimpleNamespace(siblings=[SimpleNamespace(rfilename=name) for name in self.files])

    def hf_hub_download(self, repository: str, file: str, revision: str | None) -> str:
        path = (
            self.folder
            / (
                revision
                if str(revision).startswith("sha-of-")
                else f"sha-of-{revision}".replace("/", "-")
            )
            / file
        )
        if not path.exists():
            self.downloaded.add(file)
            write_atomically(path, self.files[file])
        return str(path)

    def snapshot_download(
        self,
        repository: str,
        revision: str | None,
        *,
        local_files_only: bool,
        allow_patterns: list[str],
    ) -> str:
        assert local_files_only
        assert set(allow_patterns) <= {"config.json", "preprocessor_config.json"}, (
            "the real one refuses a cache that lacks one of them"
        )
        return str((self.folder / f"sha-of-{revision}").resolve(strict=True))


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeHub:
    fake = FakeHub(tmp_path)
    monkeypatch.setitem(sys.modules, "huggingface_hub", fake)
    return fake


def graph(location: str) -> bytes:
    weights = onnx.numpy_helper.from_array(np.ones(3), "w")
    onnx.external_data_helper.set_external_data(weights, location)
    return onnx.helper.make_model(
        onnx.helper.make_graph([], "net", [], [], [weights])
    ).SerializeToString()


def test_only_safetensors_and_configurations_are_downloaded(hub: FakeHub) -> None:
    needed = {
        "config.json",
        "preprocessor_config.json",
        "processor_config.json",
        "model.safetensors.index.json",
        "model-00001-of-00002.safetensors",
    }
    hub.files = dict.fromkeys(
        [*needed, "pytorch_model.bin", "modeling.py", "onnx/model.onnx", "old/model.safetensors"],
        BERT,
    )
    assert fetch("hf://me/net@v2") == Fetched(hub.folder / "sha-of-v2", None)
    assert hub.downloaded == needed


def test_an_onnx_file_comes_with_its_weights_and_configuration(hub: FakeHub) -> None:
    hub.files = {
        "config.json": BERT,
        "onnx/a.onnx": graph("a.data"),
        "onnx/a.data": b"",
        "onnx/b.onnx": b"",
        "model.safetensors": b"",
    }
    snapshot = hub.folder / "sha-of-refs-pr-1"
    assert fetch("hf://me/net@refs/pr/1/onnx/a.onnx") == Fetched(snapshot, snapshot / "onnx/a.onnx")
    assert hub.downloaded == {"config.json", "onnx/a.onnx", "onnx/a.data"}


@pytest.mark.parametrize(
    ("target", "files", "message"),
    [
        ("hf://net", {}, "expected hf://OWNER/NAME"),
        (
            "hf://me/net",
            {"a.onnx": b"", "b.onnx": b""},
            "several ONNX files: a.onnx, b.onnx; name one, like hf://me/net/a.onnx",
        ),
        (
            "hf://me/net",
            {"config.json": b'{"architectures": ["LlamaForCausalLM"]}', "model.safetensors": b""},
            "is a generative model",
        ),
        ("hf://me/net", {"net.tflite": b""}, "tf2onnx"),
        ("hf://me/net/model.onnx", {"onnx/model.onnx": b""}, "did you mean 'onnx/model.onnx'"),
        ("hf://me/net", {"a.onnx": b"text"}, "not an ONNX file"),
        ("hf://me/net", {"config.json": BERT, "pytorch_model.bin": b""}, "can contain code"),
        (
            "hf://me/net",
            {"config.json": b'{"auto_map": {}}', "model.safetensors": b""},
            "code of its own",
        ),
        (
            "hf://me/net",
            {"config.json": b"{}", "model.safetensors": b""},
            "must have `architectures`",
        ),
    ],
)
def test_what_cannot_be_loaded_is_refused(
    target: str, files: dict[str, bytes], message: str, hub: FakeHub
) -> None:
    hub.files = files
    with pytest.raises((InvalidModel, UnknownModel), match=message):
        fetch(target)
    assert hub.downloaded <= {"config.json", "a.onnx"}


def test_downloaded_files_need_no_connection(hub: FakeHub) -> None:
    hub.files = {"config.json": BERT, "onnx/a.onnx": graph("a.data"), "onnx/a.data": b""}
    online = fetch("hf://me/net")
    hub.files = {}
    hub.failure = OSError("no route")
    assert fetch("hf://me/net") == online
    with pytest.raises(PeerLost, match="no route"):
        fetch("hf://me/net@v2")


def test_failures_of_the_hub(hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.failure = OSError("no route")
    with pytest.raises(PeerLost, match="no route; check the connection"):
        fetch("hf://me/net")
    hub.failure.response = SimpleNamespace(status_code=401)
    with pytest.raises(UnknownModel, match="does not offer hf://me/net"):
        fetch("hf://me/net")
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)
    with pytest.raises(MissingExtra, match="doctor --install site"):
        fetch("hf://me/net")


@pytest.fixture
def gpt(tmp_path: Path) -> Path:
    transformers = pytest.importorskip("transformers", reason="needs the extra `hub`")
    config = transformers.GPT2Config(
        n_layer=1, n_head=1, n_embd=8, vocab_size=16, bos_token_id=0, eos_token_id=0
    )
    transformers.GPT2LMHeadModel(config).half().save_pretrained(tmp_path)
    return tmp_path


@pytest.mark.long
def test_a_network_of_transformers_is_exported_without_its_cache(gpt: Path) -> None:
    loaded = network(str(gpt))
    assert "attention_mask" in inspect.signature(loaded.forward).parameters
    [output] = export_graph(loaded, torch.ones(1, 4, dtype=torch.int64)).graph.output
    assert (output.name, output.type.tensor_type.elem_type) == ("logits", onnx.TensorProto.FLOAT)


@pytest.mark.slow
def test_missing_weights_are_not_left_random(gpt: Path) -> None:
    state = load_file(gpt / "model.safetensors")
    save_file(
        {name: value.clone() for name, value in state.items() if "ln_f" not in name},
        gpt / "model.safetensors",
    )
    with pytest.raises(InvalidModel, match=r"would be random: transformer\.ln_f"):
        network(str(gpt))


@pytest.mark.slow
def test_only_networks_of_transformers_are_called(gpt: Path) -> None:
    (gpt / "config.json").write_text('{"architectures": ["pipeline"]}')
    with pytest.raises(InvalidModel, match="is no network of transformers"):
        network(str(gpt))


def test_a_network_of_timm_has_its_weights(tmp_path: Path) -> None:
    timm = pytest.importorskip("timm", reason="needs the extra `timm`")
    source = timm.create_model("test_resnet", num_classes=3).eval()
    save_file(source.state_dict(), tmp_path / "model.safetensors")
    (tmp_path / "config.json").write_text(
        json.dumps({"architecture": "test_resnet", "num_classes": 3, "pretrained_cfg": {}})
    )
    image = torch.rand(1, 3, 32, 32)
    assert torch.equal(network(str(tmp_path))(image), source(image))
