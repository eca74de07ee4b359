"""Tests of live nodes, including invalid requests and failing nodes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import psutil
import pytest
import zmq

from drlctl.runtime.core.topology import Topology
from drlctl.runtime.errors import PeerLost, SystemFailure
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import Decision, Failure, Result, Submit, Work
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.transport.frames import MAX_FRAMES, to_frames
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.waiting import wait_for_all_tiers, wait_until

pytestmark = pytest.mark.timed

TOPOLOGY = Topology(telemetry_period_s=0.05, peer_timeout_s=0.4)
WAIT_S = 30.0


@pytest.fixture(scope="module")
def nodes(digits_model: Path) -> Iterator[RunningNodes]:
    with launch_nodes(TOPOLOGY, digits_model) as running:
        yield running


@pytest.fixture
def session(nodes: RunningNodes, context: Context) -> Iterator[Session]:
    with Session(context, nodes.device_address) as session:
        wait_for_all_tiers(session)
        yield session


def decision(cuts: tuple[int, int], exit: int = 2, variant: str = "fp32") -> Decision:
    return Decision(model="digits-cnn", variant=variant, cuts=cuts, exit=exit)


@pytest.mark.parametrize("variant", ["fp32", "int8"])
@pytest.mark.parametrize("cuts", [(7, 7), (0, 7), (0, 0), (3, 7), (0, 4), (2, 2), (2, 5), (5, 6)])
def test_every_architecture_gives_the_models_answer(
    session: Session, digits_model: Path, images: np.ndarray, variant: str, cuts: tuple[int, int]
) -> None:
    """At any cut, the response is the whole model's, and the breakdown sums to the latency."""
    (logits,) = Engine(digits_model).run(variant, 0, 7, 2, [images[0]])
    outcome = session.infer("digits-cnn", images[0], 5.0, decision(cuts, variant=variant))
    assert outcome.status == "ok", outcome.message
    assert outcome.prediction == int(logits.argmax())
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s, abs=1e-9)
    assert (outcome.link_bytes[0] > 0) == (cuts[0] < 7)
    assert (outcome.link_bytes[1] > 0) == (cuts[1] < 7)


def test_without_a_controller_the_fallback_serves(session: Session, images: np.ndarray) -> None:
    """Without a controller, the fallback decides device-only."""
    outcome = session.infer("digits-cnn", images[0], 5.0)
    assert (outcome.status, outcome.decided_by) == ("ok", "fallback")
    assert outcome.decision == decision((7, 7))


def test_reuse_is_off_by_default(session: Session, images: np.ndarray) -> None:
    """By default, there are neither caches nor filters."""
    outcomes = [
        session.infer("digits-cnn", images[0], 5.0, decision((7, 7)), stream="door")
        for _ in range(2)
    ]
    assert [(outcome.status, outcome.reused) for outcome in outcomes] == [("ok", "no")] * 2
    assert {outcome.breakdown.reuse_s for outcome in outcomes} == {(0.0, 0.0, 0.0)}
    assert not [name for name in session.status().counters if name.startswith(("cache", "filter"))]


@pytest.mark.parametrize(
    ("model", "shape", "dtype", "given", "words"),
    [
        ("digits-cnn", (1, 1, 32, 32), "uint8", None, "carries uint8[1, 1, 64, 64]"),
        ("digits-cnn", (1, 1, 64, 64), "float32", None, "got float32"),
        ("no-such-model", (1, 1, 64, 64), "uint8", None, "does not exist"),
        ("digits-cnn", (1, 1, 64, 64), "uint8", decision((0, 0), variant="fp8"), "'fp8'"),
        ("digits-cnn", (1, 1, 64, 64), "uint8", decision((2, 6), exit=0), "go past exit 0"),
        ("digits-cnn", (1, 1, 64, 64), "uint8", decision((2, 6), exit=9), "exit 9"),
    ],
)
def test_bad_input_is_one_clear_error_and_the_node_goes_on(
    *,
    session: Session,
    images: np.ndarray,
    model: str,
    shape: tuple[int, ...],
    dtype: str,
    given: Decision | None,
    words: str,
) -> None:
    """An invalid request fails with `bad_input`, and the next one is served."""
    outcome = session.infer(model, np.zeros(shape, dtype), 2.0, given)
    assert outcome.status == "bad_input"
    assert words in outcome.message
    assert session.infer("digits-cnn", images[0], 5.0, decision((0, 7))).status == "ok"


def test_nan_activations_are_refused(
    nodes: RunningNodes, context: Context, digits_model: Path
) -> None:
    """Activations with NaN fail with `bad_input`, and the edge continues to serve."""
    engine = Engine(digits_model)
    (spec,) = engine.manifest.variants["fp32"].cuts[3]
    tensor = np.full(spec.shape, np.nan, dtype=np.float32)
    with Session(context, nodes.edge_address) as edge:
        for value, kind in ((tensor, Failure), (np.zeros_like(tensor), Result)):
            edge.send(Work(request_id=1, decision=decision((3, 7)), stage=3, budget_s=5.0), value)
            response = edge.receive(5.0)[0]  # type: ignore[index]
            assert isinstance(response, kind)
            if isinstance(response, Failure):
                assert response.status == "bad_input"
                assert "NaN" in response.message


GOOD_HEADER = bytes(to_frames(Submit(request_id=1, model="digits-cnn", deadline_s=1.0))[0])


@pytest.mark.parametrize(
    "frames",
    [
        [b""],
        [b"garbage that is no header"],
        [GOOD_HEADER[:-3]],
        [GOOD_HEADER, b"a frame that was not announced"],
        [b"x"] * (MAX_FRAMES + 5),
        [b"drl4" + bytes(200_000)],
        [GOOD_HEADER.replace(b"digits-cnn", b"\xff\xfe\xfd\xfc\xfb\xff\xfe\xfd\xfc\xfb")],
    ],
    ids=[
        "empty",
        "garbage",
        "truncated",
        "extra-frame",
        "many-frames",
        "oversized-header",
        "bad-utf8",
    ],
)
@pytest.mark.parametrize("tier", ["device", "edge", "cloud"])
def test_bytes_that_are_no_message_do_no_harm(
    *,
    nodes: RunningNodes,
    context: Context,
    session: Session,
    images: np.ndarray,
    tier: str,
    frames: list[bytes],
) -> None:
    """Each tier counts malformed messages and continues to serve."""
    raw = zmq.Context()
    with Session(context, nodes.addresses[tier]) as target:  # type: ignore[index]
        before = target.status().counters.get("malformed", 0)
        with raw.socket(zmq.DEALER) as socket:
            socket.linger = 1000
            socket.connect(nodes.addresses[tier])  # type: ignore[index]
            socket.send_multipart(frames)
            wait_until(
                lambda: target.status().counters.get("malformed", 0) == before + 1,
                "the message to be counted",
            )

    raw.term()
    assert session.infer("digits-cnn", images[0], 5.0, decision((2, 5))).status == "ok"


def test_a_deadline_too_short_is_told(session: Session, images: np.ndarray) -> None:
    """A request that cannot meet its deadline fails. tests/runtime/faults checks in virtual time
    when it does.
    """
    outcome = session.infer("digits-cnn", images[0], 1e-4, decision((2, 5)))
    assert outcome.status == "deadline"


def test_a_frozen_edge_fails_requests_and_heals(
    nodes: RunningNodes, session: Session, images: np.ndarray
) -> None:
    """While the edge is stopped, requests that need it fail without waiting for their deadline;
    afterwards they succeed again.
    """
    edge = nodes.processes["edge"]
    edge.signal(signal.SIGSTOP)
    try:
        assert (
            session.infer("digits-cnn", images[0], WAIT_S, decision((0, 7))).status == "peer_lost"
        )
        assert session.infer("digits-cnn", images[0], 5.0, decision((7, 7))).status == "ok"
        wait_until(lambda: len(session.status().telemetry) == 1, "the device to notice")
        assert (
            session.infer("digits-cnn", images[0], WAIT_S, decision((0, 7))).status == "peer_lost"
        )
    finally:
        edge.signal(signal.SIGCONT)

    wait_until(
        lambda: session.infer("digits-cnn", images[0], 2.0, decision((2, 5))).status == "ok",
        "the edge to serve again",
    )


@pytest.mark.long
@pytest.mark.parametrize("victim", ["edge", "cloud"])
def test_a_killed_node_leaves_the_rest_serving(
    nodes: RunningNodes, session: Session, images: np.ndarray, victim: str
) -> None:
    """After a node was killed, all requests end, and those that do not need it succeed."""
    process = nodes.processes[victim]
    try:
        for request_id in range(20):
            session.send(
                Submit(
                    request_id=request_id,
                    model="digits-cnn",
                    deadline_s=2.0,
                    decision=decision((2, 5)),
                ),
                images[request_id],
            )
            if request_id == 10:
                os.kill(process.pid, signal.SIGKILL)
        answered = set()
        until_s = time.perf_counter() + WAIT_S
        while len(answered) < 20 and time.perf_counter() < until_s:
            received = session.receive(0.1)
            if received is not None:
                answered.add(received[0].request_id)  # type: ignore[union-attr]
        assert len(answered) == 20
        assert session.infer("digits-cnn", images[0], 5.0, decision((7, 7))).status == "ok"
        if victim == "cloud":
            assert session.infer("digits-cnn", images[0], 5.0, decision((0, 7))).status == "ok"
        wait_until(lambda: not process.alive, "the victim to be gone")
        with pytest.raises(SystemFailure, match=f"{victim} node ended by signal 9"):
            nodes.check()
    finally:
        nodes.restart(victim)

    wait_until(
        lambda: session.infer("digits-cnn", images[0], 2.0, decision((2, 5))).status == "ok",
        "all tiers to serve again",
    )


def test_nobody_there_is_peer_lost(context: Context) -> None:
    """An address without a node raises PeerLost in time."""
    with (
        Session(context, "tcp://127.0.0.1:9") as nobody,
        pytest.raises(PeerLost, match="is the node running"),
    ):
        nobody.status(timeout_s=0.2)


@pytest.mark.long
def test_leaving_by_exception_leaves_no_process(digits_model: Path) -> None:
    """After an exception in the `with` block, all nodes are ended."""
    pids: list[int] = []

    def fail_amid() -> None:
        with launch_nodes(TOPOLOGY, digits_model, preload=False) as running:
            pids.extend(running.pids.values())
            raise RuntimeError("something else")

    with pytest.raises(RuntimeError, match="something else"):
        fail_amid()
    assert len(pids) == 3
    assert not any(psutil.pid_exists(pid) for pid in pids)


def test_a_node_that_cannot_start_is_one_clear_error(tmp_path: Path) -> None:
    """If a node cannot start, SystemFailure has its reason, and no process is left."""
    before = {child.pid for child in psutil.Process().children(recursive=True)}
    with pytest.raises(SystemFailure, match="no model in"):
        launch_nodes(TOPOLOGY, tmp_path)
    assert {child.pid for child in psutil.Process().children(recursive=True)} <= before


@pytest.mark.long
def test_a_node_told_to_stop_exits_cleanly(digits_model: Path) -> None:
    """SIGTERM and SIGINT end a node with exit code 0."""
    with launch_nodes(TOPOLOGY, digits_model) as running:
        for tier, number in (
            ("device", signal.SIGTERM),
            ("edge", signal.SIGINT),
            ("cloud", signal.SIGTERM),
        ):
            process = running.processes[tier]
            process.signal(number)
            wait_until(lambda process=process: not process.alive, f"the {tier} to end")  # type: ignore[misc]
            assert process.stop() == 0


LAUNCHER = """
import os, sys
from pathlib import Path
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.core.topology import Topology
nodes = launch_nodes(Topology(), Path(sys.argv[1]), preload=False)
if sys.argv[2] == "with a forked helper" and os.fork() == 0:
    sys.stdin.read()
    os._exit(0)
print(*nodes.pids.values(), flush=True)
sys.stdin.read()
"""


@pytest.mark.long
@pytest.mark.parametrize("kind", ["alone", "with a forked helper"])
def test_nodes_end_when_their_launcher_is_killed(
    digits_model: Path, kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If their launcher is killed, nodes end by themselves."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # a killed launcher cannot remove its folder
    launcher = subprocess.Popen(
        [sys.executable, "-c", LAUNCHER, str(digits_model), kind],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert launcher.stdout is not None
    assert launcher.stdin is not None
    pids = [int(word) for word in launcher.stdout.readline().split()]
    assert len(pids) == 3
    launcher.kill()
    launcher.wait()
    launcher.stdout.close()
    with launcher.stdin:  # the helper runs until this is closed
        wait_until(lambda: not any(psutil.pid_exists(pid) for pid in pids), "the nodes to end")
