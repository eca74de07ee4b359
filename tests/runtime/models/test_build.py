"""Tests of building models into the cache."""

from __future__ import annotations

import shutil
import subprocess
import sys
import threading
from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.runtime.artifacts.examples import EXAMPLES_NAME, load_examples
from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, load_manifest
from drlctl.runtime.errors import DrlctlError, InvalidDataset, MissingExtra, UnknownModel
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.build import ensure_model, find_model
from drlctl.runtime.models.datasets.sample import examples_of
from drlctl.runtime.models.folders import TRAINED_NAME
from drlctl.runtime.models.learn.export import wrap_torch_module
from drlctl.runtime.models.learn.trained_network import load_or_train_network
from drlctl.runtime.models.spec.zoo import ZOO, ZOO_VERSION, ModelSpec

HEAVY = ("torch", "onnx", "onnxscript", "sklearn")


def run_python(code: str, *arguments: str) -> str:
    """Output of a new Python process."""
    return subprocess.run(
        [sys.executable, "-c", code, *arguments],
        check=True,
        capture_output=True,
        text=True,
        timeout=60,
    ).stdout


def test_cache_hit_needs_no_torch(digits_model: Path) -> None:
    """A built model can be found and run without torch."""
    code = f"""
import sys
from pathlib import Path
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.inference.engine import Engine
directory = ensure_model("digits-cnn")
engine = Engine(directory)
image = load_examples(directory, "test").images[0]
engine.run("int8", 0, engine.manifest.exit_ends[0], 0, [image])
print([name for name in {HEAVY!r} if name in sys.modules])
"""
    assert run_python(code).strip() == "[]"


def test_second_call_finds_the_first_build(
    tiny_spec: ModelSpec, tiny_cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A built model is not built again."""
    monkeypatch.setenv("DRLCTL_CACHE", str(tiny_cache))
    phases: list[str] = []
    directory = ensure_model(tiny_spec.name, lambda phase, share: phases.append(phase))
    assert phases == []
    assert load_manifest(directory).model == tiny_spec.name


@pytest.mark.parametrize("changed", ["ZOO_VERSION", "SOFTWARE_VERSION", "ZOO"])
def test_a_stale_build_is_not_taken(
    tiny_spec: ModelSpec, tiny_cache: Path, changed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DRLCTL_CACHE", str(tiny_cache))
    later = {
        "ZOO_VERSION": ZOO_VERSION + 1,
        "SOFTWARE_VERSION": "99.0",
        "ZOO": {"tiny": msgspec.structs.replace(tiny_spec, max_stages=3)},
    }
    assert find_model("tiny") is not None
    monkeypatch.setattr(f"drlctl.runtime.models.build.{changed}", later[changed])
    assert find_model("tiny") is None


def test_the_cached_digits_have_the_network_and_data_of_this_code(digits_model: Path) -> None:
    """If this fails, raise ZOO_VERSION."""
    spec = ZOO["digits-cnn"]
    classes, splits = examples_of(spec)
    np.testing.assert_array_equal(load_examples(digits_model, "test").images, splits["test"].images)
    network = load_or_train_network(
        spec, len(classes), splits["train"], digits_model / TRAINED_NAME, lambda _: None
    )
    inputs = splits["test"].inputs(0)
    engine = Engine(digits_model)
    for exit, expected in enumerate(wrap_torch_module(network)(inputs).values()):
        (logits,) = engine.run("fp32", 0, engine.manifest.exit_ends[exit], exit, inputs)
        np.testing.assert_allclose(logits, expected, atol=1e-3)


@pytest.mark.long
@pytest.mark.usefixtures("_own_cache")
def test_interrupted_rebuild_of_a_torn_directory(
    tiny_spec: ModelSpec, tiny_cache: Path, tmp_path: Path
) -> None:
    """An incomplete model is built again, and an interrupted build leaves nothing behind."""
    shutil.copytree(tiny_cache, tmp_path, dirs_exist_ok=True)
    directory = ensure_model(tiny_spec.name)
    (directory / MANIFEST_NAME).unlink()

    def interrupt(phase: str, share: float) -> None:
        if phase == "timing":
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        ensure_model(tiny_spec.name, interrupt)
    assert not directory.exists()
    shares: list[float] = []
    assert ensure_model(tiny_spec.name, lambda phase, share: shares.append(share)) == directory
    assert shares == sorted(shares)
    assert shares[-1] == 1.0
    assert load_manifest(directory).model == tiny_spec.name
    assert not list(directory.parent.glob(".*.building"))


@pytest.mark.usefixtures("_own_cache")
def test_directory_without_examples_is_not_taken(
    tiny_spec: ModelSpec, tiny_cache: Path, tmp_path: Path
) -> None:
    """A model without its examples is built again."""
    shutil.copytree(tiny_cache, tmp_path, dirs_exist_ok=True)
    (ensure_model(tiny_spec.name) / EXAMPLES_NAME).unlink()

    def stop(phase: str, share: float) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        ensure_model(tiny_spec.name, stop)


@pytest.mark.parametrize("torn", ["fp32/weights.safetensors", "fp32/0-1.onnx", EXAMPLES_NAME])
@pytest.mark.usefixtures("_own_cache")
def test_a_torn_directory_is_not_taken(
    tiny_spec: ModelSpec, tiny_cache: Path, tmp_path: Path, torn: str
) -> None:
    """A model with a truncated file counts as missing."""
    shutil.copytree(tiny_cache, tmp_path, dirs_exist_ok=True)
    directory = find_model(tiny_spec.name)
    assert directory is not None
    path = next(
        path
        for path in (directory / torn, *sorted(directory.glob("fp32/*.onnx")))
        if path.is_file()
    )
    path.write_bytes(path.read_bytes()[:-30])
    assert find_model(tiny_spec.name) is None


@pytest.mark.slow
@pytest.mark.usefixtures("_own_cache")
def test_concurrent_callers_share_one_build(tiny_spec: ModelSpec) -> None:
    """If several processes need a model at the same time, one of them builds it."""
    finished: list[str] = []
    found: list[Path] = []

    def call() -> None:
        found.append(
            ensure_model(
                tiny_spec.name, lambda phase, share: finished.append(phase) if share == 1 else None
            )
        )

    threads = [threading.Thread(target=call) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(100)
    assert finished == ["done"]
    assert len(found) == 3
    assert len(set(found)) == 1


@pytest.mark.usefixtures("_own_cache")
def test_dataset_that_does_not_exist_is_refused(
    tiny_spec: ModelSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unknown data set is refused."""
    monkeypatch.setitem(ZOO, "tiny", msgspec.structs.replace(tiny_spec, dataset="letters"))
    with pytest.raises(InvalidDataset, match="no data set 'letters'"):
        ensure_model("tiny")


def test_unknown_name_lists_the_zoo() -> None:
    """The error for an unknown model lists the known ones."""
    with pytest.raises(UnknownModel, match="digits-cnn"):
        ensure_model("digits")


@pytest.mark.slow
def test_missing_extra_says_what_to_install(tmp_path: Path) -> None:
    """Without torch, the error names the extra to install."""
    code = """
import os, sys
os.environ["DRLCTL_CACHE"] = sys.argv[1]
sys.modules["torch"] = None
from drlctl.runtime.models.build import ensure_model
try:
    ensure_model("digits-cnn")
except Exception as exc:
    print(type(exc).__name__, exc)
"""
    assert run_python(code, str(tmp_path)).startswith(
        "MissingExtra building digits-cnn needs PyTorch support, which is not installed; "
    )
    assert issubclass(MissingExtra, DrlctlError)
