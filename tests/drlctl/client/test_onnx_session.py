"""`drlctl.InferenceSession` with live nodes, and a clock that the tests advance."""

from __future__ import annotations

import json
import logging
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
from onnxruntime.capi.onnxruntime_pybind11_state import InvalidArgument

import drlctl
from drlctl.client import submitter
from drlctl.client.onnx import offloader, options
from drlctl.client.onnx.backoff import Backoff
from drlctl.runtime.artifacts.source import hash_source
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.cli import RunHere
from tests.support.live.node_thread import serving
from tests.support.live.own_models import node_config
from tests.support.live.processes import until
from tests.support.live.waiting import wait_for_all_tiers
from tests.support.models.onnx_files import write

GRAPH = (
    "(float[1,3,H,W] x, float gain) => (float[1,3,H,W] y, float[1,3,H,W] z) { y = Mul(x, w)  z ="
    " Mul(x, gain) }"
)
IMAGE = np.random.default_rng(0).integers(0, 256, (1, 3, 40, 40)).astype(np.float32) / 255
FEED = {"x": IMAGE, "gain": np.array(3, np.float32)}
LOCAL_S = 10.0


@dataclass
class Harness:
    """The session's clock, and the duration and decision of each request."""

    now_s: float = 0.0
    request_s: float = 1.0
    decision: str = "fp32 x0 d0-e1"
    servers: ExitStack = field(default_factory=ExitStack)
    device: ExitStack = field(default_factory=ExitStack)

    def perf_counter(self) -> float:
        return self.now_s


@pytest.fixture(autouse=True)
def harness(monkeypatch: pytest.MonkeyPatch) -> Iterator[Harness]:
    made = Harness()
    run = onnxruntime.InferenceSession.run

    def run_slowly(*arguments: Any) -> Any:
        made.now_s += LOCAL_S
        return run(*arguments)

    def prepare(feed: Any, options: Any, model: Any, _: float) -> Any:
        assert options["exact"]
        assert model.deadline_s > offloader.PATIENCE * LOCAL_S / 2
        made.now_s += made.request_s
        return submitter.prepare_request(
            feed,
            options | {"decision": made.decision, "deadline_s": 60},
            model,
            time.perf_counter(),
        )

    monkeypatch.setattr(onnxruntime.InferenceSession, "run", run_slowly)
    monkeypatch.setattr(offloader, "prepare_request", prepare)
    monkeypatch.setattr(offloader, "time", made)
    with made.servers, made.device:
        yield made
        offloader._get_submitter(os.getpid()).close()
    offloader._get_submitter.cache_clear()
    offloader._said.clear()


@pytest.fixture(autouse=True)
def _capture_only_sessions(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """The nodes run in this process, and log at any time."""
    with caplog.filtering(logging.Filter(offloader.log.name)):
        yield


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return write(tmp_path, GRAPH, w=np.float32(2))


def call(session: drlctl.InferenceSession) -> str:
    """Check one call's outputs, and return where it ran."""
    z, y = session.run(["z", "y"], FEED)
    np.testing.assert_array_equal([y, z], [2 * IMAGE, 3 * IMAGE])
    assert y.flags.writeable
    return session.computed_on


Serve = Callable[[Path, dict[str, Any]], drlctl.InferenceSession]


@pytest.fixture
def serve(
    harness: Harness,
    run_here: RunHere,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> Serve:
    """Makes a session whose advice was followed while it was running, and which has found the new
    site.
    """

    def start(file: Path, feed: dict[str, Any]) -> drlctl.InferenceSession:
        monkeypatch.setenv("DRLCTL_CAPTURE", str(file.parent / "my captures"))
        made = drlctl.InferenceSession(file.read_bytes())
        made.run(None, feed)
        command = shlex.split(caplog.messages[0].split("`")[1])[1:]
        done = run_here(*command, "--json", cwd=file.parent)
        assert done.returncode == 0, done.stderr

        directory = Path(json.loads(done.stdout)["directory"])
        cloud = harness.servers.enter_context(serving(node_config("cloud", directory)))
        edge = harness.servers.enter_context(serving(node_config("edge", directory, cloud.address)))
        address = harness.device.enter_context(
            serving(node_config("device", directory, edge.address))
        ).address
        with Context() as context, Session(context, address) as device:
            wait_for_all_tiers(device)
        monkeypatch.setattr(submitter, "find_device", lambda: address)
        until(lambda: made.run(None, feed) and made.computed_on == "edge", 60)
        caplog.clear()
        return made

    return start


@pytest.fixture
def session(file: Path, serve: Serve) -> Any:
    return serve(file, FEED)


def test_without_a_site_it_computes_locally_and_says_so_once(
    file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        session = drlctl.InferenceSession(file, providers=["CPUExecutionProvider"])
        assert [call(session), call(session)] == ["application"] * 2
    (advice,) = caplog.messages
    name = f"net-{hash_source(file)[-8:]}"
    assert f"`drlctl models add {file} --name {name}` and `drlctl release {name}`" in advice


def test_a_capture_is_private_and_has_no_real_values(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = file.parent / "captures"
    monkeypatch.setenv("DRLCTL_CAPTURE", str(folder))
    call(drlctl.InferenceSession(file.read_bytes()))

    modes = {path.suffix: path.stat().st_mode & 0o777 for path in (folder, *folder.iterdir())}
    assert modes == {"": 0o700, ".npz": 0o600, ".onnx": 0o600}
    with np.load(next(folder.glob("*.npz"))) as saved:
        for name, real in FEED.items():
            assert (saved[name][0].shape, saved[name].dtype) == (real.shape, real.dtype)
            assert not np.array_equal(saved[name][0], real)


def test_a_failed_capture_fails_no_call(
    file: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("DRLCTL_CAPTURE", str(file))
    call(drlctl.InferenceSession(file))
    assert "needs a writable folder" in caplog.text


@pytest.mark.live
def test_the_model_is_looked_up_again_only_after_a_failure(session: Any, harness: Harness) -> None:
    harness.now_s += 100
    for decision, is_looked_up in ((harness.decision, False), ("refused", True)):
        harness.decision = decision
        before_s = session._drlctl_offloader._looked_up_at_s
        for _ in range(3):
            call(session)
        assert (session._drlctl_offloader._looked_up_at_s > before_s) == is_looked_up


@pytest.mark.live
def test_usual_forms_of_calls_are_offloaded(session: Any, caplog: pytest.LogCaptureFixture) -> None:
    shrinking = onnxruntime.RunOptions()
    shrinking.add_run_config_entry("memory.enable_memory_arena_shrinkage", "cpu:0")
    values = {name: onnxruntime.OrtValue.ortvalue_from_numpy(array) for name, array in FEED.items()}

    def run_async() -> Any:
        done: Future[Any] = Future()
        session.run_async(["y"], FEED, lambda outputs, future, _: future.set_result(outputs), done)
        return done.result(60)

    for run in (
        lambda: session.run(("y",), FEED, shrinking),
        lambda: session.run([], FEED | {"x": IMAGE.tolist()}),
        lambda: session.run(output_names=None, input_feed=FEED | {"x": np.asfortranarray(IMAGE)}),
        lambda: session.run(None, values),
        lambda: [session.run_with_ort_values(["y"], values)[0].numpy().copy()],
        run_async,
    ):
        session.computed_on = ""
        np.testing.assert_array_equal(run()[0], 2 * IMAGE)
        assert session.computed_on == "edge"

    binding = session.io_binding()
    for name, array in FEED.items():
        binding.bind_cpu_input(name, array)
    binding.bind_output("y")
    for _ in range(2):
        session.run_with_iobinding(binding)
    np.testing.assert_array_equal(binding.copy_outputs_to_cpu()[0], 2 * IMAGE)
    (reason,) = caplog.messages
    assert "I/O binding" in reason


@pytest.mark.live
def test_a_new_process_offloads_at_once(session: Any) -> None:
    offloader._get_submitter(os.getpid()).close()
    offloader._get_submitter.cache_clear()
    session._drlctl_offloader._pid = 0  # as after a fork
    assert call(session) == "edge"


@pytest.mark.live
def test_subclasses_and_wrong_arguments_behave_as_in_onnx_runtime(session: Any) -> None:
    session.get_inputs = session.get_outputs = list
    assert (len(session.run(None, FEED)), session.computed_on) == (2, "edge")
    for arguments in (("y", FEED), (["y"], FEED, {})):
        with pytest.raises(TypeError):
            session.run(*arguments)


@pytest.mark.live
def test_strings_and_maps_are_offloaded(tmp_path: Path, serve: Serve) -> None:
    graph = """(string[N] words, float[N,2] x) => (string[N] same, seq(map(string, float)) scores) {
        same = Identity(words)
        scores = ai.onnx.ml.ZipMap<classlabels_strings=["pear", "apple"]>(x)
    }"""
    session = serve(write(tmp_path, graph), {"words": np.array(["a"], object), "x": [[0.5, 0.5]]})
    same, scores = session.run(None, {"words": ["größer", ""], "x": [[1, 0], [0.25, 0.75]]})
    assert session.computed_on == "edge"
    assert (same.dtype, same.tolist()) == (object, ["größer", ""])
    assert [list(each.items()) for each in scores] == [
        [("apple", 0), ("pear", 1)],
        [("apple", 0.75), ("pear", 0.25)],
    ]


@pytest.mark.live
@pytest.mark.parametrize("is_watched", [True, False])
def test_other_weights_never_get_the_sites_result(
    session: Any, file: Path, *, is_watched: bool, caplog: pytest.LogCaptureFixture
) -> None:
    weight = onnxruntime.OrtValue.ortvalue_from_numpy(np.array(5, np.float32))
    adapted = onnxruntime.SessionOptions()
    adapted.add_initializer("w", weight)
    if not is_watched:  # as with a method of ONNX Runtime that drlctl does not know
        options._called[adapted] = ""

    own = drlctl.InferenceSession(file, adapted)
    own.run(["y"], FEED | {"x": 0 * IMAGE})  # the weights agree on a warm-up
    own.run(["z"], FEED)  # this output does not depend on the weight
    for _ in range(3):
        np.testing.assert_array_equal(own.run(["y"], FEED)[0], 5 * IMAGE)

    (reason,) = caplog.messages
    assert ("add_initializer" if is_watched else "result has differed") in reason


@pytest.mark.parametrize(
    ("attribute", "seeds", "reason"),
    [("", (), "no site"), ("<seed=1.0>", (), "seed"), ("", (1,), "seed")],
)
def test_seeded_random_numbers_stay_local(
    *,
    tmp_path: Path,
    attribute: str,
    seeds: tuple[int, ...],
    reason: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(options, "_seeds", set())
    for seed in seeds:
        onnxruntime.set_seed(seed)
    file = write(
        tmp_path, f"(float[1] x) => (float[1] y) {{ y = RandomUniformLike{attribute}(x) }}"
    )
    drlctl.InferenceSession(file.read_bytes()).run(None, {"x": [1]})
    assert reason in caplog.messages[0]


@pytest.mark.live
@pytest.mark.parametrize("decision", ["fp32 x0 d0-e1", "fp32 x0 d0-e0"])
def test_only_the_requested_outputs_travel(session: Any, decision: str) -> None:
    with drlctl.Client() as client:
        both, one = (
            client.infer(FEED, decision=decision, deadline_s=60, outputs=names)
            for names in ([], ["z"])
        )
        with pytest.raises(drlctl.InvalidInput, match="output"):
            client.infer(FEED, outputs=["other"])

    assert list(one.tensors) == ["z"]
    np.testing.assert_array_equal(one.tensors["z"], 3 * IMAGE)
    assert both.outcome.down_bytes[0] - one.outcome.down_bytes[0] == pytest.approx(
        IMAGE.nbytes, abs=200
    )


@pytest.mark.live
def test_only_valid_calls_of_the_same_model_are_offloaded(
    session: Any, file: Path, harness: Harness
) -> None:
    harness.decision = "fp32 x0 d0-e0"
    assert [call(session), call(session)] == ["application", "cloud"], (
        "another tier is verified too"
    )
    for names, change in (
        (None, {"x": IMAGE.astype(float)}),
        (None, {"x": IMAGE[0]}),
        (None, {"more": IMAGE}),
        (["other"], {}),
    ):
        with pytest.raises(InvalidArgument):
            session.run(names, FEED | change)

    same = drlctl.InferenceSession(file)
    assert [call(same), call(same)] == ["application", "cloud"]
    other = drlctl.InferenceSession(write(file.parent, GRAPH, w=np.float32(5)))
    for _ in range(2):
        np.testing.assert_array_equal(other.run(["y"], FEED)[0], 5 * IMAGE)


def test_a_pause_follows_the_loss_and_expires() -> None:
    backoff = Backoff()
    assert backoff.add(-0.001, max_saved_s=1, at_s=0)
    assert backoff.paused_until_s == pytest.approx(0.05)
    assert [backoff.add(saved_s, max_saved_s=1, at_s=1) for saved_s in (100, -0.9, -3600)] == [
        False,
        False,
        True,
    ]
    assert backoff.paused_until_s == 9
    assert not backoff.add(0.001, max_saved_s=1, at_s=9)


@pytest.mark.live
def test_a_stall_is_soon_forgotten_and_a_lost_site_changes_no_result(
    session: Any, harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(offloader, "LOOK_UP_EVERY_S", np.inf)
    harness.request_s = 1000.0
    call(session)
    harness.request_s = 1.0

    # The local call has taken 10 s.
    assert [call(session), call(session)] == ["application", "edge"]
    with monkeypatch.context() as hung:
        hung.setattr(offloader, "PATIENCE", 0.0)
        hung.setattr(submitter.Submitter, "send", lambda *_: Future())
        assert call(session) == "application"

    assert call(session) == "edge"
    for nodes in (harness.servers, harness.device):
        nodes.close()
        assert call(session) == "application"


@pytest.mark.live
def test_a_pause_corrects_a_local_time_that_was_too_low(session: Any, harness: Harness) -> None:
    session._drlctl_offloader._local_s_per_value *= 0.6
    harness.request_s = 0.9 * LOCAL_S
    places = [call(session) for _ in range(12)]
    assert places.count("application") == 1


@pytest.mark.slow
@pytest.mark.parametrize("imports", ["drlctl, onnxruntime", "onnxruntime, drlctl"])
def test_the_patch_reaches_aliases_subclasses_and_older_sessions_but_not_drlctl(
    file: Path, imports: str
) -> None:
    script = f"""
import {imports}, numpy, onnx, shutil
from onnxruntime import InferenceSession as Alias
from drlctl.runtime.models.graph.untouched import wrap_onnx_model

class Subclass(Alias):
    def run(self, *arguments):
        return super().run(*arguments)

def copy(name):
    return shutil.copy({str(file)!r}, name)

feed = dict(x=numpy.ones((1, 3, 1, 1), "f"), gain=numpy.ones((), "f"))
weight = onnxruntime.OrtValue.ortvalue_from_numpy(feed["gain"])
adapted = onnxruntime.SessionOptions()
adapted.add_initializer("w", weight)
sessions = [Alias(copy("older")), Alias(copy("adapted"), adapted)]
drlctl.patch_onnxruntime()
drlctl.patch_onnxruntime()
later = [Alias(copy("alias")), Subclass(copy("subclass")), drlctl.InferenceSession(copy("own"))]
for session in [*sessions, *later]:
    session.run(None, feed)
wrap_onnx_model(onnx.load({str(file)!r}))(list(feed.values()))
"""
    done = subprocess.run(
        [sys.executable, "-c", script], cwd=file.parent, capture_output=True, text=True, check=True
    )
    assert re.findall(r"(\w+) runs locally, because (no site|Session)", done.stderr) == [
        ("older", "no site"),
        ("adapted", "Session"),
        *((name, "no site") for name in ("alias", "subclass", "own")),
    ]


def test_what_came_before_the_import_of_drlctl_stays_local(file: Path) -> None:
    (file.parent / "noise").mkdir()
    noise = write(
        file.parent / "noise", "(float[1] x) => (float[1] y) { y = RandomUniformLike(x) }"
    )
    script = f"""
import numpy, onnxruntime

feed = dict(x=numpy.ones((1, 3, 1, 1), "f"), gain=numpy.ones((), "f"))
weight = onnxruntime.OrtValue.ortvalue_from_numpy(feed["gain"])
early, early_run = onnxruntime.SessionOptions(), onnxruntime.RunOptions()
early.add_initializer("w", weight)
onnxruntime.set_seed(1)

import drlctl

drlctl.InferenceSession({str(noise)!r}).run(None, dict(x=[1]))
drlctl.InferenceSession({str(file)!r}, early).run(None, feed)
plain = drlctl.InferenceSession({str(file)!r}, onnxruntime.SessionOptions())
plain.run(None, feed, early_run)
plain.run(None, feed, onnxruntime.RunOptions())
"""
    done = subprocess.run(
        [sys.executable, "-c", script], cwd=file.parent, capture_output=True, text=True, check=True
    )
    reasons = re.findall(r"runs locally, because .*?(seed|\w+Options|no site)", done.stderr)
    assert reasons == ["seed", "SessionOptions", "RunOptions", "no site"]


def test_external_weights_count_for_the_hash(file: Path) -> None:
    onnx.save(
        onnx.load(file), file, save_as_external_data=True, location="weights.bin", size_threshold=0
    )
    before = hash_source(file)
    file.with_name("weights.bin").write_bytes(np.float32(5).tobytes())
    assert len({"", before, hash_source(file)}) == 3
    assert hash_source(file.read_bytes()) == ""
    file.write_bytes(file.read_bytes().replace(b"weights.bin", b"/etc/passwd"))
    assert hash_source(file) == ""
