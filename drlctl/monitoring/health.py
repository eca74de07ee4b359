"""The health of a site, as a list of problems.

`drlctl status`, the dashboard and the metric `drlctl_problems` all show this list.

This module finds the problems in one node's report. `Supervisor.find_problems` adds those that only
a controller sees.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from drlctl.runtime.core.node_spec import describe_other_version
from drlctl.runtime.host.advice import quote
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.messages import DeviceReport, NodeReport, NodeTelemetry, StatusReport
from drlctl.runtime.messages.health import PROBLEM_KINDS, UNREACHED, Problem, ProblemKind
from drlctl.runtime.messages.releases import INTERRUPTED
from drlctl.runtime.messages.route_map import SILENT

MAX_OF_KIND = 3


def blame(kind: ProblemKind, machine: str, fault: str) -> Problem:
    """A problem whose sentence begins with the machine's name."""
    return Problem(kind, machine, f"{machine} {fault}")


def judge_node(name: str, report: StatusReport | DeviceReport | NodeReport) -> Iterator[Problem]:
    """The problems of the node with this name."""
    for kind, fault in report.condition.faults.items():
        yield blame(kind, name, fault)
    if report.release.error == INTERRUPTED:
        yield blame("release", name, f"{INTERRUPTED}; if that lasts, check its link")
    elif report.release.error:
        yield blame(
            "release",
            name,
            f"cannot load a release: {report.release.error}; fix that, or run `drlctl rollback`",
        )
    if isinstance(report, NodeReport):  # this short report has no policy, goals or links
        return
    if report.policy is not None and report.policy.failure:
        yield blame(
            "fallback",
            name,
            f"decides with its fallback, because {report.policy.failure}; release another policy",
        )
    yield from _judge_goals(name, report)

    drifts = [drift for drift in report.drift if drift.is_beyond_limit]
    if drifts:
        yield blame(
            "drift",
            name,
            f"sees drift: {drifts[0].describe()}; if that lasts, run"
            f" `drlctl train {quote(drifts[0].model, '--site')} --release`",
        )

    yield from _judge_links(name, report)
    if isinstance(report, StatusReport):
        yield from (Problem("upgrade", name, sentence) for sentence in report.upgrades)
        if report.policy is not None and report.policy.controller == "unreachable":
            yield blame("link", name, UNREACHED.format("controller"))


def _judge_goals(name: str, report: StatusReport | DeviceReport) -> Iterator[Problem]:
    """An SLO that the node cannot meet, and each goal that it does not meet."""
    for verdict in report.verdicts:
        if verdict.least_s is not None:
            yield Problem("goal", name, verdict.describe_infeasible(name))

    for goal in report.goals:
        if goal.state != "met":
            yield Problem("goal", name, f"{goal.describe(name)}; see `drlctl evaluate --site`")


def _judge_links(name: str, report: StatusReport | DeviceReport) -> Iterator[Problem]:
    """The upstream nodes that the node does not reach, or cannot use."""
    nodes = report.telemetry if isinstance(report, StatusReport) else report.nodes
    # `nodes` has the node itself, then the upstream tiers that it reaches. A link up from the last
    # of them leads to an unreached tier.
    if 0 < len(nodes) <= len(report.links):
        unreached = _name_edges(report) if nodes[-1].tier == "device" else "cloud"
        yield blame("link", name, UNREACHED.format(unreached))

    for route in report.routes:
        if route.state == SILENT and len(report.routes) > 1:  # the test above covers an only route
            yield blame("link", name, UNREACHED.format(f"server {route.edge}"))
        elif route.state.startswith(("has another version", "does not have")):
            yield blame(
                "release",
                name,
                f"does not use {route.edge}, which {route.state}; let both reach the controller",
            )

    yield from _judge_versions(name, nodes)


def _name_edges(report: StatusReport | DeviceReport) -> str:
    """The word "edge", with the addresses that the device tries if its report has them."""
    edges = report.edges[:MAX_OF_KIND] if isinstance(report, StatusReport) else ()
    addresses = [split_address(edge.address)[0].removeprefix("tcp://") for edge in edges]
    return f"edge at {' or '.join(addresses)}" if addresses else "edge"


def _judge_versions(name: str, nodes: Sequence[NodeTelemetry]) -> Iterator[Problem]:
    """The upstream tiers that are of no use for a model, because they lack this node's version.

    `nodes` has the node itself, and then the upstream tiers that it reaches.
    """
    for node in nodes[1:]:
        for model, version in nodes[0].versions.items():
            if model in node.versions and node.lacks(model, version):
                reason = describe_other_version("it", model, node.versions[model], version)
                yield blame("release", name, f"does not use the {node.tier}: {reason}")


def group_problems(problems: Iterable[Problem]) -> dict[ProblemKind, list[Problem]]:
    """Group the problems by kind, without duplicates. The worst kind comes first."""
    groups: dict[ProblemKind, list[Problem]] = {kind: [] for kind in PROBLEM_KINDS}
    for problem in dict.fromkeys(problems):
        groups[problem.kind].append(problem)
    return groups


def shorten_problems(problems: Iterable[Problem]) -> tuple[Problem, ...]:
    """The first few problems of each kind, followed by a count of the others."""
    shown = []
    for kind, group in group_problems(problems).items():
        shown += group[:MAX_OF_KIND]
        if rest := group[MAX_OF_KIND:]:
            text = f"and {len(rest)} more of the kind `{kind}`; /status of the controller lists all"
            shown.append(Problem(kind, "", text))
    return tuple(shown)
