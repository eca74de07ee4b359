"""An emulated aarch64 device, with the smallest installation, in a site whose edge is this host."""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from drlctl import Client
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.inference.engine import Engine
from tests.support.live.processes import until
from tests.support.live.sites import computes, free_address, running

PYTHON = os.environ.get("DRLCTL_TEST_ARM", "")


@pytest.mark.timed
@pytest.mark.timeout(900)
@pytest.mark.skipif(
    not PYTHON, reason="`make arm` installs the emulated device, and runs this test"
)
def test_answers_are_those_of_this_host_at_every_cut(tmp_path: Path, digits_model: Path) -> None:
    assert (
        subprocess.check_output(
            [PYTHON, "-c", "import platform; print(platform.machine())"], text=True
        )
        == "aarch64\n"
    )
    address, reference = free_address(), Engine(digits_model)
    own = (
        "--listen",
        free_address(),
        "--node-listen",
        free_address(),
        "--http",
        "127.0.0.1:0",
        "--set",
        "topology.peer_timeout_s=20",
    )
    with ExitStack() as stack:
        init = stack.enter_context(running(tmp_path / "edge", "init", "digits-cnn", *own))
        token = next(line.split()[2] for line in init.stdout if line.startswith("drlctl join "))
        joining = (
            "join",
            token,
            "--name",
            "board",
            "--listen",
            address,
            "--http",
            "127.0.0.1:0",
            "--folder",
            tmp_path / "board",
        )
        device = stack.enter_context(
            subprocess.Popen([PYTHON, "-m", "drlctl", *joining], stdout=subprocess.PIPE, text=True)
        )
        stack.callback(device.kill)
        assert "ready" in device.stdout.readline()
        client = stack.enter_context(Client(address))
        until(lambda: computes(client, "fp32 x2 d2-e7"), 120)
        differences = []
        for image in load_examples(digits_model, "test").images[:10]:
            (expected,) = reference.run("fp32", 0, 7, 2, [image])
            for cut in range(8):
                (found,) = client.infer(
                    image, decision=f"fp32 x2 d{cut}-e7", deadline_s=30
                ).tensors.values()
                differences.append(np.abs(found - expected).max())

        print(f"{len(differences)} answers; logits differ by at most {max(differences):.1g}")
        assert max(differences) < 1e-4
        assert client.infer(image, deadline_s=30).outcome.decided_by == "policy"
