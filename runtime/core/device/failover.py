"""The further attempts of a request whose attempt has failed or is at risk.

The dispatcher starts the fastest of them.

    backup          the device computes the request itself, with a faster variant or exit if the
                    owner allows that loss; safety_net.py chooses it
    other server    the same decision on another route, or on the same one when its lost server is
                    back
    neighbour       the same decision on one more neighbour, if that can still be on time
    other tier      the cloud in place of an edge that has had an error, and the edge in place of a
                    cloud that is full, broken or lost

A request is on at most one route at a time, and a backup may run beside that. There are a few
special cases:

- An insured request gets its backup from the safety net, whatever else it tries.
- A request that the policy keeps on the device goes to one server if its computation fails, and if
  its privacy limit allows that.
- A pinned request gets no further attempt, except the backup that its `Pin` names. A request that
  comes with its client's decision is always pinned.
- The first step of a cascade gets none, because it escalates instead. Neither does an escalation
  whose first response has been kept.
- A partitioned request that is merely late gets no backup while others pass through the device,
  because that would make several late.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence

from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.backups import Backups
from drlctl.runtime.core.device.borrowing import Borrowing
from drlctl.runtime.core.device.degradation import LossLimiter
from drlctl.runtime.core.device.request import ON_DEVICE, DeviceRequest
from drlctl.runtime.core.device.safety_net import SafetyNet
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import CLOUD, DEVICE, EDGE, Plan
from drlctl.runtime.core.peers import heartbeat
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.pipeline import needs_worker
from drlctl.runtime.core.request import Attempt, Failed, Response
from drlctl.runtime.messages import TIERS, Decision, Status
from drlctl.runtime.transport.codecs.payload import IDENTITY

# The tuning constants are judgements, and do not come from measurements.
MAX_SENDS = 2
"""The most attempts of a request on servers.

Two let a request survive the loss of a server. More would add load just when fewer servers are
left.
"""
REFUSALS = ("overload", "deadline")
"""The statuses of attempts that have failed for lack of time or room, and not by an error."""


class Failover:
    """Lists the further attempts of a device's requests.

    If the safety net is off, they get one only after an error or a lost server.
    """

    def __init__(
        self,
        node: NodeMachine,
        backups: Backups,
        net: SafetyNet,
        limiter: LossLimiter,
        borrowing: Borrowing,
    ) -> None:
        self._borrowing = borrowing
        self._node = node
        self._limiter = limiter
        self._backups = backups
        self._net = net

    def list_options(
        self, request: DeviceRequest, tried: Sequence[Attempt], at_s: float
    ) -> list[Attempt]:
        """List the attempts that a request may add to its waiting ones.

        Args:
            request: A request that has failed or is at risk.
            tried: Its attempts so far, starting with the one that was decided.
            at_s: The current time.
        """
        first = tried[0]
        has_kept_response = request.first_round is not None
        if first.is_first_step or has_kept_response:
            return []
        if _is_pinned(request, first.plan.decision):
            return self._list_pinned_backup(request, tried)
        if _is_local(first) or self._has_failed_on_sick_device(first):
            return self._list_rescues(request, tried)
        if not self._may_fail_over(tried):
            return []

        options = []
        if self._may_run_backup(request, tried):
            options.append(self._net.make_backup(request, at_s))
        if _may_send_again(request, tried):
            options += self._list_servers(request, first.plan, tried)
        if self._node.peers.neighbours:
            options += self._borrowing.list_retries(request, tried, at_s)
        return options

    def _list_pinned_backup(
        self, request: DeviceRequest, tried: Sequence[Attempt]
    ) -> list[Attempt]:
        """The attempt for the backup that a request's pin names, if the device may start it."""
        pin = tried[0].plan.decision.pin
        if pin is None or pin.backup is None or _uses_device(tried):
            return []

        hosted = request.hosted
        backup = hosted.manifest.decide_on_device(*pin.backup)
        is_allowed = hosted.classify(backup) <= self._limiter.find_max_loss(request)
        if not is_allowed or not self._backups.can_compute(request, backup.variant):
            return []

        plan = hosted.plan(replace(backup, pin=pin))
        self._limiter.reserve(request, plan)
        return [Attempt(request, plan)]

    def _may_fail_over(self, tried: Sequence[Attempt]) -> bool:
        """Whether an offloaded request gets any further attempt."""
        errors = [attempt for attempt in tried if _has_error(attempt)]
        if any(_is_local(attempt) for attempt in errors):
            # The backup has failed too, so the input is probably to blame. It must not open the
            # circuit breaker of yet another server.
            return False
        return self._net.is_on or bool(errors)

    def _may_run_backup(self, request: DeviceRequest, tried: Sequence[Attempt]) -> bool:
        """Whether the device may start to compute an offloaded request itself."""
        if _uses_device(tried) or request.claim is not None:  # the net starts an insured one
            return False

        # A request that is merely late must not hold up other partitioned requests.
        is_partitioned = tried[0].plan.has_stages[DEVICE]
        is_merely_late = not any(_has_error(attempt) for attempt in tried)
        if is_partitioned and is_merely_late and self._is_feeding_server():
            return False
        return self._backups.has_any(request)

    def _list_rescues(self, request: DeviceRequest, tried: Sequence[Attempt]) -> list[Attempt]:
        """The attempts that send the input to a server, after the device has failed on it."""
        local = tried[0]
        has_failed = local.has_failed_on_device or self._has_failed_on_sick_device(local)
        if len(tried) > 1 or not has_failed:
            return []
        return self._list_whole_offloads(request, local.plan.decision)

    def _has_failed_on_sick_device(self, attempt: Attempt) -> bool:
        """Whether a failed attempt needs the device, which has fallen sick since the decision."""
        has_failed = isinstance(attempt.end, Failed)
        return self._node.is_sick and has_failed and needs_worker(attempt, DEVICE)

    def _list_whole_offloads(self, request: DeviceRequest, decided: Decision) -> list[Attempt]:
        """The attempts that leave all stages to a reachable server, within the privacy limit."""
        manifest = request.hosted.manifest
        decision = replace(decided, cuts=(0, manifest.end(decided)), codec=IDENTITY)
        if manifest.get_similarity(decision) > request.max_similarity:
            return []

        options = self._list_servers(request, request.hosted.plan(decision), tried=())
        reachable = {peer.name for peer in self._node.peers.routes if peer.connection.takes_work}
        return [option for option in options if option.route in reachable]

    def _is_feeding_server(self) -> bool:
        """Whether the device has its part of an offloaded request to compute."""
        return any(
            each.state in ON_DEVICE
            for peer in self._node.peers.active
            for each in peer.attempts.values()
        )

    def _list_servers(
        self, request: DeviceRequest, first: Plan, tried: Sequence[Attempt]
    ) -> Iterator[Attempt]:
        """Yield one attempt for each route that may still compute the plan `first`."""
        peers = self._node.peers
        awaited = [peers.find(option.route) for option in request.options]
        for peer in peers.routes:
            failures = self._find_failures(peer, tried)
            if peer in awaited or not self._may_try_route(peer, failures):
                continue

            cuts = _choose_cuts(request.hosted.manifest, first, peer, failures)
            if cuts is not None:
                plan = request.hosted.plan(replace(first.decision, cuts=cuts))
                yield Attempt(request, plan, peer.name)

    def _find_failures(self, peer: Peer, tried: Sequence[Attempt]) -> dict[int, Status]:
        """The tiers of a route that have refused or failed a request, each with its status.

        The loss of the whole route does not count, because it may come back.
        """
        failures: dict[int, Status] = {}
        for attempt in tried:
            if not isinstance(attempt.end, Failed) or _is_local(attempt):
                continue
            was_route_lost = attempt.end.status == "peer_lost" and not attempt.answered_at_s
            if self._node.peers.find(attempt.route) is peer and not was_route_lost:
                failures[attempt.plan.top] = attempt.end.status
        return failures

    def _may_try_route(self, peer: Peer, failures: Mapping[int, Status]) -> bool:
        """Whether a route is worth an attempt, after these failures of its tiers."""
        if not self._net.is_on and not peer.connection.takes_work:
            return False
        if EDGE not in failures:
            return True
        if failures[EDGE] in REFUSALS:
            return False

        # A broken edge may also fail to forward to the cloud, and only one more attempt is allowed.
        # So any other route is better.
        routes = self._node.peers.routes
        return not any(other.connection.takes_work for other in routes if other is not peer)

    # ------------------------------------------------------------ what the device cannot compute

    def fit_to_device(
        self, request: DeviceRequest, decided: Attempt, at_s: float
    ) -> Attempt | Failed:
        """Return the decided attempt, or a replacement if the device cannot do its part.

        The device may be sick, or lack the memory for the variant. Policies avoid such variants,
        but must choose something in overload, in an outage and under a privacy limit.
        """
        if self._node.is_sick:
            return self._bypass_device(request, decided)

        absent = self._backups.list_absent(request)
        if not absent:
            return decided

        plan = decided.plan
        needs_absent_variant = plan.has_stages[DEVICE] and plan.decision.variant in absent
        if not needs_absent_variant:
            has_server = any(peer.connection.takes_work for peer in self._node.peers.routes)
            if has_server or self._backups.has_any(request) or _is_pinned(request, plan.decision):
                return decided
        return self._replace_absent_variant(request, plan.decision, at_s)

    def _replace_absent_variant(
        self, request: DeviceRequest, decision: Decision, at_s: float
    ) -> Attempt | Failed:
        """Offload all stages, or else use a variant that the device holds, or else fail."""
        lack = f"{decision.model}/{decision.variant} does not fit the device's memory"
        if _is_pinned(request, decision):
            return Failed("bad_input", f"{lack}; choose a decision without stages on the device")

        offloads = self._list_whole_offloads(request, decision)
        if offloads:
            return offloads[0]
        if self._backups.has_any(request):
            return self._net.make_backup(request, at_s)

        if request.max_similarity < 1:
            obstacle = "the privacy limit or a used-up traffic budget forbids sending the input"
            return Failed("overload", f"{lack}, and {obstacle}")
        return Failed("peer_lost", f"{lack}, and no server is reachable")

    def _bypass_device(self, request: DeviceRequest, decided: Attempt) -> Attempt:
        """An attempt that needs no worker of the device, on the decided route if possible.

        If there is none, the decided attempt stays, and its failure tells the client why.
        """
        if _is_pinned(request, decided.plan.decision) or not needs_worker(decided, DEVICE):
            return decided
        offloads = self._list_whole_offloads(request, decided.plan.decision)
        return min(offloads, key=lambda each: each.route != decided.route, default=decided)

    # ------------------------------------------------------------ the health of servers

    def suspect(self, request: DeviceRequest, at_s: float) -> None:
        """Ping the server of a request that is at risk, so that its loss is noticed soon."""
        for peer in self._node.peers.active:
            if request.request_id in peer.attempts:
                heartbeat.hurry(peer.connection.heartbeat, at_s)

    def judge(self, request: DeviceRequest, attempt: Attempt, at_s: float) -> None:
        """Tell the circuit breakers whether the outputs of an attempt were valid."""
        is_valid = isinstance(attempt.end, Response)
        if not attempt.answered_at_s:  # the device has computed it
            if not is_valid:
                self._clear_servers(request)
            return

        peer = self._node.peers.find(attempt.route)
        if peer is None:
            return

        if is_valid:
            # An edge that has only forwarded the request has proven nothing.
            first_tier = EDGE if attempt.plan.has_stages[EDGE] else CLOUD
            last_tier = len(attempt.upstream_spans)  # each server on the way has added a span
            peer.breakers.note_response(TIERS[first_tier : last_tier + 1])
        elif request.submit.decision is None and not request.has_failed_on_device:
            # A client's own decision, or an input on which the device fails too, is not the
            # server's fault.
            peer.breakers.note_failure(TIERS[attempt.plan.top], at_s)

    def _clear_servers(self, request: DeviceRequest) -> None:
        """Close the breakers of the servers that have answered a request.

        The device's own outputs are invalid too, so the input was to blame.
        """
        for attempt in request.attempts:
            peer = self._node.peers.find(attempt.route)
            if attempt.answered_at_s and peer is not None:
                peer.breakers.note_response([TIERS[attempt.plan.top]])


def _is_local(attempt: Attempt) -> bool:
    return attempt.plan.top == DEVICE


def _uses_device(tried: Sequence[Attempt]) -> bool:
    """Whether the device has tried the request itself, or is working on its part of it."""
    return any(_is_local(attempt) or attempt.state in ON_DEVICE for attempt in tried)


def _is_pinned(request: DeviceRequest, decision: Decision) -> bool:
    """Whether the device must carry out a decision as it is, even if that fails."""
    return request.submit.decision is not None or decision.pin is not None


def _has_error(attempt: Attempt) -> bool:
    """Whether an attempt has failed for a reason other than load."""
    return isinstance(attempt.end, Failed) and attempt.end.status not in REFUSALS


def _may_send_again(request: DeviceRequest, tried: Sequence[Attempt]) -> bool:
    """Whether no attempt is running, and fewer than `MAX_SENDS` have started for servers."""
    if any(attempt.state not in ("new", "ended") for attempt in tried):
        return False
    sent = [attempt for attempt in tried if attempt in request.attempts and not _is_local(attempt)]
    return len(sent) < MAX_SENDS


def _choose_cuts(
    manifest: Manifest, first: Plan, peer: Peer, failed_tiers: Container[int]
) -> tuple[int, int] | None:
    """The partition points for another attempt on a route; None if no tier of it is usable.

    Those of the plan `first` stay if the route can follow them. Otherwise the nearest usable tier
    computes all stages after the device's.
    """
    up = peer.connection
    sick = peer.breakers.sick
    usable = [
        tier
        for tier in (EDGE, CLOUD)
        if TIERS[tier] in up.servers and tier not in failed_tiers and TIERS[tier] not in sick
    ]
    if not usable:
        return None

    needs_sick_edge = first.has_stages[EDGE] and "edge" in sick
    if first.top in usable and not up.leads_to_cloud and not needs_sick_edge:
        return first.decision.cuts

    device_cut = first.decision.cuts[0]
    if usable[0] == CLOUD:
        return device_cut, device_cut
    return device_cut, manifest.end(first.decision)
