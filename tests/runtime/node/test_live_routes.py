"""Tests of a live device with several unequal edges."""

from __future__ import annotations

import signal
from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.runtime.core.topology import DeviceGroup, EdgeGroup, LinkConfig, TierConfig, Topology
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import Decision, Outcome, Submit
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.waiting import wait_until

pytestmark = [pytest.mark.timed, pytest.mark.long]

JOB_S, FAR_S = 0.03, 0.1
"""EMULATED time of the whole model on the usual edge, and one-way delay to the far one."""
WHOLE = Decision(model="digits-cnn", variant="fp32", cuts=(0, 7), exit=2)
SITE = Topology(
    edge=TierConfig(full_model_s=JOB_S),
    edges={
        "slow": EdgeGroup(time_factor=3.0),
        "fast": EdgeGroup(),
        "far": EdgeGroup(uplink=LinkConfig(delay_s=FAR_S)),
    },
    peer_timeout_s=10.0,
)


def test_requests_take_the_best_route_that_is_there(
    digits_model: Path, context: Context, images: np.ndarray
) -> None:
    with (
        launch_nodes(SITE, digits_model) as nodes,
        Session(context, nodes.device_address) as device,
    ):
        ids = iter(range(1000))

        def answer(route: str = "") -> Outcome:
            decision = msgspec.structs.replace(WHOLE, route=route)
            device.send(
                Submit(request_id=next(ids), model=WHOLE.model, deadline_s=30.0, decision=decision),
                images[0],
            )
            outcome = device.receive(30.0)[0]
            assert outcome.status == "ok", outcome.message
            return outcome

        def wait_for(*names: str) -> None:
            wait_until(
                lambda: (
                    {edge.name for edge in device.status().edges if edge.state == "in use"}
                    == set(names)
                ),
                "these routes",
            )

        wait_for("slow", "fast", "far")
        assert answer("slow").breakdown.compute_s[1] > 2.7 * JOB_S
        assert answer("far").breakdown.transfer_s[0] > 2 * FAR_S
        wait_until(lambda: [answer().route for _ in range(3)] == ["fast"] * 3, "the fast edge")
        nodes.processes["fast"].signal(signal.SIGKILL)
        wait_for("slow", "far")
        assert {answer().route for _ in range(3)} <= {"slow", "far"}
        reported = {route.edge: route for route in device.status().routes}
        assert (reported["fast"].state, reported["fast"].num_sent >= 3) == ("does not answer", True)
        assert reported["slow"].slowdown == pytest.approx(3 * reported["far"].slowdown)
        nodes.restart("fast")
        wait_for("slow", "fast", "far")
        wait_until(lambda: answer().route == "fast", "the fast edge again")


def test_the_cloud_computes_the_stages_of_the_edge_on_the_direct_route(
    digits_model: Path, context: Context, images: np.ndarray
) -> None:
    """The cloud also answers while no edge does, and does not become the device's home."""
    topology = Topology(
        edge=TierConfig(full_model_s=JOB_S),
        cloud_uplink=LinkConfig(delay_s=FAR_S),
        peer_timeout_s=10.0,
    )
    with (
        launch_nodes(topology, digits_model) as nodes,
        Session(context, nodes.device_address) as device,
    ):

        def answer(request_id: int, route: str, cuts: tuple[int, int] = (2, 5)) -> Outcome:
            decision = msgspec.structs.replace(WHOLE, route=route, cuts=cuts)
            device.send(
                Submit(
                    request_id=request_id, model=WHOLE.model, deadline_s=30.0, decision=decision
                ),
                images[0],
            )
            outcome = device.receive(30.0)[0]
            assert outcome.status == "ok", outcome.message
            return outcome

        def states() -> list[tuple[str, str]]:
            return [(route.edge, route.state) for route in device.status().routes]

        wait_until(lambda: states() == [("edge", "in use"), ("cloud", "in use")], "both routes")
        by_edge = answer(0, "edge")
        direct = answer(1, "cloud")
        assert (direct.route, direct.decision and direct.decision.cuts) == ("cloud", (2, 2))
        assert (direct.prediction, direct.confidence) == (
            by_edge.prediction,
            pytest.approx(by_edge.confidence),
        )
        assert (
            direct.breakdown.compute_s[1]
            == direct.breakdown.transfer_s[1]
            == direct.link_bytes[1]
            == 0
        )
        assert direct.breakdown.compute_s[2] > 0
        assert direct.breakdown.transfer_s[0] > 2 * FAR_S
        nodes.processes["edge"].signal(signal.SIGKILL)
        wait_until(
            lambda: states() == [("edge", "does not answer"), ("cloud", "in use")],
            "the loss of the edge",
        )
        assert answer(2, "", WHOLE.cuts).route == "cloud"


def test_a_shared_cell_does_not_run_live(digits_model: Path) -> None:
    with pytest.raises(InvalidConfig, match="cannot share an emulated link"):
        launch_nodes(Topology(devices={"camera": DeviceGroup(count=2, per_cell=2)}), digits_model)
