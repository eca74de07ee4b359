"""Tests of the status of a running system, and of its screen."""

from __future__ import annotations

import io

import pytest
from msgspec.structs import replace

from drlctl.monitoring.health import blame
from drlctl.operate.status import Questions, Silent, SystemStatus, build_status, subtract_status
from drlctl.operate.status_screen import print_status
from drlctl.runtime.messages import ControllerReport, Decision, StatusReport
from drlctl.runtime.messages.health import UNREACHED
from drlctl.runtime.messages.route_map import RouteReport
from drlctl.runtime.transport.sockets import Context
from tests.support.core.machines import LOGITS, computed, decision, make_device, make_node, submit
from tests.support.live.processes import DaemonProcess

CONTROLLER = ControllerReport(request_id=1, pid=1, stopping=False, decisions={"policy/policy": 7})


def device_after(*decisions: Decision) -> StatusReport:
    """A device that served requests with these decisions, each within 30 ms, and refused one."""
    device = make_device()
    for number, chosen in enumerate(decisions):
        device.handle(submit(number, 1.0 + number, chosen))
        device.handle(computed(number, 1.0 + number, 1.03 + number, [LOGITS]))
    device.handle(submit(99, 50.0, decision((3, 3)), deadline_s=0.0))
    device.handle(submit(100, 50.1, decision((3, 3))))
    return device.status(0, 50.2)


def screen(status: SystemStatus) -> str:
    file = io.StringIO()
    print_status(status, file)
    return file.getvalue()


def test_the_screen_of_a_working_system_fits() -> None:
    """On 80 columns, without a column left out."""
    nodes = {"device": device_after(*[decision((3, 3))] * 3), "edge": make_node().status(0, 0.7)}
    text = screen(
        build_status(
            {
                **nodes,
                "cloud": make_node("cloud", upstream=False).status(0, 0.7),
                "controller": CONTROLLER,
            }
        )
    )
    lines = text.splitlines()
    assert lines[0] == "everything works"
    assert max(map(len, lines)) <= 80
    assert "--wide" not in text
    assert "p50 within 50 ms" in text
    assert [line.split() for line in lines if line.startswith("device  ") and "fp32" in line] == [
        ["device", "fp32", "1", "client", "100.0%", "1"]
    ]
    assert "7 by policy" in text


def test_it_says_first_what_is_down() -> None:
    """Processes that do not answer, and links on which nothing arrives."""
    edge = make_node()
    edge.node.peers.up.mark_lost("test")  # type: ignore[union-attr]
    status = build_status(
        {"edge": edge.status(0, 0.7), "cloud": Silent(reason="tcp://127.0.0.1:7 does not respond")}
    )
    assert [text.partition(";")[0] for text in status.problems] == [
        "cloud is DOWN: tcp://127.0.0.1:7 does not respond",
        "edge cannot connect to the cloud",
    ]
    assert screen(status).startswith("cloud is DOWN")


def test_a_node_that_has_connected_overrules_the_controllers_older_report() -> None:
    """The controller's word stays for other nodes, and for what only the controller can see."""
    problems = (
        blame("link", "device", UNREACHED.format("edge")),
        blame("link", "far", UNREACHED.format("edge")),
        blame("link", "edge", "is unreachable from devices"),
    )
    status = build_status(
        {
            "device": device_after(),
            "edge": make_node().status(0, 0.7),
            "controller": replace(CONTROLLER, problems=problems),
        }
    )
    assert status.problems == (problems[1].text, problems[2].text)


def test_a_device_tells_about_the_upstream_nodes() -> None:
    """So its address is enough to see their queues."""
    rows = [
        line.split() for line in screen(build_status({"tcp://device": device_after()})).splitlines()
    ]
    assert ["edge", "up", "2", "250", "ms"] in [row[:5] for row in rows]
    assert ["device", "to", "edge", "up"] in [row[:4] for row in rows]


def test_recent_requests() -> None:
    """Only those since the earlier status count, and all of them after a restart."""
    one, three = device_after(decision((3, 3))), device_after(*[decision((3, 3))] * 3)
    (node,) = subtract_status(
        build_status({"device": three}), build_status({"device": one})
    ).nodes.values()
    assert node.counters["results"] == 2
    assert [(counted.status, counted.num_requests) for counted in node.decisions] == [("ok", 2)]
    assert node.latencies is not None
    assert sum(node.latencies.numbers) == 2
    restarted = build_status(
        {
            "device": StatusReport(
                **{name: getattr(three, name) for name in three.__struct_fields__} | {"pid": 2}
            )
        }
    )
    assert subtract_status(restarted, build_status({"device": one})) == restarted
    with_same_pid = build_status({"device": one})
    assert subtract_status(with_same_pid, build_status({"device": three})) == with_same_pid


@pytest.mark.long
@pytest.mark.live
def test_a_controller_answers_and_a_missing_process_is_named(running: DaemonProcess) -> None:
    """Within one time limit for all of them."""
    with Context(running.keys) as context:
        questions = Questions(context, {"controller": running.address, "edge": "tcp://127.0.0.1:9"})
        try:
            status = questions.ask()
        finally:
            questions.close()

    report = status.processes["controller"]
    assert isinstance(report, ControllerReport)
    assert report.pid == running.process.pid
    advice = "see `journalctl -u 'drlctl-*'` or its terminal, and restart it"
    assert status.problems == (f"edge is DOWN: tcp://127.0.0.1:9 does not respond; {advice}",)


def test_other_versions_of_a_model_are_problems() -> None:
    """Of a further edge."""
    device = replace(
        make_device().status(0, 0.7),
        routes=(RouteReport(edge="far", state="has another version of tiny"),),
    )
    (problem,) = build_status({"device": device, "controller": CONTROLLER}).problems
    assert problem.startswith("device does not use far, which has another version of tiny;")
