"""The safety net of a device, which gives its requests their backups.

On a device that may degrade, a request is insured from its arrival until it has a response, or
until the device computes it. The rules and their terms are in runtime/core/reserve.py.

The policy decides an insured request like any other, and its observation has the reserve. The
dispatcher starts no attempt that would take the reserve. A degraded response is kept while a better
one may still be on time.

These requests are not insured: late work, those that come with their client's decision, pinned
ones, and cascades, whose first step is their own kind of insurance.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from operator import attrgetter

from drlctl.runtime.core import reserve
from drlctl.runtime.core.device.backups import Backups
from drlctl.runtime.core.device.degradation import LossLimiter
from drlctl.runtime.core.device.request import ON_DEVICE, DeviceRequest
from drlctl.runtime.core.latency import OVERDUE_S
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import DEVICE
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.pipeline import needs_worker
from drlctl.runtime.core.request import Attempt
from drlctl.runtime.core.reserve import ENCODING_DECAY, NO_CLAIM, RUNG_FACTOR, Claim, NetState
from drlctl.runtime.transport.codecs import is_for_video


class SafetyNet:
    """Keeps a device's reserve, and chooses the backups of its requests."""

    def __init__(self, node: NodeMachine, backups: Backups, limiter: LossLimiter) -> None:
        self.is_on = True
        """If not, a request gets a further attempt only after an error or a lost server."""
        self.insured: list[DeviceRequest] = []
        """In the order of their deadlines."""
        self.next_at_s = math.inf
        """While there are any, when `pick` is due without another event."""
        self._claims: list[Claim] = []
        """Those of `insured`."""
        self._jobs: dict[Attempt, Claim] = {}
        """The attempts on the device that have taken the place of a claim, and may be preempted."""
        self._state = NetState()
        self._encodings_s: dict[tuple[str, str, str], float] = {}
        """(model version, variant, codec) -> the time of the last job that has only encoded."""
        self._node = node
        self._scheduler = node.scheduler
        self._backups = backups
        self._limiter = limiter

    def reset(self) -> None:
        """Forget earlier requests."""
        self._state = NetState()
        self._encodings_s.clear()

    # ------------------------------------------------------------ the reserve

    def insure(self, request: DeviceRequest, at_s: float) -> None:
        """Keep the time for a new request's fastest backup, if the device can."""
        limits = self._node.limits
        if not (self.is_on and limits.allowance.has_degradation):
            return
        is_exempt = request.is_late or request.submit.decision is not None
        if is_exempt or not self._backups.has_any(request):
            return

        for key in self._encodings_s:
            self._encodings_s[key] *= ENCODING_DECAY

        fastest = self._backups.list_plans(request)[-1]
        fastest_s = self._scheduler.estimate_s(request, fastest, at_s)
        claim = Claim()
        reserve.open_claim(claim, fastest_s, request.due_at_s, request.deadline_s)
        on_time_goal = limits.goals.in_time or 0.0
        if reserve.admit_claim(self._state, claim, self._num_workers, on_time_goal, at_s):
            self._add(request, claim)
            self._limiter.reserve(request, fastest)
            self._preempt(request, at_s)
        elif self._state.is_overloaded:
            for other, its_claim in list(zip(self.insured, self._claims, strict=True)):
                if not its_claim.is_wanted:
                    self.release(other)

    def _add(self, request: DeviceRequest, claim: Claim) -> None:
        index = bisect_right(self._claims, claim.finish_by_s, key=attrgetter("finish_by_s"))
        self._claims.insert(index, claim)
        self.insured.insert(index, request)
        request.claim = claim

    def _preempt(self, new: DeviceRequest, at_s: float) -> None:
        """Cancel the jobs that give way to a new request, and insure their requests again."""
        self._jobs = {job: claim for job, claim in self._jobs.items() if job.state in ON_DEVICE}
        for job, claim in sorted(self._jobs.items(), key=lambda each: each[1].finish_by_s):
            wait_s = self._scheduler.estimate_wait_s(new, at_s)
            can_stop = self._scheduler.capacities.find(job.request.hosted).is_cpu
            if can_stop and reserve.should_preempt(
                self._claims, claim, self._num_workers, wait_s, at_s
            ):
                assert isinstance(job.request, DeviceRequest)
                self._node.pipeline.cancel(job, at_s)
                self._add(job.request, claim)
                self.want_backup(job.request, at_s)

    def release(self, request: DeviceRequest) -> None:
        """Give up a request's claim, if it has one."""
        if request.claim is not None:
            index = self.insured.index(request)
            del self.insured[index], self._claims[index]
            request.claim = None

    def find_spare_s(self, request: DeviceRequest, at_s: float) -> float:
        """The time within which the device must have computed a request, to leave the reserve."""
        own = NO_CLAIM if request.claim is None else self.insured.index(request)
        return reserve.find_spare_s(self._claims, own, self._num_workers, at_s)

    def admits(self, attempt: Attempt, at_s: float) -> bool:
        """Whether the device's part of an attempt may start now.

        It must leave the reserve, and a request has only one job on the device at a time.
        """
        request = attempt.request
        assert isinstance(request, DeviceRequest)
        if not (self.insured or request.attempts) or not _takes_worker(attempt):
            return True
        if _is_on_device(request):
            return False
        is_forced = request.submit.decision is not None or attempt.plan.decision.pin is not None
        if not self.insured or request.is_late or is_forced:
            return True

        done_in_s = self._estimate_done_in_s(attempt, at_s)
        if attempt.plan.top == DEVICE:
            return done_in_s <= self.find_spare_s(request, at_s)
        own = NO_CLAIM
        if request.claim is not None and attempt.plan.has_stages[DEVICE]:
            own = self.insured.index(request)  # `note_start` gives it up if it is in the way
        return at_s + done_in_s <= reserve.find_last_start_s(self._claims, own, self._num_workers)

    def _estimate_done_in_s(self, attempt: Attempt, at_s: float) -> float:
        """The time until the device would have done its part of an attempt, with a margin."""
        work_s = self._encodings_s.get(_name_encoding(attempt), 0.0)
        if attempt.plan.has_stages[DEVICE]:
            work_s = self._scheduler.estimate_s(attempt.request, attempt.plan, at_s)
        return self._scheduler.estimate_wait_s(attempt.request, at_s) + RUNG_FACTOR * work_s

    def estimate_lead_s(self, request: DeviceRequest) -> float:
        """How long before the link is free a request needs its credit, to encode its input.

        A decided encoding does not wait for the link, as the policy has fitted it to the reserve.
        """
        first = request.first
        if request.claim is None:
            return 0.0
        if first is not None and not first.plan.has_stages[DEVICE] and _takes_worker(first):
            return math.inf
        return max(self._encodings_s.values(), default=0.0)

    @property
    def _num_workers(self) -> int:
        return self._scheduler.pool.num_workers

    # ------------------------------------------------------------ attempts

    def note_start(self, request: DeviceRequest, attempt: Attempt, at_s: float) -> None:
        """Release a request whose attempt starts, unless that is an offload that needs cover."""
        claim = request.claim
        if claim is None:
            return

        is_released = attempt.plan.top == DEVICE
        if is_released:
            claim.done_at_s = at_s + self._estimate_done_in_s(attempt, at_s)
            self._jobs[attempt] = claim
        elif attempt.plan.has_stages[DEVICE]:
            done_at_s = at_s + self._estimate_done_in_s(attempt, at_s)
            is_released = not reserve.can_insure_stages(self._state, claim, done_at_s, at_s)
        if not is_released:
            self._watch(claim, attempt, at_s)
            is_released = reserve.take_waiver(self._state, claim, at_s)
        if is_released:
            self.release(request)

    def _watch(self, claim: Claim, offload: Attempt, at_s: float) -> None:
        expected_at_s = offload.estimate.expected_at_s
        if not (offload.plan.has_stages[DEVICE] or offload.estimate.local_s):
            expected_at_s += self._encodings_s.get(_name_encoding(offload), 0.0)
        agreement = self._backups.rate(offload)
        reserve.watch_offload(claim, expected_at_s, agreement, at_s)

    def note_send(self, attempt: Attempt) -> None:
        """Learn from an attempt whose input the device has encoded."""
        if not attempt.plan.has_stages[DEVICE] and _takes_worker(attempt):
            self._encodings_s[_name_encoding(attempt)] = (
                attempt.computed_at_s - attempt.started_at_s
            )

    def note_end(self, request: DeviceRequest, at_s: float) -> None:
        """Release a request that has ended."""
        self.release(request)
        computed = request.computed
        if computed is not None and computed.plan.top == DEVICE and computed.plan.losses:
            reserve.note_trouble(self._state, at_s)

    def choose_risk_at_s(
        self, request: DeviceRequest, attempt: Attempt, peer: Peer | None, at_s: float
    ) -> float:
        """When an attempt that starts, or begins to wait, puts its request at risk.

        For a request that has kept a response, it is when the client must get that.
        """
        claim = request.claim
        if request.kept is not None:
            return find_last_delivery_s(request)
        if peer is None or attempt.plan.top == DEVICE:
            return math.inf if claim is None else at_s
        if (pin := attempt.plan.decision.pin) is not None:
            return max(at_s, request.arrived_at_s + pin.timeout_s) if pin.backup else math.inf
        if request.is_late and request.hosted.allowance.has_degradation:
            # Late work may wait long for a link, and its client wants the fastest response.
            return at_s + reserve.OVERDUE * (attempt.estimate.expected_at_s - at_s) + OVERDUE_S

        up = peer.connection
        is_doubtful = up.heartbeat.is_unconfirmed or (up.is_congested and up.num_others > 0)
        if claim is None:
            fastest_s = self._backups.estimate_fastest_s(request, at_s)
            expected_at_s = attempt.estimate.expected_at_s
            return reserve.choose_risk_at_s(
                expected_at_s, fastest_s, request.due_at_s, is_doubtful, at_s
            )

        self._watch(claim, attempt, at_s)
        if self._node.limits.goals.energy_joules:  # no backup starts on mere suspicion
            return claim.overdue_at_s
        rungs = self._backups.list_rungs(request, at_s)
        return reserve.choose_insured_risk_at_s(self._state, claim, rungs, is_doubtful, at_s)

    # ------------------------------------------------------------ backups

    def want_backup(self, request: DeviceRequest, at_s: float) -> None:
        """Let the next idle worker back up a request that is at risk, if it is insured."""
        claim = request.claim
        if claim is None:
            return

        waiting = [each for each in request.options if each.plan.top > DEVICE]
        has_offload = bool(waiting) or any(each.state != "ended" for each in request.attempts)
        awaits_worker = any(_takes_worker(each) for each in waiting)
        reserve.want_backup(self._state, claim, has_offload, awaits_worker, at_s)

    def pick(self, at_s: float) -> DeviceRequest | None:
        """The insured request whose backup should start now. It may have to be decided first."""
        num_jobs = sum(not each.request.is_late for each in self._scheduler.list_own())
        index = reserve.pick_claim(self._claims, self._num_workers, num_jobs, at_s)
        while index == 0 and self._release_overbooked(at_s):
            index = reserve.pick_claim(self._claims, self._num_workers, num_jobs, at_s)
        if index == NO_CLAIM:
            self.next_at_s = reserve.find_last_start_s(self._claims, NO_CLAIM, self._num_workers)
            return None

        # If it is not ready, the end of its job or its client's decision is the next event.
        self.next_at_s = math.inf
        request = self.insured[index]
        is_being_decided = request.first is None and bool(request.caller.questions)
        return None if is_being_decided or _is_on_device(request) else request

    def _release_overbooked(self, at_s: float) -> bool:
        """Give up a claim if the workers cannot serve all, and return whether there was one."""
        free_at_s = at_s + self._scheduler.estimate_wait_s(self.insured[0], at_s)
        index = reserve.find_overbooked(self._claims, self._num_workers, free_at_s)
        if index != NO_CLAIM:
            self.release(self.insured[index])
        return index != NO_CLAIM

    def make_backup(self, request: DeviceRequest, at_s: float) -> Attempt:
        """An attempt on the device, with the rung that suits a request now."""
        rungs = self._backups.list_rungs(request, at_s)
        wait_s = self._scheduler.estimate_wait_s(request, at_s)
        if request.is_late and request.hosted.allowance.has_degradation:
            index = len(rungs) - 1
        elif request.claim is None:
            index = reserve.choose_rung(rungs, wait_s, request.due_at_s - at_s)
        elif any(each.is_on_neighbour and each.state == "upstream" for each in request.attempts):
            index = -1  # a device borrows because its own time is scarce
        else:
            available_s = self.find_spare_s(request, at_s) - wait_s
            index = reserve.choose_insured_rung(
                self._state, request.claim, rungs, available_s, at_s + wait_s
            )

        plan = self._backups.list_plans(request)[index]
        self._limiter.reserve(request, plan)
        return Attempt(request, plan)

    # ------------------------------------------------------------ responses

    def choose_response(self, request: DeviceRequest, answered: Attempt) -> Attempt:
        """The better of a request's new response and the one that it has kept."""
        self.release(request)
        kept = request.kept
        if kept is None or self._backups.rate(answered) > self._backups.rate(kept):
            return answered
        return kept

    def awaits_better(self, request: DeviceRequest, best: Attempt, at_s: float) -> bool:
        """Whether a degraded response is kept, because a better one may still be on time."""
        if not (best.plan.losses and self._node.limits.allowance.has_degradation):
            return False
        is_pinned = best.plan.decision.pin is not None
        if is_pinned or request.is_late or at_s >= find_last_delivery_s(request):
            return False

        unread = self._node.pipeline.ended
        running = [each for each in request.attempts if each.state != "ended" or each in unread]
        agreement = self._backups.rate(best)
        return any(self._backups.rate(each) > agreement for each in (*request.options, *running))


def find_last_delivery_s(request: DeviceRequest) -> float:
    """When a request stops waiting for a better response than the one that it has kept."""
    return reserve.find_finish_by_s(request.due_at_s, request.deadline_s)


def _takes_worker(attempt: Attempt) -> bool:
    """Whether an attempt needs a worker of the device. Video codecs run beside the workers."""
    return needs_worker(attempt, DEVICE) and not is_for_video(attempt.plan.decision.codec)


def _name_encoding(attempt: Attempt) -> tuple[str, str, str]:
    decision = attempt.plan.decision
    return attempt.request.hosted.key, decision.variant, decision.codec


def _is_on_device(request: DeviceRequest) -> bool:
    return any(attempt.state in ON_DEVICE for attempt in request.attempts)
