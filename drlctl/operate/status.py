"""The status of a running system: what its nodes and its controller answer, and what is wrong."""

from __future__ import annotations

import operator
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, nullcontext
from threading import Event

import msgspec
from msgspec.structs import replace

from drlctl.frontends.cameras.reports import CamerasStates
from drlctl.monitoring.health import blame, group_problems, judge_node
from drlctl.monitoring.route_map import build_route_map
from drlctl.runtime.console.output import ProgressLine
from drlctl.runtime.errors import MalformedMessage, OtherVersion
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.messages import (
    TIERS,
    ControllerReport,
    LatencyCounts,
    Refused,
    StatusQuery,
    StatusReport,
)
from drlctl.runtime.messages.goals import GoalSummary, summarise_goals
from drlctl.runtime.messages.health import Problem
from drlctl.runtime.messages.route_map import RouteMap
from drlctl.runtime.messages.verdict import SloVerdict, VerdictSummary, summarise_verdicts
from drlctl.runtime.transport.frames import MAX_LIST_BYTES, from_frames, to_frames
from drlctl.runtime.transport.session import RETRY_S, make_session_ids
from drlctl.runtime.transport.sockets import Context, Poller

REPLY_TIMEOUT_S = 2.0
"""Time in which a process must answer."""
VERDICT_S = 10.0
"""Longest wait for the machines to measure a model. Each variant takes a fraction of a second."""
VERDICT_LOOK_S = 0.5
"""Time between two queries during that wait."""


class Silent(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A process without a usable reply."""

    reason: str
    is_refused: bool = False
    """Whether it runs, but refuses this key or this version of drlctl."""


ProcessReport = StatusReport | ControllerReport | Silent


class SystemStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The replies of all processes."""

    processes: dict[str, ProcessReport]
    """Name -> the reply of that process.

    A process that was given by its address and does not answer is named by the address.
    """
    problems: tuple[str, ...]
    """What does not work, the worst first."""
    routes: RouteMap = RouteMap()
    """Which devices use which edges.

    If it comes from the controller, it counts the requests of the last 10 s.
    """
    goals: tuple[GoalSummary, ...] = ()
    verdicts: tuple[VerdictSummary, ...] = ()
    """For each model, whether the worst device can meet the SLO."""
    cameras: tuple[CamerasStates, ...] = ()
    """One for each `drlctl cameras` on this host."""

    def describe_verdicts(self) -> list[str]:
        """The lines of all SLO verdicts, and one that says if devices have given none."""
        lines = [line for summary in self.verdicts for line in summary.describe()]
        num_judged = max((summary.num_devices for summary in self.verdicts), default=0)
        num_devices = max((report.num_devices for report in self.controllers.values()), default=0)
        if num_devices > num_judged:
            lines.append(
                f"No SLO verdict from {num_devices - num_judged} of {num_devices} devices, which"
                " are starting or need an upgrade."
            )
        return lines or ["No SLO verdict yet, because no device has reported."]

    @property
    def nodes(self) -> dict[str, StatusReport]:
        """The nodes that answer, from the device up."""
        nodes = [
            (name, report)
            for name, report in self.processes.items()
            if isinstance(report, StatusReport)
        ]
        return dict(sorted(nodes, key=lambda node: (TIERS.index(node[1].tier), node[0])))

    @property
    def controllers(self) -> dict[str, ControllerReport]:
        """The controllers that answer."""
        return {
            name: report
            for name, report in self.processes.items()
            if isinstance(report, ControllerReport)
        }


class Questions:
    """Connections to all processes of a system. Not thread-safe."""

    def __init__(self, context: Context, addresses: Mapping[str, str]) -> None:
        """`addresses`: by name; a process without a known name has its address as the name."""
        self._addresses = dict(addresses)
        self._dealers = {name: context.open_dealer(address) for name, address in addresses.items()}
        self._poller = Poller(list(self._dealers.values()))
        self._ids = make_session_ids()

    def ask(self, limit_s: float = REPLY_TIMEOUT_S) -> SystemStatus:
        """Ask all processes at the same time."""
        request_id = next(self._ids)
        until_s = time.monotonic() + limit_s
        replies: dict[str, ProcessReport] = {}
        unsent = set(self._dealers)
        while len(replies) < len(self._dealers) and time.monotonic() < until_s:
            unsent -= {
                name
                for name in unsent
                if self._dealers[name].send(to_frames(StatusQuery(request_id=request_id)))
            }
            self._poller.wait(RETRY_S)
            for name in self._dealers.keys() - replies.keys():
                reply = self._read(name, request_id)
                if reply is not None:
                    replies[name] = reply

        silent = {
            name: Silent(reason=f"{address} does not respond")
            for name, address in self._addresses.items()
        }
        return build_status(silent | replies)

    def close(self) -> None:
        """Close all connections."""
        for dealer in self._dealers.values():
            dealer.close()

    def _read(self, name: str, request_id: int) -> ProcessReport | None:
        """The reply to this question, if it has arrived."""
        while (frames := self._dealers[name].recv()) is not None:
            try:
                message = from_frames(frames, MAX_LIST_BYTES)[0]
            except OtherVersion as exc:
                return Silent(
                    reason=str(exc.name_peer(split_address(self._addresses[name])[0])),
                    is_refused=True,
                )
            except MalformedMessage as exc:
                return Silent(reason=f"{self._addresses[name]} sent an invalid response: {exc}")

            if getattr(message, "request_id", None) != request_id:
                continue  # it is late
            if isinstance(message, StatusReport | ControllerReport):
                return message
            if isinstance(message, Refused):
                return Silent(
                    reason=f"{name} rejected the status request: {message.message}", is_refused=True
                )
            return Silent(reason="it is not a node")
        return None


def wait_for_verdicts(
    address: str, keys: str, *, needs_server: bool = False, stop: Event | None = None
) -> list[str]:
    """Ask a device or a controller for its SLO verdicts, and return their lines.

    It waits up to VERDICT_S for the machines to measure the models, and then returns what is known.

    Args:
        address: The address of the device or the controller.
        keys: The folder of the keys for it.
        needs_server: Whether to wait for the device to reach a server too, as after its start.
        stop: If given, it waits for a first reply until this is set.
    """
    until_s = time.monotonic() + VERDICT_S
    pause = stop or Event()
    with (
        ProgressLine("measuring the models on the nodes") if stop is None else nullcontext(),
        Context(keys) as context,
        closing(Questions(context, {address: address})) as questions,
    ):
        while not pause.is_set():
            status = questions.ask(REPLY_TIMEOUT_S if stop is None else VERDICT_LOOK_S)
            if stop is not None and not status.nodes:  # the node is still loading its models
                until_s = time.monotonic() + VERDICT_S
                continue

            verdicts = [summary.worst for summary in status.verdicts]
            is_settled = all(_is_settled(one, needs_server=needs_server) for one in verdicts)
            if is_settled or time.monotonic() > until_s:
                return status.describe_verdicts()
            pause.wait(VERDICT_LOOK_S)
    return []


def _is_settled(verdict: SloVerdict, *, needs_server: bool) -> bool:
    has_server = any(server.state != "unavailable" for server in verdict.servers)
    return verdict.is_measured and (has_server or not needs_server)


def build_status(processes: Mapping[str, ProcessReport]) -> SystemStatus:
    """Combine the replies of these processes into a status.

    A process that answers is listed under its own name.
    """
    named: dict[str, ProcessReport] = {}
    for given, report in processes.items():
        if isinstance(report, StatusReport):
            name = report.name
        else:
            name = "controller" if isinstance(report, ControllerReport) else given
        # Of two with one name, the second keeps the name by which it was asked.
        named[given if name in named else name] = report

    controllers = [report for report in named.values() if isinstance(report, ControllerReport)]
    asked = {
        name: report
        for name, report in named.items()
        if isinstance(report, StatusReport) and report.tier == "device"
    }

    goals = summarise_goals({name: report.goals for name, report in asked.items()})
    verdicts = summarise_verdicts({name: report.verdicts for name, report in asked.items()})
    for controller in controllers:
        if controller.num_devices > len(asked):  # its summaries cover more devices
            goals, verdicts = controller.goals, controller.verdicts

    own = [problem for name, report in named.items() for problem in _judge_process(name, report)]

    # A node's own word is newer than the controller's, also if it has connected in the meantime.
    known = {(problem.kind, problem.machine) for problem in own}
    answered = {name for name, report in named.items() if isinstance(report, StatusReport)}
    told = [
        problem
        for report in controllers
        for problem in report.problems
        if (problem.kind, problem.machine) not in known
        and not (problem.is_unreached_peer and problem.machine in answered)
    ]
    problems = tuple(
        problem.text for group in group_problems([*own, *told]).values() for problem in group
    )
    return SystemStatus(
        processes=named,
        goals=goals,
        verdicts=verdicts,
        routes=_choose_route_map(named),
        problems=problems,
    )


def _judge_process(name: str, report: ProcessReport) -> Iterator[Problem]:
    if isinstance(report, Silent) and report.is_refused:
        yield Problem("down", name, report.reason)
    elif isinstance(report, Silent):
        yield blame(
            "down",
            name,
            f"is DOWN: {report.reason}; see `journalctl -u 'drlctl-*'` or its terminal, and"
            " restart it",
        )
    elif report.stopping:
        yield blame("down", name, "is stopping; start it again")
    elif isinstance(report, StatusReport):
        yield from judge_node(name, report)


def _choose_route_map(processes: Mapping[str, ProcessReport]) -> RouteMap:
    """The route map of the devices that were asked, or a controller's if that has more devices."""
    routes = {
        name: report.routes
        for name, report in processes.items()
        if isinstance(report, StatusReport) and report.tier == "device"
    }
    asked = build_route_map(
        routes,
        {name: {route.edge: route.num_sent for route in own} for name, own in routes.items()},
    )
    told = [report.routes for report in processes.values() if isinstance(report, ControllerReport)]
    return max([asked, *told], key=lambda each: each.num_devices)


def subtract_status(now: SystemStatus, before: SystemStatus) -> SystemStatus:
    """The status with only those requests that have ended since `before`."""
    earlier = before.nodes
    processes = {
        name: _subtract_report(report, earlier.get(name))
        if isinstance(report, StatusReport)
        else report
        for name, report in now.processes.items()
    }
    return replace(now, processes=processes, routes=_choose_route_map(processes))


def _subtract_report(now: StatusReport, before: StatusReport | None) -> StatusReport:
    """A node's report with only the requests that have ended since `before`.

    If the node has restarted since then, the report keeps all its requests.
    """
    if before is None or before.pid != now.pid:
        return now
    # A node that restarts itself keeps its process id.
    if now.counters.get("results", 0) < before.counters.get("results", 0):
        return now

    # A count with `num_requests=0` serves as the key of its kind of decision.
    counted = {replace(one, num_requests=0): one.num_requests for one in before.decisions}
    decisions = [
        replace(one, num_requests=one.num_requests - counted.get(replace(one, num_requests=0), 0))
        for one in now.decisions
    ]
    latencies = now.latencies
    if latencies and before.latencies:
        numbers = tuple(
            map(operator.sub, latencies.numbers, before.latencies.numbers, strict=False)
        )
        latencies = LatencyCounts(
            numbers=numbers, total_s=max(0.0, latencies.total_s - before.latencies.total_s)
        )

    sent = {route.edge: route.num_sent for route in before.routes}
    return replace(
        now,
        routes=tuple(
            replace(one, num_sent=max(0, one.num_sent - sent.get(one.edge, 0)))
            for one in now.routes
        ),
        counters={
            name: number - before.counters.get(name, 0) for name, number in now.counters.items()
        },
        decisions=tuple(one for one in decisions if one.num_requests),
        latencies=latencies,
    )
