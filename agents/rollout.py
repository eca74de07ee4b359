"""The episode loop: one policy decides for the requests of a live or simulated system.

`run_episode` resets the system. Then the policy decides for each observation, and the system
executes that decision, until no request is left. The loop takes no decisions if the device's
released policy does (`OnDevice`), if the requests come with a pinned decision (`PinningSystem`), or
if another machine runs the whole episode (`DistantSystem`).
`run_on_all_devices` does the same for several devices. make_records.py turns the `PlayedEpisode`
into records.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol, runtime_checkable

import msgspec
from msgspec.structs import replace

from drlctl.agents.heuristics.selection import find_pinned_decision
from drlctl.agents.policy import LearningPolicy, NoDecision, Policy, TauRule
from drlctl.envs.cost.owner_rules import OwnerRules
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.system import JobReport, SharedSystem, System, SystemStep, TrainingSystem
from drlctl.envs.workload import derive_device_seed
from drlctl.runtime.errors import InvalidInput, SystemFailure
from drlctl.runtime.messages import Decision, Observation, Outcome, TauSpec


class OnDevice(msgspec.Struct, frozen=True, kw_only=True):
    """A placeholder for the policy that is released to the device.

    The device then decides itself, as it does for applications.
    """

    name: str


@runtime_checkable
class ServingSystem(Protocol):
    """A system whose device can have a released policy."""

    def play(
        self, seed: int, tau: TauSpec | None, count: Callable[[int], None] | None
    ) -> SystemStep:
        """Run a whole episode with the device's released policy, and return all outcomes.

        `tau`: the rule for the number of local steps per round of the training job.
        """


@runtime_checkable
class PinningSystem(Protocol):
    """A system whose requests can bring their decision, which the fallback then never replaces."""

    def play_pinned(
        self,
        seed: int,
        decision: Decision,
        tau: TauSpec | None,
        count: Callable[[int], None] | None,
    ) -> SystemStep:
        """Run a whole episode whose requests come with this decision, and return all outcomes."""


class WithTau(msgspec.Struct, frozen=True, kw_only=True):
    """A policy with a rule for tau, the number of local steps per round of the training job.

    The policy's own taus are used only if `tau` is "decided" and `rule` is None.
    """

    name: str
    policy: Policy | OnDevice
    tau: TauSpec
    rule: TauRule | None = None
    """A rule that decides the taus in place of the policy."""


EvaluatedPolicy = Policy | OnDevice | WithTau
"""A policy, possibly with a rule for tau."""


class TimedDecision(msgspec.Struct, frozen=True, kw_only=True):
    """A decision taken in this process, with its observation and its computing time."""

    observation: Observation
    decision: Decision
    decision_s: float
    fallback: bool
    """Whether the policy had no decision, and the fallback decided."""
    is_replaced: bool = False
    """Whether the policy's own decision was forbidden, so that `decision` is its substitute."""


class PlayedEpisode(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one episode."""

    policy: str
    seed: int
    outcomes: tuple[Outcome, ...]
    """The outcomes of the requests, in the order in which they ended."""
    choices: dict[int, TimedDecision]
    """Request id -> the decision that was taken for it in this process."""
    tau: TauSpec | None = None
    """The rule for tau of the training job, if the policy did not decide it."""
    job: JobReport | None = None
    """Result of the training job beside the requests."""


@runtime_checkable
class DistantSystem(Protocol):
    """A System on another machine, where a policy decides without a round trip over the network."""

    def load(self, seed: int) -> None:
        """Send an episode's requests to the other machine, so that it can begin at once."""

    def delegate(self, policy: EvaluatedPolicy, seed: int) -> PlayedEpisode | None:
        """Run an episode on the other machine.

        None if the policy cannot be built there; it must then decide in this process.
        """


def run_episode(
    system: System,
    policy: EvaluatedPolicy,
    seed: int,
    *,
    num_requests: int | None = None,
    fallback: Policy | None = None,
    rules: OwnerRules | None = None,
    count: Callable[[int], None] | None = None,
    device: int = 0,
) -> PlayedEpisode:
    """Run one episode. In a simulated fleet, each device gets its own copy of the policy.

    Args:
        system: The live or simulated system.
        policy: The policy that decides, perhaps with a rule for tau.
        seed: The seed of the episode.
        num_requests: The number of requests that must end; None for no check.
        fallback: Decides when `policy` raises NoDecision.
        rules: They replace forbidden decisions. Only measurements of given decisions may go without
            them.
        count: Called after each step with the number of requests that have ended.
        device: The index of the system's device, so that policies on several devices draw different
            random numbers.

    Raises SystemFailure if a request ended twice or the number of ended requests is not
    `num_requests`, and what system and policy raise.
    """
    if isinstance(system, DistantSystem):
        played = system.delegate(policy, seed)
        if played is not None:
            return played

    policy = _copy_for_each_device(policy, system)
    decider, tau, tau_rule = unpack_policy(policy)
    _reset_policies((decider, tau_rule, fallback), derive_device_seed(seed, device))

    outcomes: dict[int, Outcome] = {}
    choices: dict[int, TimedDecision] = {}
    pinned = find_pinned_decision(decider)
    # A rule for tau needs the observations, which requests with a decision do not cause.
    if pinned is not None and tau_rule is None and isinstance(system, PinningSystem):
        step = system.play_pinned(seed, pinned, tau, count)
    else:
        step = _reset(system, decider, seed, tau, count)

    while True:
        _collect(step, outcomes)
        _show_outcomes(decider, step)
        if count is not None:
            count(len(outcomes))
        if step.observation is None or isinstance(decider, OnDevice):
            break

        choice = _choose(decider, fallback, step.observation)
        choice = _enforce(choice, rules)
        choice = _add_tau(choice, tau_rule)
        choices[choice.observation.request_id] = choice
        step = system.execute(choice.decision)

    if num_requests is not None and len(outcomes) != num_requests:
        raise SystemFailure(
            f"{policy.name}, seed {seed}: {len(outcomes)} requests ended, expected {num_requests}"
        )

    report = system.job_report() if isinstance(system, TrainingSystem) else None
    return PlayedEpisode(
        policy=policy.name,
        seed=seed,
        outcomes=tuple(outcomes.values()),
        choices=choices,
        tau=tau,
        job=report,
    )


def unpack_policy(
    policy: EvaluatedPolicy,
) -> tuple[Policy | OnDevice, TauSpec | None, TauRule | None]:
    """The policy that decides the requests, the job's setting for tau, and the rule for its taus.

    The last two are None unless the policy is a `WithTau`.
    """
    if isinstance(policy, WithTau):
        return policy.policy, policy.tau, policy.rule
    return policy, None, None


def run_on_all_devices(
    system: System,
    policy: EvaluatedPolicy,
    seed: int,
    *,
    num_requests: int,
    fallback: Policy | None = None,
    rules: OwnerRules | None = None,
    count: Callable[[int], None] | None = None,
) -> PlayedEpisode:
    """Run one episode with `num_requests` on all devices together, each with a copy of the policy.

    A simulator has all devices. Live ones are systems of their own (SharedSystem), and each runs in
    a thread.
    Returns and raises as `run_episode`, with the request ids of envs/workload.py. An error is
    raised after all devices have ended.
    """
    devices = [system, *(system.other_devices if isinstance(system, SharedSystem) else ())]
    if len(devices) == 1:
        return run_episode(
            system,
            policy,
            seed,
            num_requests=num_requests,
            fallback=fallback,
            rules=rules,
            count=count,
        )
    for device in devices:
        if isinstance(device, DistantSystem):
            device.load(seed)
    num_each = num_requests // len(devices)
    copies = [copy.deepcopy((policy, fallback, rules)) for _ in devices]  # policies reuse arrays

    def run_one(index: int) -> PlayedEpisode:
        own, own_fallback, own_rules = copies[index]
        # Only the first device reports progress, and it stands for all.
        count_all = (
            (lambda num: count(num * len(devices))) if count is not None and not index else None
        )
        return run_episode(
            devices[index],
            own,
            seed,
            num_requests=num_each,
            fallback=own_fallback,
            rules=own_rules,
            count=count_all,
            device=index,
        )

    with ThreadPoolExecutor(len(devices)) as pool:
        parts = list(pool.map(run_one, range(len(devices))))
    outcomes = [
        replace(outcome, request_id=index * num_each + outcome.request_id)
        for index, part in enumerate(parts)
        for outcome in part.outcomes
    ]
    choices = {
        index * num_each + number: choice
        for index, part in enumerate(parts)
        for number, choice in part.choices.items()
    }
    return replace(parts[0], outcomes=tuple(outcomes), choices=choices)


class _CopyForEachDevice:
    """A stateful policy with one copy per device.

    Each copy sees only the requests of its own device.
    """

    def __init__(self, policy: Policy, scenario: Scenario) -> None:
        self.name = policy.name
        self._copies = [copy.deepcopy(policy) for _ in range(scenario.topology.num_devices)]
        self._num_each = scenario.workload.num_requests

    def reset(self, seed: int) -> None:
        for device, policy in enumerate(self._copies):
            policy.reset(derive_device_seed(seed, device))

    def decide(self, observation: Observation) -> Decision:
        return self._copies[observation.request_id // self._num_each].decide(observation)

    def observe(self, outcome: Outcome) -> None:
        if isinstance(policy := self._copies[outcome.request_id // self._num_each], LearningPolicy):
            policy.observe(outcome)


def _copy_for_each_device(policy: EvaluatedPolicy, system: System) -> EvaluatedPolicy:
    """Give each device of a simulated fleet its own copy of a stateful policy.

    Batched policies have no state, so all devices share them.
    """
    if not isinstance(system, EventSystem) or system.scenario.topology.num_devices == 1:
        return policy
    if isinstance(policy, OnDevice | WithTau) or is_batched(policy):
        return policy
    return _CopyForEachDevice(policy, system.scenario)


def is_batched(policy: Policy | OnDevice) -> bool:
    """Whether the policy is a BatchPolicy that does not learn from outcomes."""
    return hasattr(policy, "choose") and not isinstance(policy, LearningPolicy)


def _reset_policies(policies: Iterable[Policy | OnDevice | TauRule | None], seed: int) -> None:
    """Reset those of the policies that decide in this process."""
    for policy in policies:
        if policy is not None and not isinstance(policy, OnDevice):
            policy.reset(seed)


def _reset(
    system: System,
    policy: Policy | OnDevice,
    seed: int,
    tau: TauSpec | None,
    count: Callable[[int], None] | None,
) -> SystemStep:
    if isinstance(policy, OnDevice):
        if not isinstance(system, ServingSystem):
            raise InvalidInput(
                f"{type(system).__name__} has no released policy; run {policy.name} in this process"
            )
        return system.play(seed, tau, count)
    if tau is None:
        return system.reset(seed)
    if not isinstance(system, TrainingSystem):
        raise InvalidInput(
            f"{type(system).__name__} has no training job and no tau; run {policy.name} without a"
            " rule for tau"
        )
    return system.reset(seed, tau=tau)


def _collect(step: SystemStep, outcomes: dict[int, Outcome]) -> None:
    for outcome in step.outcomes:
        if outcome.request_id in outcomes:
            raise SystemFailure(f"request {outcome.request_id} ended twice")
        outcomes[outcome.request_id] = outcome


def _show_outcomes(policy: Policy | OnDevice, step: SystemStep) -> None:
    """Pass the outcomes of a step to the policy, if it learns from them."""
    if isinstance(policy, LearningPolicy):
        for outcome in step.outcomes:
            policy.observe(outcome)


def _enforce(choice: TimedDecision, rules: OwnerRules | None) -> TimedDecision:
    """The choice, with its decision replaced if the rules forbid it."""
    if rules is None:
        return choice
    decision = rules.enforce_one(choice.observation, choice.decision)
    return replace(choice, decision=decision, is_replaced=decision != choice.decision)


def _add_tau(choice: TimedDecision, rule: TauRule | None) -> TimedDecision:
    """The choice with the rule's tau, if there is a rule and the training job needs a new tau."""
    job = choice.observation.job
    if rule is None or job is None or not job.tau_due:
        return choice
    tau = int(rule.choose_taus(RawState.from_observation(choice.observation))[0])
    return replace(choice, decision=replace(choice.decision, tau=tau))


def _choose(policy: Policy, fallback: Policy | None, observation: Observation) -> TimedDecision:
    started_s = time.perf_counter()
    stood_in = False
    try:
        decision = policy.decide(observation)
    except NoDecision:
        if fallback is None:
            raise
        decision = fallback.decide(observation)
        stood_in = True

    decision_s = time.perf_counter() - started_s
    return TimedDecision(
        observation=observation, decision=decision, decision_s=decision_s, fallback=stood_in
    )
