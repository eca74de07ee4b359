"""The training thread."""

from __future__ import annotations

import contextlib
import threading

import pytest
from msgspec.structs import replace

from drlctl.runtime.messages import DataSpec, FitJob
from drlctl.runtime.training import worker
from drlctl.runtime.training.access import TrainingAccess
from tests.support.training.facts import make_prepare


@pytest.mark.slow
@pytest.mark.parametrize("role", ["root", "client"])
def test_a_network_that_no_transfer_can_carry_is_refused_at_the_start(
    role: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every node refuses it before the first round."""
    monkeypatch.setattr(worker, "MAX_WEIGHTS_BYTES", 1000)
    done = threading.Event()
    with contextlib.closing(
        worker.TrainingWorker(done.set, lambda: 0.0, TrainingAccess())
    ) as trainer:
        trainer.submit(make_prepare(job=FitJob(), role=role, node="n", client=0, slowdown=1.0))
        assert done.wait(60.0)
        (prepared,) = trainer.done
    assert "expected at most 1000; use a smaller network" in prepared.error


@pytest.mark.slow
def test_a_client_reads_its_data_once_and_before_it_builds_the_network(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    job = FitJob(data=DataSpec(source="stock", partition="own"))
    load = make_prepare(job=job, role="client", node="n", client=0, slowdown=1.0)
    access = TrainingAccess(data={"stock": "digits"}, train_on="cpu:1")
    done = threading.Event()
    with contextlib.closing(worker.TrainingWorker(done.set, lambda: 0.0, access)) as trainer:
        for task, unused in (
            (replace(load, checks_data=True), "make_job_network"),
            (load, "load_job_data"),
        ):
            with monkeypatch.context() as patch:
                patch.delattr(f"drlctl.runtime.training.federated.trainer.{unused}")
                trainer.submit(task)
                assert done.wait(60.0)
                done.clear()
        checked, loaded = trainer.done
    assert (checked.error, loaded.error) == ("", "")
    assert checked.num_examples == loaded.num_examples > 0
    assert loaded.num_parameters > checked.num_parameters == 0
