"""Tests of a controller with many devices: it follows all, shows the worst, and says when it is at
a limit.
"""

from __future__ import annotations

import io
import time

import pytest
from msgspec.structs import replace

from benchmarks.operations import many_devices
from drlctl.controller.dashboard.snapshot import SHOWN_DEVICES, take_snapshot
from drlctl.controller.history import FairLog
from drlctl.controller.limits import NOT_FOLLOWED, TOLD_S
from drlctl.controller.metrics import Metrics
from drlctl.controller.roster import Sender
from drlctl.controller.summary import add_devices
from drlctl.controller.supervisor import MAX_LAG_S, SILENT_S, Supervisor
from drlctl.operate.status import build_status
from drlctl.operate.status_screen import print_status
from drlctl.runtime.messages import DeviceReport, NodeReport, Outcome, ReleaseView
from drlctl.runtime.node.features.reports import summarise_outcome
from drlctl.runtime.transport import guard
from drlctl.runtime.transport.tcp import Traffic
from tests.support.policies.harness import device_of, heuristic_bundle, released, supervised
from tests.support.site.supervision import CONTROLLER_REPORT, EMPTY_REPORT

BUSY = replace(EMPTY_REPORT, ended=(summarise_outcome(1, Outcome(request_id=1, status="ok")),))


def hear(supervisor: Supervisor, numbers: range, report: DeviceReport, at_s: float) -> None:
    for number in numbers:
        supervisor.read(Sender(b"%d" % number), replace(report, name=f"d{number}"), at_s)


@pytest.mark.slow
def test_status_and_page_have_totals_and_the_devices_in_most_trouble() -> None:
    supervisor, _ = supervised()
    now_s = time.monotonic()
    release = ReleaseView(present=supervisor.view.present)
    hear(supervisor, range(270), replace(BUSY, release=release), now_s)
    hear(
        supervisor,
        range(270, 300),
        replace(BUSY, release=ReleaseView(error="the disk is full")),
        now_s,
    )
    supervisor.read_node(
        Sender(b"edge"), NodeReport(name="edge", tier="edge", release=release), now_s
    )
    for name, slowdown in (("slow", 10), ("slowest", 20)):
        harness = device_of(supervisor, name.encode())
        harness.name = name
        harness.slowdowns = {"uplink": slowdown}
        harness.run(6)

    screen = io.StringIO()
    print_status(
        build_status({"controller": add_devices(CONTROLLER_REPORT, supervisor, now_s)}), screen
    )
    assert len(screen.getvalue().splitlines()) < 50
    for text in (
        "follows 302 devices",
        "and 27 more of the kind `release`",
        "slowest sees drift",
        "14 behind",
    ):
        assert text in " ".join(screen.getvalue().split())
    page = take_snapshot(supervisor)
    assert (page.num_devices, len(page.devices), page.num_faulty) == (302, SHOWN_DEVICES, 32)
    assert {"d270", "slowest"} <= {device.name for device in page.devices}


def test_a_device_without_room_is_in_the_log_and_the_status(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("drlctl.controller.supervisor.MAX_DEVICES", 2)
    metrics = Metrics(lambda: True)
    supervisor = Supervisor(released(heuristic_bundle()), metrics)
    hear(supervisor, range(5), EMPTY_REPORT, 0.0)
    for at_s in (0.0, 1.0):
        supervisor.tell_problems(at_s)
    assert caplog.text.count("problem detected") == 1
    (problem,) = build_status(
        {"controller": add_devices(CONTROLLER_REPORT, supervisor, 1.0)}
    ).problems
    assert problem.startswith(NOT_FOLLOWED)
    assert not supervisor.find_problems(TOLD_S)


def test_a_controller_that_is_behind_says_so_and_leaves_nothing_out() -> None:
    supervisor, _ = supervised()
    for _ in range(3):
        hear(supervisor, range(2), BUSY, 0.0)
    assert len(supervisor.history.latest) == 6
    supervisor.tick(2 * SILENT_S, lag_s=2 * SILENT_S)
    assert "faster than it reads" in supervisor.find_problems(2 * SILENT_S)[0].text
    assert len(supervisor.devices) == supervisor.view.num_nodes == 2
    supervisor.tick(2 * MAX_LAG_S, lag_s=2 * MAX_LAG_S)
    assert not supervisor.devices


def test_a_log_with_more_devices_than_entries_has_the_newest() -> None:
    log = FairLog[int](max_entries=3)
    for number in range(10):
        log.add(str(number), number)
    assert log.list_entries() == [7, 8, 9]


def test_the_guard_looks_at_many_connections_rarely_unless_the_process_grows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looks: list[int] = []
    monkeypatch.setattr(guard, "traffic", lambda fd: looks.append(fd) or Traffic())
    monkeypatch.setattr(guard, "_free_files", lambda: 1000)
    monkeypatch.setattr(guard, "find_peer", lambda fd, port: ("", 0))
    watching = guard.ConnectionGuard(1, None, 0)
    for fd in range(1000):
        watching.add_connection(fd)

    numbers = []
    for at_s, megabytes in ((1.0, 100), (1.5, 101), (1.6, 120), (2.5, 120), (2.7, 120)):
        with monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", lambda at_s=at_s: at_s)
            patch.setattr(guard, "memory_bytes", lambda megabytes=megabytes: megabytes << 20)
            watching.check()
        numbers.append(len(looks) // 1000)
    assert numbers == [1, 1, 2, 2, 3]


@pytest.mark.long
@pytest.mark.live
def test_a_real_controller_follows_the_devices_of_the_benchmark(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The benchmark fails unless all devices get each release, and the controller notices those
    that are slow or broken.
    """
    monkeypatch.setattr(many_devices, "STEADY_S", 0.0)
    monkeypatch.setattr("sys.argv", ["many_devices", "--devices", "24", "--rate", "20"])
    many_devices.main()
