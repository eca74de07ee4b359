"""Test of the dashboard's address, which several commands print."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.operate.local_site import find_free_port
from tests.support.live.processes import run_cli
from tests.support.live.sites import environment, free_address, running
from tests.support.models.onnx_files import COLOURS, write


@pytest.mark.long
@pytest.mark.live
def test_init_and_status_name_the_public_host(tmp_path: Path) -> None:
    model = write(tmp_path, f"(float[1,3,16,16] x) => (float[1,3] rgb) {{ {COLOURS} }}")
    port = find_free_port()
    options = ("--listen", free_address(), "--http", f"0.0.0.0:{port}", "--address", "localhost")

    with running(tmp_path, "init", str(model), "--no-node", *options) as init:
        printed = next(line for line in init.stdout if "Dashboard" in line)
        status = run_cli("status", env=environment(tmp_path)).stdout

    assert f"Dashboard: https://localhost:{port} " in printed
    assert f"dashboard: https://localhost:{port}" in status
