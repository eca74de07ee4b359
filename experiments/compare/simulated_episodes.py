"""Run policies on hundreds of simulated episodes, without nodes.

`simulate` returns the `Results` of each policy.

All policies of a comparison run in the same simulator, because the mean costs in the two simulators
can differ by about a percent. The compiled simulator is used if it can run all policies. Otherwise
the event-driven one is, which takes a tenth of a second per episode.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from typing import NamedTuple, cast

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from drlctl.agents.heuristics.selection import find_pinned_decision
from drlctl.agents.policy import Agent, BatchPolicy, NoDecision, Policy, TauRule
from drlctl.agents.rollout import (
    EvaluatedPolicy,
    WithTau,
    is_batched,
    run_on_all_devices,
    unpack_policy,
)
from drlctl.agents.tuning.clairvoyant import find_clairvoyant_actions
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.envs.cost.owner_rules import build_owner_rules
from drlctl.envs.objective import TRAINING_TERM, OwnPrice
from drlctl.envs.observation_batch import JOB_ROW, FloatArray, RawState
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.quantities import EndedBatch
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.experiments.compare.agent_batch import AgentBatch, find_agent
from drlctl.experiments.compare.make_records import Annotator, RecordSources
from drlctl.experiments.compare.report.summary import CLAIRVOYANT, Simulator
from drlctl.experiments.results.columns import (
    ChosenAction,
    Results,
    join_episodes,
    join_trainings,
    name_term_column,
    tabulate_records,
)
from drlctl.runtime.core.placement import describe_placement
from drlctl.runtime.host.progress import Progress, divide_progress, ignore_progress
from drlctl.runtime.messages import Decision, Observation, Pin
from drlctl.runtime.profiling.profile import Profile

logger = logging.getLogger(__name__)

SPLIT = "test"
"""The split with images on which neither the model nor the policy was trained."""
FIRST_SEED = 700_000
"""Seed of the first episode. Training and tuning use other seeds."""
NUM_TOGETHER = 256
"""Episodes that the compiled simulator runs at the same time."""
MOST_DEVICES_TOGETHER = 16_384
"""Limit on the total number of devices in the episodes that run at the same time.

It bounds the memory.
"""
STEPS_PER_REPORT = 20
"""Steps of the compiled simulator between two reports of progress.

On a cluster, each report is a message.
"""
QUANTITIES = ("latency_s", "miss", "energy_joules", "uplink_bytes", "wan_bytes", "leakage")
"""The result columns that are copied from the cost quantities of the same name (envs/objective.py).
"""


class Simulated(NamedTuple):
    """The results of policies on the same episodes."""

    simulator: Simulator
    results: dict[str, Results]


class Clairvoyant:
    """The clairvoyant bound as a policy for known episodes.

    It plans in the compiled simulator, and then runs in either.
    """

    name = CLAIRVOYANT

    def __init__(
        self, scenario: Scenario, profile: Profile, decisions: tuple[Decision, ...], seeds: range
    ) -> None:
        """Plan all episodes. Raises what `find_clairvoyant_actions` raises."""
        self.decisions = decisions
        self._seeds = seeds
        self._plan = find_clairvoyant_actions(
            add_queue_factors(scenario, profile, decisions),
            profile,
            seeds,
            decisions=decisions,
            split=SPLIT,
        )
        self.reset(seeds[0])

    def reset(self, seed: int) -> None:
        """Start the episode of this seed; for `choose`, also those of the next seeds."""
        self._episode = self._seeds.index(seed)
        self._steps = iter(self._plan.by_step[self._episode :].T)

    def decide(self, observation: Observation) -> Decision:
        """The planned decision."""
        return self.decisions[int(self._plan.by_request[self._episode, observation.request_id])]

    def choose(self, raw: RawState) -> NDArray[np.int64]:
        """The planned decisions for the next request of each episode."""
        return next(self._steps)[: len(raw)]


def choose_simulator(scenario: Scenario, policies: Iterable[EvaluatedPolicy]) -> Simulator:
    """Choose the compiled simulator if it can run these policies, else the event-driven one.

    It can if it models the scenario, and each policy is a user's agent, or decides many requests at
    once and needs no outcomes.
    """
    deciders = (policy.policy if isinstance(policy, WithTau) else policy for policy in policies)
    can_run_all = all(is_batched(policy) or find_agent(policy) for policy in deciders)
    if can_run_all and not list_event_driven_features(scenario):
        return "compiled"
    return "event-driven"


def simulate(
    scenario: Scenario,
    profile: Profile,
    policies: Mapping[str, Sequence[EvaluatedPolicy]],
    seeds: Sequence[int],
    fallback: Policy,
    *,
    event_driven: bool = False,
    own_price: OwnPrice | None = None,
    progress: Progress = ignore_progress,
) -> Simulated:
    """Run all policies in one simulator, on one episode per seed.

    `scenario` comes from `adapt_for_evaluation`.

    `policies`: name -> the policy for each of its training seeds. `event_driven`: use that
    simulator in any case. `fallback` decides when a policy cannot. Only the event-driven simulator
    supports that, so all policies are then rerun in it. `own_price` replaces the scenario's
    objective in the results.
    """

    def run_all(
        simulator: Simulator, run: Callable[[EvaluatedPolicy, Progress], Results]
    ) -> Simulated:
        results = {}
        for name, part in divide_progress(progress, policies):
            results[name] = join_trainings(
                [run(*each) for each in divide_progress(part, policies[name])]
            )
            if not profile.has_errors:  # the accuracy would only repeat the SLO attainment
                del results[name].columns["right"]
        return Simulated(simulator, results)

    everyone = (policy for trainings in policies.values() for policy in trainings)
    if not event_driven and choose_simulator(scenario, everyone) == "compiled":
        try:
            return run_all(
                "compiled", partial(_run_compiled, scenario, profile, seeds, own_price=own_price)
            )
        except NoDecision as exc:
            logger.info(
                "all policies run in the event-driven simulator, because one needs its fallback:"
                " %s",
                exc,
            )
    return run_all(
        "event-driven",
        partial(
            _run_event_driven, scenario, profile, seeds, fallback=fallback, own_price=own_price
        ),
    )


def _run_event_driven(
    scenario: Scenario,
    profile: Profile,
    seeds: Sequence[int],
    policy: EvaluatedPolicy,
    progress: Progress,
    *,
    fallback: Policy,
    own_price: OwnPrice | None,
) -> Results:
    system = EventSystem(scenario, profile, split=SPLIT)
    sources = RecordSources(exit_ends=profile.exit_ends, own_price=own_price)
    annotator = Annotator("", scenario, "simulated", sources)
    rules = build_owner_rules(scenario, profile)
    results = []
    for seed, part in divide_progress(progress, seeds):
        part(f"event-driven simulator: {policy.name}", 0.0)
        episode = run_on_all_devices(
            system, policy, seed, num_requests=scenario.num_requests, fallback=fallback, rules=rules
        )
        results.append(tabulate_records(annotator.make_records(episode)))
    return join_episodes(results)


def _run_compiled(
    scenario: Scenario,
    profile: Profile,
    seeds: Sequence[int],
    policy: EvaluatedPolicy,
    progress: Progress,
    *,
    own_price: OwnPrice | None,
) -> Results:
    decider, *_ = unpack_policy(policy)
    agent = find_agent(decider)
    choices = _find_choices(scenario, profile, agent or cast(BatchPolicy, decider))

    @cache
    def make_sim(num_episodes: int) -> VectorSim:
        return VectorSim(
            scenario,
            profile,
            num_episodes,
            split=SPLIT,
            decisions=choices.decisions,
            pool_size=num_episodes,
            own_price=own_price,
            pin=choices.pin,
        )

    size = min(NUM_TOGETHER, math.ceil(MOST_DEVICES_TOGETHER / scenario.topology.num_devices))
    if agent is not None and not agent.takes_batches:
        size = 1  # its function may have a memory, which would mix the episodes
    blocks = [seeds[first : first + size] for first in range(0, len(seeds), size)]
    return join_episodes(
        [
            _run_together(scenario, make_sim(len(block)), choices, block, policy, progress=part)
            for block, part in divide_progress(progress, blocks)
        ]
    )


def _run_together(
    scenario: Scenario,
    sim: VectorSim,
    choices: _Choices,
    seeds: Sequence[int],
    evaluated: EvaluatedPolicy,
    *,
    progress: Progress,
) -> Results:
    """Run one policy on all these episodes at once in the compiled simulator.

    A step decides one request of each episode.

    The results go straight into columns of the shape [1, episodes, requests], without records.
    """
    # A training job may run beside the requests. `tau` says how its local steps per round are set,
    # and `rule` decides them.
    _, tau, _ = unpack_policy(evaluated)
    policy, rule = _find_deciders(evaluated, sim, scenario, seeds)
    _, enforce, pin = choices
    job = sim.cost_model.job

    columns: dict[str, FloatArray] = defaultdict(
        lambda: np.full((1, len(seeds), sim.num_requests), np.nan)
    )
    job_cost = np.zeros((1, len(seeds), 1))
    first_actions = {}
    policy.reset(seeds[0])
    if rule is not None and rule is not policy:
        rule.reset(seeds[0])

    raw = sim.reset(seeds, tau)
    episodes = np.arange(len(seeds))
    # Request ids count through the requests of device 0, then those of device 1, and so on.
    columns["device"][:] = np.arange(sim.num_requests) // scenario.workload.num_requests
    for number in range(sim.num_requests):
        if number % STEPS_PER_REPORT == 0:
            progress(f"compiled simulator: {evaluated.name}", number / sim.num_requests)
        chosen = policy.choose(raw)
        actions = enforce(raw, chosen)
        columns["arrival_s"][0, episodes, sim.request_ids] = sim.arrival_s
        columns["replaced"][0, episodes, sim.request_ids] = (actions != chosen) & sim.needs_decision

        decision = replace(sim.decisions[actions[0]], pin=pin)  # of the first episode
        tau_rows = None
        if job is not None and rule is not None:
            tau_rows = job.find_rows(rule.choose_taus(raw))
            if _is_first_tau_due(raw):
                decision = replace(decision, tau=job.taus[tau_rows[0]])

        placement = describe_placement(decision, sim.cost_model.exit_ends)
        first_actions[int(sim.request_ids[0])] = ChosenAction(decision, placement)
        step = sim.step(actions, tau_rows)

        # Any number of requests end in a step. `env` and `request` have the episode and the id of
        # each.
        for name, values in _extract_columns(step.ended).items():
            columns[name][0, step.ended.env, step.ended.request] = values

        job_cost[0, :, 0] -= step.job_reward / sim.num_requests
        raw = step.raw

    if job is not None:  # spread over the requests, as in records
        columns[name_term_column(TRAINING_TERM)][:] = job_cost
        columns["cost"] += job_cost
    return Results(seeds=tuple(seeds), columns=dict(columns), first_actions=first_actions)


class _Choices(NamedTuple):
    """The decisions that may be carried out for a policy in the compiled simulator."""

    decisions: tuple[Decision, ...]
    enforce: Callable[[RawState, NDArray[np.int64]], NDArray[np.int64]]
    """Replaces the chosen decisions that the owner's rules forbid."""
    pin: Pin | None = None


def _find_choices(scenario: Scenario, profile: Profile, policy: BatchPolicy | Agent) -> _Choices:
    """A policy's choices. Like a client's own decision, a pinned one is never replaced."""
    if (pinned := find_pinned_decision(policy)) is not None:
        return _Choices(policy.decisions, lambda _, chosen: chosen, pinned.pin)
    rules = build_owner_rules(scenario, profile, policy.decisions)
    return _Choices(rules.choices.decisions, rules.enforce)


def _find_deciders(
    evaluated: EvaluatedPolicy, sim: VectorSim, scenario: Scenario, seeds: Sequence[int]
) -> tuple[BatchPolicy | AgentBatch, TauRule | None]:
    """The policy for the requests, and the rule for tau.

    Without a rule of its own, that is the policy if it decides taus and the job leaves them to it.
    """
    decider, tau, rule = unpack_policy(evaluated)
    has_job = scenario.job is not None
    is_left_to_policy = has_job and rule is None and (tau is None or tau.rule == "decided")
    if (agent := find_agent(decider)) is not None:
        batch = AgentBatch(agent, sim, scenario, seeds)
        return batch, batch if agent.decides_tau and is_left_to_policy else rule

    if is_left_to_policy and isinstance(decider, TauRule):
        rule = decider
    return cast(BatchPolicy, decider), rule


def _is_first_tau_due(raw: RawState) -> bool:
    """Whether the training job of the first episode needs a new tau with this request."""
    return raw.job is not None and bool(raw.job[JOB_ROW["tau_due"], 0])


def _extract_columns(ended: EndedBatch) -> dict[str, FloatArray]:
    quantities = {name: getattr(ended.quantities, name) for name in QUANTITIES}
    terms = {name_term_column(term): values for term, values in ended.terms.items()}
    return {"cost": ended.cost, "right": 1 - ended.quantities.error, **quantities, **terms}
