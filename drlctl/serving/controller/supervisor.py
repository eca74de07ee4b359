"""The daemon's feedback loop: it joins outcomes to decisions, watches drift, and tests a learner's policies.

    observation --> the policy in use, or a candidate in its turn --> during drift: the corrected queue price
    report      --> joined by request id --> drift, trial, recorder, metrics, live page

One thread calls the methods.  Other threads may read the attributes and properties.
"""

from __future__ import annotations

import itertools
import time
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from drlctl.envs import objective
from drlctl.envs.cost.comparison import RequestComparer, plain_state
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.messages import Decided, DeviceReport, Drift, Observation, Outcome
from drlctl.serving.controller.decisions import Answered, Controller, LoadedPolicy, Reply
from drlctl.serving.controller.history import History
from drlctl.serving.controller.metrics import Metrics
from drlctl.serving.controller.recorder import Recorded, Recorder
from drlctl.serving.controller.trial import Trial, Verdict, is_candidates
from drlctl.serving.drift import MAX_DRIFT, DriftWatch, log_drift

MAX_OPEN = 4096
"""Questions of all devices that wait for their outcome.  The oldest is forgotten first."""
MAX_DEVICES = 256
"""Further devices get decisions, but their reports are not read."""
SILENT_S = 10.0
"""A device without a report for this long is forgotten."""


@dataclass(slots=True)
class ReportingDevice:
    """A device that sends reports."""

    name: str
    """Its own name, with a number if another device has the same."""
    report: DeviceReport
    heard_at_s: float


@dataclass(slots=True)
class _Deployed:
    """A policy, and the drift of each device from it."""

    controller: Controller
    comparison: RequestComparer
    watches: dict[bytes, DriftWatch] = field(default_factory=dict)


class _Candidate(NamedTuple):
    deployed: _Deployed
    trial: Trial


class _Open(NamedTuple):
    question: Answered
    at_s: float
    candidate: _Candidate | None
    turn: int | None


class Supervisor:
    """Chooses the policy that answers, by what the devices report.  Times are those of `time.monotonic`."""

    def __init__(
        self,
        loaded: LoadedPolicy,
        metrics: Metrics,
        others: Sequence[CostModel] = (),
        max_drift: float = MAX_DRIFT,
        recorder: Recorder | None = None,
    ) -> None:
        """`others` as in Controller."""
        self._metrics = metrics
        self._others = others
        self._max_drift = max_drift
        self._recorder = recorder
        self._operators = self._present = self._deploy(loaded)
        """The operator's policy prices all requests, so that a learner cannot flatter its own."""
        self._candidate: _Candidate | None = None
        self._open: OrderedDict[tuple[bytes, int], _Open] = OrderedDict()
        self._last_verdict = ""
        self.devices: dict[bytes, ReportingDevice] = {}
        self.history = History()

    @property
    def loaded(self) -> LoadedPolicy:
        """The policy in use."""
        return self._present.controller.loaded

    @property
    def operators(self) -> LoadedPolicy:
        """The policy with which the daemon was started or reloaded."""
        return self._operators.controller.loaded

    @property
    def drift(self) -> dict[str, tuple[Drift, ...]]:
        """The drift from the policy in use, by the name of the device."""
        watches = self._present.watches.copy()
        return {device.name: watches[peer].drift for peer, device in self.devices.copy().items() if peer in watches}

    @property
    def is_testing(self) -> bool:
        """Whether a candidate is in the shadow or on trial."""
        return self._candidate is not None

    @property
    def learning(self) -> str:
        """The state of the learner's latest candidate in words; empty if there was none."""
        if (candidate := self._candidate) is None:
            return self._last_verdict
        place = "in the shadow" if candidate.trial.phase == "shadow" else "on trial"
        return f"{_named(candidate)} is {place}: {candidate.trial.progress:.0%} done"

    # ------------------------------------------------------------ questions and reports

    def answer(self, peer: bytes, observation: Observation, at_s: float, *, keep: bool = True) -> Reply:
        """Decide one request of a device, and `keep` the question until its outcome arrives."""
        deployed = self._present
        candidate = self._candidate
        turn = None
        if candidate is not None and peer in candidate.deployed.watches and observation.model == deployed.controller.model:
            turn = candidate.trial.next_turn(bool(candidate.deployed.watches[peer].beyond))
            if turn is not None and is_candidates(turn):
                deployed = candidate.deployed
        watch = deployed.watches.get(peer)
        answer = deployed.controller.answer(observation, watch if watch is not None and watch.beyond else None)
        if watch is None or not keep:  # without a watch, the peer sends no reports
            return answer
        question = Answered(observation, answer, deployed.controller.loaded, watch.rule.cost_model)
        self._open[peer, observation.request_id] = _Open(question, at_s, candidate, turn)
        if len(self._open) > MAX_OPEN:
            self._open.popitem(last=False)
        return answer

    def read(self, peer: bytes, report: DeviceReport, at_s: float) -> None:
        """Take in a device's report."""
        if peer not in self.devices and len(self.devices) >= MAX_DEVICES:
            return
        name = self.devices[peer].name if peer in self.devices else self._free_name(report.name)
        self.devices[peer] = ReportingDevice(name, report, at_s)
        asked = {ended.request_id: found for ended in report.ended if (found := self._open.pop((peer, ended.request_id), None))}
        with np.errstate(all="ignore"):  # devices may report any number
            self._compare(peer, {request_id: each.question.observation for request_id, each in asked.items()})
            self._count(peer, asked)
        if self._candidate is not None and self._candidate.trial.verdict is not None:
            self._conclude(self._candidate, self._candidate.trial.verdict)

    def tick(self, at_s: float) -> None:
        """Forget silent devices."""
        for peer in [peer for peer, device in self.devices.items() if at_s - device.heard_at_s > SILENT_S]:
            self._tell("a device is silent", "device", self.devices.pop(peer).name, "warning")
            for deployed in (self._operators, *self._watched()):
                deployed.watches.pop(peer, None)

    def _free_name(self, name: str) -> str:
        taken = {device.name for device in self.devices.values()}
        return next(free for free in itertools.chain([name], (f"{name} ({n})" for n in itertools.count(2))) if free not in taken)

    def _watched(self) -> list[_Deployed]:
        return [self._present, *([self._candidate.deployed] if self._candidate is not None else [])]

    def _compare(self, peer: bytes, observations: dict[int, Observation]) -> None:
        device = self.devices[peer]
        for deployed in self._watched():
            if peer not in deployed.watches:
                deployed.watches[peer] = DriftWatch(deployed.comparison, self._max_drift)
            watch = deployed.watches[peer]
            before = watch.beyond
            watch.read(device.report, observations, device.heard_at_s)
            for sentence in log_drift(device.name, before, watch) if deployed is self._present else ():
                self.history.note(sentence)

    def _count(self, peer: bytes, asked: dict[int, _Open]) -> None:
        device = self.devices[peer]
        now_s = time.time()
        recorded = []
        for ended in device.report.ended:
            cost = self._operators.comparison.cost(ended)
            found = asked.get(ended.request_id)
            self._metrics.cost.observe(cost)
            self.history.add(device.name, ended, cost, found.question if found is not None else None)
            if found is None or found.question.observation.model != self._present.controller.model:
                continue
            question = found.question
            candidate = found.candidate
            if candidate is not None and candidate is self._candidate:
                if found.turn is not None:
                    candidate.trial.ended(found.turn, cost, ended.decided_by == "controller")
                elif candidate.trial.phase == "shadow":
                    self._shadow(candidate, peer, question)
            recorded.append(
                Recorded(
                    at_s=now_s - (device.heard_at_s - found.at_s),
                    device=device.name,
                    observation=question.observation,
                    reason=question.answer.reason,
                    digest=question.loaded.digest,
                    in_rollout=candidate is not None,
                    ended=ended,
                    cost=cost,
                )
            )
        if self._recorder is not None:
            self._recorder.add(recorded)

    # ------------------------------------------------------------ changing the policy

    def replace(self, loaded: LoadedPolicy) -> None:
        """Use a new policy of the operator at once, also in place of a learner's.  Raises InvalidBundle as `check_successor`."""
        self.operators.check_successor(loaded)
        self._operators = self._present = self._deploy(loaded)
        self._candidate = None
        self._last_verdict = ""
        self.history.note(f"the operator's policy {loaded.digest[:12]} is in use")

    def offer(self, loaded: LoadedPolicy) -> None:
        """Begin to test a learner's policy.  Raises InvalidBundle as `check_candidate`."""
        self.loaded.check_candidate(loaded)
        miss = Outcome(request_id=0, status="deadline", deadline_s=loaded.cost_model.deadline_s)
        self._candidate = _Candidate(self._deploy(loaded), Trial(objective.cost(loaded.cost_model.objective, miss)))
        self._tell("a candidate is in the shadow", "digest", loaded.digest[:12])

    def refuse(self, reason: str) -> None:
        """A learner's policy cannot be tested."""
        self._metrics.candidates["refused"].inc()
        self._last_verdict = self._tell("a candidate is refused", "reason", reason, "warning")

    def _deploy(self, loaded: LoadedPolicy) -> _Deployed:
        return _Deployed(Controller(loaded, self._others), RequestComparer(loaded.cost_model))

    def _shadow(self, candidate: _Candidate, peer: bytes, question: Answered) -> None:
        """Price both decisions with the best predictions at hand: those of the present cost model with the measured speeds."""
        given = question.answer
        if given.reason not in ("policy", "drift") or not isinstance(given.message, Decided):
            return
        rule = self._present.watches[peer].rule
        own = candidate.deployed.controller.answer(question.observation)
        costs = rule.predictor.run(plain_state(question.observation)).cost[:, 0].tolist()
        own_cost = None
        if isinstance(own.message, Decided) and own.reason != "non_finite":
            own_cost = costs[rule.cost_model.find(own.message.decision)]
        is_drifting = bool(candidate.deployed.watches[peer].beyond)
        candidate.trial.shadowed(costs[rule.cost_model.find(given.message.decision)], own_cost, is_drifting)
        if candidate.trial.phase == "trial" and candidate.trial.verdict is None:
            self._tell("a candidate is on trial", "digest", candidate.deployed.controller.loaded.digest[:12])

    def _conclude(self, candidate: _Candidate, verdict: Verdict) -> None:
        if verdict.result == "accepted":
            self._present = candidate.deployed
        result = verdict.result.replace("_", " ")
        digest = candidate.deployed.controller.loaded.digest[:12]
        self._last_verdict = f"{_named(candidate)} is {result}: {verdict.reason}"
        self._candidate = None
        self._metrics.candidates[verdict.result].inc()
        self.history.note(self._last_verdict)
        log_state(f"a candidate is {result}", {"digest": digest, "reason": verdict.reason}, "info" if result == "accepted" else "warning")

    def _tell(self, text: str, name: str, value: str, level: str = "info") -> str:
        """Put a change into the log and on the page, and return it as a sentence."""
        log_state(text, {name: value}, level)
        self.history.note(f"{text}: {value}")
        return f"{text}: {value}"


def _named(candidate: _Candidate) -> str:
    return f"candidate {candidate.deployed.controller.loaded.digest[:12]}"
