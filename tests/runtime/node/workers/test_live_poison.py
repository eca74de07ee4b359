"""Tests that a request which crashes, hangs or exhausts a worker process harms only itself."""

from __future__ import annotations

import itertools
import random
import re
import signal
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
import psutil
import pytest

from benchmarks.serving.poison import POISONED_PATH, write_model
from benchmarks.serving.poison.sitecustomize import BROKEN, MARKS
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.inference.batching import BatchingConfig
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.tenancy import TenancyConfig
from drlctl.runtime.messages import TIERS, Cancel, Decision, Outcome, Submit
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.node.workers import supervisor
from drlctl.runtime.node.workers.fork_server import ForkServer
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.node_thread import serving
from tests.support.live.waiting import wait_for_all_tiers, wait_until

pytestmark = pytest.mark.live

CUTS = {"device": (1, 1), "edge": (0, 1), "cloud": (0, 0)}
STATUSES = dict.fromkeys(["crash", "hang", "deadlock"], "bad_input") | dict.fromkeys(
    ["allocation", "kill", "garbage"], "overload"
)
IDS = itertools.count(1000)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("poison")
    file, examples = write_model(folder)
    return build_spec(add_spec(file, ModelOptions(variants=("fp32",), samples=examples)), folder)


@pytest.fixture(autouse=True)
def poisoned(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PYTHONPATH", POISONED_PATH)
    monkeypatch.setenv(BROKEN, str(tmp_path / "broken"))


def make_topology(cores: int = 1, max_batch: int = 1) -> Topology:
    """The cache adds inspections. Without admission control, only poison can fail a request."""
    batching = BatchingConfig(max_batch=max_batch, fixed_fraction=0.9)
    tier = TierConfig(
        cores=cores, batching=batching, cache=CacheConfig(), tenancy=TenancyConfig(admission=False)
    )
    return Topology(peer_timeout_s=30.0, device=tier, edge=tier, cloud=tier)


@contextmanager
def run_device(
    model: Path, context: Context, topology: Topology
) -> Iterator[tuple[RunningNodes, Session]]:
    with RunningNodes() as nodes:
        nodes.start(
            NodeConfig(name="device", tier="device", model_dirs=(str(model),), topology=topology)
        )
        with Session(context, nodes.device_address) as session:
            yield nodes, session


def send(session: Session, kind: str = "", tier: str = "device") -> int:
    """Send poison, or else a request whose input is its id."""
    number = next(IDS)
    decision = Decision(model="double", variant="fp32", cuts=CUTS[tier], exit=0)
    submit = Submit(
        request_id=number, model="double", deadline_s=90.0, decision=decision, with_output=True
    )
    session.send(submit, np.array([[MARKS.get(kind, number), 1]], np.float32))
    return number


def collect(session: Session, numbers: list[int]) -> dict[int, str]:
    """The statuses of at least these requests. Each response must be right."""
    statuses: dict[int, str] = {}
    while not statuses.keys() >= set(numbers):
        outcome, tensors = session.receive(100.0)
        assert isinstance(outcome, Outcome)
        statuses[outcome.request_id] = outcome.status
        if outcome.status == "ok":
            assert tensors[0].tolist() == [[2 * outcome.request_id, 2]]
    return statuses


def ask(session: Session, kind: str = "") -> str:
    number = send(session, kind)
    return collect(session, [number])[number]


def read_fault(session: Session) -> str:
    return session.status().condition.faults.get("restarts", "")


def mix(session: Session, kind: str, tier: str, rng: random.Random) -> None:
    """Send poison amid normal requests, and more of those until it has failed.

    An endless input is cancelled instead.
    """
    normal = [send(session, tier=tier) for _ in range(rng.randint(1, 4))]
    poison = send(session, kind, tier)
    statuses: dict[int, str] = {}
    while not statuses or (kind != "endless" and poison not in statuses):
        normal += [send(session, tier=tier) for _ in range(rng.randint(3, 5))]
        statuses |= collect(session, [number for number in normal if number not in statuses])
    assert statuses.pop(poison, None) == STATUSES.get(kind), (kind, tier)
    assert {statuses[number] for number in normal} == {"ok"}, (kind, tier)
    session.send(Cancel(request_id=poison))


def list_processes(nodes: RunningNodes) -> list[psutil.Process]:
    return [
        each
        for node in map(psutil.Process, nodes.pids.values())
        for each in (node, *node.children(recursive=True))
    ]


def is_running(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("cores", "max_batch"), [(1, 1), (1, 4), (2, 4)])
def test_any_poison_on_any_tier(model: Path, context: Context, cores: int, max_batch: int) -> None:
    """Each configuration tries each kind on another tier, so together they try all pairs."""
    rng = random.Random(cores + max_batch)
    shift = cores + max_batch // 4
    cases = [(kind, TIERS[(index + shift) % 3]) for index, kind in enumerate(MARKS)]
    with (
        launch_nodes(make_topology(cores, max_batch), model) as nodes,
        Session(context, nodes.device_address) as session,
    ):
        wait_for_all_tiers(session)
        before_bytes = sum(each.memory_info().rss for each in list_processes(nodes))
        for kind, tier in rng.sample(cases, len(cases)):
            address = urlsplit(nodes.addresses[tier])
            with closing(socket.create_connection((address.hostname, address.port))) as stalled:
                # The beginning of ZeroMQ's greeting.
                stalled.sendall(b"\xff" + bytes(8) + b"\x7f\x03")
                mix(session, kind, tier, rng)

        assert set(
            collect(session, last := [send(session, tier=tier) for tier in TIERS]).items()
        ) >= {(number, "ok") for number in last}
        nodes.check()
        assert len(list_processes(nodes)) == 3 * len(TIERS)
        assert sum(each.memory_info().rss for each in list_processes(nodes)) < before_bytes + 50e6


@pytest.mark.long
def test_innocent_requests_survive_in_a_batch_and_on_another_core(
    model: Path, context: Context
) -> None:
    with run_device(model, context, make_topology(2, 4)) as (nodes, session):
        for kind in ("crash", "allocation", "kill", "garbage"):
            mix(session, kind, "device", random.Random(0))
        number = send(session)
        for process in list_processes(nodes)[1:]:  # the fork server too
            process.kill()
        assert collect(session, [number]) == {number: "ok"}


def test_a_dying_fork_server_is_replaced() -> None:
    """It has closed its socket, but its process has not ended yet."""
    ours, theirs = socket.socketpair()
    with ours, theirs, closing(ForkServer()) as server:
        server.start()
        with server._channel.socket as first:
            psutil.Process(server._pid).suspend()
            first.shutdown(socket.SHUT_RDWR)
            worker = server.fork(theirs)
        with server._channel.socket:
            assert is_running(psutil.Process(worker))
            assert server.end(worker) == -signal.SIGKILL


def test_another_core_computes_beside_a_hung_job(model: Path, context: Context) -> None:
    with run_device(model, context, make_topology(cores=2)) as (nodes, session):
        before = list_processes(nodes)
        send(session, "hang")
        assert ask(session) == "ok"
        assert list_processes(nodes) == before


@pytest.mark.long
def test_a_hung_worker_is_replaced(model: Path, context: Context) -> None:
    with run_device(model, context, make_topology()) as (_, session):
        send(session, "hang")
        assert ask(session) == "ok"


@pytest.mark.long
@pytest.mark.parametrize("fault", ["crash 1", "crash 3", "hang 1", "hang 3", "error 1"])
def test_a_sick_machine_takes_the_blame_and_recovers(
    model: Path, context: Context, tmp_path: Path, fault: str
) -> None:
    statuses: set[str] = set()

    def has_failed() -> bool:
        send(session)
        statuses.add(session.receive(100.0)[0].status)
        return "internal" in statuses

    with run_device(model, context, make_topology()) as (_, session):
        (tmp_path / "broken").write_text(fault)
        send(session)  # two are in flight, because a hang is cancelled only if another job waits
        wait_until(has_failed, "a failure", 100.0)
        assert "bad_input" not in statuses
        wait_until(lambda: re.search("self-test|driver has", read_fault(session)), "the fault")
        assert session.status().telemetry[0].is_sick

        (tmp_path / "broken").unlink()
        wait_until(lambda: not read_fault(session), "the recovery", 100.0)
        assert ask(session) == "ok"
        assert not session.status().telemetry[0].is_sick


@pytest.mark.long
def test_a_stream_of_poison_leaves_the_machine_healthy(model: Path, context: Context) -> None:
    with run_device(model, context, make_topology()) as (_, session):
        assert [ask(session, "crash") for _ in range(6)] == 6 * ["bad_input"]
        assert ask(session) == "ok"
        assert not session.status().telemetry[0].is_sick


@pytest.mark.long
def test_a_machine_with_an_unexplained_crash_blames_no_input(
    model: Path, context: Context, tmp_path: Path
) -> None:
    """The poison has just used up the long self-test, so the machine passes despite its fault."""
    with run_device(model, context, make_topology()) as (nodes, session):
        assert ask(session, "crash") == "bad_input"

        worker = list_processes(nodes)[-1]
        (tmp_path / "broken").write_text("crash 3")
        assert [ask(session) for _ in range(3)] == 3 * ["ok"]
        (tmp_path / "broken").unlink()
        assert not is_running(worker)

        assert ask(session, "crash") == "internal"
        assert not session.status().telemetry[0].is_sick


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_stopped_node_leaves_no_hung_worker(model: Path, context: Context, number: int) -> None:
    with run_device(model, context, make_topology()) as (nodes, session):
        processes = list_processes(nodes)
        processes[-1].suspend()
        send(session)
        wait_until(lambda: session.status().counters.get("requests") == 1, "the request")
        session.close()
        processes[0].send_signal(number)
        wait_until(lambda: not any(map(is_running, processes)), "the end of all processes")
        assert nodes.processes["device"].stop() == (0 if number == signal.SIGTERM else -number)


def test_a_job_within_its_expected_time_is_not_hung(
    model: Path, context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One long operator cannot be cancelled. A suspended worker stands in for it."""
    monkeypatch.undo()  # this process keeps its fork server, which must not be poisoned
    monkeypatch.setattr(supervisor, "SILENT_PERIODS", 1000)
    config = NodeConfig(
        name="device",
        tier="device",
        model_dirs=(str(model),),
        topology=Topology(device=TierConfig(cores=1)),
    )
    with serving(config) as node, Session(context, node.address) as session:
        psutil.Process(node._workers._child.pid).suspend()
        number = send(session)
        wait_until(lambda: node._workers._running, "the job")
        task = node._workers._running[0]
        node.machine.node.scheduler.pool.busy[0].work_s = 1e6
        session.send(Cancel(request_id=number))
        wait_until(lambda: np.isfinite(task.kill_at_s), "the cancellation")
        assert task.kill_at_s > task.started_at_s + 100
