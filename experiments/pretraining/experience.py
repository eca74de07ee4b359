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
privacy limit. So the queue price *races* the network, which imitates it where it wins.

Each way is a `Player` with its own environments. A step costs almost as much for few environments
as for many, so all players share one simulator. In shapes, T is the number of steps, N that of a
player's environments, and K is NUM_BEST.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np
import torch
from scipy.special import log_softmax

from drlctl.agents.learned.network import MASKED_LOGIT, Float32, ScoringNetwork
from drlctl.agents.training.scoring import ObsTensors, StateValue
from drlctl.envs.features.encoder import CANDIDATE, CANDIDATE_FIELDS, Encoder
from drlctl.envs.objective import price_miss
from drlctl.envs.simulation.choose import choose_simulator
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.experiments.pretraining.scenarios import SampledScenario

LARGE_FLEET, MANY_ARRIVALS, MOST_SAMPLED = 4, 15, 0.7
"""Prices are varied in fleets of at least LARGE_FLEET devices.

Of the other scenarios, the share MOST_SAMPLED samples actions if requests are rare, and half as
many if MANY_ARRIVALS come within a deadline.
"""
NUM_BEST = 5
"""Only this many candidates, those with the highest scores, are explored and stored.

That makes an update several times faster.
"""
NUM_GROUPS, GROUP_SIZE = 8, 8
GAMMA, GAE_LAMBDA = 0.985, 0.93
PRICE_SPREADS = 0.5, 1.4
"""The range of the standard deviation of the factors' logarithms. A large one finds far optima."""
NUM_VARIED, NUM_VARIED_SLOW = 32, 6
"""Environments with varied prices per episode, in the compiled and the event-driven simulator."""
MAX_SHIFTED = 3000
"""The most samples from one episode.

They share their noise, so more of them would outweigh the other scenarios.
"""
MIN_RACES, RACED_STEPS = 4, 1500
"""The heuristic and the network both play this many episodes, and this many steps, or more."""
FULL_LEAD = 0.1
"""The heuristic's relative lead at which it is imitated with the full weight."""
CERTAIN = -0.003
"""A decision whose best candidate has a higher log probability teaches nothing."""
NO_DIFFERENCE = 0.001
"""Costs whose standard deviation is below this share of their mean teach nothing either."""
NUM_CRITIC_INPUTS = 3
"""Besides the state, the critic gets the time left, and the scales of the scenario's costs."""


class Experience(NamedTuple):
    """The samples of one player."""

    decisions: ObsTensors
    """Observations with K candidates and their `log_probabilities`.

    Their `weights` say how much more likely each candidate should become.
    """
    returns: ObsTensors | None = None
    """Observations for the critic, with their `target`. Adjacent rows belong to a group."""
    heuristic_lead: float = 0.0
    """How much less the queue price costs than the network, relative to the mean of both.

    It is 0 unless the two have raced.
    """
    price_lead: float = 0.0
    """The same for the best quarter of the varied prices, against their median. Some is chance."""


class Scored(NamedTuple):
    """The observations of a player's environments, with the network's opinion of them."""

    state: Float32
    candidates: Float32
    mask: np.ndarray
    terms: Float32
    """The priced features of the allowed candidates, as from `ScoringNetwork.price_features`."""
    logits: Float32

    def keep(self, best: np.ndarray, *others: Float32) -> tuple[Float32, ...]:
        """The state, and the candidates, logits and `others` of the indices `best` [N, K]."""
        rows = np.arange(len(best))[:, None]
        return self.state, *(each[rows, best] for each in (self.candidates, self.logits, *others))


class Player(Protocol):
    """One way to explore."""

    episodes: np.ndarray
    """[N] the number of each environment's episode."""

    def choose(self, seen: Scored) -> np.ndarray:
        """The actions [N] of a step."""

    def finish(self, costs: np.ndarray) -> Experience | None:
        """The samples, given the cost of each step's request [T, N]. None if they teach nothing."""


def explore(
    problem: SampledScenario, network: ScoringNetwork, critic: StateValue, rng: np.random.Generator
) -> list[Experience]:
    """The experience of a scenario, in the ways that suit it."""
    scenario = problem.scenario
    num_steps = scenario.num_requests
    if list_event_driven_features(scenario):
        return play(problem, network, [VariedPrices(NUM_VARIED_SLOW, 1, num_steps, rng)], rng)

    num_devices = scenario.topology.num_devices
    deadline_s = scenario.workload.deadline_s
    arrivals = num_devices * compute_mean_rate_per_s(scenario.workload) * deadline_s
    explorer: Player
    if num_devices >= LARGE_FLEET or rng.random() > MOST_SAMPLED / (1 + arrivals / MANY_ARRIVALS):
        explorer = VariedPrices(NUM_VARIED, int(np.clip(500 // num_steps, 1, 3)), num_steps, rng)
    else:
        explorer = SampledActions(critic, price_miss(scenario.objective, deadline_s), rng)
    return play(problem, network, [explorer, Race(num_steps, rng)], rng)


def play(
    problem: SampledScenario,
    network: ScoringNetwork,
    players: Sequence[Player],
    rng: np.random.Generator,
) -> list[Experience]:
    """Play new episodes, and return what the players have learned."""
    episodes = np.concatenate([player.episodes for player in players])
    sim = choose_simulator(problem.scenario)(
        *problem[:2], len(episodes), decisions=problem.decisions, expected_error=True, pool_size=1
    )
    encoder = Encoder(sim.cost_model)
    ends = np.cumsum([len(player.episodes) for player in players])
    parts = [slice(end - len(each.episodes), end) for each, end in zip(players, ends, strict=True)]

    raw = sim.reset(rng.integers(2**31) + episodes)
    asked, ended = [], []
    totals = np.zeros(len(episodes))
    for index in range(sim.num_requests):
        state, candidates, mask, _, _ = encoder.encode(raw)
        terms = network.price_features(state, candidates, mask)
        logits = _sum_terms(terms, mask)
        split_terms = np.split(terms, [mask[:end].sum() for end in ends[:-1]])
        actions = [
            player.choose(Scored(state[part], candidates[part], mask[part], own, logits[part]))
            for player, part, own in zip(players, parts, split_terms, strict=True)
        ]

        asked.append(sim.request_ids)
        step = sim.step(np.concatenate(actions))
        ended.append((step.ended.env, step.ended.request, step.ended.cost))
        raw = step.raw

        totals -= step.reward
        if index == sim.num_requests // 3 and _are_alike(totals, episodes):
            return []

    costs = _find_costs(np.array(asked), *map(np.concatenate, zip(*ended, strict=True)))
    found = (player.finish(costs[:, part]) for player, part in zip(players, parts, strict=True))
    return [experience for experience in found if experience is not None]


def _are_alike(totals: np.ndarray, episodes: np.ndarray) -> bool:
    """Whether the environments that play the same episode have about the same costs."""
    means = np.bincount(episodes, totals) / np.bincount(episodes)
    return bool((totals - means[episodes]).std() <= NO_DIFFERENCE * totals.mean())


def _find_costs(
    asked: np.ndarray, envs: np.ndarray, requests: np.ndarray, costs: np.ndarray
) -> np.ndarray:
    """Give each step the cost of the request that it has decided, however late that has ended.

    `asked` [T, N] has the steps' requests. The other arrays describe all T * N ended requests.
    """
    by_request = costs[np.lexsort((envs, requests))].reshape(asked.shape)
    by_step = np.empty_like(by_request)
    np.put_along_axis(by_step, asked.argsort(axis=0), by_request, axis=0)
    return by_step


class SampledActions:
    """Draws each action from the policy."""

    def __init__(self, critic: StateValue, price_of_miss: float, rng: np.random.Generator) -> None:
        self.episodes = np.arange(NUM_GROUPS).repeat(GROUP_SIZE)
        self._critic = critic
        self._price_of_miss = price_of_miss
        self._rng = rng
        self._steps: list[tuple[np.ndarray, ...]] = []

    def choose(self, seen: Scored) -> np.ndarray:
        """One of the K best candidates."""
        best = _rank(seen.logits)
        state, candidates, logits = seen.keep(best)
        choice = (logits + self._rng.gumbel(size=logits.shape)).argmax(axis=1)
        self._steps.append((state, candidates, logits, choice))
        actions: np.ndarray = best[np.arange(len(best)), choice]
        return actions

    def finish(self, costs: np.ndarray) -> Experience | None:
        """The decisions that were open, with their generalised advantages."""
        totals = costs.sum(axis=0)
        if _centre(totals).std() <= NO_DIFFERENCE * totals.mean():
            return None

        state, candidates, logits, choice = map(np.stack, zip(*self._steps, strict=True))
        observed = _pack(state, candidates, logits)
        advantages, returns = self._estimate_advantages(observed, -costs.astype(np.float32))
        is_chosen = np.eye(NUM_BEST, dtype=np.float32)[choice.ravel()]
        observed["weights"] = torch.from_numpy(advantages.reshape(-1, 1) * is_chosen)
        is_open = observed["log_probabilities"][:, 0] < CERTAIN
        return Experience({name: values[is_open] for name, values in observed.items()}, returns)

    def _estimate_advantages(
        self, observed: ObsTensors, reward: Float32
    ) -> tuple[Float32, ObsTensors]:
        """The generalised advantages [T, N] of rewards [T, N], and the critic's samples.

        The critic learns only the differences within a group.
        """
        mean_cost = max(-float(reward.mean()), 1e-6 * self._price_of_miss)
        reward = _centre(reward)
        unit = float(reward.std()) + 0.15 * mean_cost  # so that no scenario dominates

        known = np.empty((*reward.shape, NUM_CRITIC_INPUTS), np.float32)
        known[:, :, 0] = 1 - 0.95 ** np.arange(len(reward), 0, -1)[:, None]
        known[:, :, 1:] = np.log(np.array([unit, mean_cost]) / self._price_of_miss) / 2 + 1
        returns = {
            "state": torch.cat([observed["state"], torch.from_numpy(known).flatten(0, 1)], dim=1),
            "candidates": observed["candidates"],
            "mask": observed["log_probabilities"].exp().clamp(min=1e-9) * observed["mask"],
        }
        with torch.no_grad():
            values = centre_groups(self._critic(returns)).numpy().reshape(reward.shape)

        advantages = reward / np.float32(unit) - values
        advantages[:-1] += GAMMA * values[1:]
        for index in reversed(range(len(advantages) - 1)):
            advantages[index] += GAMMA * GAE_LAMBDA * advantages[index + 1]
        return advantages, returns | {"target": torch.from_numpy(advantages + values).flatten()}


class _Shift:
    """Samples that move the policy towards other policies, or away from them."""

    def __init__(self, num_decisions: int, rng: np.random.Generator) -> None:
        """`num_decisions` is the number of steps of all its environments."""
        self._kept_share = 3 * MAX_SHIFTED / num_decisions
        self._rng = rng
        self._steps: list[tuple[Float32, ...]] = []

    def add(self, seen: Scored, other_logits: Float32) -> None:
        """Maybe keep a step, with the logits of the other policy in each environment."""
        if not self._steps or self._rng.random() < self._kept_share:
            either = np.maximum(log_softmax(seen.logits, axis=1), log_softmax(other_logits, axis=1))
            self._steps.append(seen.keep(_rank(either), other_logits))

    def weigh(self, advantages: np.ndarray) -> ObsTensors:
        """The samples. The policy moves towards the others whose `advantages` [N] are positive."""
        state, candidates, logits, other_logits = map(np.stack, zip(*self._steps, strict=True))
        observed = _pack(state, candidates, logits)
        other = _pack(state, candidates, other_logits)
        shift = other["log_probabilities"].exp() - observed["log_probabilities"].exp()
        by_sample = np.tile(advantages, len(self._steps))[:, None]
        observed["weights"] = torch.tensor(by_sample, dtype=torch.float32) * shift

        shifted_rows = np.flatnonzero(shift.abs().sum(dim=1) > 0.01)
        kept = torch.from_numpy(self._rng.permutation(shifted_rows)[:MAX_SHIFTED])
        return {name: values[kept] for name, values in observed.items()}


class VariedPrices:
    """Multiplies the prices by `num_varied` sets of factors, each in `num_episodes` episodes."""

    def __init__(
        self, num_varied: int, num_episodes: int, num_steps: int, rng: np.random.Generator
    ) -> None:
        self.episodes = np.arange(num_episodes).repeat(num_varied)
        self._num_episodes = num_episodes
        noise = rng.normal(0, rng.uniform(*PRICE_SPREADS), (num_varied // 2, len(CANDIDATE_FIELDS)))
        self._factors = np.tile(np.exp([*noise, *-noise]), (num_episodes, 1)).astype(np.float32)
        self._shift = _Shift(num_steps * len(self.episodes), rng)

    def choose(self, seen: Scored) -> np.ndarray:
        """The best candidate at the environment's prices."""
        varied = _sum_terms(seen.terms * self._factors[seen.mask.nonzero()[0]], seen.mask)
        self._shift.add(seen, varied)
        actions: np.ndarray = varied.argmax(axis=1)
        return actions

    def finish(self, costs: np.ndarray) -> Experience | None:
        """Samples that favour the cheaper sets of factors."""
        totals = costs.sum(axis=0).reshape(self._num_episodes, -1).mean(axis=0)
        if totals.std() <= NO_DIFFERENCE * totals.mean() or totals.min() <= 0:
            return None

        # Very bad factors would otherwise hide the differences among the good ones.
        median = np.median(totals)
        lead = median - np.sort(totals)[: max(1, len(totals) // 4)].mean()
        capped = np.minimum(totals, median + 3 * lead + 0.05 * median)
        advantages = (capped.mean() - capped) / (capped.std() + 0.03 * median)
        samples = self._shift.weigh(np.tile(advantages, self._num_episodes))
        return Experience(samples, price_lead=float(lead / median))


class Race:
    """Lets the untuned queue price and the network play the same episodes, in this order."""

    def __init__(self, num_steps: int, rng: np.random.Generator) -> None:
        self._num_races = max(MIN_RACES, RACED_STEPS // num_steps)
        self.episodes = np.tile(np.arange(self._num_races), 2)
        self._shift = _Shift(num_steps * len(self.episodes), rng)

    def choose(self, seen: Scored) -> np.ndarray:
        """The heuristic's decisions in the first half, and the network's in the second."""
        advised = seen.candidates[:, :, CANDIDATE["queue_regret"]].argmin(axis=1)
        logits = np.full(seen.logits.shape, MASKED_LOGIT, np.float32)
        logits[np.arange(len(advised)), advised] = 0.0
        self._shift.add(seen, logits)
        own = seen.logits[self._num_races :].argmax(axis=1)
        return np.concatenate([advised[: self._num_races], own])

    def finish(self, costs: np.ndarray) -> Experience | None:
        """The heuristic's decisions in the states of both, if it clearly costs less."""
        of_heuristic, of_network = totals = costs.sum(axis=0).reshape(2, -1)
        if totals.mean() <= 0:
            return None
        leads = (of_network - of_heuristic) / totals.mean()
        sure_lead = float(leads.mean() - leads.std() / self._num_races**0.5)
        if sure_lead < FULL_LEAD / 10:
            return None
        advantages = np.full(len(self.episodes), min(1.0, sure_lead / FULL_LEAD))
        return Experience(self._shift.weigh(advantages), heuristic_lead=sure_lead)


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
