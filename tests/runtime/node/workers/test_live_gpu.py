"""Tests that a node reports an emulated GPU that fails, gets it back, and loses no request."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import psutil
import pytest

from benchmarks.serving.poison import write_model
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.inference.tenancy import TenancyConfig
from drlctl.runtime.messages import Decision, Outcome, Submit
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.launch import RunningNodes
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.gpu import StandInGpu
from tests.support.live.waiting import wait_until

pytestmark = [pytest.mark.live, pytest.mark.long]

ON_DEVICE = Decision(model="double", variant="fp32", cuts=(1, 1), exit=0)
IDS = itertools.count(1000)
NUM_IN_FLIGHT = 6


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("gpu")
    file, examples = write_model(folder)
    return build_spec(add_spec(file, ModelOptions(variants=("fp32",), samples=examples)), folder)


@pytest.fixture
def gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> StandInGpu:
    return StandInGpu(tmp_path, monkeypatch)


@contextmanager
def run_device(model: Path, context: Context) -> Iterator[Session]:
    """A device without servers, which could hide a lost request."""
    topology = Topology(device=TierConfig(cores=2, tenancy=TenancyConfig(admission=False)))
    config = NodeConfig(name="device", tier="device", model_dirs=(str(model),), topology=topology)
    with RunningNodes() as nodes:
        nodes.start(config)
        with Session(context, nodes.device_address) as session:
            yield session


def serve_until(device: Session, condition: Callable[[], object], what: str) -> None:
    """Keep the device busy until the condition holds. Each response must be right."""

    def serve() -> bool:
        numbers = set(itertools.islice(IDS, NUM_IN_FLIGHT))
        for number in numbers:
            submit = Submit(
                request_id=number,
                model="double",
                deadline_s=60.0,
                decision=ON_DEVICE,
                with_output=True,
            )
            device.send(submit, np.array([[number, 1]], np.float32))
        while numbers:
            outcome, tensors = device.receive(60.0)
            assert isinstance(outcome, Outcome)
            assert outcome.status == "ok", outcome.message
            assert tensors[0].tolist() == [[2 * outcome.request_id, 2]]
            numbers.remove(outcome.request_id)
        return bool(condition())

    wait_until(serve, what, 60.0)


def read_fault(device: Session) -> str:
    return device.status().condition.faults.get("provider", "")


def is_on_gpu(device: Session) -> bool:
    """Whether the device computes there, and has no fault of any kind."""
    status = device.status()
    return status.providers == {"double/fp32": ("cuda",)} and not status.condition.faults


def test_a_driver_that_loads_late_is_found(model: Path, context: Context, gpu: StandInGpu) -> None:
    gpu.change(has_driver=False)
    with run_device(model, context) as device:
        serve_until(device, lambda: "cuda: it cannot start" in read_fault(device), "the fault")
        gpu.change(has_driver=True)
        serve_until(device, lambda: is_on_gpu(device), "the GPU")


@pytest.mark.parametrize("is_exclusive", [False, True])
def test_a_new_process_brings_back_a_lost_gpu(
    model: Path, context: Context, gpu: StandInGpu, *, is_exclusive: bool
) -> None:
    with run_device(model, context) as device:
        serve_until(device, lambda: is_on_gpu(device), "the GPU")
        old = gpu.list_pids("run")[-1]
        gpu.change(broken_pid=old, is_exclusive=is_exclusive, load_s=0.7)
        serve_until(device, lambda: "CUDA failure 700" in read_fault(device), "the fault")

        # The old process serves while the new one loads.
        if not is_exclusive:
            serve_until(device, lambda: gpu.list_pids("run")[-1] != old, "a new process")
            serve_until(device, lambda: True, "further responses")
            assert psutil.pid_exists(old)

        serve_until(device, lambda: is_on_gpu(device), "the GPU's return")
        assert not psutil.pid_exists(old)


def test_a_full_gpu_needs_no_new_process(model: Path, context: Context, gpu: StandInGpu) -> None:
    with run_device(model, context) as device:
        serve_until(device, lambda: is_on_gpu(device), "the GPU")
        gpu.change(run_error="CUDA failure 2: out of memory")
        serve_until(device, lambda: "out of memory" in read_fault(device), "the fault")
        num_refused = len(gpu.list_pids("refuse"))
        serve_until(device, lambda: len(gpu.list_pids("refuse")) > num_refused + 4, "more tries")
        gpu.change(run_error="")
        serve_until(device, lambda: is_on_gpu(device), "the GPU's return")
        assert len(set(gpu.list_pids("run"))) == 1


def test_a_host_without_room_for_two_processes_ends_the_old_one_first(
    model: Path, context: Context, gpu: StandInGpu
) -> None:
    with run_device(model, context) as device:
        serve_until(device, lambda: is_on_gpu(device), "the GPU")
        old = gpu.list_pids("run")[-1]
        gpu.change(broken_pid=old, is_host_full=True)
        serve_until(device, lambda: not psutil.pid_exists(old), "the end of the old process")
        serve_until(device, lambda: is_on_gpu(device), "the GPU's return")
        probing, serving = list(dict.fromkeys(gpu.list_pids("run")))[1:]
        assert (psutil.pid_exists(probing), psutil.pid_exists(serving)) == (False, True)
