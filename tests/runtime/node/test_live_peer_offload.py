"""Tests of peer offloading between two live edges."""

from __future__ import annotations

import math
import os
import signal
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from drlctl.runtime.messages import Decision, Failure, Outcome, Result, Submit, Work
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.launch import RunningNodes, launch_node, launch_nodes
from drlctl.runtime.protocol.peers.handover import HandoverConfig
from drlctl.runtime.topology import LinkConfig, TierConfig, Topology
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.runtime.live_helpers import wait_for_all_tiers, wait_until

pytestmark = pytest.mark.timed

JOB_S = 0.04
"""EMULATED time of the whole model on an edge."""
DELAY_S = 0.002
"""EMULATED one-way delay between the edges."""
WAIT_S = 30.0
WHOLE = Decision(model="digits-cnn", variant="fp32", cuts=(0, 7), exit=2)
THREE_TIERS = Decision(model="digits-cnn", variant="fp32", cuts=(2, 5), exit=2)
ALONE = Topology(
    edge=TierConfig(full_model_s=JOB_S),
    neighbour=LinkConfig(delay_s=DELAY_S),
    telemetry_period_s=0.05,
    peer_timeout_s=0.4,
    max_in_flight=64,
)
TOGETHER = Topology(
    edge=TierConfig(full_model_s=JOB_S, handover=HandoverConfig()),
    num_edges=2,
    neighbour=LinkConfig(delay_s=DELAY_S),
    telemetry_period_s=0.05,
    peer_timeout_s=0.4,
    max_in_flight=64,
)


@pytest.fixture(scope="module")
def nodes(digits_model: Path) -> Iterator[RunningNodes]:
    with launch_nodes(TOGETHER, digits_model) as running:
        yield running


@pytest.fixture
def edge(nodes: RunningNodes, context: Context) -> Iterator[Session]:
    """A client of the first edge, whose neighbour is idle."""
    with Session(context, nodes.edge_address) as session:
        wait_until(lambda: [round(node.backlog_s, 3) for node in session.status().neighbours] == [0.0], "an idle neighbour")
        yield session


def give(session: Session, request_ids: range, image: np.ndarray, budget_s: float = WAIT_S) -> None:
    """Send several requests to an edge at once."""
    for request_id in request_ids:
        session.send(Work(request_id=request_id, decision=WHOLE, stage=0, budget_s=budget_s), image)


def ends(session: Session, number: int) -> list[Result | Failure]:
    """The next `number` results or failures."""
    until_s, found = time.perf_counter() + WAIT_S, []
    while len(found) < number:
        received = session.receive(1.0)
        assert time.perf_counter() < until_s, f"{len(found)} of {number} ends within {WAIT_S} s"
        if received is not None and isinstance(received[0], Result | Failure):
            found.append(received[0])
    return found


def counters(session: Session) -> Counter[str]:
    return Counter(session.status().counters)


def test_breakdowns_of_offloaded_requests_are_complete(nodes: RunningNodes, edge: Session, context: Context, images: np.ndarray) -> None:
    """Offloaded requests are marked, and their breakdowns sum to the latency."""
    with Session(context, nodes.device_address) as device:
        wait_for_all_tiers(device)
        for request_id in range(24):
            device.send(Submit(request_id=request_id, model="digits-cnn", deadline_s=WAIT_S, decision=THREE_TIERS), images[request_id])
        outcomes = [received[0] for received in (device.receive(WAIT_S) for _ in range(24)) if received is not None]
    handed = [outcome for outcome in outcomes if isinstance(outcome, Outcome) and outcome.handed_over]
    assert len(outcomes) == 24
    assert handed
    for outcome in outcomes:
        assert isinstance(outcome, Outcome)
        assert outcome.status == "ok", outcome.message
        assert math.isclose(outcome.breakdown.total_s(), outcome.latency_s, abs_tol=1e-9)
        assert min(outcome.breakdown.compute_s) > 0
        assert outcome.link_bytes[1] > 0
    assert min(min(outcome.handover_bytes) for outcome in handed) > 0
    assert min(outcome.breakdown.handover_s for outcome in handed) >= 2 * DELAY_S


def test_an_overloaded_edge_hands_work_to_its_neighbour(edge: Session, images: np.ndarray) -> None:
    """An overloaded edge offloads requests to its neighbour, and every request ends."""
    before = counters(edge)
    give(edge, range(100, 150), images[0], 30 * JOB_S)
    ended = ends(edge, 50)
    answered = [end for end in ended if isinstance(end, Result)]
    assert {end.status for end in ended if isinstance(end, Failure)} <= {"deadline", "overload"}
    handed = counters(edge)["handovers_answered"] - before["handovers_answered"]
    assert handed == sum(end.spans[0].handed_over for end in answered) >= 1


def test_a_loaded_neighbour_is_given_nothing(nodes: RunningNodes, edge: Session, context: Context, images: np.ndarray) -> None:
    """Nothing is offloaded to a busy neighbour."""
    before = counters(edge)
    with Session(context, nodes.addresses["edge-1"]) as neighbour:
        for request_id in range(200, 260):
            work = Work(request_id=request_id, decision=WHOLE, stage=0, budget_s=30.0, handed_over=True)
            neighbour.send(work, images[0])
        wait_until(lambda: any(node.backlog_s > 30 * JOB_S for node in edge.status().neighbours), "its report")
        give(edge, range(300, 310), images[0])
        assert counters(edge)["handed_over"] == before["handed_over"]
        assert all(isinstance(end, Result) for end in ends(edge, 10))
        assert len(ends(neighbour, 60)) == 60


def test_a_stopped_neighbours_requests_run_here(nodes: RunningNodes, edge: Session, context: Context, images: np.ndarray) -> None:
    """If the neighbour is stopped, its requests run here, its late answers are ignored, and later it gets requests again."""
    with Session(context, nodes.edge_address) as watcher:  # a session that waits for a status drops the results that arrive meanwhile
        watcher.status()
        give(edge, range(400, 430), images[0])
        wait_until(lambda: (now := counters(watcher))["handed_over"] > now["handovers_answered"], "a hand-over")
    nodes.processes["edge-1"].signal(signal.SIGSTOP)
    try:
        ended = ends(edge, 30)
        assert sorted(end.request_id for end in ended) == list(range(400, 430))
        assert all(isinstance(end, Result) for end in ended)
        assert counters(edge)["taken_back"] > 0
    finally:
        nodes.processes["edge-1"].signal(signal.SIGCONT)
    wait_until(lambda: counters(edge)["late_handovers"] > 0, "a late answer")
    wait_until(lambda: bool(edge.status().neighbours), "the neighbour to be heard of again")


def test_a_killed_neighbour_costs_nobody_an_answer(digits_model: Path, tmp_path: Path, context: Context, images: np.ndarray) -> None:
    """If the neighbour is killed, its requests run here."""
    config = NodeConfig(name="edge-1", tier="edge", model_dirs=(str(digits_model),), topology=TOGETHER, exit_with_parent=True)
    victim = launch_node(config, tmp_path)
    neighbours = (str(victim.ready["address"]),)
    survivor = launch_node(
        NodeConfig(
            name="edge", tier="edge", model_dirs=(str(digits_model),), neighbours=neighbours, topology=TOGETHER, exit_with_parent=True
        ),
        tmp_path,
    )
    try:
        address = str(survivor.ready["address"])
        with Session(context, address) as session, Session(context, address) as watch:  # the client ignores answers to other requests
            wait_until(lambda: bool(watch.status().neighbours), "the edges to know each other")
            give(session, range(40), images[0])
            wait_until(lambda: counters(watch)["handed_over"] > 0, "a hand-over")
            os.kill(victim.pid, signal.SIGKILL)
            ended = ends(session, 40)
            assert sorted(end.request_id for end in ended) == list(range(40))
            assert all(isinstance(end, Result) for end in ended)
            assert counters(watch)["taken_back"] > 0
            give(session, range(50, 60), images[0])
            assert all(isinstance(end, Result) for end in ends(session, 10))
            assert watch.status().neighbours == ()
        survivor.check()
    finally:
        survivor.stop()
        victim.stop()
