"""A joined site whose edge computes on real Triton."""

from __future__ import annotations

import json
import signal
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from drlctl import Client
from drlctl.runtime.transport.addresses import parse_port
from tests.support.live.processes import ENVIRONMENT, run_cli, until
from tests.support.live.sites import LIMIT_S, environment, free_address, running
from tests.support.live.triton import run_triton, skip_without_triton
from tests.support.models.onnx_files import COLOURS, EYE, write

NET = f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  y = MatMul(rgb, order) }}"


@pytest.mark.long
@pytest.mark.timed
def test_answers_stay_right_while_triton_is_frozen_killed_and_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    skip_without_triton()
    monkeypatch.setitem(ENVIRONMENT, "DRLCTL_MODELS", str(tmp_path / "models"))
    other = write(tmp_path, NET, order=EYE[::-1]).rename(tmp_path / "other.onnx")
    file = write(tmp_path, NET, order=EYE)
    assert (
        run_cli(
            "models", "add", str(file), "--variants", "fp32", "--preprocess", "imagenet"
        ).returncode
        == 0
    )
    port, address, rng = parse_port(free_address()), free_address(), np.random.default_rng(0)
    first = environment(tmp_path / "first")
    with ExitStack() as stack:
        own = (
            "--listen",
            free_address(),
            "--node-listen",
            address,
            "--http",
            "127.0.0.1:0",
            "--node-http",
            "",
            "--tier",
            "device",
        )
        init = stack.enter_context(
            running(
                tmp_path / "first", "init", "net", *own, "--set", "topology.device.full_model_s=0.5"
            )
        )
        assert any("drlctl status" in line for line in init.stdout)
        token = json.loads(run_cli("token", "new", "edge", "--json", env=first).stdout)["token"]
        joining = (
            "join",
            token,
            "--name",
            "box",
            "--listen",
            free_address(),
            "--backend",
            f"http://127.0.0.1:{port}",
        )
        stack.enter_context(running(tmp_path / "edge", *joining))
        client = stack.enter_context(Client(address))

        def ask() -> str:
            x = rng.standard_normal((1, 3, 16, 16), np.float32)
            response = client.infer(x, deadline_s=20)
            np.testing.assert_allclose(response.tensors["y"], x.mean(axis=(2, 3)), atol=1e-5)
            return response.computed_on

        def read_problems() -> str:
            ask()
            return " ".join(json.loads(run_cli("status", "--json", env=first).stdout)["problems"])

        def count_inferences() -> int:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/v2/models/net/stats") as reply:
                return json.load(reply)["model_stats"][0]["inference_count"]

        until(lambda: "box has fallen back: for net, the server at" in read_problems(), LIMIT_S)
        with run_triton({"net": file}, port) as triton:
            until(lambda: "fallen back" not in read_problems() and ask() == "edge", LIMIT_S)
            before = count_inferences()
            num_offloaded = sum(ask() == "edge" for _ in range(60))
            assert count_inferences() - before >= num_offloaded > 40
            triton.send_signal(signal.SIGSTOP)
            until(lambda: "does not respond in time" in read_problems(), LIMIT_S)
            triton.send_signal(signal.SIGCONT)
            until(lambda: "fallen back" not in read_problems(), LIMIT_S)
        until(lambda: "cannot be reached" in read_problems(), LIMIT_S)
        with run_triton({"net": other}, port):
            until(lambda: "its outputs differ" in read_problems(), LIMIT_S)
            until(lambda: ask() == "edge", LIMIT_S)
