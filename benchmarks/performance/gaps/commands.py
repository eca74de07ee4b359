"""The gaps of imports and commands."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks.performance.forms.cases import POOLED, write_network
from benchmarks.performance.gaps.meter import (
    DRLCTL,
    Gap,
    measure_idle_share,
    measure_once_s,
    measure_s,
    run,
    run_python,
    run_site,
)

LAYERS = {
    "small": [(32, 3, 2), (64, 3, 2), (128, 3, 2), (256, 3, 2), (256, 3, 2), (1000, 1, 1)],
    "large": [(64, 7, 4), (256, 3, 2), (512, 3, 2), *[(512, 3, 1)] * 10, (1000, 1, 1)],
}
"""The networks have 5 and 102 MB."""
OPEN_LARGE = "import onnxruntime; onnxruntime.InferenceSession('large.onnx')"
COPY_LARGE = f"""import hashlib, shutil
hashlib.file_digest(open(shutil.copy('large.onnx', 'copy.onnx'), 'rb'), 'sha256')
{OPEN_LARGE}"""
CLASSIFY = """import numpy, onnxruntime, PIL.Image
pixels = numpy.float32(PIL.Image.open({!r}).resize((224, 224))).transpose(2, 0, 1)[None]
print(onnxruntime.InferenceSession('small.onnx').run(None, {{'x': pixels / 255}})[0].argmax())"""


def _measure_code_s(code: str, idle_share: float = 0.0) -> float:
    return measure_s(partial(run_python, code), idle_share)


def _measure_command_s(*arguments: str, idle_share: float = 0.0) -> float:
    return measure_s(partial(run, *DRLCTL, *arguments), idle_share)


def list_command_gaps(photo: Path) -> Iterator[Gap]:
    for name, layers in LAYERS.items():
        write_network(name, (1, 3, 224, 224), layers, POOLED)
    run(*DRLCTL, "models", "add", "small.onnx", "--preprocess=0-1")

    typer_s = _measure_code_s("import typer, rich.console")
    yield Gap("`--help`", _measure_command_s("--help"), "importing typer and rich", typer_s)
    client_s = _measure_code_s("from drlctl import Client")
    libraries_s = _measure_code_s("import numpy, zmq, PIL.Image")
    yield Gap("importing `Client`", client_s, "importing NumPy, zmq and Pillow", libraries_s)

    opening_s = _measure_code_s(OPEN_LARGE)
    session_s = _measure_code_s("import drlctl; drlctl.InferenceSession('large.onnx')")
    yield Gap("opening an `InferenceSession`, 102 MB", session_s, "ONNX Runtime's", opening_s)
    add = partial(run, *DRLCTL, "models", "add", "large.onnx", "--preprocess=0-1")
    yield Gap("`models add`, 102 MB", measure_once_s(add), "opening it in ONNX Runtime", opening_s)

    script_s = _measure_code_s(CLASSIFY.format(str(photo)))
    copying_s = 3 * _measure_code_s(COPY_LARGE)
    with ExitStack() as stack:
        up_s = measure_once_s(lambda: stack.enter_context(run_site("small")))
        yield Gap("`up`, until it is ready", up_s, "a script that classifies a file", script_s)

        idle_share = measure_idle_share()
        infer_s = _measure_command_s("infer", str(photo), idle_share=idle_share)
        yield Gap("`infer FILE`", infer_s, "a script that classifies a file", script_s)
        status_s = _measure_command_s("status", idle_share=idle_share)
        yield Gap("`status`", status_s, "importing typer and rich", typer_s)
        release = partial(run, *DRLCTL, "release", "large", "--no-canary")
        release_s = measure_once_s(release, idle_share)
        yield Gap("`release`, 102 MB", release_s, "3 x copying, hashing and opening", copying_s)
