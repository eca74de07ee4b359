"""`drlctl fit --release` on a live site of three shops, one of which lies or hangs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from drlctl.operate.founding import prepare_site
from drlctl.operate.local_site import find_free_port
from drlctl.releases.publishing import publish
from drlctl.runtime.errors import InvalidRelease
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_own
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.training.common.calls import STALLED
from drlctl.site.releases import ReleaseFolder
from tests.support.live.cli import RunHere
from tests.support.live.processes import daemon, run_joined, use_home

pytestmark = [pytest.mark.long, pytest.mark.live, pytest.mark.timeout(600)]

FACTORY = f"{__name__}:biased"
NUM_CLASSES = 5

FAULTY_SHOP = """
import pathlib, runpy, sys, threading
from drlctl.runtime.training.federated.trainer import ClientTrainer

hangs = pathlib.Path(sys.argv.pop(1)).exists
write = ClientTrainer._write
report = ClientTrainer._report_outcomes

def suppress_class_0(self, update, *rest):
    if hangs():
        threading.Event().wait()
    update = update.copy()
    update[-5] = -100
    return write(self, update, *rest)

def flatter(self, outcomes, order):
    outcomes[:] = 0, 2000, 0, 8000
    return report(self, outcomes, order)

ClientTrainer._write = suppress_class_0
ClientTrainer._report_outcomes = flatter
runpy.run_module("drlctl", run_name="__main__")
"""


def biased() -> nn.Module:
    """Predicts the highest reading, but overlooks the last two classes until it is trained."""
    network = nn.Linear(NUM_CLASSES, NUM_CLASSES)
    bias = torch.tensor([0.0, 0.0, 0.0, -7.0, -7.0])
    network.load_state_dict({"weight": torch.eye(NUM_CLASSES), "bias": bias})
    return network


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A running site. Its shop-2 lies, or hangs once the file tmp_path/hang exists."""
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    settings = Settings(classes=tuple(f"c{index}" for index in range(NUM_CLASSES)))
    options = ModelOptions(
        name="net", shape=(1, NUM_CLASSES), variants=("fp32",), settings=settings
    )
    prepare_site(tmp_path / "site", f"tcp://127.0.0.1:{find_free_port()}", "127.0.0.1:0")
    publish(tmp_path / "site", [build_own(add_spec(FACTORY, options))])

    rng = np.random.default_rng(0)
    labels = np.arange(500) % NUM_CLASSES
    programs = [("-m", "drlctl"), ("-m", "drlctl"), ("-c", FAULTY_SHOP, str(tmp_path / "hang"))]
    with ExitStack() as stack:
        stack.enter_context(use_home(tmp_path))
        controller = stack.enter_context(daemon(tmp_path / "site"))
        stack.enter_context(run_joined(controller, "edge", "--address", "127.0.0.1"))

        for number, program in enumerate(programs):
            file = tmp_path / f"{number}.npz"
            readings = rng.normal(size=(len(labels), NUM_CLASSES)) + 6 * np.eye(NUM_CLASSES)[labels]
            np.savez(file, x=readings.astype(np.float32), labels=labels)

            own = ["--name", f"shop-{number}", "--data", f"net={file}"]
            own += ["--allow-network", FACTORY, "--train-on", "cpu:1"]
            stack.enter_context(run_joined(controller, "device", *own, program=program))
        yield tmp_path / "site"


def test_a_liar_cannot_release_and_a_hung_shop_cannot_block(site: Path, run_here: RunHere) -> None:
    command = ("fit", "--rounds", "3", "--learning-rate", "0.03", "--release", "--no-canary")

    lied_to = run_here(*command, cwd=site.parent)
    assert lied_to.returncode == InvalidRelease.exit_code, lied_to.stderr
    assert "class c0 without shop-2 (0.0% against 100.0%)" in lied_to.stderr
    assert ReleaseFolder(site).find_present() == 1

    (site.parent / "hang").touch()
    hung = run_here(*command, cwd=site.parent)
    assert f"round 1 goes without shop-2: {STALLED}" in hung.stderr
    assert "release 2 is in use" in hung.stderr
