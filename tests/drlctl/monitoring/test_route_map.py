"""Tests of the map of routes, and of its text in `drlctl status`."""

from __future__ import annotations

import io

import pytest
from msgspec.structs import replace

from drlctl.monitoring.route_map import MOST_GROUPS, build_route_map
from drlctl.operate.status import build_status, subtract_status
from drlctl.operate.status_screen import print_status
from drlctl.runtime.core.topology import make_node_name
from drlctl.runtime.messages import NodeTelemetry, StatusReport
from drlctl.runtime.messages.route_map import IN_USE, SILENT, RouteReport

RACK = RouteReport(
    edge="rack",
    state=IN_USE,
    slowdown=2.0,
    cores=4,
    backlog_s=0.01,
    rate_bytes_per_s=1e6,
    num_sent=30,
)
PI = replace(RACK, edge="pi", slowdown=8.0, cores=1, num_sent=10)


def device(name: str, *routes: RouteReport) -> StatusReport:
    own = (NodeTelemetry(tier="device"),)
    return StatusReport(
        request_id=0,
        name=name,
        tier="device",
        pid=1,
        emulated=False,
        telemetry=own,
        links=(),
        counters={},
        models=(),
        routes=routes,
    )


def test_status_shows_the_shares_of_a_window_and_a_lost_edge() -> None:
    before = build_status(
        {name: device(name, RACK, PI) for name in ("camera", "camera-1", "phone")}
    )
    assert [(edge.seen.edge, edge.speed, edge.seen.num_sent) for edge in before.routes.edges] == [
        ("pi", 0.25, 30),
        ("rack", 1.0, 90),
    ]
    assert not before.problems
    cameras = {
        name: device(name, replace(RACK, num_sent=33), replace(PI, num_sent=11))
        for name in ("camera", "camera-1")
    }
    now = build_status(
        {**cameras, "phone": device("phone", replace(RACK, num_sent=40), replace(PI, state=SILENT))}
    )
    assert now.problems == (
        "phone cannot connect to the server pi; is it running, and is its port open?",
    )
    print_status(subtract_status(now, before), screen := io.StringIO())
    assert "2 x camera -> pi 25%, rack 75%\nphone -> rack 100%; LOST: pi\n" in screen.getvalue()


def test_a_large_fleet_fits_a_screen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    edges = [
        replace(RACK, edge=make_node_name("server-in-the-basement-of-hall", index))
        for index in range(16)
    ]
    names = [make_node_name("camera", index) for index in range(64)]
    print_status(
        build_status({name: device(name, *edges) for name in names}), screen := io.StringIO()
    )
    lines = screen.getvalue().splitlines()
    assert max(map(len, lines)) <= 80
    assert len(lines) < 50
    assert "--wide" not in screen.getvalue()


def test_devices_of_many_kinds_are_grouped_by_their_routes() -> None:
    names = [letter * 3 for letter in "abcdefghijklmnopqrstuvwxyz"[: MOST_GROUPS + 1]]
    (group,) = build_route_map(dict.fromkeys(names, (RACK, PI)), {}).groups
    assert group.label == "aaa, bbb, ccc and 14 more"
