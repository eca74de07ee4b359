"""`drlctl.InferenceSession` with live nodes, and a clock that the tests advance."""

from __future__ import annotations

import json
import os
import shlex
import sys
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
from onnxruntime.capi.onnxruntime_pybind11_state import InvalidArgument

import drlctl
from drlctl.client import onnx_session, submitter
from drlctl.runtime.artifacts.source import hash_source
from drlctl.runtime.models.graph.trial import open_trial_session
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.drlctl.conftest import RunHere
from tests.drlctl.operate.test_own_models import node
from tests.drlctl.processes import until
from tests.runtime.live_helpers import wait_for_all_tiers
from tests.runtime.models.onnx_files import write
from tests.runtime.node.test_process import serving

GRAPH = "(float[1,3,H,W] x, float gain) => (float[1,3,H,W] y, float[1,3,H,W] z) { y = Mul(x, w)  z = Mul(x, gain) }"
IMAGE = np.random.default_rng(0).integers(0, 256, (1, 3, 40, 40)).astype(np.float32) / 255
FEED = {"x": IMAGE, "gain": np.array(3, np.float32)}
LOCAL_S = 10.0


@dataclass
class World:
    """The session's clock, and the duration and decision of each request."""

    now_s: float = 0.0
    request_s: float = 1.0
    decision: str = "fp32 x0 d0-e1"
    servers: ExitStack = field(default_factory=ExitStack)
    device: ExitStack = field(default_factory=ExitStack)

    def perf_counter(self) -> float:
        return self.now_s


@pytest.fixture(autouse=True)
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    made = World()
    run = onnxruntime.InferenceSession.run

    def run_slowly(*arguments: Any) -> Any:
        made.now_s += LOCAL_S
        return run(*arguments)

    def prepare(feed: Any, options: Any, model: Any, _: float) -> Any:
        assert options["exact"]
        assert model.deadline_s > onnx_session.PATIENCE * LOCAL_S / 2
        made.now_s += made.request_s
        return submitter.prepare_request(feed, options | {"decision": made.decision, "deadline_s": 60}, model, time.perf_counter())

    monkeypatch.setattr(onnxruntime.InferenceSession, "run", run_slowly)
    monkeypatch.setattr(onnx_session, "prepare_request", prepare)
    monkeypatch.setattr(onnx_session, "time", made)
    with made.servers, made.device:
        yield made
        onnx_session._get_submitter(os.getpid()).close()
    onnx_session._get_submitter.cache_clear()
    onnx_session._warn_once.cache_clear()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return write(tmp_path, GRAPH, w=np.float32(2))


def call(session: drlctl.InferenceSession) -> str:
    """Check one call's outputs, and return where it ran."""
    z, y = session.run(["z", "y"], FEED)
    np.testing.assert_array_equal([y, z], [2 * IMAGE, 3 * IMAGE])
    assert y.flags.writeable
    return session.computed_on


@pytest.fixture
def session(file: Path, world: World, run_here: RunHere, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Any:
    """A session whose advice was followed while it was running, and which has found the new site."""
    monkeypatch.setenv("DRLCTL_CAPTURE", str(file.parent / "my captures"))
    made = drlctl.InferenceSession(file.read_bytes())
    assert call(made) == "application"
    command = shlex.split(caplog.messages[0].split("`")[1])[1:]
    done = run_here(*command, "--name", "renamed", "--json", cwd=file.parent)
    assert done.returncode == 0, done.stderr
    directory = Path(json.loads(done.stdout)["directory"])
    cloud = world.servers.enter_context(serving(node("cloud", directory)))
    edge = world.servers.enter_context(serving(node("edge", directory, cloud.address)))
    address = world.device.enter_context(serving(node("device", directory, edge.address))).address
    with Context() as context, Session(context, address) as device:
        wait_for_all_tiers(device)
    monkeypatch.setattr(submitter, "find_device", lambda: address)
    until(lambda: call(made) == "edge", 60)
    return made


def test_without_a_site_it_computes_locally_and_says_so_once(file: Path, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        session = drlctl.InferenceSession(file, providers=["CPUExecutionProvider"])
        assert [call(session), call(session)] == ["application"] * 2
    (advice,) = caplog.messages
    assert f"`drlctl release {file}`" in advice


def test_a_failed_capture_fails_no_call(file: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv("DRLCTL_CAPTURE", str(file))
    call(drlctl.InferenceSession(file))
    assert "needs a writable folder" in caplog.text


@pytest.mark.live
def test_the_model_is_looked_up_again_only_after_a_failure(session: Any, world: World) -> None:
    world.now_s += 100
    for decision, is_looked_up in ((world.decision, False), ("refused", True)):
        world.decision = decision
        before_s = session._looked_up_at_s
        for _ in range(3):
            call(session)
        assert (session._looked_up_at_s > before_s) == is_looked_up


@pytest.mark.live
def test_only_the_same_model_and_plain_calls_are_offloaded(session: Any, file: Path, world: World) -> None:
    world.decision = "fp32 x0 d0-e0"
    assert len(session.run(None, FEED)) == 2
    assert session.computed_on == "cloud"
    for arguments in ((FEED, onnxruntime.RunOptions()), (FEED | {"x": IMAGE.tolist()},)):
        session.run(None, *arguments)
        assert session.computed_on == "application"
    for names, change in ((None, {"x": IMAGE.astype(float)}), (None, {"x": IMAGE[0]}), (None, {"more": IMAGE}), (["other"], {})):
        with pytest.raises(InvalidArgument):
            session.run(names, FEED | change)
    same = drlctl.InferenceSession(file)
    assert [call(same), call(same)] == ["application", "cloud"]
    other = drlctl.InferenceSession(write(file.parent, GRAPH, w=np.float32(5)))
    for _ in range(2):
        np.testing.assert_array_equal(other.run(["y"], FEED)[0], 5 * IMAGE)


@pytest.mark.live
def test_a_slow_site_costs_little_and_a_lost_one_changes_no_result(session: Any, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(onnx_session, "LOOK_UP_EVERY_S", np.inf)
    world.request_s = 1.5 * LOCAL_S
    began_at_s = world.now_s
    for _ in range(200):
        call(session)
    assert 1.01 < (world.now_s - began_at_s) / (200 * LOCAL_S) < 1.04
    world.request_s = 1.0
    assert [call(session) for _ in range(30)][-3:] == ["edge"] * 3
    with monkeypatch.context() as hung:
        hung.setattr(onnx_session, "PATIENCE", 0.0)
        hung.setattr(submitter.Submitter, "send", lambda *_: Future())
        assert call(session) == "application"
    assert call(session) == "edge"
    for nodes in (world.servers, world.device):
        nodes.close()
        assert call(session) == "application"


def test_the_patch_reaches_imported_libraries_but_not_drlctl(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    library = SimpleNamespace(InferenceSession=onnxruntime.InferenceSession)
    monkeypatch.setattr(onnxruntime, "InferenceSession", onnxruntime.InferenceSession)  # restores it afterwards
    modules = {"library": library, "blocked": None, "onnxruntime": onnxruntime}
    monkeypatch.setattr(onnx_session, "sys", SimpleNamespace(modules=modules, _getframe=sys._getframe))
    drlctl.patch_onnxruntime()
    assert library.InferenceSession is onnxruntime.InferenceSession is drlctl.InferenceSession
    assert library.InferenceSession(file)._hash
    assert not open_trial_session(onnx.load(file))._hash


def test_external_weights_count_for_the_hash(file: Path) -> None:
    onnx.save(onnx.load(file), file, save_as_external_data=True, location="weights.bin", size_threshold=0)
    before = hash_source(file)
    file.with_name("weights.bin").write_bytes(np.float32(5).tobytes())
    assert len({"", before, hash_source(file)}) == 3
    assert hash_source(file.read_bytes()) == ""
    file.write_bytes(file.read_bytes().replace(b"weights.bin", b"/etc/passwd"))
    assert hash_source(file) == ""
