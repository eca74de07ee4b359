"""The auditor of a device: it computes a random sample of the requests a second time, to see which answers lossy choices change.

A lossy answer is computed again without loss.  An exact answer is computed again with a lossy choice that is not allowed yet, to collect
evidence for that choice.  These are the steps:

    sample            keeps some answered requests
    take_next         makes one of them an audit: a request of the device itself, with the privacy limit of the original
    compare           counts in the choice's Tally whether the two answers differ (runtime/inference/tally.py)
    find_allowance    tells which choices the tallies have proven, and which they have withdrawn

A choice is named by its lossy techniques.  The ledger keeps the tallies, and the accounts of the traffic and energy goals.
An account's debt, from 0 to 1, rises while the device overspends its budget.  An `Allowance` tells which choices a policy may take.

An audit waits until the machines are idle, and runs as late work, which gives way to requests.  After changed answers, or after many
unchecked ones, the audit of a lossy answer is urgent, and no request overtakes it.

Source: Dai et al., "Apparate", SOSP 2024, which watches early exits in this way.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.accounts import is_used_up, measure_debt
from drlctl.runtime.artifacts.losses import Allowance, find_techniques, name_choice
from drlctl.runtime.errors import InvalidInput, MalformedMessage
from drlctl.runtime.inference.boxes import are_objects, drop_duplicates
from drlctl.runtime.inference.quality import KINDS, find_classes, make_answer_kind, name_classes
from drlctl.runtime.inference.tally import ALARM, Tally
from drlctl.runtime.messages import Decision, make_local_id
from drlctl.runtime.messages.goals import MAX_NOTE_CHARS, GoalView
from drlctl.runtime.node.device.machine import DeviceMachine
from drlctl.runtime.node.device.request import DeviceRequest
from drlctl.runtime.node.plugins import Extension, Notice, RequestHook
from drlctl.runtime.protocol.events import Inspect, Instruction, Tick
from drlctl.runtime.protocol.identity import DEVICE, HostedModel
from drlctl.runtime.protocol.request import Attempt
from drlctl.runtime.transport.codecs.payload import Payload, unpack

SAMPLED_SHARE, SUSPICIOUS = 0.2, ALARM / 10
"""The share of answers that are sampled for audits, and the suspicion above which all answers of a choice are sampled.

A tally's suspicion rises with each changed answer, and falls with each unchanged one.  At ALARM, the choice fails."""
MAX_WAITING = 4
URGENT_AFTER, BLIND_AFTER = 20, 200
"""Numbers of lossy answers without an audit after which the next audit is urgent, and after which the goal counts as at risk."""
PAUSE_ANSWERS = 1000
"""Number of answers after which a failed choice is tried again.  If the choice was in use, the goal is at risk until then."""
LOW_DEBT = 0.25
"""Limit of an account's debt.  Above it, audits stay on the device (traffic account), or only urgent ones run (energy account)."""
MAX_VERSIONS = 32
"""Number of model versions whose audit results the ledger keeps.  The least recently used one is dropped."""
DEADLINE_S = 30.0
EXACT = ""
"""The name of the choice that uses no lossy technique."""


class _Sample(NamedTuple):
    request: DeviceRequest
    """A copy of the request, with its input."""
    summary: np.ndarray
    """Summary of the answer that the request's client got."""
    served: str
    wanted: str
    """The choice with which the audit is computed.  Either it or `served`, the choice of the client's answer, is EXACT."""


class Auditor(Extension, RequestHook[DeviceRequest]):
    """Audits the answers to applications, if the owner limits the share of changed answers."""

    handles = (Tick,)

    def __init__(self, device: DeviceMachine) -> None:
        self._device = device
        self._node = device.node
        self._ledger = device.ledger
        self._random = random.Random()
        self._ids = itertools.count()
        self._waiting: deque[_Sample] = deque(maxlen=MAX_WAITING)
        self._seen_classes = defaultdict[str, set[int]](set)
        self._paused_until = Counter[tuple[str, str]]()
        """(Model version, failed choice) -> the value of `_num_answers` from which the choice may be tried again."""
        self._unchecked = Counter[str]()
        """Model version -> the number of its lossy answers since the last audit of one."""
        self._num_answers = self._alarmed_until = 0
        """The answers that could be sampled so far, and the value of that count until which a served choice's failure is a risk."""
        self.running: DeviceRequest | None = None
        self.is_urgent = False
        """Whether the running audit may delay requests."""

    @property
    def _limit(self) -> float:
        """The limit on the share of changed answers; 0 if there is none to watch."""
        return self._node.limits.allowance.watched_share

    def prepare(self, request: DeviceRequest, inspection: Inspect) -> Inspect:
        """Give a request's model the allowance that the audits support."""
        if self._ledger.tallies:
            request.hosted.allowance = self.find_allowance(request.hosted)
        return inspection

    def on_end(self, request: DeviceRequest, computed: Attempt | None, at_s: float) -> None:
        """Sample a request, or evaluate an audit, and begin the next audit if there is room."""
        if request is self.running:
            self.running = None
            if request.response is not None:
                self.compare(request.hosted, request.response.outputs)
        elif self._node.limits.allowance.share and request.response is not None and request.response.reused == "no":
            self.sample(request, (computed or request.attempts[-1]).plan.decision, request.response.outputs)
        if self._waiting:
            self.take_next(at_s)

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Begin an audit that has waited."""
        if self._waiting and isinstance(event, Tick):
            self.take_next(event.at_s)
        return ()

    def _needs_urgent_audit(self, hosted: HostedModel, served: str) -> bool:
        """Whether an answer is of a lossy choice that has just changed answers, or of a model with many unchecked ones."""
        if served == EXACT:
            return False
        return self._find_tally(hosted, served).overall.suspicion > SUSPICIOUS or self._unchecked[hosted.version] >= URGENT_AFTER

    def _find_tally(self, hosted: HostedModel, choice: str) -> Tally:
        """The tally of a choice, which is added if it is new."""
        tallies = self._ledger.tallies
        tallies[hosted.version] = tallies.pop(hosted.version, {})  # the most recently used version comes last
        if len(tallies) > MAX_VERSIONS:
            del tallies[next(iter(tallies))]
        return tallies[hosted.version].setdefault(choice, Tally())

    def find_allowance(self, hosted: HostedModel) -> Allowance:
        """The owner's allowance, with what the audits of this model have shown."""
        allowance = self._node.limits.allowance
        tallies = self._ledger.tallies.get(hosted.version)
        if not (tallies and self._limit):
            return allowance
        classes = name_classes(hosted.manifest)
        trusted = frozenset(choice for choice, tally in tallies.items() if classes and tally.proves(classes, self._limit))
        # A failure does not count once the owner has raised the limit above the one at which it occurred.
        failed = frozenset(
            choice for choice, one in tallies.items() if one.failed_class is not None and self._limit <= (one.failed_limit or 1)
        )
        return replace(allowance, trusted=trusted, withdrawn=failed - trusted)

    def sample(self, request: DeviceRequest, decision: Decision, outputs: Payload) -> None:
        """Keep an answered request for an audit, if it is sampled.  `outputs` is the answer that its client got."""
        # An audit needs a policy's decisions to choose from.  The inputs of an experiment tell nothing about the application's.
        if not (self._limit and request.policy) or request.caller.has_episode or request.submit.decision is not None:
            return
        served = _name_decision(request.hosted, decision)
        self._num_answers += 1
        if served != EXACT:
            # With a share of 0 and nothing trusted, this asks whether the owner allows the choice's techniques by name.
            if Allowance(0.0, request.hosted.allowance.techniques).allows(request.hosted.manifest, decision):
                return  # the owner accepts whatever it changes
            self._unchecked[request.hosted.version] += 1
            self._find_tally(request.hosted, served).was_served = True
        is_chosen = self._needs_urgent_audit(request.hosted, served) or self._random.random() < SAMPLED_SHARE
        if not is_chosen or (summary := _summarise(request, outputs)) is None:
            return
        wanted = EXACT if served != EXACT else self._choose_unproven(request, summary)
        if wanted != served:
            self._waiting.append(_Sample(replace(request), summary, served, wanted))

    def _choose_unproven(self, request: DeviceRequest, summary: np.ndarray) -> str:
        """Choose a lossy choice that lacks evidence for the classes of this exact answer.

        Returns EXACT if there is none, or if some class has not occurred yet, because no choice can be proven before then.
        """
        assert request.policy is not None
        hosted = request.hosted
        classes = find_classes(hosted.manifest, summary)
        seen = self._seen_classes[hosted.version]
        seen.update(classes)
        if not 0 < len(name_classes(hosted.manifest)) <= len(seen):
            return EXACT
        not_allowed = {_name_decision(hosted, one) for one in request.policy.decisions if not hosted.allowance.allows(hosted.manifest, one)}
        due = [choice for choice in not_allowed if self._paused_until[hosted.version, choice] <= self._num_answers]
        return self._random.choice([one for one in due if not self._find_tally(hosted, one).proves(classes, self._limit)] or [EXACT])

    def take_next(self, at_s: float) -> None:
        """Begin the next audit, if that is due."""
        if self.running is not None or self._node.is_stopping:
            return
        energy = self._ledger.balance.energy
        # The newest sample is next.  Unless it is urgent, it waits until the device has no requests and little energy debt.
        self.is_urgent = self._needs_urgent_audit(self._waiting[-1].request.hosted, self._waiting[-1].served)
        if is_used_up(energy) or (not self.is_urgent and (self._device.requests or measure_debt(energy) > LOW_DEBT)):
            return
        self._sample = self._waiting.pop()  # `compare` needs it when the audit has ended
        original = self._sample.request
        assert original.policy is not None
        hosted = original.hosted
        decisions = [one for one in original.policy.decisions if _name_decision(hosted, one) == self._sample.wanted]
        times_s = {one: self._expect_s(original, one, at_s) for one in decisions}
        if min(times_s.values(), default=math.inf) > DEADLINE_S or hosted not in self._node.models.held.values():
            return
        caller = self._node.clients.find(b"auditor", 0)
        self.running = DeviceRequest(
            request_id=make_local_id(caller.number, next(self._ids)),
            hosted=hosted,
            payload=original.payload,
            input_bytes=original.input_bytes,
            is_file=original.is_file,
            scale=original.scale,
            tenant=original.tenant,
            fresh=True,
            wants_objects=original.wants_objects,
            sender=b"",
            arrived_at_s=at_s,
            due_at_s=at_s + DEADLINE_S,
            expires_at_s=at_s + DEADLINE_S,
            is_late=not self.is_urgent,
            keeps_place=True,
            submit=replace(original.submit, decision=min(decisions, key=times_s.__getitem__)),
            caller=caller,
        )
        self._device.own_requests.append(self.running)

    def _expect_s(self, original: DeviceRequest, decision: Decision, at_s: float) -> float:
        """The duration of an audit with this decision; infinite if it may not use the servers."""
        attempt = Attempt(original, original.hosted.plan(decision))
        estimate = self._node.pipeline.estimator.update(attempt, self._node.peers.above, at_s)
        if attempt.plan.top > DEVICE:
            up = self._node.peers.up
            servers = self._node.collect_telemetry(at_s)[1:]  # the first entry is the device's own
            is_private = original.hosted.manifest.get_similarity(decision) > min(original.max_similarity, self._node.limits.max_similarity)
            if up is None or len(servers) < attempt.plan.top or is_private or measure_debt(self._ledger.balance.traffic) > LOW_DEBT:
                return math.inf
            sending_s = estimate.uplink_bytes / up.estimate.rate_bytes_per_s
            if not self.is_urgent and (sending_s > original.submit.deadline_s / 4 or any(server.num_waiting for server in servers)):
                return math.inf
        return estimate.expected_at_s - at_s

    def compare(self, hosted: HostedModel, outputs: Payload) -> None:
        """Compare the audit's answer, `outputs`, with the answer that the client got, and record whether the lossy choice changed it."""
        sample = self._sample
        if (summary := _summarise(sample.request, outputs)) is None or not self._limit:
            return
        self._node.counters["audits"] += 1
        lossy, exact = summary, sample.summary
        if sample.wanted == EXACT:
            lossy, exact = exact, lossy
            del self._unchecked[hosted.version]
        manifest = hosted.manifest
        kind = make_answer_kind(manifest)
        choice = sample.served or sample.wanted  # the lossy one, because EXACT is empty
        classes = find_classes(manifest, exact) or find_classes(manifest, lossy)
        tally = self._find_tally(hosted, choice)
        # `add` counts whether the answer has changed, and returns whether the choice fails.
        if classes and tally.add(classes, bool(kind.compare(lossy, exact) < kind.right_from), self._limit):
            self._paused_until[hosted.version, choice] = self._num_answers + PAUSE_ANSWERS
            self._ledger.has_news = True
            if sample.served != EXACT:
                self._alarmed_until = self._num_answers + PAUSE_ANSWERS

    def view_goal(self) -> list[GoalView]:
        """The state of the goal that limits changed answers; empty if there is no limit to watch."""
        if not self._limit:
            return []
        shares = [0.0]
        notes = []
        is_at_risk = self._num_answers < self._alarmed_until
        for hosted in self._node.models.in_use.values():
            if (num_unchecked := self._unchecked[hosted.version]) >= BLIND_AFTER:
                notes.append(f"{num_unchecked} lossy answers could not be audited")
                is_at_risk = True
            allowance = self.find_allowance(hosted)
            for choice, tally in self._ledger.tallies.get(hosted.version, {}).items():
                if tally.was_served and tally.failed_class is not None and choice in allowance.withdrawn:
                    answers = name_classes(hosted.manifest).get(tally.failed_class, "all classes")
                    notes.append(f"{choice} of {hosted.manifest.model} is withdrawn, because it changed too many answers of {answers}")
                elif tally.was_served:
                    shares.append(tally.find_highest_share(self._limit))
        is_at_risk |= max(shares) > self._limit
        note = "; ".join(notes) or f"{self._node.counters['audits']} audits since the start"
        return [GoalView("changed_answers", "at risk" if is_at_risk else "met", self._limit, max(shares), note=note[:MAX_NOTE_CHARS])]


def _name_decision(hosted: HostedModel, decision: Decision) -> str:
    return name_choice(find_techniques(hosted.manifest, decision))


def _summarise(request: DeviceRequest, outputs: Payload) -> np.ndarray | None:
    """The part of an answer that is compared; None if it is not of the model's kind.  Of a batch, one example is compared."""
    manifest = request.hosted.manifest
    kind = KINDS[manifest.answer] if request.wants_objects else make_answer_kind(manifest)
    try:
        tensors = unpack(outputs).tensors
        if request.wants_objects == "all" and are_objects(tensors):
            tensors = [drop_duplicates(tensors[0], manifest.reading.max_overlap)]
        batch = request.payload.specs[0].shape[:1]  # (number of rows,), or () for a scalar
        if manifest.input.shape[:1] == (1,) and batch > (1,) and not manifest.is_file(request.payload.specs):
            row = request.request_id % batch[0]
            tensors = [tensor[[row]] if tensor.shape[:1] == batch else tensor for tensor in tensors]
        return kind.summarise(tensors)
    except (InvalidInput, MalformedMessage):
        return None
