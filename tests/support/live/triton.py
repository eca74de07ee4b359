"""NVIDIA's Triton as a process that serves ONNX files.

`make servers` installs it, into DRLCTL_TEST_SERVERS if that is set.
"""

from __future__ import annotations

import http.client
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import onnx
import pytest

from tests.support.live.waiting import wait_until

PACKAGES = (
    Path(__file__).parents[3]
    / (os.environ.get("DRLCTL_TEST_SERVERS") or ".venv/servers")
    / "triton"
)
SERVER = PACKAGES / "pytriton/tritonserver"
FLOATS = {"FLOAT16": "FP16", "FLOAT": "FP32", "DOUBLE": "FP64"}
"""ONNX's name of a type -> Triton's. The other names are the same."""


def skip_without_triton() -> None:
    """Skip the test if Triton is not installed."""
    if not (SERVER / "backends/python/triton_python_backend_stub").exists():
        pytest.skip(f"Triton is not installed in {PACKAGES}; run `make servers`")


@contextmanager
def run_triton(
    files: Mapping[str, Path], port: int, *, max_batch_size: int = 0, classes: Sequence[str] = ()
) -> Iterator[subprocess.Popen[bytes]]:
    """Serve each ONNX file under its name at http://127.0.0.1:PORT, and yield the process when it
    is ready.

    The caller may kill or freeze the process. To restart it, leave the block and enter another one
    with the same port.
    `max_batch_size`: for the files whose tensors all have a free first axis. `classes`: the labels
    of each first output.
    """
    skip_without_triton()
    with tempfile.TemporaryDirectory(prefix="triton-") as scratch:
        folder = Path(scratch)
        for name, file in files.items():
            write_model(folder / "models" / name, file, max_batch_size, classes)

        process = start_server(folder, port)
        try:
            wait_until(lambda: process.poll() is not None or is_ready(port), "Triton is ready", 120)
            assert process.poll() is None, (folder / "log").read_text()
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # each model has a process of its own
            process.wait()
            for region in Path("/dev/shm").glob(f"{folder.name}*"):
                region.unlink()


def start_server(folder: Path, port: int) -> subprocess.Popen[bytes]:
    command = [
        SERVER / "bin/tritonserver",
        f"--backend-directory={SERVER / 'backends'}",
        f"--backend-config=python,shm-region-prefix-name={folder.name}",
        f"--model-repository={folder / 'models'}",
        "--disable-auto-complete-config",
        "--http-address=127.0.0.1",
        f"--http-port={port}",
        "--allow-grpc=false",
        "--allow-metrics=false",
    ]
    environment = {
        # Triton takes the library of the first python3, and runs only with the system's older one.
        "PATH": os.defpath,
        "PYTHONPATH": str(PACKAGES),
        "LD_LIBRARY_PATH": str(PACKAGES / "nvidia_pytriton.libs"),
    }
    with (folder / "log").open("wb") as log:
        return subprocess.Popen(
            command, env=os.environ | environment, stdout=log, stderr=log, start_new_session=True
        )


def is_ready(port: int) -> bool:
    with (
        suppress(OSError),
        closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as connection,
    ):
        connection.request("GET", "/v2/health/ready")
        return connection.getresponse().status == 200
    return False


def write_model(folder: Path, file: Path, max_batch_size: int, classes: Sequence[str]) -> None:
    """Write the folder of one model in Triton's repository."""
    model = onnx.load(file)
    (folder / "1").mkdir(parents=True)
    onnx.save(model, folder / "1/model.onnx")
    shutil.copy(Path(__file__).with_name("triton_model.py"), folder / "1/model.py")
    (folder / "classes.txt").write_text("\n".join(classes))
    weights = {tensor.name for tensor in model.graph.initializer}
    inputs = [tensor for tensor in model.graph.input if tensor.name not in weights]
    has_batches = max_batch_size > 0 and all(
        read_shape(tensor)[:1] == [-1] for tensor in [*inputs, *model.graph.output]
    )
    outputs = [describe_tensor(tensor, has_batches=has_batches) for tensor in model.graph.output]
    outputs[0] += ' label_filename: "classes.txt"'
    lines = [
        'backend: "python"',
        f"max_batch_size: {max_batch_size if has_batches else 0}",
        "instance_group { kind: KIND_CPU }",
        *(f"input {{ {describe_tensor(tensor, has_batches=has_batches)} }}" for tensor in inputs),
        *(f"output {{ {output} }}" for output in outputs),
    ]
    (folder / "config.pbtxt").write_text("\n".join(lines))


def describe_tensor(tensor: onnx.ValueInfoProto, *, has_batches: bool) -> str:
    kind = onnx.TensorProto.DataType.Name(tensor.type.tensor_type.elem_type)
    shape = read_shape(tensor)[1:] if has_batches else read_shape(tensor)
    dims = f"dims: {shape}" if shape else "dims: [1] reshape { shape: [] }"
    return f'name: "{tensor.name}" data_type: TYPE_{FLOATS.get(kind, kind)} {dims}'


def read_shape(tensor: onnx.ValueInfoProto) -> list[int]:
    return [axis.dim_value or -1 for axis in tensor.type.tensor_type.shape.dim]
