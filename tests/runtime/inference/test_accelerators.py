"""Tests of engines on an emulated GPU, which fails in the ways that a real one is said to."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import onnx
import onnxruntime as ort
import pytest

from drlctl.runtime.inference import accelerators, sessions, tensorrt_cache
from drlctl.runtime.inference.batch_cost import measure_engine_batches
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.sessions import Graph, open_session
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from tests.support.gpu import StandInGpu
from tests.support.models.onnx_files import write

pytestmark = pytest.mark.slow

BODIES = {
    "float32": "y = MatMul(x, w)",
    "float16": "a = Cast<to=10>(x) b = Cast<to=10>(w) c = MatMul(a, b) y = Cast<to=1>(c)",
    "int8": "q = QuantizeLinear(x, scale) a = DequantizeLinear(q, scale) y = MatMul(a, w)",
}
WEIGHTS = np.random.default_rng(0).normal(size=(16, 16)).astype(np.float32)
ROW = np.ones((1, 16), np.float32)


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """A user's file of each precision. Each becomes the variant `fp32`."""
    folders = {}
    for precision, body in BODIES.items():
        folder = tmp_path_factory.mktemp(precision)
        text = f"(float[1,16] x) => (float[1,16] y) {{ {body} }}"
        file = write(folder, text, w=WEIGHTS, scale=np.float32(0.05))
        folders[precision] = build_spec(
            add_spec(str(file), ModelOptions(variants=("fp32",))), folder
        )
    return folders


@pytest.fixture
def gpu(models: dict[str, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> StandInGpu:
    monkeypatch.setenv("DRLCTL_CACHE", str(tmp_path / "cache"))
    gpu = StandInGpu(tmp_path, monkeypatch)
    gpu.install()
    return gpu


def compute(engine: Engine) -> str:
    """Run a request, and return its provider."""
    (output,) = engine.run("fp32", *engine.manifest.whole_segment, [ROW])
    np.testing.assert_allclose(output, ROW @ WEIGHTS, rtol=0.03, atol=0.01)
    (provider,) = engine.list_providers()["fp32"]
    return provider


def test_the_probe_is_a_convolution() -> None:
    expected = onnx.parser.parse_model(
        '<ir_version: 8, opset_import: ["": 17]> probe (float[1,1,2,2] x) => (float[1,1,1,1] y)'
        " <float[1,1,2,2] w = {1, 1, 1, 1}> { y = Conv(x, w) }"
    )
    found = onnx.load_from_string(accelerators.PROBE)
    assert onnx.printer.to_text(found) == onnx.printer.to_text(expected)


@pytest.mark.parametrize("providers", [(), ("cuda",)])
def test_a_provider_that_does_not_start_is_reported(
    gpu: StandInGpu, models: dict[str, Path], providers: tuple[str, ...]
) -> None:
    gpu.change(has_driver=False)
    engine = Engine(models["float32"], providers)
    assert compute(engine) == "cpu"
    assert engine.fallback.startswith("cpu computes in place of cuda: it cannot start: its device")
    assert engine.list_missing() == {"cuda"}
    assert engine.is_on_cpu("fp32")


def test_a_missing_library_is_named(gpu: StandInGpu, monkeypatch: pytest.MonkeyPatch) -> None:
    gpu.change(has_driver=False)
    monkeypatch.setattr(ort, "preload_dlls", lambda: print("Failed to load libcudnn.so.9: absent"))
    assert accelerators.try_accelerators() == {
        "cuda": "it cannot start: Failed to load libcudnn.so.9: absent"
    }


def test_the_reason_of_a_cuda_error_is_kept(gpu: StandInGpu) -> None:
    """A status has too little room for the text before it."""
    gpu.change(broken_pid=os.getpid())
    assert accelerators.find_start_error("cuda") == (
        "it cannot start: CUDA failure 700: an illegal memory access was encountered"
    )


@pytest.mark.parametrize(
    ("working", "expected"),
    [
        ({"openvino:CPU"}, ["openvino:CPU"]),
        (set(), ["openvino:GPU", "openvino:NPU", "openvino:CPU"]),
    ],
)
def test_a_host_needs_only_one_device_of_a_provider(
    monkeypatch: pytest.MonkeyPatch, working: set[str], expected: list[str]
) -> None:
    monkeypatch.setattr(ort, "get_available_providers", lambda: ["OpenVINOExecutionProvider"])
    monkeypatch.setattr(accelerators, "find_start_error", lambda name: "no" * (name not in working))
    assert list(accelerators.try_accelerators()) == expected


@pytest.mark.parametrize("providers", [(), ("cuda",)])
@pytest.mark.parametrize("fault", ["load_error", "run_error"])
def test_a_gpu_that_is_full_at_first_is_tried_again(
    gpu: StandInGpu, models: dict[str, Path], providers: tuple[str, ...], fault: str
) -> None:
    """That needs no new process, even if the probe does not fit either."""
    gpu.change(**{fault: "CUDA failure 2: out of memory"})
    engine = Engine(models["float32"], providers)
    assert compute(engine) == "cpu"
    assert engine.fallback == "cpu computes in place of cuda: CUDA failure 2: out of memory"

    gpu.change(**{fault: ""})
    engine.check()
    assert (compute(engine), engine.fallback) == ("cuda", "")


@pytest.mark.parametrize("providers", [(), ("cuda",)])
@pytest.mark.parametrize(
    ("precision", "deviation", "expected"),
    [
        ("float32", 0.0, "cuda"),
        ("float32", 0.02, "cpu"),
        ("float16", 0.02, "cuda"),
        ("int8", 0.02, "cuda"),
        ("int8", 0.2, "cpu"),
    ],
)
def test_the_tolerance_follows_the_file(
    *,
    gpu: StandInGpu,
    models: dict[str, Path],
    providers: tuple[str, ...],
    precision: str,
    deviation: float,
    expected: str,
) -> None:
    gpu.change(deviation=deviation)
    engine = Engine(models[precision], providers)
    assert compute(engine) == expected
    assert ("its results differ" in engine.fallback) == (expected == "cpu")


def test_tensorrt_runs_without_tf32(gpu: StandInGpu, models: dict[str, Path]) -> None:
    engine = Engine(models["float32"], ("tensorrt",))
    assert (compute(engine), engine.fallback) == ("tensorrt", "")


def test_cuda_replaces_tensorrt(gpu: StandInGpu, models: dict[str, Path]) -> None:
    gpu.change(has_tensorrt=False)
    engine = Engine(models["float32"], ("tensorrt:1",))
    assert compute(engine) == "cuda:1"
    assert engine.fallback == (
        "cuda:1 computes in place of tensorrt:1: it cannot start: Please install TensorRT"
    )
    assert (engine.list_missing(), engine.list_retried()) == ({"tensorrt:1"}, set())


def open_product(weights: np.ndarray) -> None:
    """Open a graph on TensorRT. Its weights are outside its file, as those of a segment are."""
    model = onnx.parser.parse_model(
        '<ir_version: 8, opset_import: ["": 17]> net (float[1,16] x) => (float[1,16] y)'
        " { y = MatMul(x, w) }"
    )
    tensor = model.graph.initializer.add(name="w", data_type=1, dims=[16, 16], data_location=1)
    tensor.external_data.add(key="location", value="weights")
    values = {"w": ort.OrtValue.ortvalue_from_numpy(weights)}
    open_session(Graph("net", model.SerializeToString(), values, lambda: [ROW]), "tensorrt")


def test_tensorrt_compiles_once_for_each_set_of_weights(gpu: StandInGpu) -> None:
    counts = []
    for weights in (WEIGHTS, WEIGHTS, WEIGHTS + 1, WEIGHTS):
        open_product(weights)
        counts.append(len(gpu.list_pids("compile")))
    assert counts == [1, 1, 2, 2]


def test_a_damaged_engine_is_compiled_again(gpu: StandInGpu, tmp_path: Path) -> None:
    open_product(WEIGHTS)
    (engine,) = tmp_path.rglob("*.engine")
    engine.write_bytes(b"")
    open_product(WEIGHTS)
    assert engine.stat().st_size


def test_the_least_recently_used_engines_are_evicted(
    gpu: StandInGpu, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_product(WEIGHTS)
    (first,) = tmp_path.rglob("*.engine")
    open_product(WEIGHTS + 1)
    (second,) = set(tmp_path.rglob("*.engine")) - {first}
    os.utime(first.parent, (1, 1))
    os.utime(second.parent, (2, 2))

    open_product(WEIGHTS)
    monkeypatch.setattr(tensorrt_cache, "MAX_BYTES", first.stat().st_size)
    open_product(WEIGHTS + 2)
    assert (first.exists(), second.exists()) == (True, False)


def compute_rows(engine: Engine, num_rows: int) -> None:
    rows = np.random.default_rng(num_rows).normal(size=(num_rows, 1, 1, 16)).astype(np.float32)
    outputs = engine.run_batch("fp32", *engine.manifest.whole_segment, list(map(list, rows)))
    np.testing.assert_allclose(outputs, rows @ WEIGHTS, atol=1e-5)


@pytest.mark.parametrize(("max_batch", "runs"), [(6, [1, 1, 1, 1, 3]), (1, [5, 1, 6, 2, 13])])
def test_no_session_ever_changes_its_shape(
    gpu: StandInGpu, models: dict[str, Path], max_batch: int, runs: list[int]
) -> None:
    engine = Engine(models["float32"], ("cuda",))
    assert measure_engine_batches(engine, "fp32", max_batch).max_batch == max_batch
    compute(engine)
    for num_rows, expected in zip((5, 1, 6, 2, 13), runs, strict=True):
        before = len(gpu.list_pids("run"))
        compute_rows(engine, num_rows)
        assert len(gpu.list_pids("run")) - before == expected
    assert not gpu.list_pids("reshape")


def test_a_clients_own_batch_is_padded_too(gpu: StandInGpu, tmp_path: Path) -> None:
    file = write(tmp_path, "(float[N,16] x) => (float[N,16] y) { y = MatMul(x, w) }", w=WEIGHTS)
    folder = build_spec(add_spec(str(file), ModelOptions(variants=("fp32",))), tmp_path)
    engine = Engine(folder, ("cuda",))
    measure_engine_batches(engine, "fp32", 4)
    (output,) = engine.run("fp32", *engine.manifest.whole_segment, [WEIGHTS[:7]])
    np.testing.assert_allclose(output, WEIGHTS[:7] @ WEIGHTS, atol=1e-5)
    assert not gpu.list_pids("reshape")


def test_batch_sizes_end_where_the_memory_does(
    gpu: StandInGpu, models: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = Engine(models["float32"], ("cuda",))
    assert measure_engine_batches(engine, "fp32", 2).max_batch == 2
    gpu.change(load_error="CUDA failure 2: out of memory")
    assert measure_engine_batches(engine, "fp32", 8).max_batch == 2
    gpu.change(load_error="")
    monkeypatch.setattr(sessions, "MAX_COPIED_BYTES", 0)
    assert measure_engine_batches(engine, "fp32", 8).max_batch == 2
    assert (compute(engine), engine.fallback) == ("cuda", "")


def test_the_cpu_takes_over_a_padded_batch(gpu: StandInGpu, models: dict[str, Path]) -> None:
    engine = Engine(models["float32"], ("cuda",))
    measure_engine_batches(engine, "fp32", 4)
    gpu.change(run_error="CUDA failure 2: out of memory")
    compute_rows(engine, 7)
    assert engine.list_providers() == {"fp32": ("cpu",)}
