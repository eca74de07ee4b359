"""The daemon's feedback loop: it names the policies of the devices, reads their reports, watches drift, and tests a learner's policies.

    report      --> drift, trial, recorder, metrics, live page --> rollout: the policy in use, a candidate, and whose turn it is
    observation --> the policy in use; during drift, the corrected queue price

Devices decide with bundles themselves, and their reports say what they did.  They send observations only if they have no bundle for a
model.  With keys, a device is its key: all connections of a key have one name, one place and one vote.

One thread calls the methods.  Other threads may read the attributes and properties.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.agents.learned.bundle import BundleFiles
from drlctl.envs import objective
from drlctl.envs.cost.comparison import RequestComparer, plain_state
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import (
    IDLE_PERIOD_S,
    Decided,
    Decision,
    DecisionOrigin,
    DeviceReport,
    Drift,
    Ended,
    Observation,
    Outcome,
    Rollout,
)
from drlctl.serving.controller.history import DecisionBasis, History
from drlctl.serving.controller.metrics import Metrics
from drlctl.serving.controller.recorder import Recorded, Recorder
from drlctl.serving.controller.trial import Trial, Verdict
from drlctl.serving.decisions import GuardedPolicy, LoadedPolicy, Reply
from drlctl.serving.drift import MAX_DRIFT, DriftWatch, log_drift

MAX_DEVICES = 256
"""Further devices get the policy, but their reports are not read."""
SILENT_S = 10.0
"""A device whose report is overdue by this time is forgotten."""


class Sender(NamedTuple):
    """The origin of a message."""

    connection: bytes
    """ZeroMQ's id, which the sender can choose."""
    holder: Holder | None = None
    """Of its key; None without keys."""

    @property
    def bound_name(self) -> str:
        """The name of its key.  Empty if it may name itself: without keys, or with the controller's own, which may do everything."""
        return "" if self.holder is None or self.holder.is_self else self.holder.name

    @property
    def device_id(self) -> str:
        """The same for all connections of a key with a bound name."""
        return self.holder.key if self.holder is not None and self.bound_name else f"connection {self.connection.hex()}"


@dataclass(slots=True)
class ReportingDevice:
    """A device that sends reports."""

    name: str
    """That of its key, else its own, with a number if another device has the same."""
    sender: Sender
    """Of its last report."""
    report: DeviceReport
    heard_at_s: float

    @property
    def trouble(self) -> str:
        """As in PolicyView.  A device's first report on a connection cannot know that the controller is reachable."""
        policy = self.report.policy
        return (replace(policy, controller="connected") if policy.controller == "unreachable" else policy).trouble


@dataclass(slots=True)
class _Deployed:
    """A policy, and the drift of each device from it."""

    policy: GuardedPolicy
    comparison: RequestComparer
    watches: dict[str, DriftWatch] = field(default_factory=dict)

    @property
    def loaded(self) -> LoadedPolicy:
        return self.policy.loaded


class _Candidate(NamedTuple):
    deployed: _Deployed
    trial: Trial


class Supervisor:
    """Chooses the policies of the devices, by what they report.  Times are those of `time.monotonic`."""

    def __init__(
        self,
        loaded: LoadedPolicy,
        metrics: Metrics,
        others: Sequence[CostModel] = (),
        max_drift: float = MAX_DRIFT,
        recorder: Recorder | None = None,
    ) -> None:
        """`others` as in GuardedPolicy."""
        self._metrics = metrics
        self._others = others
        self._max_drift = max_drift
        self._recorder = recorder
        self._operators = self._present = self._deploy(loaded)
        """The operator's policy prices all requests, so that a learner cannot flatter its own."""
        self._candidate: _Candidate | None = None
        self._last_verdict = ""
        self.devices: dict[str, ReportingDevice] = {}
        """By `Sender.device_id`."""
        self.history = History()

    @property
    def loaded(self) -> LoadedPolicy:
        """The policy in use."""
        return self._present.loaded

    @property
    def operators(self) -> LoadedPolicy:
        """The policy with which the daemon was started or reloaded."""
        return self._operators.loaded

    @property
    def drift(self) -> dict[str, tuple[Drift, ...]]:
        """The drift from the policy in use, by the name of the device."""
        watches = self._present.watches.copy()
        return {device.name: watches[device_id].drift for device_id, device in self.devices.copy().items() if device_id in watches}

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

    @property
    def troubles(self) -> dict[str, str]:
        """Name of a device -> why it does not decide as it should, as in PolicyView."""
        return {device.name: device.trouble for device in self.devices.copy().values() if device.trouble}

    # ------------------------------------------------------------ rollouts, questions and reports

    def rollout(self, sender: Sender | None = None) -> Rollout:
        """The policies for a device; without `sender`, for one that takes part in trials."""
        present = self.loaded.ref(self._max_drift)
        if (candidate := self._candidate) is None:
            return Rollout(present=present)
        turn = candidate.trial.turn
        if sender is not None:
            watch = candidate.deployed.watches.get(sender.device_id)
            turn = candidate.trial.turn_of(self.devices[sender.device_id].name) if watch is not None and not watch.beyond else None
        return Rollout(present=present, candidate=candidate.deployed.loaded.ref(self._max_drift), turn=turn)

    def files(self, digest: str) -> BundleFiles | None:
        """The files of a bundle of the rollout; None for another digest."""
        deployed = self._find(digest)
        return deployed.loaded.bundle.files if deployed is not None and deployed.loaded.bundle is not None else None

    def answer(self, sender: Sender, observation: Observation) -> Reply:
        """Decide one request of a device."""
        return self._present.policy.answer(observation, self._present.watches.get(sender.device_id))

    def read(self, sender: Sender, report: DeviceReport, at_s: float) -> None:
        """Take in a device's report."""
        device_id = sender.device_id
        known = self.devices.get(device_id)
        if known is None and len(self.devices) >= MAX_DEVICES:
            return
        wanted = sender.bound_name or report.name
        name = known.name if known is not None and known.name == wanted else self._free_name(wanted, device_id)
        self.devices[device_id] = device = ReportingDevice(name, sender, report, at_s)
        if device.trouble and (known is None or not known.trouble):
            self._tell("a device does not decide as it should", "reason", f"{name} {device.trouble}", "warning", name)
        with np.errstate(all="ignore"):  # devices may report any number
            self._compare(device_id)
            self._count(device_id)
        self._advance(at_s)

    def tick(self, at_s: float) -> None:
        """Forget silent devices, and let the time of a trial pass."""
        for device_id, device in list(self.devices.items()):
            if at_s - device.heard_at_s > SILENT_S + (IDLE_PERIOD_S if device.report.is_idle else 0.0):
                self._tell("a device is silent", "device", self.devices.pop(device_id).name, "warning")
                for deployed in (self._operators, *self._watched()):
                    deployed.watches.pop(device_id, None)
        self._advance(at_s)

    def _advance(self, at_s: float) -> None:
        if (candidate := self._candidate) is None:
            return
        phase = candidate.trial.phase
        candidate.trial.advance((device.name for device in self.devices.values()), at_s)
        if candidate.trial.verdict is not None:
            self._conclude(candidate, candidate.trial.verdict)
        elif candidate.trial.phase != phase:
            self._tell("a candidate is on trial", "digest", candidate.deployed.loaded.digest[:12])

    def _free_name(self, name: str, device_id: str) -> str:
        """A device that has connected again gets its name back when its old connection is forgotten."""
        taken = {device.name for other, device in self.devices.items() if other != device_id}
        return next(free for free in itertools.chain([name], (f"{name} ({n})" for n in itertools.count(2))) if free not in taken)

    def _watched(self) -> list[_Deployed]:
        return [self._present, *([self._candidate.deployed] if self._candidate is not None else [])]

    def _find(self, digest: str) -> _Deployed | None:
        return next((deployed for deployed in self._watched() if deployed.loaded.digest == digest), None)

    def _compare(self, device_id: str) -> None:
        device = self.devices[device_id]
        for deployed in self._watched():
            if device_id not in deployed.watches:
                deployed.watches[device_id] = DriftWatch(deployed.comparison, self._max_drift)
            watch = deployed.watches[device_id]
            before = watch.beyond
            watch.read(device.report, device.heard_at_s)
            for sentence in log_drift(device.name, before, watch) if deployed is self._present else ():
                self.history.note(sentence, device.name)

    def _count(self, device_id: str) -> None:
        device = self.devices[device_id]
        origins = device.report.origins_by_id
        now_s = time.time()
        recorded = []
        for ended in device.report.ended:
            cost = self._operators.comparison.cost(ended)
            self._metrics.cost.observe(cost)
            if (origin := origins.get(ended.request_id)) is None:
                self.history.add(device.name, ended, cost)
                continue
            self._metrics.decisions.count(ended.decided_by, origin.reason)
            deployed = self._find(origin.digest) if origin.digest else self._present
            is_for_policy = origin.observation.model == self._present.policy.model
            basis = DecisionBasis(deployed.loaded, deployed.watches[device_id].rule.cost_model) if deployed and is_for_policy else None
            self.history.add(device.name, ended, cost, origin, basis)
            if not is_for_policy:
                continue
            if self._candidate is not None:
                self._test(self._candidate, device_id, ended, origin, cost)
            recorded.append(
                Recorded(
                    at_s=now_s - origin.age_s,
                    device=device.name,
                    observation=origin.observation,
                    reason=origin.reason,
                    digest=origin.digest or self.loaded.digest,
                    in_rollout=self._candidate is not None,
                    ended=ended,
                    cost=cost,
                )
            )
        if self._recorder is not None:
            self._recorder.add(recorded)

    def _test(self, candidate: _Candidate, device_id: str, ended: Ended, origin: DecisionOrigin, cost: float) -> None:
        """Count a request for the shadow or the trial."""
        is_of_candidate = ended.decided_by == "policy" and origin.digest == candidate.deployed.loaded.digest
        name = self.devices[device_id].name
        candidate.trial.reported(name, origin.turn, cost, has_failed=ended.status != "ok", is_of_candidate=is_of_candidate)
        if candidate.trial.is_shadowing(name) and origin.reason in ("policy", "drift") and ended.decision is not None:
            self._shadow(candidate, device_id, origin.observation, ended.decision)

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
        return _Deployed(GuardedPolicy(loaded, self._others), RequestComparer(loaded.cost_model))

    def _shadow(self, candidate: _Candidate, device_id: str, observation: Observation, given: Decision) -> None:
        """Price both decisions with the best predictions at hand: those of the present cost model with the measured speeds."""
        rule = self._present.watches[device_id].rule
        if given not in rule.cost_model:  # the device has another policy
            return
        own = candidate.deployed.policy.answer(observation, candidate.deployed.watches[device_id], may_correct=False)
        costs = rule.predictor.run(plain_state(observation)).cost[:, 0].tolist()
        own_cost = None
        if isinstance(own.message, Decided) and own.reason != "non_finite":
            own_cost = costs[rule.cost_model.find(own.message.decision)]
        is_drifting = bool(candidate.deployed.watches[device_id].beyond)
        candidate.trial.shadowed(self.devices[device_id].name, costs[rule.cost_model.find(given)], own_cost, is_drifting=is_drifting)

    def _conclude(self, candidate: _Candidate, verdict: Verdict) -> None:
        if verdict.result == "accepted":
            self._present = candidate.deployed
        result = verdict.result.replace("_", " ")
        digest = candidate.deployed.loaded.digest[:12]
        self._last_verdict = f"{_named(candidate)} is {result}: {verdict.reason}"
        self._candidate = None
        self._metrics.candidates[verdict.result].inc()
        self.history.note(self._last_verdict)
        log_state(f"a candidate is {result}", {"digest": digest, "reason": verdict.reason}, "info" if result == "accepted" else "warning")

    def _tell(self, text: str, name: str, value: str, level: str = "info", device: str = "") -> str:
        """Put a change into the log and on the page, and return it as a sentence.  `device`: the one that has caused it."""
        log_state(text, {name: value}, level)
        self.history.note(f"{text}: {value}", device)
        return f"{text}: {value}"


def _named(candidate: _Candidate) -> str:
    return f"candidate {candidate.deployed.loaded.digest[:12]}"
