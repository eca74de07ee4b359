"""A release on its way into use: the nodes fetch it, and then it has a shadow or a trial if it needs one."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Literal

from msgspec.structs import replace

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.envs import objective
from drlctl.envs.cost.comparison import RequestComparer
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.artifacts.release import Release
from drlctl.runtime.messages import Decided, Decision, DecisionOrigin, Ended, Observation, Outcome, TrialTurn
from drlctl.serving.controller.trial import Trial, TrialState
from drlctl.serving.controller.votes import LEARNERS_POLICY, OPERATORS_RELEASE
from drlctl.serving.decisions import GuardedPolicy, LoadedPolicy
from drlctl.serving.drift import DriftWatch
from drlctl.serving.site.releases import Way

NO_REQUESTS_S = 5.0
"""After this time without a request, a trial says that it waits for those of a device."""


@dataclass(slots=True)
class Deployed:
    """A policy, and the drift of each device from it."""

    policy: GuardedPolicy
    comparison: RequestComparer
    rule: QueuePrice
    """Each watch begins with it."""
    watches: dict[str, DriftWatch] = field(default_factory=dict)
    """By `Sender.device_id`."""

    @property
    def loaded(self) -> LoadedPolicy:
        """The policy with its release."""
        return self.policy.loaded

    @property
    def release(self) -> Release:
        """The release of a policy that is not the user's own."""
        assert self.loaded.stored is not None, "only a policy in Python has no release"
        return self.loaded.stored.release


class Candidate:
    """A release that should replace `present`.  `state`: of its trial before the controller's restart."""

    def __init__(self, deployed: Deployed, present: Deployed, way: Way, state: TrialState | None = None) -> None:
        self.deployed = deployed
        self.number = deployed.release.number
        self.is_learners = deployed.release.author == "learner"
        self._present = present
        before = present.release.versions
        after = deployed.release.versions
        self.has_new_models = not after.items() <= before.items()
        self._tested = {model for model in before.keys() & after.keys() if before[model] != after[model]}
        """The models whose requests can show a difference."""
        if self.is_learners or deployed.loaded.digest != present.loaded.digest:
            self._tested |= {deployed.policy.model, present.policy.model}
        self.way: Way = "direct" if way == "trial" and not self._tested else way
        self._comparison = RequestComparer(replace(deployed.loaded.cost_model, objective=present.loaded.cost_model.objective))
        self.trial: Trial | None = None
        """None while the nodes fetch it."""
        self.silent: list[str] = []
        """The devices that have lately had no request for its trial."""
        self._counted_at_s: dict[str, float] = {}
        if state is not None:
            self.begin_trial(state)

    def begin_trial(self, state: TrialState | None = None) -> None:
        """The nodes are ready."""
        model = self._present.loaded.cost_model
        miss_cost = objective.cost(model.objective, Outcome(request_id=0, status="deadline", deadline_s=model.deadline_s))
        self.trial = Trial(miss_cost, LEARNERS_POLICY if self.is_learners else OPERATORS_RELEASE, state)

    @property
    def name(self) -> str:
        """What sentences call it."""
        return f"the learner's release {self.number}" if self.is_learners else f"release {self.number}"

    @property
    def phase(self) -> Literal["fetching", "shadow", "trial"]:
        """How far it is."""
        return self.trial.phase if self.trial is not None else "fetching"

    def find_silent(self, devices: Collection[str], at_s: float) -> None:
        """Set `silent`, given the names of the connected devices."""
        if self.trial is not None:
            self._counted_at_s = {name: self._counted_at_s.get(name, at_s) for name in devices}
            self.silent = [name for name, counted_at_s in self._counted_at_s.items() if at_s - counted_at_s >= NO_REQUESTS_S]

    def turn_of(self, device_id: str, name: str) -> TrialTurn | None:
        """The present turn if this device takes part.  A learner's policy is tried only where its cost model fits."""
        watch = self.deployed.watches.get(device_id)
        if self.trial is None or watch is None or (self.is_learners and watch.beyond):
            return None
        return self.trial.turn_of(name)

    def cost(self, ended: Ended, origin: DecisionOrigin) -> float | None:
        """The price of a request that its policy had, with its own error rates and the present weights; None for another request.

        A learner cannot flatter its policy by that, because it may change neither of them.
        """
        return self._comparison.cost(ended) if origin.digest == self.deployed.loaded.digest else None

    def count(self, device_id: str, name: str, ended: Ended, origin: DecisionOrigin, cost: float, at_s: float) -> None:
        """Count a request for the shadow or the trial."""
        if self.trial is None or origin.observation.model not in self._tested:
            return
        self._counted_at_s[name] = at_s
        is_own = not self.is_learners or (ended.decided_by == "policy" and origin.digest == self.deployed.loaded.digest)
        if not self.is_learners and ended.status == "ok":
            cost -= self._unavoidable_cost(origin)
        self.trial.reported(name, origin.turn, cost, has_failed=ended.status != "ok", is_of_candidate=is_own)
        if self.trial.is_shadowing(name) and origin.reason in ("policy", "drift") and ended.decision is not None:
            self._shadow(self.trial, device_id, name, origin.observation, ended.decision)

    def _unavoidable_cost(self, origin: DecisionOrigin) -> float:
        """The cost of the wrong answers that a version gives at its best.

        Two versions may have been tested on different examples.  And a large constant would hide that one of them is much slower.
        """
        own = (self.deployed if origin.digest == self.deployed.loaded.digest else self._present).loaded.cost_model
        return self._present.loaded.cost_model.objective.error * min(own.expected_error) if origin.observation.model == own.model else 0.0

    def _shadow(self, trial: Trial, device_id: str, name: str, observation: Observation, given: Decision) -> None:
        """Price both decisions with the best predictions at hand: those of the present cost model with the measured speeds."""
        rule = self._present.watches[device_id].rule
        if given not in rule.cost_model:  # the device has another policy
            return
        own = self.deployed.policy.answer(observation, self.deployed.watches[device_id], may_correct=False)
        costs = rule.predictor.run(RawState.from_observation(observation)).cost[:, 0].tolist()
        own_cost = None
        if isinstance(own.message, Decided) and own.reason != "non_finite":
            own_cost = costs[rule.cost_model.find(own.message.decision)]
        trial.shadowed(name, costs[rule.cost_model.find(given)], own_cost, is_drifting=bool(self.deployed.watches[device_id].beyond))
