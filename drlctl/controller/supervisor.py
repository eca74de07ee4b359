"""The controller's logic, without sockets: it reads the nodes' reports and chooses their release.

    report --> canary, recorder, metrics, dashboard --> rollout: the release in use, a candidate,
                                                        and whose turn it is

The daemon passes reports to `read` and `read_node`, answers with `make_rollout`, and calls `tick`
once a second. A release is a numbered set of model versions, policies and settings. A new one is
called the candidate, and takes these steps:
    1. the operator orders it, as with `drlctl release` or `drlctl rollback`, and the ReleaseKeeper
       passes it to `offer`
    2. the nodes fetch it, if it has new models or a named policy: a heuristic, class or agent in
       place of a network (holdings.py)
    3. it has a canary against the release in use, if its mode asks for one (canary.py)
    4. it comes into use, or is rolled back or withdrawn

Devices decide and watch drift themselves, and their reports say what they did and saw. With keys, a
device is its key: all connections of a key have one name, one entry in `devices`, and one vote in a
canary.

One thread calls the methods. Other threads may read the attributes and properties.
"""

from __future__ import annotations

import itertools
import math
import time
from collections import Counter
from collections.abc import Collection, Sequence

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.agents.device.model_policy import REFUSAL
from drlctl.controller.downloads import Downloads
from drlctl.controller.history import DecisionBasis, History
from drlctl.controller.holdings import Holdings
from drlctl.controller.limits import NOT_FOLLOWED, REASONS, TOLD_S
from drlctl.controller.metrics import Metrics
from drlctl.controller.recorder import Recorded, Recorder
from drlctl.controller.roster import ReportingDevice, Sender
from drlctl.controller.starts import NOT_LOADED, StartingMachines
from drlctl.envs.cost.speeds import TierSpeed, read_reported_speeds
from drlctl.monitoring.health import blame, judge_node
from drlctl.releases.canary import CanaryState, Verdict
from drlctl.releases.candidate import Candidate, LoadedRelease
from drlctl.releases.votes import MAX_PAIRS, NUM_PAIRS
from drlctl.runtime.core.device.routes import hide_neighbour
from drlctl.runtime.core.policy import DEFAULT_LIMITS, decode_limits
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.messages import (
    IDLE_PERIOD_S,
    ChunkQuery,
    DecisionOrigin,
    DeviceReport,
    Drift,
    Ended,
    NodeReport,
    Rollout,
    RolloutView,
    Tier,
)
from drlctl.runtime.messages.goals import GoalSummary, summarise_goals
from drlctl.runtime.messages.health import Problem
from drlctl.runtime.messages.releases import KILLS
from drlctl.runtime.messages.route_map import MAX_EDGES
from drlctl.site.releases import NUM_KEPT, RolloutMode, RolloutState

MAX_DEVICES = 2000
"""Further devices get the policy, but their reports are not read."""
SILENT_S = 10.0
"""A device whose report is overdue by this time is forgotten."""
MAX_LAG_S = 60.0
"""Most extra time before a silent device is forgotten, while reports wait to be read."""
MAX_NAMED = 3
"""Most nodes that a message lists by name."""
MAX_CHANGES = 8
"""Most changes of a release that an event lists."""
STUCK_S = 300.0
"""After this time, a waiting candidate is a problem, and so is a node that lacks the release."""
GUARDED_S = 900.0
"""Time after a release came into use in which it is rolled back if nodes crash with it.

`Holdings.find_killed` finds those nodes.
"""
FEW_DEVICES, ADVANCE_S = 64, 0.1
"""With more than FEW_DEVICES devices, the steps of a rollout are at least ADVANCE_S apart.

The reason is that each step looks at all devices.
"""


class Supervisor:
    """Chooses the releases of the nodes, by what they report.

    Times are those of `time.monotonic`.
    """

    def __init__(
        self,
        loaded: LoadedRelease,
        metrics: Metrics,
        recorder: Recorder | None = None,
        limits: bytes = b"",
    ) -> None:
        self._metrics = metrics
        self._recorder = recorder
        self.loaded = loaded
        """The release in use."""
        self.limits = limits
        """The owner's limits, as a Rollout has them.

        Only orders change them (`set_limits`), so no withdrawal or automatic rollback does.
        """
        self._candidate: Candidate | None = None
        self._earlier: tuple[int, ...] = ()
        """The numbers of the releases that were in use before, the oldest first."""
        self._last_verdict = ""
        self.holdings = Holdings()
        """The nodes of all tiers that report, and the releases that each of them holds."""
        self._downloads = Downloads()
        self.devices: dict[str, ReportingDevice] = {}
        """The devices that send reports, by `Sender.device_id`."""
        self.history = History(loaded, self._find_slo_s())
        self.history.note(f"the controller has started with release {loaded.release.number}")
        self.limited_at_s = dict.fromkeys(REASONS, -math.inf)
        """When the controller last reached each of its limits."""
        self._advanced_at_s = -math.inf
        self._previous: LoadedRelease | None = None
        """The release to return to if nodes crash with the one in use.

        It is None at first, and after a rollback.
        """
        self._has_failed = False
        """Whether the last order's release was damaged, or nodes could not run it."""
        self._now_s = time.monotonic()
        """The time of the last tick."""
        self._used_at_s = self._now_s
        """When the release in use last changed."""
        self._offered_at_s = self._now_s
        """The time of the last `offer`."""
        self._told: dict[tuple[str, str], str] = {}
        """Machine and topic of each problem in the log -> its sentence."""
        self._starting = StartingMachines()
        self.outer_problems: Sequence[Problem] = ()
        """The problems of the site's members and connections, which the daemon sets."""

    @property
    def drift(self) -> dict[str, tuple[Drift, ...]]:
        """The drift that each device reports, by the name of the device."""
        return {device.name: device.report.drift for device in self.devices.copy().values()}

    @property
    def view(self) -> RolloutView:
        """The releases, and who runs them."""
        present = self.loaded.release
        candidate = self._candidate
        number = candidate.number if candidate else 0
        nodes, num_more_behind = self.holdings.choose_shown(present.number, number)
        view = RolloutView(
            present=present.number,
            label=present.label,
            candidate=number,
            news=self._last_verdict,
            nodes=nodes,
            num_nodes=len(self.holdings.reports),
            num_more_behind=num_more_behind,
            downloads=tuple(self._downloads.list_unfinished()[:MAX_NAMED]),
        )
        if candidate:
            return replace(
                view,
                phase="trial" if candidate.canary else "fetching",
                news=self._describe_progress(candidate),
            )
        return view

    def _describe_progress(self, candidate: Candidate) -> str:
        if candidate.canary is None:
            late = [node.name for node in self.holdings.list_lacking(candidate.number)]
            waiting = f": waiting for {join_names(late)}" if late else ""
            return f"{candidate.name} is being fetched{waiting}"

        text = (
            f"{candidate.name} is in canary: {candidate.canary.num_rounds} of {NUM_PAIRS} to"
            f" {MAX_PAIRS} rounds measured"
        )
        if not self.devices:
            return f"{text}; waiting for a device"
        if candidate.silent:
            return f"{text}; waiting for requests on {join_names(candidate.silent)}"
        return text

    @property
    def goals(self) -> tuple[GoalSummary, ...]:
        """How the devices stand with each goal."""
        return summarise_goals(
            {device.name: device.report.goals for device in self.devices.copy().values()}
        )

    def find_problems(self, at_s: float) -> list[Problem]:
        """All problems of the site. Any thread may call it."""
        problems = [*self.outer_problems, *self.holdings.find_problems(at_s)]
        for limit, reason in REASONS.items():
            if at_s - self.limited_at_s[limit] < TOLD_S:
                problems.append(Problem("limit", "controller", f"{NOT_FOLLOWED}: {reason}"))

        candidate = self._candidate
        if candidate is not None and self._is_stuck(candidate, at_s):
            advice = "it needs requests to go on" if candidate.canary else "see the nodes' logs"
            text = f"{self._describe_progress(candidate)}; {advice}"
            problems.append(Problem("release", "controller", text))
        elif self._has_failed:
            text = (
                f"{self._last_verdict}; fix that and run `drlctl release`, or drop it, with"
                " any new limits, by `drlctl rollback`"
            )
            problems.append(Problem("release", "controller", text))

        warnings = [policy.warning for policy in self.loaded.policies.values()]
        problems += [Problem("fallback", "controller", text) for text in warnings if text]
        nodes = self.holdings.reports
        reports = {node.name: node for node in nodes} | {
            device.name: device.report for device in self.devices.copy().values()
        }
        number = self.loaded.release.number
        for name, report in reports.items():
            problems += judge_node(name, report)
            is_starting = isinstance(report, NodeReport) and not report.release.present
            if (
                report.release.present != number
                and not report.release.error
                and (is_starting or at_s - self._used_at_s > STUCK_S)
            ):
                text = f"{NOT_LOADED} {number}; if that lasts, check its link and its log"
                problems.append(blame("release", name, text))

        problems += self._find_unreached(nodes)
        return [self._downloads.explain(self._starting.mark(one, at_s)) for one in problems]

    def _is_stuck(self, candidate: Candidate, at_s: float) -> bool:
        """Whether STUCK_S have passed without a step: the offer, a download or a canary request."""
        moved_at_s = max(candidate.counted_at_s, self._downloads.asked_at_s)
        return at_s - max(self._offered_at_s, moved_at_s) > STUCK_S

    def _find_unreached(self, nodes: Sequence[NodeReport]) -> list[Problem]:
        """A problem for each server that no device reaches.

        A device reports only the servers that have ever answered it.
        """
        topology = self.loaded.scenario.topology
        reached = {
            route.edge for device in self.devices.copy().values() for route in device.report.routes
        }

        # Nothing follows if no device reports a route, if the reports may be cut short, or if
        # devices are bound to certain edges.
        are_bound = any(group.edges for group in topology.devices.values())
        if not 0 < len(reached) < MAX_EDGES / 2 or are_bound:
            return []

        servers = [
            node.name
            for node in nodes
            if node.tier == "edge" or (node.tier == "cloud" and topology.has_direct_route)
        ]
        return [
            blame("link", name, "is unreachable from devices; check its firewall and --address")
            for name in servers
            if name not in reached
        ]

    def tell_problems(self, at_s: float) -> None:
        """Put the beginning and the end of each problem into the log and on the page.

        The stages of a start are left out, unless they last too long.
        """
        problems = self.find_problems(at_s)
        heard = self.holdings.list_heard()
        self._starting.follow(heard | {each.machine for each in problems}, at_s)

        before = self._told
        self._told = {
            (each.machine, each.topic): each.text
            for each in problems
            if not each.is_starting or (each.machine, each.topic) in before
        }
        for machine, topic in self._told.keys() - before.keys():
            text = self._told[machine, topic]
            self._tell("problem detected", "problem", text, "warning", machine)

        for machine, topic in before.keys() - self._told.keys():
            is_back = topic == "down" and machine in heard
            self._tell(
                "problem resolved",
                "problem",
                f"{machine} is back online" if is_back else f"{topic} on {machine}",
                "info",
                machine,
            )

    # ------------------------------------------------------------ rollouts, questions and reports

    def make_rollout(self, sender: Sender | None = None) -> Rollout:
        """The releases for a node; without `sender`, for a device that takes part in canaries."""
        rollout = Rollout(present=self.loaded.make_ref(), limits=self.limits)
        if (candidate := self._candidate) is None:
            return rollout
        turn = None
        if canary := candidate.canary:
            if sender is None:
                turn = canary.turn
            elif device := self.devices.get(sender.device_id):
                turn = canary.get_turn(device.name)
        return replace(rollout, candidate=candidate.loaded.make_ref(), turn=turn)

    def read(self, sender: Sender, report: DeviceReport, at_s: float) -> None:
        """Take in a device's report."""
        if sender.device_id not in self.devices and len(self.devices) >= MAX_DEVICES:
            self.limited_at_s["devices"] = at_s
            return

        self.history.count(sender.device_id, report)
        device = self.devices[sender.device_id] = ReportingDevice(
            sender.bound_name or report.name, sender, report, at_s
        )
        node = NodeReport(
            name=device.name, tier="device", release=report.release, condition=report.condition
        )
        self._update_holdings(sender, node, at_s, IDLE_PERIOD_S if report.is_idle else 0.0)
        if report.ended:
            with np.errstate(all="ignore"):  # devices may report any number
                self._count_requests(device)
        self._advance(at_s)

    def read_node(self, sender: Sender, report: NodeReport, at_s: float) -> None:
        """Take in the report of a server, or of a node that is starting."""
        self._update_holdings(sender, replace(report, name=sender.bound_name or report.name), at_s)
        self._advance(at_s)

    def read_chunk_query(self, name: str, query: ChunkQuery, at_s: float) -> None:
        """Take in how far the download of the node with this name is."""
        self._downloads.read(name, query, at_s)
        self._starting.prolong(name, at_s)

    def _update_holdings(
        self, sender: Sender, report: NodeReport, at_s: float, pause_s: float = 0.0
    ) -> None:
        self._starting.hear(report, at_s)
        node_id = sender.device_id if sender.bound_name else report.name
        if not self.holdings.read(
            node_id, sender.connection, report, at_s, at_s + pause_s + SILENT_S
        ):
            self.limited_at_s["devices"] = at_s

    def tick(self, at_s: float, lag_s: float = 0.0) -> None:
        """Forget silent nodes, and advance canary and timeline.

        Reports of the last `lag_s` seconds may still be unread.
        """
        self._now_s = at_s
        if lag_s > SILENT_S:
            self.limited_at_s["time"] = at_s

        read_until_s = at_s - min(lag_s, MAX_LAG_S)
        self.holdings.tick(read_until_s)
        self._downloads.tick(read_until_s)
        if self._candidate is not None:
            self._candidate.find_silent([device.name for device in self.devices.values()], at_s)

        for device_id, device in list(self.devices.items()):
            pause_s = IDLE_PERIOD_S if device.report.is_idle else 0.0
            if read_until_s - device.heard_at_s > SILENT_S + pause_s:
                del self.devices[device_id]

        self._withdraw_crashing_release()
        self._advance(at_s)
        self.history.extend_timeline(self.devices.values(), self.loaded)

    def _withdraw_crashing_release(self) -> None:
        number = self.loaded.release.number
        if self._candidate is not None:
            if killed := self.holdings.find_killed(self._candidate.number):
                self._fail(
                    self._candidate,
                    "withdrawn",
                    f"on {join_names(killed)}, {KILLS.format(self._candidate.number)}",
                )
        elif (
            self._previous is not None
            and self._now_s - self._used_at_s < GUARDED_S
            and (killed := self.holdings.find_killed(number))
        ):
            back = Candidate(self._previous, self.loaded, "back")
            self._use(back)
            self._fail(back, "in use again", f"on {join_names(killed)}, {KILLS.format(number)}")

    def _fail(self, candidate: Candidate, result: str, reason: str) -> None:
        self._end(candidate, result, reason, "warning")
        self._has_failed = True

    def forget(self, keys: Collection[str]) -> None:
        """The nodes with these keys are no longer members, so nothing waits for them."""
        self.holdings.forget(keys)
        for device_id in self.devices.keys() & keys:
            del self.devices[device_id]

    def _advance(self, at_s: float) -> None:
        """Take the candidate's next step if it is due.

        While it is being fetched, it fails if half of the devices refuse its named policy.
        """
        candidate = self._candidate
        is_too_soon = len(self.devices) > FEW_DEVICES and at_s - self._advanced_at_s < ADVANCE_S
        if candidate is None or is_too_soon:
            return

        self._advanced_at_s = at_s
        if candidate.canary is not None:
            candidate.canary.advance((device.name for device in self.devices.values()), at_s)
            if candidate.canary.verdict is not None:
                self._conclude(candidate, candidate.canary.verdict)
        elif self.holdings.are_ready(candidate.number, at_s, is_rollback=candidate.mode == "back"):
            self._begin(candidate)
        else:
            refusing = [
                device
                for device in self.devices.values()
                if device.report.release.error.startswith(REFUSAL)
            ]
            if (
                refusing
                and 2 * len(refusing) >= len(self.devices)
                and self.loaded.release.number in refusing[0].report.release.held
            ):
                self._fail(
                    candidate,
                    "withdrawn",
                    f"on {refusing[0].name}, {refusing[0].report.release.error}",
                )

    def _count_requests(self, device: ReportingDevice) -> None:
        """Pass a report's ended requests to the canary, metrics, dashboard and recorder.

        A request's origin says how it got its decision: the observation, the policy and the reason.
        Requests without one, such as those that came with a decision, count only for the cost
        metric and the dashboard.
        """
        report = device.report
        origins = report.origins_by_id
        versions = {origin.observation.version for origin in report.origins}
        speeds = {version: read_reported_speeds(report.nodes, version) for version in versions}
        decided = Counter[tuple[str, str]]()
        recorded: list[Recorded] = []
        for ended in report.ended:
            origin = origins.get(ended.request_id)
            if origin is None:
                _, shown_cost = self._measure_cost(ended, self._find_release(ended))
                self.history.add(device.name, ended, shown_cost, neighbours=report.neighbour_names)
                continue

            if ended.decision is not None:
                decided[ended.decided_by, origin.reason] += 1
            own_speeds = speeds[origin.observation.version]
            record = self._count_observed_request(device, ended, origin, own_speeds)
            if record is not None:
                recorded.append(record)

        for labels, number in decided.items():
            self._metrics.decisions.labels(*labels).inc(number)
        if recorded:  # the requests that the device has omitted came before the first one
            recorded[0] = replace(recorded[0], num_omitted=report.num_omitted)
        if self._recorder is not None:
            self._recorder.add(recorded)

    def _count_observed_request(
        self,
        device: ReportingDevice,
        ended: Ended,
        origin: DecisionOrigin,
        speeds: dict[Tier, TierSpeed],
    ) -> Recorded | None:
        """Pass a request that has an origin to the canary, the metrics and the dashboard.

        Returns:
            Its entry for the recorder; None unless the policy in use fits its model's version.
        """
        loaded = self._find_release(ended)
        candidate = self._candidate
        if candidate is not None:
            candidate.count(device.name, ended, origin, device.heard_at_s)
            if not ended.release and candidate.loaded.find_policy(origin):
                loaded = candidate.loaded

        cost, shown_cost = self._measure_cost(ended, loaded)
        report = device.report
        observation = origin.observation
        policy = loaded.find_policy(origin)
        neighbours = report.neighbour_names
        seen_speeds = speeds
        if observation.route in neighbours:
            seen_speeds = speeds | self._read_speed_as_edge(observation.route, observation.version)
            observation = hide_neighbour(observation)
        basis = None if policy is None else DecisionBasis(policy, seen_speeds, report.drift)
        self.history.add(device.name, ended, shown_cost, origin, basis, neighbours=neighbours)

        in_use = self.loaded.policies.get(observation.model)
        if in_use is None or not in_use.cost_model.fits_version(observation.version):
            return None
        return Recorded(
            at_s=time.time() - origin.age_s,
            device=device.name,
            observation=observation,
            speeds=speeds,
            memory_bytes={node.tier: node.memory_bytes for node in report.nodes},
            reason=origin.reason,
            digest=origin.digest,
            ended=ended,
            cost=cost,
        )

    def _read_speed_as_edge(self, name: str, version: str) -> dict[Tier, TierSpeed]:
        """A device's speed as the neighbours that borrow it see it; empty if it does not report."""
        own = [one.report.nodes[:1] for one in self.devices.values() if one.name == name]
        return read_reported_speeds(
            [replace(node, tier="edge") for each in own for node in each], version
        )

    def _find_release(self, ended: Ended) -> LoadedRelease:
        """The release that had a request; the one in use if that is unknown."""
        return self.history.releases.get(ended.release, self.loaded)

    def _measure_cost(self, ended: Ended, loaded: LoadedRelease) -> tuple[float, float]:
        """Price a request with a release's cost model, and add it to the cost metric.

        Returns:
            The cost without regard to a label, and the cost that the metric and the dashboard
            show. The second uses the request's label, if it has one.
        """
        model = ended.decision.model if ended.decision else ""
        comparer = loaded.comparers.get(model)
        if comparer is None:  # without a decision, or for an unknown model, use the first model
            comparer = next(iter(loaded.comparers.values()))

        cost = comparer.compute_cost(ended)
        shown_cost = cost if ended.correct is None else comparer.compute_cost(ended, by_label=True)
        self._metrics.cost.observe(shown_cost)
        return cost, shown_cost

    # ------------------------------------------------------------ changing the release

    def set_limits(self, limits: bytes) -> None:
        """The owner's limits apply from now on, whatever becomes of their release."""
        self.limits = limits
        self.history.follow(self.loaded, self._find_slo_s())

    def _find_slo_s(self) -> float:
        """The SLO that devices apply."""
        if self.limits:
            return decode_limits(self.limits, DEFAULT_LIMITS).deadline_s
        return self.loaded.scenario.workload.deadline_s

    def offer(
        self, loaded: LoadedRelease, mode: RolloutMode = "trial", canary: CanaryState | None = None
    ) -> None:
        """Bring a release into use, in place of any other candidate.

        `canary` is the state of its canary from before a restart.
        """
        candidate = Candidate(loaded, self.loaded, mode, canary)
        self._withdraw()
        self._has_failed = False
        self._offered_at_s = self._now_s

        # An order for the release in use only withdraws the candidate.
        if candidate.number == self.loaded.release.number:
            return

        self._candidate = candidate
        self.history.keep(self.loaded)  # so that failed candidates cannot push it out
        self.history.keep(loaded)
        if candidate.canary is not None:  # it goes on from before a restart
            return
        if candidate.needs_fetching:
            self.holdings.begin_waiting()
            log_state("a candidate is being fetched", {"release": candidate.name})
            self.history.note(f"the nodes are fetching {candidate.name}")
        else:
            self._begin(candidate)

    def refuse(self, name: str, reason: str) -> None:
        """Record that the named release cannot be used. An earlier candidate is withdrawn too."""
        self._withdraw()
        self._metrics.candidates["refused"].inc()
        self._has_failed = True
        self._last_verdict = f"{name} is refused: {reason}"
        self._tell("a candidate is refused", "reason", f"{name}: {reason}", "warning")

    def state(self, order_id: int) -> RolloutState:
        """What `restore` and `offer` need after a restart."""
        state = RolloutState(
            order_id=order_id, earlier=self._earlier, view=self.view, has_failed=self._has_failed
        )
        if (candidate := self._candidate) is None:
            return state
        canary = msgspec.json.encode(
            candidate.canary.state if candidate.canary is not None else None
        )
        return replace(state, mode=candidate.mode, canary=msgspec.Raw(canary))

    def restore(self, state: RolloutState) -> None:
        """Go on from before a restart."""
        self._earlier = state.earlier
        self._has_failed = state.has_failed
        self._last_verdict = "" if state.view.candidate else state.view.news

    def _begin(self, candidate: Candidate) -> None:
        """Start the candidate's canary, or put it into use if it needs none.

        The nodes already have its models.
        """
        if candidate.mode == "trial":
            candidate.begin_canary()
            log_state("canary started", {"release": candidate.name})
            details = _list_details("Proposed changes", candidate.changes)
            self.history.note(f"the canary of {candidate.name} has started", details=details)
        else:
            self._use(candidate)
            self._end(
                candidate,
                "in use",
                "a rollback was ordered" if candidate.mode == "back" else "no canary was needed",
            )

    def _withdraw(self) -> None:
        if self._candidate is not None:
            self._end(self._candidate, "withdrawn", "the operator has ordered another one")

    def _conclude(self, candidate: Candidate, verdict: Verdict) -> None:
        if verdict.result == "accepted":
            self._use(candidate)
        self._metrics.candidates[verdict.result].inc()
        self._end(
            candidate,
            verdict.result.replace("_", " "),
            verdict.reason,
            "info" if verdict.result == "accepted" else "warning",
        )

    def _use(self, candidate: Candidate) -> None:
        """Make the candidate the release in use.

        A rollback drops it and all later releases from `_earlier`.
        """
        if candidate.mode == "back":
            self._earlier = tuple(
                itertools.takewhile(lambda number: number != candidate.number, self._earlier)
            )
        else:
            self._earlier = (*self._earlier, self.loaded.release.number)[-NUM_KEPT:]
        self._previous = self.loaded if candidate.mode != "back" else None
        self._used_at_s = self._now_s
        self.loaded = candidate.loaded
        self.history.follow(self.loaded, self._find_slo_s())

    def _end(self, candidate: Candidate, result: str, reason: str, level: str = "info") -> None:
        self._last_verdict = f"{candidate.name} is {result}: {reason}"
        self._candidate = None
        title = "Changes" if self.loaded is candidate.loaded else "Proposed changes"
        self.history.note(self._last_verdict, details=_list_details(title, candidate.changes))
        log_state(f"a candidate is {result}", {"release": candidate.name, "reason": reason}, level)

    def _tell(
        self, text: str, name: str, value: str, level: str = "info", device: str = ""
    ) -> None:
        """Put a change into the log and on the page. `device`: the one that has caused it."""
        log_state(text, {name: value}, level)
        self.history.note(f"{text}: {value}", device)


def _list_details(title: str, changes: Sequence[str]) -> str:
    """The changes of a release, as a line below its event."""
    shown = list(changes[:MAX_CHANGES]) or ["none"]
    if len(changes) > MAX_CHANGES:
        shown.append(f"and {len(changes) - MAX_CHANGES} more")
    return f"{title}: {'; '.join(shown)}"


def join_names(names: Sequence[str]) -> str:
    """The first few names, and the number of the others."""
    named = ", ".join(names[:MAX_NAMED])
    if len(names) <= MAX_NAMED:
        return named
    return f"{named} and {len(names) - MAX_NAMED} more"
