"""The rate at which a live source may send frames.

Cameras that share a device, a link or a server do not know of each other, but their requests wait
in the same queues. So each raises its rate while its requests wait less than it tolerates, and
lowers it otherwise. A slower camera tolerates more, which makes the rates converge. So does one
whose carried boxes go wrong sooner, which moves detections to where they add the most.
Source: Kumar et al., "Swift: delay is simple and effective for congestion control in the
datacenter", SIGCOMM 2020, whose target delay also grows as a flow's share shrinks.

A long round trip or a slow model is no reason to send less, because neither makes a queue.
"""

from __future__ import annotations

import math
from collections import deque

from drlctl.runtime.messages import ANSWERED, Outcome
from drlctl.runtime.transport.codecs.video import CAMERA

MAX_IN_FLIGHT = 16
"""Enough for 30 frames a second over a round trip of half a second."""
MIN_RATE_PER_S, MAX_RATE_PER_S = 0.4, 200.0
"""At the lowest rate, the next detection comes before the last one is too old to be carried."""
MIN_PATIENCE_S = 1.0
"""A request holds back others for at least this long.

It must not do so for ever, because one that has missed its SLO gives way to all other work.
"""
BURST_S = 0.1
"""Unused room is kept for this long, because frames arrive unevenly."""
SLACK_SHARE, SERVICE_SHARE, MAX_WAIT_S = 0.5, 0.5, 0.25
"""The wait that a camera tolerates at one frame a second.

It is a share of the time that the SLO leaves, up to MAX_WAIT_S, beyond which a queue only makes
detections older. If the SLO leaves too little, it is a share of the latency without queues.
"""
FAIRNESS = 0.75
"""The tolerated wait falls with this power of the rate."""
USUAL_DRIFT, LEAST_DRIFT = 0.25, 0.05
"""The tolerated wait grows with a camera's drift, and is the usual one at the first of these.

The second is added to each drift, so that a scene without objects is still watched.
"""
DRIFT_SMOOTHING = 0.3
"""The weight of the latest detection in the drift."""
GAIN, MAX_EXCESS = 0.1, 3.0
"""One response changes the rate by GAIN times its wait's relative distance from the tolerated one.

A distance counts up to MAX_EXCESS, so that one slow response does not stop a camera.
"""
SQUEEZED_WAIT = 2.5
"""A response that load has degraded counts as this multiple of the tolerated wait.

The policy keeps queues short by degrading, so waits alone would let cameras send ever worse frames.
"""
IDLE_SHARE, IDLE_GAIN, MAX_IDLE = 0.2, 0.03, 10
"""Each further response in a row that has hardly waited adds to the gain, to fill new room soon."""
STEP_PER_S = 0.3
"""Such a response also adds this, because a camera that has fallen behind gets few of them."""
START_GROWTH, NUM_COLD = 1.3, 2
"""A new source grows faster by this factor, until more responses than these have waited too long.

The first ones often wait for a connection, a model or a key frame.
"""
SPIKE_S = 0.25
"""A queue that is gone within this time, such as that behind a key frame, is no congestion."""
NUM_TRANSFERS = 100
"""The number of recent transfers from which a link's time without a queue is taken."""


class FramePacer:
    """A token bucket whose rate follows the waits of one source's requests.

    Until the first outcome, a further frame is sent only when those in flight are overdue.
    """

    def __init__(self) -> None:
        self.rate_per_s = math.inf
        self.service_s = 0.0
        """The latency of the last response, without its waits."""
        self._drift = USUAL_DRIFT
        """The usual error of carried boxes when the next detection comes, as 1 minus their F1."""
        self._compute_s = 0.0
        """Its longest computation."""
        self._computed_at_s = -math.inf
        """The end of that computation, without the time on links."""
        self._slack_s = 0.0
        """The wait that its SLO leaves room for. It may be negative."""
        self._patience_s = MIN_PATIENCE_S
        """The time after which a request no longer holds back the next ones."""
        self._limit = 1
        self._tokens = 1.0
        self._filled_at_s = -math.inf
        self._sent_at_s: dict[int, float] = {}
        """The frames in flight, by number."""
        self._has_refused = False
        """Whether the rate has held a frame back since the last outcome."""
        self._refused_at_s = -math.inf
        self._num_idle = 0
        self._num_queued = 0
        """The responses so far that have waited too long."""
        self._waits: deque[tuple[float, float]] = deque(maxlen=MAX_IN_FLIGHT)
        """When a request was sent, and how long it waited."""
        self._transfers: deque[tuple[int, float]] = deque(maxlen=NUM_TRANSFERS)
        """Bytes and seconds."""

    def admit(self, number: int, at_s: float, *, is_urgent: bool = False) -> bool:
        """Whether there is room for a frame, which then counts as sent.

        An urgent one may take the room of the next frame.
        """
        if at_s > self._filled_at_s:
            self._tokens += (at_s - self._filled_at_s) * self.rate_per_s
            self._tokens = min(self._tokens, 1 + BURST_S * self.rate_per_s)
            self._filled_at_s = at_s

        patience_s = self._patience_s
        if self.rate_per_s == math.inf:  # the model may be that slow
            patience_s *= len(self._sent_at_s)
        awaited = [sent_s for sent_s in self._sent_at_s.values() if at_s - sent_s < patience_s]

        turn_in_s = self._predict_turn_s(awaited) - at_s
        if len(self._sent_at_s) >= MAX_IN_FLIGHT or turn_in_s > max(self._slack_s, BURST_S / 2):
            return False
        if self._tokens + is_urgent < 1 or len(awaited) >= self._limit + is_urgent:
            self._has_refused = True
            self._refused_at_s = at_s
            return False

        self._tokens -= 1
        self._sent_at_s[number] = at_s
        return True

    def _predict_turn_s(self, sent_at_s: list[float]) -> float:
        """When the frames in flight will have been computed, if they have to take turns."""
        turn_s = self._computed_at_s
        for sent_s in sent_at_s:
            turn_s = max(turn_s, sent_s) + self._compute_s
        return turn_s

    def follow(self, number: int, outcome: Outcome | None, *, is_squeezed: bool = False) -> None:
        """Take in the end of a frame's request. It has no outcome if the device is unreachable.

        `is_squeezed`: a server that can run the full model had time only for a smaller one.
        """
        sent_at_s = self._sent_at_s.pop(number)
        if outcome is None or outcome.status not in (*ANSWERED, "deadline", "overload"):
            return  # it tells nothing about queues

        if self.rate_per_s == math.inf:
            self.rate_per_s = 1 / min(max(outcome.latency_s, 1 / MAX_RATE_PER_S), 1.0)
            self._tokens = 1.0

        if outcome.status not in ANSWERED:
            self._adjust_rate(math.inf)
        elif outcome.reused == "no":
            waited_s = self._measure_wait_s(outcome)
            self.service_s = outcome.latency_s - waited_s
            self._compute_s = max(outcome.breakdown.compute_s)
            self._computed_at_s = sent_at_s + sum(outcome.breakdown.queue_s) + self._compute_s
            self._slack_s = min(SLACK_SHARE * (outcome.deadline_s - self.service_s), MAX_WAIT_S)
            queued_s = self._ignore_spike(sent_at_s, waited_s)
            self._put_off(queued_s)
            wait = queued_s / self._find_tolerance_s()
            self._adjust_rate(max(wait, SQUEEZED_WAIT) if is_squeezed else wait)

        usual_s = self.service_s + self._find_tolerance_s()
        self._limit = math.ceil(self.rate_per_s * usual_s) + 1
        self._patience_s = max(outcome.deadline_s, 2 * outcome.latency_s, MIN_PATIENCE_S)

    def note_drift(self, drift: float) -> None:
        """Take in how far the boxes of one detection, carried to the next, were from that one's."""
        self._drift += DRIFT_SMOOTHING * (drift - self._drift)

    def _measure_wait_s(self, outcome: Outcome) -> float:
        """The time in the queues of nodes and links.

        A link's queue is invisible. It is taken as the time beyond the fastest recent transfer,
        which is scaled up if that was smaller. It does not count with `camera`, which sends the
        packets of skipped frames too. Longer pauses would only make TCP start slowly for each one.
        """
        if outcome.decision is not None and outcome.decision.codec == CAMERA:
            return sum(outcome.breakdown.queue_s)

        size = outcome.link_bytes[0] + 1
        transfer_s = max(0.0, sum(outcome.breakdown.transfer_s))
        if transfer_s:
            self._transfers.append((size, transfer_s))

        scaled_s = (other_s * max(1.0, size / other) for other, other_s in self._transfers)
        in_links_s = max(0.0, transfer_s - min(scaled_s, default=0.0))
        return sum(outcome.breakdown.queue_s) + in_links_s

    def _ignore_spike(self, sent_at_s: float, waited_s: float) -> float:
        """The least wait of the requests that were sent within SPIKE_S, if all frames find room.

        Among cameras that compete, it would favour the fast ones.
        """
        self._waits.append((sent_at_s, waited_s))
        if sent_at_s - self._refused_at_s < 2 * SPIKE_S:
            return waited_s
        return min(other_s for at_s, other_s in self._waits if abs(sent_at_s - at_s) <= SPIKE_S)

    def _put_off(self, queued_s: float) -> None:
        """A wait for which the SLO has no room earns no tokens, so the next frame follows later.

        That drains a queue at once. The rate alone takes many seconds if responses are rare, and
        cameras that never see an empty link take its queue for the round trip.
        """
        if queued_s > self._slack_s and self._tokens > 0:
            self._tokens = max(0.0, self._tokens - queued_s * self.rate_per_s)

    def _find_tolerance_s(self) -> float:
        at_one_per_s = max(self._slack_s, SERVICE_SHARE * self.service_s, 1e-3)
        need = (self._drift + LEAST_DRIFT) / (USUAL_DRIFT + LEAST_DRIFT)
        return need * at_one_per_s / self.rate_per_s**FAIRNESS

    def _adjust_rate(self, wait: float) -> None:
        """`wait` is a multiple of the tolerated one. A rate that is not used up does not grow."""
        self._num_idle = min(self._num_idle + 1, MAX_IDLE) if wait < IDLE_SHARE else 0
        self._num_queued += wait > 1
        if wait < IDLE_SHARE and self._has_refused and self._num_queued <= NUM_COLD:
            self.rate_per_s = max(START_GROWTH * self.rate_per_s, 1 / max(self.service_s, BURST_S))

        if wait > 1:
            slower = self.rate_per_s * math.exp(-GAIN * min(wait - 1, MAX_EXCESS))
            self.rate_per_s = max(slower, MIN_RATE_PER_S)
        elif self._has_refused:
            faster = self.rate_per_s * math.exp((GAIN + IDLE_GAIN * self._num_idle) * (1 - wait))
            faster += STEP_PER_S if self._num_idle else 0.0
            self.rate_per_s = min(faster, MAX_RATE_PER_S)
        self._has_refused = False
