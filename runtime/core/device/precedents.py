"""The decisions that a calm device repeats, without an observation and without its policy.

A request becomes a *precedent* if a network has given it and those before it one exact decision,
and the responses came far within the deadline. For a short time, requests of the same kind follow
it, as long as their own latency estimate for that decision is about as low. Any slow response ends
all precedents.

Only the policy's step is left out: a follower has its own credit, estimate and failover, and is
reported with the observation of its precedent. `python -m benchmarks.performance.decision_reuse`
counts how often the network would have decided otherwise.
"""

from __future__ import annotations

from typing import NamedTuple

from drlctl.runtime.core.device.dispatcher import Dispatcher
from drlctl.runtime.core.device.observer import Observer
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.estimator import NOTHING_AHEAD
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import Plan
from drlctl.runtime.core.request import Attempt
from drlctl.runtime.messages import Observation

# The tuning constants are judgements, and do not come from measurements.
CALM_SHARE = 0.25
"""A request is calm if it takes at most this share of the time that it has left.

Its decision then stays on time even if that takes four times as long.
"""
MIN_STREAK = 16
"""The equal decisions in a row that make a precedent. A network that wavers seldom has so many."""
KEEP_S = 1.0
"""How long a precedent is followed. The policy finds a better decision at most this much later."""
SLOWER_FACTOR, SLOWER_SHARE = 1.2, 0.03
"""A follower's estimate may be this multiple of its precedent's, plus this share of the deadline.

A small difference seldom makes another decision better, and noise alone causes one.
"""
MAX_KINDS = 32
"""At this number of kinds all are forgotten, because clients choose some of their properties."""


class _Precedent(NamedTuple):
    observation: Observation
    plan: Plan
    route: bytes | None
    slowest_s: float
    """The highest latency estimate with which a request follows it."""
    until_s: float
    streak: int
    """The number of successive requests for which the network has made this decision."""


class Precedents:
    """The latest precedent for each kind of request."""

    def __init__(self, node: NodeMachine, dispatcher: Dispatcher, observer: Observer) -> None:
        self._node = node
        self._dispatcher = dispatcher
        self._observer = observer
        self._by_kind: dict[tuple[object, ...], _Precedent] = {}

    def follow(self, request: DeviceRequest, at_s: float) -> Attempt | None:
        """The estimated attempt that repeats a precedent; None if the policy must decide."""
        precedent = self._by_kind.get(self._classify(request)) if self._by_kind else None
        if precedent is None or precedent.streak < MIN_STREAK or at_s > precedent.until_s:
            return None
        if not self._is_calm(request, at_s):
            return None

        attempt = Attempt(request, precedent.plan, precedent.route)
        peer = self._node.peers.find(precedent.route)
        expected_s = self._node.pipeline.estimator.update(attempt, peer, at_s).expected_at_s - at_s
        if expected_s > min(precedent.slowest_s, CALM_SHARE * (request.due_at_s - at_s)):
            return None

        request.is_follower = True
        request.reason = request.decided_by = "policy"
        request.observation = self._observer.repeat(precedent.observation, request, at_s)
        self._observer.trends = request.observation.trends
        return attempt

    def note_end(self, request: DeviceRequest, at_s: float) -> None:
        """Make an ended request a precedent, or end all precedents if it was not calm."""
        if request.observation is None or (request.decisions and request.decisions[0].is_late):
            return
        first = request.first
        decided_at_s = request.decisions[0].at_s if request.decisions else at_s
        was_quick = at_s - decided_at_s <= CALM_SHARE * (request.due_at_s - decided_at_s)
        if first is None or request.computed is not first or request.is_late or not was_quick:
            self._by_kind.clear()
            return
        if request.is_follower:
            return

        kind = self._classify(request)
        last = self._by_kind.pop(kind, None)
        if first.plan.losses or not self._may_be_followed(request, request.observation):
            return

        if len(self._by_kind) >= MAX_KINDS:
            self._by_kind.clear()
        streak = last.streak if last and last.plan.decision == first.plan.decision else 0
        expected_s = first.estimate.expected_at_s - decided_at_s
        self._by_kind[kind] = _Precedent(
            request.observation,
            first.plan,
            first.route,
            slowest_s=SLOWER_FACTOR * expected_s + SLOWER_SHARE * request.deadline_s,
            until_s=decided_at_s + KEEP_S,
            streak=streak + 1,
        )

    def _classify(self, request: DeviceRequest) -> tuple[object, ...]:
        """All that must be equal between a follower and its precedent."""
        up = self._node.peers.up
        return (
            request.policy,
            request.hosted.key,
            request.hosted.allowance.has_degradation,
            request.release,
            request.turn,
            request.caller.decides,
            request.tenant,
            request.deadline_s,
            request.max_similarity,
            request.wants_exact,
            request.wants_objects,
            request.wants_map,
            request.omitted,
            request.is_file,
            request.input_bytes.bit_length(),
            request.video is None,
            up if up is not None and up.takes_work else None,
        )

    def _is_calm(self, request: DeviceRequest, at_s: float) -> bool:
        """Whether no response is overdue, and no other offload or training job needs a choice."""
        job = self._observer.job
        if request.is_late or (job is not None and job.view(at_s) is not None):
            return False
        peer = self._node.peers.upstream
        if peer is None:
            return True

        oldest = next(iter(peer.attempts.values()), None)
        if oldest is not None and at_s - oldest.queued_at_s > CALM_SHARE * request.deadline_s:
            return False
        is_first = not self._dispatcher.queues
        return is_first or self._dispatcher.sum_waiting(request, peer) == NOTHING_AHEAD

    def _may_be_followed(self, request: DeviceRequest, observation: Observation) -> bool:
        """Whether a network has made an exact decision that depends only on the machines' state.

        Several routes take turns, prices move with each request, and a video's codecs depend on its
        last frames. With graceful degradation, each request is weighed against the reserve.
        """
        policy = request.policy
        if policy is None or not policy.is_stateless or request.decided_by != "policy":
            return False
        if request.losses or request.first_prediction is not None or request.turn is not None:
            return False

        has_choice_of_routes = self._node.peers.further or self._node.peers.neighbours
        has_context = has_choice_of_routes or any(observation.prices) or request.video is not None
        return not has_context and not request.hosted.allowance.has_degradation
