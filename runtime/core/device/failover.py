"""The further attempts of a request whose attempt has failed or is at risk.

The dispatcher starts the fastest of them.

    backup          the device computes the request itself, with a faster variant or exit if the
                    owner allows that loss
    other server    the same decision on another route, or on the same one when its lost server is
                    back
    other tier      the cloud in place of an edge that has had an error, and the edge in place of a
                    cloud that is full, broken or lost

A request is on at most one route at a time, and a backup may run beside that (a hedged request).
The first response cancels the other. A request that the policy keeps on the device goes to one
server if its computation fails, and if its privacy limit allows that. One that comes with its
client's decision gets no further attempt. Neither does the first step of a cascade, which escalates
instead, nor an escalation whose first response has been kept. A partitioned request that is merely
late gets no backup while others pass through the device, because that would make several late.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterator, Sequence

from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import DEFAULT_ALLOWANCE, Allowance, estimate_agreement
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.degradation import LossLimiter
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.latency import choose_backup
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import CLOUD, DEVICE, EDGE, Plan
from drlctl.runtime.core.peers import heartbeat
from drlctl.runtime.core.pipeline import is_encoded
from drlctl.runtime.core.request import Attempt, Failed, Response
from drlctl.runtime.messages import TIERS, Decision
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.transport.codecs.payload import IDENTITY

LEAST_ACCURACY_SHARE = 0.8
"""A backup is at least this accurate, relative to the best variant.

Graceful degradation has its own limit instead.
"""
REFUSALS = ("overload", "deadline")
ON_DEVICE = ("queued", "computing")
MAX_SENDS = 2
"""Most attempts of a request on servers. More would add load just when fewer servers are left."""


def decide_device_only(manifest: Manifest) -> Decision:
    """The decision for the full variant on the device, with the last exit."""
    return manifest.decide_on_device(manifest.full_variant, len(manifest.exit_ends) - 1)


def list_backup_decisions(
    manifest: Manifest,
    allowance: Allowance = DEFAULT_ALLOWANCE,
    max_loss: LossLevel = LossLevel.DEGRADED,
    absent: Container[str] = (),
) -> tuple[Decision, ...]:
    """The allowed variants and exits on the device, from the most accurate to the fastest.

    Without any: the whole network.

    `absent`: the variants that do not fit the device's memory.
    """
    accuracies = {}
    for name, info in sorted(manifest.variants.items()):
        for exit, accuracy in enumerate(info.accuracy.get("validation", ())):
            decision = manifest.decide_on_device(name, exit)
            if name not in absent and allowance.classify(manifest, decision) <= max_loss:
                accuracies[decision] = estimate_agreement(manifest, decision) or accuracy

    times_s = {
        decision: time_s
        for decision in accuracies
        if (time_s := manifest.expected_s(decision, "device")) < math.inf
    }
    degraded = {
        each for each in times_s if allowance.classify(manifest, each) == LossLevel.DEGRADED
    }
    ranked = sorted(times_s, key=lambda each: (each in degraded, -accuracies[each], times_s[each]))
    backups = ranked[:1]
    for each in ranked[1:]:
        is_accurate = (
            each in degraded or accuracies[each] >= LEAST_ACCURACY_SHARE * accuracies[ranked[0]]
        )
        if is_accurate and times_s[each] < times_s[backups[-1]]:
            backups.append(each)
    return tuple(backups) or (decide_device_only(manifest),)


def _needs_worker(attempt: Attempt) -> bool:
    """Whether the device computes stages of an attempt, or encodes its input."""
    request = attempt.request
    is_ready = is_encoded(request.payload, attempt.plan.decision, request.hosted.manifest)
    return attempt.plan.has_stages[DEVICE] or not is_ready


class Failover:
    """Lists the further attempts of a device's requests.

    If `hedges` is false, they get one only after an error or a lost server.
    """

    def __init__(self, node: NodeMachine, limiter: LossLimiter, *, hedges: bool) -> None:
        self._hedges = hedges
        self._node = node
        self._limiter = limiter
        self._backups: dict[tuple[str, Allowance, LossLevel, tuple[str, ...]], list[Plan]] = {}

    def list_options(
        self, request: DeviceRequest, tried: Sequence[Attempt], at_s: float
    ) -> list[Attempt]:
        """The attempts that a request may add to its waiting ones.

        `tried`: its attempts so far, first the one that was decided.
        """
        first = tried[0]
        failures = [each.end for each in tried if isinstance(each.end, Failed)]
        is_broken = any(each.status not in REFUSALS for each in failures)
        if (
            request.submit.decision is not None
            or first.is_first_step
            or request.first_round is not None
        ):
            return []
        if first.plan.top == DEVICE or self._has_failed_on_sick_device(first):
            return self._list_rescues(request, tried)
        if not (self._hedges or is_broken):
            return []
        if any(
            each.plan.top == DEVICE
            and isinstance(each.end, Failed)
            and each.end.status not in REFUSALS
            for each in tried
        ):
            # The input is probably to blame, and must not open the circuit breaker of yet another
            # server.
            return []

        options = []
        would_block = first.plan.has_stages[DEVICE] and not is_broken and self._is_feeding_server()
        if not would_block and all(
            each.plan.top > DEVICE and each.state not in ON_DEVICE for each in tried
        ):
            options += [self._make_backup(request, at_s)] if self.has_backup(request) else []

        num_sent = sum(each.plan.top > DEVICE and each in request.attempts for each in tried)
        if num_sent < MAX_SENDS and all(each.state in ("new", "ended") for each in tried):
            options += self._list_servers(request, first.plan, tried)
        return options

    def _list_rescues(self, request: DeviceRequest, tried: Sequence[Attempt]) -> list[Attempt]:
        """The attempts that send the input to a server, after the device has failed to compute it."""
        local = tried[0]
        has_failed = local.has_failed_on_device or self._has_failed_on_sick_device(local)
        if len(tried) > 1 or not has_failed:
            return []
        return self._list_whole_offloads(request, local.plan.decision, ())

    def _has_failed_on_sick_device(self, attempt: Attempt) -> bool:
        """Whether a failed attempt needs the device, which has fallen sick since the decision."""
        return self._node.is_sick and isinstance(attempt.end, Failed) and _needs_worker(attempt)

    def _list_whole_offloads(
        self, request: DeviceRequest, decided: Decision, tried: Sequence[Attempt]
    ) -> list[Attempt]:
        """The attempts that leave all stages to a reachable server, if the privacy limit allows
        that.
        """
        manifest = request.hosted.manifest
        decision = replace(decided, cuts=(0, manifest.end(decided)), codec=IDENTITY)
        if manifest.get_similarity(decision) > request.max_similarity:
            return []
        options = self._list_servers(request, request.hosted.plan(decision), tried)
        reachable = {peer.name for peer in self._node.peers.routes if peer.connection.takes_work}
        return [each for each in options if each.route in reachable]

    def _is_feeding_server(self) -> bool:
        """Whether the device has its part of an offloaded request to compute."""
        return any(
            each.state in ON_DEVICE
            for peer in self._node.peers.active
            for each in peer.attempts.values()
        )

    def _make_backup(self, request: DeviceRequest, at_s: float) -> Attempt:
        scheduler = self._node.scheduler
        backups = self._get_backups(request)
        times_s = [scheduler.estimate_s(request, plan, at_s) for plan in backups]
        plan = backups[
            choose_backup(
                times_s, scheduler.estimate_wait_s(request, at_s), request.due_at_s - at_s
            )
        ]
        self._limiter.reserve(request, plan)
        return Attempt(request, plan)

    def _list_servers(
        self, request: DeviceRequest, first: Plan, tried: Sequence[Attempt]
    ) -> Iterator[Attempt]:
        peers = self._node.peers
        cut = first.decision.cuts[0]
        waiting = [peers.find(each.route) for each in request.options]
        for peer in peers.routes:
            up = peer.connection
            # The tiers of this route that have refused or failed the request. The loss of the whole
            # route does not count.
            failed = {
                each.plan.top: each.end.status
                for each in tried
                if isinstance(each.end, Failed)
                and each.plan.top > DEVICE
                and peers.find(each.route) is peer
                if each.end.status != "peer_lost" or each.answered_at_s
            }
            if (
                peer in waiting
                or failed.get(EDGE) in REFUSALS
                or not (self._hedges or up.takes_work)
            ):
                continue
            if EDGE in failed and any(
                other.connection.takes_work for other in peers.routes if other is not peer
            ):
                # A broken edge may also fail to forward, and only one more attempt is allowed.
                continue

            tiers = [
                tier for tier in (EDGE, CLOUD) if TIERS[tier] in up.servers and tier not in failed
            ]
            tiers = [tier for tier in tiers if TIERS[tier] not in peer.breakers.sick]
            needs_sick_edge = first.has_stages[EDGE] and "edge" in peer.breakers.sick
            if first.top in tiers and not (up.leads_to_cloud or needs_sick_edge):
                cuts = first.decision.cuts
            elif tiers:
                cuts = (
                    cut,
                    cut if tiers[0] == CLOUD else request.hosted.manifest.end(first.decision),
                )
            else:
                continue

            yield Attempt(
                request, request.hosted.plan(replace(first.decision, cuts=cuts)), peer.name
            )

    def estimate_backup_s(self, request: DeviceRequest, at_s: float) -> float:
        """The time of a request's fastest backup, without waiting."""
        return self._node.scheduler.estimate_s(request, self._get_backups(request)[-1], at_s)

    def _get_backups(self, request: DeviceRequest) -> list[Plan]:
        hosted = request.hosted
        max_loss = self._limiter.find_max_loss(request)
        absent = self._list_absent(request)
        key = hosted.key, hosted.allowance, max_loss, absent
        if key not in self._backups:
            decisions = list_backup_decisions(hosted.manifest, hosted.allowance, max_loss, absent)
            self._backups[key] = list(map(hosted.plan, decisions))
        return self._backups[key]

    # ------------------------------------------------------------ what the device cannot compute

    def has_backup(self, request: DeviceRequest) -> bool:
        """Whether the device can compute a variant that may answer a request."""
        return self.can_compute(request, self._get_backups(request)[0].decision.variant)

    def can_compute(self, request: DeviceRequest, variant: str) -> bool:
        """Whether the device is healthy, and holds this variant of a request's model."""
        return not self._node.is_sick and variant not in self._list_absent(request)

    def fit_to_device(
        self, request: DeviceRequest, decided: Attempt, at_s: float
    ) -> Attempt | Failed:
        """The decided attempt, or else one that avoids a sick device, and variants that it lacks.

        Policies avoid such variants, but must choose something in overload, in an outage and under
        a privacy limit.
        """
        if self._node.is_sick:
            return self._bypass_device(request, decided)

        absent = self._list_absent(request)
        if not absent:
            return decided
        decision = decided.plan.decision
        is_held = decision.variant not in absent or not decided.plan.has_stages[DEVICE]
        has_server = any(peer.connection.takes_work for peer in self._node.peers.routes)
        if is_held and (
            has_server or self.has_backup(request) or request.submit.decision is not None
        ):
            return decided

        lack = f"{decision.model}/{decision.variant} does not fit the device's memory"
        if request.submit.decision is not None:
            return Failed("bad_input", f"{lack}; choose a decision without stages on the device")
        if offloads := self._list_whole_offloads(request, decision, ()):
            return offloads[0]
        if self.has_backup(request):
            return self._make_backup(request, at_s)
        if request.max_similarity < 1:
            return Failed(
                "overload",
                f"{lack}, and the privacy limit or a used-up traffic budget forbids sending the"
                " input",
            )
        return Failed("peer_lost", f"{lack}, and no server is reachable")

    def _bypass_device(self, request: DeviceRequest, decided: Attempt) -> Attempt:
        """An attempt without the device's worker. If there is none, the decided one tells why."""
        if request.submit.decision is not None or not _needs_worker(decided):
            return decided
        offloads = self._list_whole_offloads(request, decided.plan.decision, ())
        return min(offloads, key=lambda each: each.route != decided.route, default=decided)

    def _list_absent(self, request: DeviceRequest) -> tuple[str, ...]:
        return self._node.scheduler.capacities.find(request.hosted).speed.absent

    # ------------------------------------------------------------ the health of servers

    def suspect(self, request: DeviceRequest, at_s: float) -> None:
        """Ping the server of a request that is at risk, so that its loss is noticed soon."""
        for peer in self._node.peers.active:
            if request.request_id in peer.attempts:
                heartbeat.hurry(peer.connection.heartbeat, at_s)

    def judge(self, request: DeviceRequest, attempt: Attempt, at_s: float) -> None:
        """Tell the circuit breakers whether the outputs of an attempt were valid.

        If the device's own outputs are invalid too, the input was to blame, so the breakers of the
        request's servers close again.
        """
        is_valid = isinstance(attempt.end, Response)
        for judged in [attempt] if attempt.answered_at_s or is_valid else request.attempts:
            if not judged.answered_at_s or (peer := self._node.peers.find(judged.route)) is None:
                continue
            if is_valid:
                # Each server on the way has added a span. An edge that has only forwarded the
                # request has proven nothing.
                peer.breakers.note_response(
                    TIERS[2 - judged.plan.has_stages[EDGE] : 1 + len(judged.upstream_spans)]
                )
            elif judged is not attempt:
                peer.breakers.note_response([TIERS[judged.plan.top]])
            # Else the server is not to blame.
            elif request.submit.decision is None and not request.has_failed_on_device:
                peer.breakers.note_failure(TIERS[judged.plan.top], at_s)
