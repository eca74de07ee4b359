"""Emulates an NVIDIA GPU on the CPU, in each process that has this folder in its PYTHONPATH.

It follows the documents of ONNX Runtime and CUDA, and was never compared with a real GPU.
tests/support/gpu/__init__.py controls it, and lists its settings.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import onnxruntime as ort
import psutil

FOLDER = "STAND_IN_GPU"
"""The variable that names the folder with `settings.json` and `events`."""
TENSORRT, CUDA, CPU = "TensorrtExecutionProvider", "CUDAExecutionProvider", "CPUExecutionProvider"
TF32_ERROR = 0.02
Session = ort.InferenceSession
create_plainly, run_plainly = Session.__init__, Session.run
read_memory_plainly = psutil.virtual_memory


def read_settings() -> dict[str, Any]:
    return json.loads(Path(os.environ[FOLDER], "settings.json").read_text())


def record(event: str) -> None:
    with Path(os.environ[FOLDER], "events").open("a") as file:
        file.write(f"{event} {os.getpid()}\n")


@cache
def initialise(pid: int, folder: str) -> bool:
    """Whether CUDA starts. The first answer holds for the rest of the process."""
    settings = read_settings()
    is_occupied = settings["is_exclusive"] and psutil.pid_exists(settings["broken_pid"])
    return settings["has_driver"] and not is_occupied


def check_context() -> None:
    if read_settings()["broken_pid"] == os.getpid():
        raise RuntimeError(
            "cuda_call.cc:129 void onnxruntime::CudaCall(ERRTYPE, const char*)\nCUDA failure 700:"
            " an illegal memory access was encountered ; GPU=0 ; hostname=edge"
        )


def compile_engine(model: bytes, options: dict[str, str]) -> None:
    """Like ONNX Runtime, it takes any cached engine with the right name."""
    if options.get("trt_engine_cache_enable") != "True":
        return
    engine = Path(options["trt_engine_cache_path"], "graph.engine")
    engine.parent.mkdir(exist_ok=True)
    if not engine.exists():
        record("compile")
        engine.write_bytes(model)
    elif not engine.stat().st_size:
        raise RuntimeError(f"TensorRT EP could not deserialize engine from cache: {engine}")


def create(session: Any, model: Any, options: Any = None, providers: Any = (), **rest: Any) -> None:
    wanted = dict(each for each in providers if not isinstance(each, str))
    settings = read_settings()
    if TENSORRT in wanted and not settings["has_tensorrt"]:
        raise RuntimeError("/src/state.cc:729 void Register(Options&) Please install TensorRT")
    session.gpu = wanted if wanted and initialise(os.getpid(), os.environ[FOLDER]) else {}

    if session.gpu:
        check_context()
        session.shapes = []
        if settings["load_error"] and b"probe" not in model:
            raise RuntimeError(settings["load_error"])
        if any(name.startswith("trt_") for name in wanted.get(CUDA, ())):
            raise RuntimeError("Unknown provider option")
        compile_engine(model, wanted.get(TENSORRT, {}))
        time.sleep(settings["load_s"])
        allows_tf32 = TENSORRT in wanted or wanted[CUDA].get("use_tf32") != "0"
        session.uses_tf32 = allows_tf32 and os.environ.get("NVIDIA_TF32_OVERRIDE") != "0"
    create_plainly(session, model, options, [CPU], **rest)


def plan_s(session: Any, feed: Any, settings: dict[str, Any]) -> float:
    """Like a convolution on CUDA, it plans anew unless the shapes are those of the last run."""
    shapes = [np.shape(each) for each in feed.values()]
    earlier, session.shapes = session.shapes, [*session.shapes, shapes]
    if earlier[-1:] in ([], [shapes]):
        return 0.0
    record("reshape")
    return settings["changed_shape_s"] if shapes in earlier else settings["new_shape_s"]


def run(session: Any, names: Any, feed: Any, options: Any = None) -> list[np.ndarray]:
    settings = read_settings()
    outputs = run_plainly(session, names, feed, options)
    if not session.gpu:
        time.sleep(settings["cpu_s"])
        return outputs

    check_context()
    if settings["run_error"]:
        record("refuse")
        raise RuntimeError(settings["run_error"])
    record("run")
    time.sleep(plan_s(session, feed, settings))
    factor = 1 + settings["deviation"] + TF32_ERROR * session.uses_tf32
    return [each * each.dtype.type(factor) if each.dtype.kind == "f" else each for each in outputs]


def read_memory() -> Any:
    memory = read_memory_plainly()
    return memory._replace(available=1 << 20) if read_settings()["is_host_full"] else memory


def install(set_attribute: Callable[..., None]) -> None:
    def list_parts(session: Any) -> list[Any]:
        return [SimpleNamespace(ep_name=session.get_providers()[0])]

    set_attribute(psutil, "virtual_memory", read_memory)
    set_attribute(ort, "get_available_providers", lambda: [TENSORRT, CUDA, CPU])
    set_attribute(ort, "preload_dlls", lambda: None)
    set_attribute(Session, "__init__", create)
    set_attribute(Session, "run", run)
    set_attribute(Session, "get_providers", lambda session: [*session.gpu, CPU])
    set_attribute(Session, "get_provider_graph_assignment_info", list_parts)


if __name__ == "sitecustomize":
    install(setattr)
