"""Episodes of the network in one scenario, as samples for PPO. There are three ways to explore.

With *sampled actions*, groups of environments play the same episode, and each draws its actions
from the policy. An action's advantage is relative to its group, so that bursts and outages add
little noise.
Source: Mao et al., "Variance reduction for reinforcement learning in input-driven environments",
ICLR 2019.

In a fleet or a long queue, one decision's effect on the others is lost among their many steps. So
with *varied prices*, each environment multiplies the network's prices by random factors for a whole
episode. Its advantage is the true cost of all devices, relative to that in the other environments.
Source: Sehnke et al., "Parameter-exploring policy gradients", Neural Networks 2010.

Neither leaves a deep local optimum, such as computing everything on an overloaded device under a
privacy limit. So the queue price *competes* with the network, which imitates it only in the
scenarios where the heuristic wins.

In shapes, T is the number of steps, N that of environments, and K is NUM_BEST.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from scipy.special import log_softmax

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.network import MASKED_LOGIT, Float32, ScoringNetwork
from drlctl.agents.training.scoring import ObsTensors, StateValue
from drlctl.envs.features.encoder import CANDIDATE_FIELDS, Encoder
from drlctl.envs.objective import price_miss
from drlctl.envs.simulation.choose import choose_simulator
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.experiments.pretraining.scenarios import SampledScenario

LARGE_FLEET, MANY_ARRIVALS = 4, 25
"""Prices are varied in fleets of at least LARGE_FLEET devices.

They are also varied in half of the other scenarios that have MANY_ARRIVALS within a deadline.
"""
SLOW_SHARE = 0.3
"""The share of the event-driven scenarios that are played. Each takes as long as ten others."""
NUM_BEST = 5
"""Only this many candidates, those with the highest scores, are explored and stored.

That makes an update several times faster.
"""
NUM_SAMPLING, GROUP_SIZE = 48, 8
GAMMA, GAE_LAMBDA = 0.985, 0.93
PRICE_SPREAD = 0.6
"""The standard deviation of the logarithms of the factors."""
NUM_VARIED, NUM_VARIED_SLOW = 32, 6
"""Environments with varied prices per episode, in the compiled and the event-driven simulator."""
MAX_SHIFTED = 3000
"""The most samples from one episode.

They share their noise, so more of them would outweigh the other scenarios.
"""
NUM_RACES = 6
"""The number of episodes that both the heuristic and the network play."""
FULL_LEAD = 0.1
"""The heuristic's relative lead at which it is imitated with the full weight."""
CERTAIN = -0.003
"""A decision whose best candidate has a higher log probability teaches nothing."""
NUM_CRITIC_INPUTS = 3
"""Besides the state, the critic gets the time left, and the scales of the scenario's costs."""


class Experience(NamedTuple):
    """The samples of one scenario."""

    decisions: ObsTensors
    """Observations with K candidates and their `log_probabilities`.

    Their `weights` say how much more likely each candidate should become.
    """
    returns: ObsTensors | None
    """Observations for the critic, with their `target`. Adjacent rows belong to a group."""
    num_steps: int
    heuristic_lead: float = 0.0
    """How much less the queue price costs than the network, relative to the mean of both.

    It is 0 unless the two have competed.
    """


def explore(
    problem: SampledScenario, network: ScoringNetwork, critic: StateValue, rng: np.random.Generator
) -> Iterator[Experience | None]:
    """The experience of a scenario, in the ways that suit it."""
    scenario = problem.scenario
    if list_event_driven_features(scenario):
        if rng.random() < SLOW_SHARE:
            yield vary_prices(problem, network, rng)
        return

    is_fleet = scenario.topology.num_devices >= LARGE_FLEET
    arrivals = (
        scenario.topology.num_devices
        * compute_mean_rate_per_s(scenario.workload)
        * scenario.workload.deadline_s
    )
    yield compete_with_heuristic(problem, network, rng)
    if is_fleet or rng.random() < arrivals / (arrivals + MANY_ARRIVALS):
        yield vary_prices(problem, network, rng)
    else:
        yield sample_actions(problem, network, critic, rng)


def sample_actions(
    problem: SampledScenario, network: ScoringNetwork, critic: StateValue, rng: np.random.Generator
) -> Experience | None:
    """The experience of a scenario with sampled actions; None if they make no difference there."""
    sim = choose_simulator(problem.scenario)(
        *problem[:2], NUM_SAMPLING, decisions=problem.decisions, expected_error=True, pool_size=1
    )
    encoder = Encoder(sim.cost_model)
    raw = sim.reset(rng.integers(2**31) + np.arange(NUM_SAMPLING) // GROUP_SIZE)
    envs = np.arange(NUM_SAMPLING)

    steps = []
    pending_cost = total_cost = np.zeros(NUM_SAMPLING)
    for index in range(sim.num_requests):
        features = encoder.encode(raw)
        logits = network.compute_logits(features.state, features.candidates, features.mask)
        best = _rank(logits)
        logits = np.take_along_axis(logits, best, axis=1)
        choice = (logits + rng.gumbel(size=logits.shape)).argmax(axis=1)

        step = sim.step(best[envs, choice])
        raw = step.raw
        reward = step.reward + pending_cost
        pending_cost = np.zeros(NUM_SAMPLING) if step.done[0] else sim.pending_cost.copy()
        reward -= pending_cost  # shaping, as with OffloadVectorEnv's `looks_ahead`
        candidates = features.candidates[envs[:, None], best]
        steps.append((features.state, candidates, logits, choice, reward.astype(np.float32)))

        total_cost = total_cost - reward
        if (
            index == sim.num_requests // 4
            and _centre(total_cost).std() <= 0.001 * total_cost.mean()
        ):
            return None

    state, candidates, logits, choice, reward = map(np.stack, zip(*steps, strict=True))
    observed = _pack(state, candidates, logits)
    price_of_miss = price_miss(problem.scenario.objective, problem.scenario.workload.deadline_s)
    advantages, returns = _estimate_advantages(observed, reward, price_of_miss, critic)

    observed["weights"] = torch.from_numpy(
        advantages.reshape(-1, 1) * np.eye(NUM_BEST, dtype=np.float32)[choice.ravel()]
    )
    is_open = observed["log_probabilities"][:, 0] < CERTAIN
    return Experience(
        {name: values[is_open] for name, values in observed.items()}, returns, choice.size
    )


def vary_prices(
    problem: SampledScenario, network: ScoringNetwork, rng: np.random.Generator
) -> Experience | None:
    """The experience of a scenario with varied prices; None if they make no difference there."""
    is_slow = bool(list_event_driven_features(problem.scenario))
    num_varied = NUM_VARIED_SLOW if is_slow else NUM_VARIED
    num_episodes = 1 if is_slow else int(np.clip(500 // problem.scenario.num_requests, 1, 3))
    num_envs = num_varied * num_episodes
    noise = rng.normal(0, PRICE_SPREAD, (num_varied // 2, 1, len(CANDIDATE_FIELDS)))
    factors = np.tile(np.exp([*noise, *-noise]), (num_episodes, 1, 1)).astype(np.float32)

    sim = choose_simulator(problem.scenario)(
        *problem[:2], num_envs, decisions=problem.decisions, expected_error=True, pool_size=1
    )
    encoder = Encoder(sim.cost_model)
    raw = sim.reset(rng.integers(2**31) + np.arange(num_envs) // num_varied)
    envs = np.arange(num_envs)

    steps = []
    costs = np.zeros(num_envs)
    for _ in range(sim.num_requests):
        features = encoder.encode(raw)
        terms = network.price_features(features.state, features.candidates, features.mask)
        varied = _sum_terms(terms * factors[features.mask.nonzero()[0], 0], features.mask)
        if rng.random() < 3 * MAX_SHIFTED / (num_envs * sim.num_requests):
            logits = _sum_terms(terms, features.mask)
            best = _rank(np.maximum(log_softmax(logits, axis=1), log_softmax(varied, axis=1)))
            of_best = [each[envs[:, None], best] for each in (features.candidates, logits, varied)]
            steps.append((features.state, *of_best))

        step = sim.step(varied.argmax(axis=1))
        raw = step.raw
        costs -= step.reward

    costs = costs.reshape(num_episodes, num_varied).mean(axis=0)
    if not steps or costs.std() <= 0.001 * costs.mean():
        return None
    advantages = (np.median(costs) - costs) / (costs.std() + 0.03 * costs.mean())
    advantages = np.tile(advantages - advantages.mean(), len(steps) * num_episodes)

    return _shift_policy(steps, advantages, num_envs * sim.num_requests, rng)


def compete_with_heuristic(
    problem: SampledScenario, network: ScoringNetwork, rng: np.random.Generator
) -> Experience | None:
    """The queue price's decisions in the states that it and the network visit.

    The result is None unless it clearly costs less in this scenario.
    """
    if list_event_driven_features(problem.scenario):  # it would take too long
        return None

    num_envs = 2 * NUM_RACES
    sim = choose_simulator(problem.scenario)(
        *problem[:2], num_envs, decisions=problem.decisions, expected_error=True, pool_size=1
    )
    encoder = Encoder(sim.cost_model)
    heuristic = QueuePrice(sim.cost_model, dtype=np.float32)
    envs = np.arange(num_envs)
    raw = sim.reset(rng.integers(2**31) + envs % NUM_RACES)

    steps = []
    costs = np.zeros(num_envs)
    for _ in range(sim.num_requests):
        features = encoder.encode(raw)
        logits = network.compute_logits(features.state, features.candidates, features.mask)
        of_heuristic = heuristic.values(raw).argmin(axis=0)
        advised = np.full(logits.shape, MASKED_LOGIT, np.float32)
        advised[envs, of_heuristic] = 0.0

        best = _rank(np.maximum(log_softmax(logits, axis=1), advised))
        of_best = [each[envs[:, None], best] for each in (features.candidates, logits, advised)]
        steps.append((features.state, *of_best))

        step = sim.step(np.where(envs < NUM_RACES, of_heuristic, logits.argmax(axis=1)))
        raw = step.raw
        costs -= step.reward

    leads = (costs[NUM_RACES:] - costs[:NUM_RACES]) / costs.mean()
    sure_lead = leads.mean() - leads.std() / NUM_RACES**0.5
    if sure_lead < FULL_LEAD / 10:
        return None
    advantages = np.full(num_envs * len(steps), min(1.0, sure_lead / FULL_LEAD))
    experience = _shift_policy(steps, advantages, num_envs * sim.num_requests, rng)
    return experience._replace(heuristic_lead=float(sure_lead))


def _shift_policy(
    steps: Sequence[tuple[Float32, ...]],
    advantages: np.ndarray,
    num_steps: int,
    rng: np.random.Generator,
) -> Experience:
    """Make samples that move the policy towards another one, or away from it.

    It moves towards the other one where `advantages` [T * N] are positive. Each step has the
    states, the candidates, and the logits of the policy and of the other one.
    """
    state, candidates, logits, other_logits = map(np.stack, zip(*steps, strict=True))
    observed = _pack(state, candidates, logits)
    other = _pack(state, candidates, other_logits)
    shift = other["log_probabilities"].exp() - observed["log_probabilities"].exp()
    observed["weights"] = torch.tensor(advantages[:, None], dtype=torch.float32) * shift

    shifted_rows = np.flatnonzero(shift.abs().sum(dim=1) > 0.01)
    kept = torch.from_numpy(rng.permutation(shifted_rows)[:MAX_SHIFTED])
    return Experience({name: values[kept] for name, values in observed.items()}, None, num_steps)


def centre_groups(values: torch.Tensor) -> torch.Tensor:
    """Values [n * GROUP_SIZE] minus the mean of their group."""
    groups = values.reshape(-1, GROUP_SIZE)
    return (groups - groups.mean(dim=1, keepdim=True)).reshape(values.shape)


def _centre(values: np.ndarray) -> np.ndarray:
    return centre_groups(torch.from_numpy(values)).numpy()


def _rank(scores: np.ndarray) -> np.ndarray:
    """The indices [N, at most K] of the highest scores, the best first."""
    return np.argsort(-scores, axis=1)[:, :NUM_BEST]


def _sum_terms(terms: Float32, mask: np.ndarray) -> Float32:
    logits = np.full(mask.shape, MASKED_LOGIT, np.float32)
    logits[mask] = -terms.sum(axis=1)
    return logits


def _pack(state: Float32, candidates: Float32, logits: Float32) -> ObsTensors:
    """Arrays [T, N, ...] -> tensors [T * N, ...], with masked candidates up to K."""
    missing = NUM_BEST - logits.shape[2]
    pad = torch.nn.functional.pad
    padded_candidates = pad(torch.from_numpy(candidates), (0, 0, 0, missing))
    padded_logits = pad(torch.from_numpy(logits), (0, missing), value=MASKED_LOGIT)
    flat_logits = padded_logits.flatten(end_dim=1)
    return {
        "state": torch.from_numpy(state).flatten(end_dim=1),
        "candidates": padded_candidates.flatten(end_dim=1),
        "mask": (flat_logits > MASKED_LOGIT).float(),
        "log_probabilities": flat_logits.log_softmax(dim=1),
    }


def _estimate_advantages(
    observed: ObsTensors, reward: Float32, price_of_miss: float, critic: StateValue
) -> tuple[Float32, ObsTensors]:
    """The generalised advantages [T, N] of rewards [T, N], and the critic's samples.

    The critic learns only the differences within a group.
    """
    mean_cost = max(-float(reward.mean()), 1e-6 * price_of_miss)
    reward = _centre(reward)
    unit = float(reward.std()) + 0.15 * mean_cost  # so that no scenario dominates

    known = np.empty((*reward.shape, NUM_CRITIC_INPUTS), np.float32)
    known[:, :, 0] = 1 - 0.95 ** np.arange(len(reward), 0, -1)[:, None]
    known[:, :, 1:] = np.log(np.array([unit, mean_cost]) / price_of_miss) / 2 + 1
    returns = {
        "state": torch.cat([observed["state"], torch.from_numpy(known).flatten(end_dim=1)], dim=1),
        "candidates": observed["candidates"],
        "mask": observed["log_probabilities"].exp().clamp(min=1e-9) * observed["mask"],
    }
    with torch.no_grad():
        values = centre_groups(critic(returns)).numpy().reshape(reward.shape)

    advantages = reward / np.float32(unit) - values
    advantages[:-1] += GAMMA * values[1:]
    for index in reversed(range(len(advantages) - 1)):
        advantages[index] += GAMMA * GAE_LAMBDA * advantages[index + 1]
    return advantages, returns | {"target": torch.from_numpy(advantages + values).flatten()}
