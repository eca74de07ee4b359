"""The training thread."""

from __future__ import annotations

import contextlib
import threading

import pytest

from drlctl.runtime.messages import FitJob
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
