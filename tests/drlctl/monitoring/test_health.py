"""The rules of a site's health, with counts and times that can be followed by hand."""

from __future__ import annotations

import logging
import time
from collections import Counter

import pytest
from msgspec.structs import replace

from drlctl.controller.dashboard.snapshot import take_snapshot
from drlctl.controller.metrics import Metrics
from drlctl.controller.roster import Sender
from drlctl.controller.starts import CONNECTING_S, RESTARTS_S, Starts
from drlctl.controller.summary import add_devices
from drlctl.controller.supervisor import STUCK_S
from drlctl.monitoring.health import blame, judge_node
from drlctl.operate.status import build_status
from drlctl.runtime.core.reports.recent_faults import LONGEST_S, RecentFaults
from drlctl.runtime.messages import NodeReport, ReleaseView, Tier
from drlctl.runtime.messages.goals import GoalView
from drlctl.runtime.messages.health import UNREACHED, Condition, Problem
from drlctl.runtime.messages.releases import KILLS
from drlctl.runtime.messages.route_map import IN_USE, RouteReport
from tests.support.site.supervision import (
    CONTROLLER_REPORT,
    EMPTY_REPORT,
    hear,
    number_of,
    release_of_version,
    start_supervisor,
)


@pytest.mark.parametrize(
    ("tier", "counts", "in_time", "kinds"),
    [
        ("device", {"results": 95, "failed_deadline": 5}, None, []),
        ("device", {"results": 94, "failed_deadline": 3, "failed_overload": 3}, None, ["requests"]),
        ("device", {"results": 90, "failed_deadline": 10}, 0.8, []),
        ("device", {"failed_internal": 2}, None, []),
        ("device", {"results": 100, "decided_again": 21}, None, ["fallback"]),
        ("edge", {"failed_overload": 100}, None, []),
        ("edge", {"failed_internal": 3}, None, ["requests"]),
    ],
)
def test_outcomes_are_judged(
    tier: Tier, counts: dict[str, int], in_time: float | None, kinds: list[str]
) -> None:
    assert list(RecentFaults(tier).find(Counter(counts), in_time, 0.0)) == kinds


@pytest.mark.parametrize(
    ("num_waited", "remedy"), [(20, "add a server"), (21, "own CPU is saturated")]
)
def test_a_device_without_spare_cpu_is_not_told_to_add_a_server(
    num_waited: int, remedy: str
) -> None:
    counters = Counter(results=50, failed_overload=50, waited_for_cpu=num_waited)
    assert remedy in RecentFaults("device").find(counters, None, 0.0)["requests"]


def test_only_a_goal_that_is_not_met_is_a_problem() -> None:
    goals = (
        GoalView("in_time", "violated", 0.99, 0.9, 9.0),
        GoalView("traffic_bytes", "met", 2e9, 1e9),
    )
    (problem,) = judge_node("pi", replace(EMPTY_REPORT, goals=goals))
    assert problem.text.startswith(
        "SLO violated on pi: 90.00% of requests were on time (target 99%)"
    )


@pytest.mark.parametrize(("num_results", "ends_at_s"), [(20, 60.0), (19, LONGEST_S)])
def test_failures_count_until_enough_requests_have_followed(
    num_results: int, ends_at_s: float
) -> None:
    faults = RecentFaults("device")
    faults.find(Counter(failed_deadline=3), None, 0.0)
    later = Counter(failed_deadline=3, results=num_results)
    assert [bool(faults.find(later, None, at_s)) for at_s in (1.0, ends_at_s - 1, ends_at_s)] == [
        True,
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("reports", "kinds"),
    [
        ("a1 b1 c1", []),
        ("a1 b1 c1 d1", ["restarts"]),
        ("a1 b2 c3 d4", []),
        ("a1 b1 a1", []),
        ("a1 b1 b1 a1", ["key"]),
    ],
)
def test_restarts_and_copies_are_told_apart(reports: str, kinds: list[str]) -> None:
    """Every 3 s, the process with this letter reports the release with this number."""
    starts = Starts()
    for index, (instance, number) in enumerate(reports.split()):
        starts.hear(
            NodeReport(
                name="a",
                tier="edge",
                release=ReleaseView(present=int(number)),
                condition=Condition(instance),
            ),
            3 * index,
        )

    assert [problem.kind for problem in starts.find_problems("a", 10.0)] == kinds
    assert not list(starts.find_problems("a", 10 + RESTARTS_S))


def test_status_page_and_metrics_have_the_same_problems() -> None:
    supervisor = start_supervisor(present := release_of_version("a"))
    now_s = time.monotonic()
    for at_s in (now_s - CONNECTING_S, now_s):
        hear(supervisor, at_s, edge=present, edge2=present)
    report = replace(
        EMPTY_REPORT,
        release=ReleaseView(present=number_of(present)),
        routes=(RouteReport(edge="edge", state=IN_USE),),
    )
    supervisor.read(
        Sender(b"d"), replace(report, condition=Condition(faults={"requests": "fails"})), now_s
    )
    texts = build_status({"controller": add_devices(CONTROLLER_REPORT, supervisor, now_s)}).problems
    assert [text.partition(";")[0] for text in texts] == [
        "d fails",
        "edge2 is unreachable from devices",
    ]
    assert tuple(problem.text for problem in take_snapshot(supervisor).problems) == texts
    metrics = Metrics(lambda: True)
    metrics.set_problems(supervisor.find_problems(now_s))
    assert b'drlctl_problems{kind="requests"} 1.0' in metrics.exposition()


def test_busy_edges_add_up_without_changing_the_saved_rollout() -> None:
    supervisor = start_supervisor(release_of_version("a"))
    nodes = [("a", "edge", 1.0), ("b", "edge", 0.5), ("c", "cloud", 1.0)]
    for name, tier, utilisation in nodes:
        report = NodeReport(name=name, tier=tier, release=ReleaseView(), utilisation=utilisation)
        supervisor.read_node(Sender(name.encode()), report, 0.0)

    metrics = Metrics(lambda: True)
    metrics.set_edges(supervisor.holdings.reports)
    assert b"drlctl_busy_edges 1.5" in metrics.exposition()
    assert [node.utilisation for node in supervisor.view.nodes] == [0.0, 0.0, 0.0]


def test_a_stuck_release_names_the_node() -> None:
    supervisor = start_supervisor(old := release_of_version("old"))
    hear(supervisor, 0.0, edge=old)
    supervisor.offer(release_of_version("new"), "direct")
    assert not supervisor.find_problems(STUCK_S)
    assert "waiting for edge" in supervisor.find_problems(STUCK_S + 1)[0].text


@pytest.mark.parametrize(("killed", "goes_back"), [("edge", True), ("a b", True), ("a", False)])
def test_a_release_in_use_that_kills_nodes_is_rolled_back(killed: str, *, goes_back: bool) -> None:
    supervisor = start_supervisor(old := release_of_version("old"))
    supervisor.offer(new := release_of_version("new"), "direct")
    hear(supervisor, 0.0, edge=new, a=new, b=new, c=new)
    view = ReleaseView(present=number_of(old), error=KILLS.format(number_of(new)))
    for name in killed.split():
        if name == "edge":
            supervisor.read_node(
                Sender(b"edge"), NodeReport(name=name, tier="edge", release=view), 1.0
            )
        else:
            supervisor.read(
                Sender(name.encode()), replace(EMPTY_REPORT, name=name, release=view), 1.0
            )

    supervisor.tick(1.0)
    assert supervisor.loaded is (old if goes_back else new)
    assert view.error in supervisor.find_problems(1.0)[0].text


def test_the_stages_of_a_start_are_told_only_if_they_last(caplog: pytest.LogCaptureFixture) -> None:
    supervisor = start_supervisor(present := release_of_version("a"))
    caplog.set_level(logging.INFO, "drlctl.state")
    down = [blame("down", name, "does not report; revoke it") for name in ("door", "gate")]
    unreached = blame("link", "door", UNREACHED.format("edge"))

    def tell(at_s: float, *problems: Problem) -> list[tuple[str, str]]:
        caplog.clear()
        supervisor.outer_problems = problems
        supervisor.tell_problems(at_s)
        return [(record.levelname, record.details["problem"]) for record in caplog.records]

    assert tell(0.0, *down) == []
    assert supervisor.find_problems(0.0)[0].text == "door has not reported yet"
    loading = NodeReport(name="door", tier="device", release=ReleaseView())
    supervisor.read_node(Sender(b"door"), loading, 20.0)
    assert tell(20.0, down[1]) == []
    hear(supervisor, 30.0, door=present)
    assert tell(30.0, *down) == []  # the daemon's list may be older than the report
    assert tell(30.0, down[1], unreached) == tell(31.0, down[1], unreached) == []

    assert tell(41.0, down[1], unreached) == [("WARNING", unreached.text)]
    assert tell(61.0, down[1], unreached) == [("WARNING", down[1].text)]
    hear(supervisor, 62.0, door=present, gate=present)
    assert tell(62.0, unreached) == [("INFO", "gate is back online")]
    assert tell(73.0, down[1], unreached) == [("WARNING", down[1].text)]
