"""The health of a site: a list of problems, which `drlctl status`, the dashboard and the metric
`drlctl_problems` all show.

This module finds the problems in one node's report. `Supervisor.find_problems` adds those that only
a controller sees.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from drlctl.runtime.core.node_spec import describe_other_version
from drlctl.runtime.messages import DeviceReport, NodeReport, StatusReport
from drlctl.runtime.messages.health import PROBLEM_KINDS, UNREACHED, Problem, ProblemKind
from drlctl.runtime.messages.route_map import SILENT

MAX_OF_KIND = 3


def blame(kind: ProblemKind, machine: str, fault: str) -> Problem:
    """A problem whose sentence begins with the machine's name."""
    return Problem(kind, machine, f"{machine} {fault}")


def judge_node(name: str, report: StatusReport | DeviceReport | NodeReport) -> Iterator[Problem]:
    """The problems of the node with this name."""
    for kind, fault in report.condition.faults.items():
        yield blame(kind, name, fault)
    if report.release.error:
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
    if report.infeasible_slo is not None:
        yield Problem("goal", name, report.infeasible_slo.describe(name))

    for goal in report.goals:
        if goal.state != "met":
            yield Problem("goal", name, f"{goal.describe(name)}; see `drlctl evaluate --site`")

    if drifts := [drift.describe() for drift in report.drift if drift.is_beyond_limit]:
        yield blame(
            "drift",
            name,
            f"sees drift: {drifts[0]}; if that lasts, run `drlctl train --site --release`",
        )

    yield from _judge_links(name, report)
    if isinstance(report, StatusReport):
        yield from (Problem("upgrade", name, sentence) for sentence in report.upgrades)
        if report.policy is not None and report.policy.controller == "unreachable":
            yield blame("link", name, UNREACHED.format("controller"))


def _judge_links(name: str, report: StatusReport | DeviceReport) -> Iterator[Problem]:
    nodes = report.telemetry if isinstance(report, StatusReport) else report.nodes
    # `nodes` has the node itself, then the upstream tiers that it reaches. A link up from the last
    # of them leads to an unreached tier.
    if 0 < len(nodes) <= len(report.links):
        yield blame(
            "link", name, UNREACHED.format("edge" if nodes[-1].tier == "device" else "cloud")
        )

    for route in report.routes:
        if route.state == SILENT and len(report.routes) > 1:  # the test above covers an only route
            yield blame("link", name, UNREACHED.format(f"server {route.edge}"))
        elif route.state.startswith(("has another version", "does not have")):
            yield blame(
                "release",
                name,
                f"does not use {route.edge}, which {route.state}; let both reach the controller",
            )

    # An upstream tier is of no use for a model of which it lacks this node's version.
    for node in nodes[1:]:
        for model, version in nodes[0].versions.items():
            if model in node.versions and node.lacks(model, version):
                yield blame(
                    "release",
                    name,
                    f"does not use the {node.tier}:"
                    f" {describe_other_version('it', model, node.versions[model], version)}",
                )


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
            shown.append(
                Problem(
                    kind,
                    "",
                    f"and {len(rest)} more of the kind `{kind}`; /status of the controller lists"
                    " all",
                )
            )
    return tuple(shown)
