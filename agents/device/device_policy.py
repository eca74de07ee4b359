"""The policies on a device, one for each model.

`PolicyLoader` makes a `RunningPolicy` from a release's files, and the node calls it.

A bundle is a trained network with the cost model of its candidate decisions, the action set. A
named policy is a heuristic, class or agent that decides in place of that network. Drift means that
the measured times or loads are far from those that the policy expects.

    policy                decides in               during drift
    a bundle's network    the node's process       the fallback decides in its place
    a heuristic           the node's process       it keeps deciding
    a class or agent      a process of its own     it keeps deciding

The fallback also decides a request for which a policy fails, is late, or chooses what is not
allowed. The fallback is a DriftWatch. It compares the device's reports with the cost model, and
decides by the queue price when it is called. The queue price is a heuristic that minimises a
request's predicted cost plus a price for delaying later requests.

An `Allowance` says which lossy choices the owner permits. These are variants, exits and codecs that
can change a response. A degraded decision is one that only graceful degradation permits.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from weakref import WeakValueDictionary

import numpy as np
from msgspec.structs import replace

from drlctl.agents.device.drift import MAX_ADJUSTED, MAX_DRIFT, DriftWatch
from drlctl.agents.device.model_policy import ModelPolicy, open_policy
from drlctl.agents.device.named_policies import NamedPolicy, NamedPolicyProcess, find_allowed
from drlctl.agents.device.stable_decisions import StableDecisions
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.own_policies import find_heuristic
from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.artifacts.losses import DEFAULT_ALLOWANCE, Allowance
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.peers.neighbours import MAX_NEIGHBOURS
from drlctl.runtime.core.policy import OwnDecision
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.energy.model import ComputePower
from drlctl.runtime.errors import InvalidBundle, InvalidDecision, InvalidInput
from drlctl.runtime.inference.calibration import EscalationRates
from drlctl.runtime.messages import Decision, DeviceReport, Observation, Outcome, Reason
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.messages.health import MAX_ERROR_CHARS
from drlctl.runtime.node.config import NodeConfig

log = logging.getLogger(__name__)

NUM_RECENT = 50
"""Number of recent requests over which a policy's failures are counted."""
MAX_FAILED = 4
"""The device reports a policy that has failed for more of its recent requests than this."""


class RunningPolicy:
    """The policy of one model, with its fallback.

    It implements DevicePolicy (runtime/core/policy.py).

    Args:
        policy: The released policy.
        max_drift: The factor between measured and expected times at which drift begins.
        named_policy: The policy that decides in place of the bundle's network, if there is one.

    Raises:
        InvalidProfile: Every decision uses the edge.
    """

    def __init__(
        self,
        policy: ModelPolicy,
        max_drift: float = MAX_DRIFT,
        named_policy: NamedPolicy | NamedPolicyProcess | None = None,
    ) -> None:
        self.digest = policy.digest
        self.shown_digest = policy.shown_digest
        pinned = named_policy.pinned if isinstance(named_policy, NamedPolicy) else None
        self.decisions = (pinned,) if pinned else policy.bundle.manifest.cost_model.decisions
        self.is_stateless = named_policy is None
        self.fallback = DriftWatch(policy.bundle.manifest.cost_model, max_drift)
        self._policy = policy
        self._max_drift = max_drift
        self._allowance: Allowance | None = None
        self._degraded: dict[Decision, float] = {}
        """The expected error of each degraded decision."""
        self._network = StableDecisions(BundlePolicy(policy.bundle))
        self._recent_networks: deque[StableDecisions] = deque(maxlen=MAX_ADJUSTED)
        self._named_policy = named_policy
        self._errors: deque[str] = deque(maxlen=NUM_RECENT)
        """For each of the last requests, why the policy failed; empty if it did not."""
        self._twins: dict[str, RunningPolicy] = {}

    @property
    def failure(self) -> str:
        """The last error, if the policy has lately failed often; else empty."""
        errors = [error for error in self._errors if error]
        if len(errors) > MAX_FAILED:
            return errors[-1]
        return ""

    def keep_to(
        self, manifest: Manifest, allowance: Allowance, rates: EscalationRates = ()
    ) -> None:
        """Choose only what `allowance` permits.

        A class or agent keeps its action set, and the fallback replaces its forbidden choices.

        Args:
            manifest: The model.
            allowance: The lossy choices that the owner permits.
            rates: How often cascades escalate, as the device has measured it. The network and the
                fallback assume these rates. A named policy keeps those of the model's build.
        """
        if allowance != self._allowance:
            self._follow_allowance(manifest, allowance)
        self.fallback.adjust(rates)

    def _follow_allowance(self, manifest: Manifest, allowance: Allowance) -> None:
        self._allowance = allowance

        cost_model = self._policy.cost_model
        errors = zip(cost_model.decisions, cost_model.mean("expected_error"), strict=True)
        self._degraded = {
            decision: error
            for decision, error in errors
            if allowance.classify(manifest, decision) == LossLevel.DEGRADED
        }

        # InvalidInput means that the policy needs a choice that is no longer allowed. The device
        # then replaces the policy's decisions.
        with suppress(InvalidInput):
            self._restrict_action_set(manifest, allowance)

    def _restrict_action_set(self, manifest: Manifest, allowance: Allowance) -> None:
        """Rebuild the fallback, and a heuristic, if the allowance changes their action set."""
        new = _keep_allowed(self._policy.bundle.manifest.cost_model, manifest, allowance)
        old = self.fallback.given
        if new.decisions == old.decisions and new.loss_levels == old.loss_levels:
            return

        self.fallback = DriftWatch(new, self._max_drift)
        if isinstance(self._named_policy, NamedPolicy):
            all_decisions, action_set = _list_for_named_policy(self._policy, manifest, allowance)
            self._named_policy = NamedPolicy(self._policy.policy_spec, all_decisions, action_set)

    def decide(self, observation: Observation) -> OwnDecision:
        """Decide one request. Raises nothing."""
        started_s = time.perf_counter()
        decision = None
        try:
            decision, reason = self._choose(observation)
        # Whatever a policy raises, the request gets the fallback.
        except Exception as exc:  # noqa: BLE001
            reason = self._count_error(exc)
        else:
            self._errors.append("")
        return OwnDecision(decision, reason, time.perf_counter() - started_s)

    def find_twin(self, neighbour: str) -> RunningPolicy | None:
        """The same policy with a cost model of its own, whose edge can follow this neighbour.

        It is None if the cost model follows no speeds, and for a class or an agent.
        """
        if self.fallback.given.speeds is None or isinstance(self._named_policy, NamedPolicyProcess):
            return None
        if neighbour not in self._twins:
            if len(self._twins) >= MAX_NEIGHBOURS:
                del self._twins[next(iter(self._twins))]
            heuristic = self._named_policy and self._named_policy.make_twin()
            self._twins[neighbour] = RunningPolicy(self._policy, self._max_drift, heuristic)
        return self._twins[neighbour]

    def read(self, report: DeviceReport, at_s: float) -> None:
        """Check a report for drift, and find out which decisions the network need not repeat.

        The policy gets new speeds now, so that the next request need not wait for them.
        """
        old_speeds = self.fallback.speeds
        self.fallback.read(report, at_s)

        try:
            if self.fallback.speeds == old_speeds:
                self._network.test_boxes()
            elif self._named_policy is None:
                self._refit_network()
            else:
                self._named_policy.follow(self.fallback.speeds)
        except Exception as exc:  # noqa: BLE001  # the next decision tries it again
            self._count_error(exc)

    def observe(self, request_id: int, outcome: Outcome) -> None:
        """Keep an outcome for the named policy, which gets it before its next decision."""
        if self._named_policy is not None:
            self._named_policy.outcomes.append(replace(outcome, request_id=request_id))
            for twin in self._twins.values():
                twin.observe(request_id, outcome)

    def _choose(self, observation: Observation) -> tuple[Decision, Reason]:
        """The decision for a request, and who has made it. Raises whatever the policy raises."""
        watch = self.fallback
        if self._named_policy is not None:
            return self._ask_named(self._named_policy, observation), "policy"

        # `beyond` has the tiers, links and other parts whose drift is beyond the limit. The
        # fallback cannot choose a training job's tau, so the network decides whenever one is due.
        is_tau_due = observation.job is not None and observation.job.tau_due
        if watch.beyond and not is_tau_due:
            with np.errstate(all="ignore"):
                return watch(observation), "drift"

        # The fallback has a new cost model after a change of speeds, rates or allowed decisions.
        if self._network.cost_model is not watch.cost_model:
            self._refit_network()
        return self._network.decide(observation), "policy"

    @np.errstate(all="ignore")  # policies check their results
    def _ask_named(
        self, policy: NamedPolicy | NamedPolicyProcess, observation: Observation
    ) -> Decision:
        decision = policy.decide(observation, self.fallback.speeds)
        error = self._degraded.get(decision.to_candidate())
        if error is not None and error > self._find_max_error(observation):
            raise InvalidDecision(
                f"{decision.label()} degrades this request further than graceful degradation allows"
            )
        return decision

    def _find_max_error(self, observation: Observation) -> float:
        """The largest error of a degraded decision in the action mask; negative if it has none."""
        heuristic = self.fallback.rule
        (mask,) = heuristic.predictor.find_allowed(RawState.from_observation(observation))
        allowed = itertools.compress(heuristic.decisions, mask)
        return max(self._degraded.get(decision, -1.0) for decision in allowed)

    def _refit_network(self) -> None:
        """Give the network the fallback's cost model. A recent network that has it is reused."""
        cost_model = self.fallback.cost_model
        for network in self._recent_networks:
            if network.cost_model is cost_model:
                self._network = network
                return

        bundle = self._network.network.bundle.replace_cost_model(cost_model)
        self._network = StableDecisions(BundlePolicy(bundle), self._network)
        self._recent_networks.append(self._network)

    def _count_error(self, error: Exception) -> Reason:
        """Record a failure of the policy, and return the reason why the fallback decides.

        The failure is logged unless another recent request has failed too.
        """
        text = f"the policy for {self.fallback.cost_model.model} fails: {error}"[:MAX_ERROR_CHARS]
        if not any(self._errors):
            log.warning("%s", text)
        self._errors.append(text)

        if isinstance(error, TimeoutError):
            return "late_decision"
        if isinstance(error, InvalidDecision):
            return "bad_decision"
        return "no_decision"


class PolicyLoader:
    """Makes the policies of a device's releases ready.

    It implements PolicyStore (runtime/core/policy.py).
    """

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._running = WeakValueDictionary[object, RunningPolicy]()

    def load(
        self,
        policy_spec: str,
        files: Sequence[bytes],
        manifest: Manifest,
        max_drift: float,
        allowance: Allowance = DEFAULT_ALLOWANCE,
        *,
        measured_power: ComputePower | None = None,
        decision_budget_s: float = Topology().decision_budget_s,
    ) -> RunningPolicy:
        """Make a released policy ready. One that is already running keeps its state.

        Args:
            policy_spec: The name of the heuristic, class or agent that decides. It is empty if the
                bundle's network decides.
            files: The contents of the policy's files.
            manifest: The model that the policy is for.
            max_drift: The factor between measured and expected times at which drift begins.
            allowance: The lossy choices that the owner permits.
            measured_power: If given, it replaces the power of computing in the policy's cost model.
            decision_budget_s: The longest wait for the decision of a class or an agent.

        Raises:
            DrlctlError: The policy is damaged, is not allowed on this device, or is for another
                model.
        """
        key = (policy_spec, *files, manifest.version, max_drift, allowance, decision_budget_s)
        policy = open_policy(policy_spec, files)
        if measured_power is not None:
            policy = policy.change_costs(compute_power=measured_power)

        running = self._running.get(key)
        if running is None:
            running = self._start(policy, manifest, max_drift, allowance, decision_budget_s)
            self._running[key] = running
        return running

    def _start(
        self,
        policy: ModelPolicy,
        manifest: Manifest,
        max_drift: float,
        allowance: Allowance,
        decision_budget_s: float,
    ) -> RunningPolicy:
        """Check a policy against its model, and start it."""
        if policy.cost_model.model != manifest.model:
            raise InvalidBundle(
                f"the policy is for model {policy.cost_model.model!r}, expected {manifest.model!r}"
            )

        policy.bundle.check_built(manifest)
        if policy.warning:
            log.warning("%s", policy.warning)

        policy = policy.add_offered_actions(manifest)
        all_decisions, action_set = _list_for_named_policy(policy, manifest, allowance)
        named_policy: NamedPolicy | NamedPolicyProcess | None = None
        if find_heuristic(policy.policy_spec):
            named_policy = NamedPolicy(policy.policy_spec, all_decisions, action_set)
        elif policy.policy_spec:
            target = find_allowed(policy.policy_spec, self._config.allowed_policies)
            named_policy = NamedPolicyProcess(target, all_decisions, action_set, decision_budget_s)

        running = RunningPolicy(policy, max_drift, named_policy)
        running.keep_to(manifest, allowance)
        return running


def _list_for_named_policy(
    policy: ModelPolicy, manifest: Manifest, allowance: Allowance
) -> tuple[CostModel, CostModel]:
    """The cost models of all allowed decisions, and of those in the action set."""
    all_decisions = _keep_allowed(policy.cost_model, manifest, allowance)
    action_set = _keep_allowed(policy.bundle.manifest.cost_model, manifest, allowance)
    return all_decisions, action_set


def _keep_allowed(cost_model: CostModel, manifest: Manifest, allowance: Allowance) -> CostModel:
    """The cost model with only the allowed decisions.

    A network scores each candidate, so it can choose among those that remain.
    """
    levels = tuple(allowance.classify(manifest, decision) for decision in cost_model.decisions)
    if not any(levels):  # every decision is exact
        return cost_model

    allowed = [
        decision
        for decision, level in zip(cost_model.decisions, levels, strict=True)
        if level < LossLevel.FORBIDDEN
    ]
    return replace(cost_model, loss_levels=levels).restrict(allowed)
