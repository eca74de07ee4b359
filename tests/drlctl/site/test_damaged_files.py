"""Each file of a site and of a device is emptied, truncated and deleted in turn.

The machine serves, or names the file and the remedy.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest

from drlctl.__main__ import main
from drlctl.client.client import Client
from drlctl.operate import services
from drlctl.operate.founding import issue_token, prepare_site
from drlctl.releases.publishing import publish
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.site.local_nodes import format_node_address
from drlctl.site.machine import ask_membership, read_machine
from drlctl.site.releases import ReleaseFolder
from tests.support.live.processes import until
from tests.support.live.sites import LIMIT_S, free_address
from tests.support.models.onnx_files import arrays, write

pytestmark = [pytest.mark.live, pytest.mark.long]
READY = '"ready":'
IMPORTED_LATE = ("drlctl.http_server.certificate", "filelock", "numpy.random", "typer._adapters")
"""Commands import these while they run, which takes half of their time.

The server skips one that does not exist.
"""


def run_command(log: Path, *arguments: str) -> None:
    """`init` prepares the site as always, and then becomes its controller in place of starting
    children.
    """
    with log.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    services.run_units = lambda prepare, *_: run_command(log, *prepare()[0].arguments)
    sys.argv = ["drlctl", *arguments]
    sys.exit(main())


@contextlib.contextmanager
def started(folder: Path, *arguments: str) -> Iterator[str]:
    """The output of a command until it is ready or ends.

    A server with the imports forks it, which saves a second each time.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(
        [
            __name__,
            "drlctl.cli",
            "drlctl.controller.daemon",
            "drlctl.frontends.http.frontend",
            *IMPORTED_LATE,
        ]
    )
    log = folder.with_suffix(".log")
    log.write_text("")
    process = context.Process(
        target=run_command,
        args=(log, *arguments, "--site" if arguments[0] == "init" else "--folder", str(folder)),
    )
    process.start()
    try:
        until(lambda: READY in log.read_text() or not process.is_alive(), LIMIT_S)
        yield log.read_text()
    finally:
        process.kill()
        process.join()


def assert_serves(device: Path) -> None:
    with Client(format_node_address(device, read_machine(device))) as client:
        assert client.infer(np.float32([[-1, 2, 3]]), deadline_s=LIMIT_S, tensors=True).tensors[
            "y"
        ].tolist() == [[0, 2, 3]]


@pytest.fixture
def folders(tmp_path: Path) -> tuple[Path, Path]:
    """Those of a site and of its device, which have both served."""
    file = write(tmp_path, "(float[N,3] x) => (float[N,3] y) { y = Relu(x) }")
    examples = arrays(tmp_path, x=np.arange(60, dtype=np.float32).reshape(20, 3))
    site, device = tmp_path / "site", tmp_path / "device"
    prepare_site(site, free_address(), "127.0.0.1:0")
    model = build_spec(
        add_spec(str(file), ModelOptions(variants=("fp32",), samples=examples)), tmp_path
    )
    publish(site, [model], settings=["goals.in_time=0.9"])
    joining = (
        "join",
        issue_token(site, "device", 600)[0],
        "--name",
        "door",
        "--listen",
        free_address(),
        "--http",
        "0.0.0.0:0",
    )
    with started(site, "init"), started(device, *joining):
        assert_serves(device)
        until(
            lambda: (
                any(site.rglob("*.jsonl"))
                and (device / "ledger.json").exists()
                and ReleaseFolder(site).state().view.nodes
            ),
            LIMIT_S,
        )
    return site, device


def damage_each(folder: Path, is_wanted: Callable[[Path], bool] = bool) -> Iterator[Path]:
    """Yield each file three times, while it is the only damaged one."""
    intact = shutil.copytree(folder, folder.with_suffix(".intact"))
    for path in sorted(path for path in folder.rglob("*") if path.is_file() and is_wanted(path)):
        content = path.read_bytes()
        for damaged in {b"", content[: len(content) // 2], None}:
            path.write_bytes(damaged or b"")
            if damaged is None:
                path.unlink()
            yield path
            shutil.rmtree(folder)
            shutil.copytree(intact, folder)
    shutil.rmtree(intact)


def is_of_release(path: Path) -> bool:
    return len(path.name) == 64


def assert_explained(path: Path, output: str) -> None:
    assert path.name in "".join(output.split()), output
    assert "restore it from a backup" in " ".join(output.split()), output
    assert "Traceback" not in output


def test_a_device_needs_only_its_key_and_its_release(folders: tuple[Path, Path]) -> None:
    site, device = folders
    for path in damage_each(device, lambda path: not is_of_release(path)):
        with started(device, "join") as output:
            if path.name == "own.key":
                assert_explained(path, output)
            else:
                assert_serves(device)

    with started(site, "init"):
        for _ in damage_each(device, is_of_release):
            with started(device, "join"):
                assert_serves(device)
        (device / "keys/own.key").write_text("")
        with started(device, "join", issue_token(site, "device", 600)[0]):
            assert_serves(device)


def test_a_controller_needs_only_its_keys_and_its_release(folders: tuple[Path, Path]) -> None:
    site, device = folders
    for path in damage_each(site):
        with started(site, "init") as output:
            if READY in output:
                assert ask_membership(device, read_machine(device)).name == "door", path
            else:
                assert path.name == "own.key" or is_of_release(path), output
                assert_explained(path, output)
