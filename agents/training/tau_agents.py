"""PPO and DQN for a training job's tau, with other runs of the same episode as the baseline.

The agents learn from whole episodes. An episode has many requests and few rounds, and only the last
tau that is decided in a round takes effect. So only those decisions are samples. The return of one
is

    the reward of the later requests and of the job's last loss in this run
    - its mean over the runs of the group

in units of the group's standard deviation, because episodes with bad links would otherwise drown
the others. The baseline removes the noise of arrivals and links, which a value network cannot know.
PPO takes this return as its advantage. DQN's rewards are the differences between the returns of a
run's decisions.

A million requests are only some hundred episodes, too few to find a saving of a percent. So the
first update imitates a tuned rule.

A group is GROUP_SIZE adjacent environments that play the same episode. N is the number of
environments, and R that of an episode's steps.

Sources: Kool, van Hoof, Welling, "Buy 4 REINFORCE samples, get a baseline for free!", 2019; Shao et
al., arXiv 2402.03300, section 4.1.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from stable_baselines3 import PPO
from stable_baselines3.common.base_class import BaseAlgorithm
from stable_baselines3.common.buffers import DictReplayBuffer, DictRolloutBuffer, RolloutBuffer
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.type_aliases import RolloutReturn
from stable_baselines3.common.vec_env import VecEnv

from drlctl.agents.training.algorithms import ExploringDQN, get_scorer, make_dqn, make_ppo
from drlctl.agents.training.configs import TAU_DQN_CONFIG, TAU_PPO_CONFIG, Algorithm
from drlctl.agents.training.scoring import CandidateScorer, ObsTensors, standardise
from drlctl.agents.wrappers.groups import GROUP_SIZE
from drlctl.agents.wrappers.tau_env import TauEnv
from drlctl.agents.wrappers.vecenv import SB3VecEnv
from drlctl.envs.offload import FeatureDict

FEATURES = ("state", "candidates", "mask")
NUM_RETURN_STEPS = 8
"""Rounds in DQN's n-step returns."""
NUM_MINIBATCHES = 4
LEAST_SPREAD = 1e-6
NUM_IMITATION_STEPS = 1500
IMITATION_BATCH_SIZE = 256
IMITATION_LEARNING_RATE = 3e-3
SHARPNESS = 4.0
"""How sharply the imitation prefers the rule's tau.

The probability of another tau falls with this power of their ratio, so agents try the neighbours.
"""


class Decided(NamedTuple):
    """n decisions of a tau; arrays [n, ...]."""

    state: NDArray[np.float32]
    candidates: NDArray[np.float32]
    mask: NDArray[np.int8]
    action: NDArray[np.int64]
    log_probability: NDArray[np.float32]
    env: NDArray[np.int64]
    request: NDArray[np.int64]
    """The step of the episode at which it was decided."""
    round: NDArray[np.int64]
    """The number of rounds that the job had finished then."""
    advised_tau: NDArray[np.int64]
    """The tau that the tuned rule would have chosen."""

    def select(self, rows: NDArray[np.int64]) -> Decided:
        """The decisions with these indices."""
        return Decided._make(array[rows] for array in self)


def compute_group_advantages(
    request_rewards: NDArray[Any], job_rewards: NDArray[Any]
) -> NDArray[np.float64]:
    """Compute the advantage [R, N] of a decision at each request.

    Args:
        request_rewards: [R, N] the reward of each request.
        job_rewards: [N] the job's reward over the whole episode.
    """
    # The reward from each request to the end, so row 0 has that of the whole episodes.
    to_go = request_rewards[::-1].cumsum(axis=0)[::-1] + job_rewards
    by_group = to_go.reshape(len(request_rewards), -1, GROUP_SIZE)

    centred = by_group - by_group.mean(axis=2, keepdims=True)
    spread = centred[0].std(axis=1, keepdims=True) + LEAST_SPREAD
    advantages: NDArray[np.float64] = centred / spread
    return advantages.reshape(request_rewards.shape)


def find_last_of_rounds(envs: NDArray[np.int64], rounds: NDArray[np.int64]) -> NDArray[np.int64]:
    """Find the index of the last decision in each round, sorted by environment and then round.

    The decisions must be in the order in which they were made.
    """
    # `unique` finds the first of each pair (environment, round), so it gets them in reverse.
    _, from_end = np.unique(np.stack([envs, rounds])[:, ::-1], axis=1, return_index=True)
    return len(envs) - 1 - from_end


def imitate(
    scorer: CandidateScorer, seen: ObsTensors, taus: Sequence[int], advised: NDArray[np.int64]
) -> None:
    """Train a scorer to prefer the `advised` taus [n] in these n observations.

    An action is an index into `taus`.
    """
    distances = np.abs(np.log(np.array(taus) / advised[:, None]))
    wanted = torch.softmax(-SHARPNESS * torch.from_numpy(distances), dim=1)

    optimiser = torch.optim.Adam(scorer.parameters(), IMITATION_LEARNING_RATE)
    for rows in torch.randint(len(advised), (NUM_IMITATION_STEPS, IMITATION_BATCH_SIZE)):
        scores = scorer({name: values[rows] for name, values in seen.items()})
        optimiser.zero_grad()
        loss = torch.nn.functional.cross_entropy(scores, wanted[rows])
        loss.backward()  # type: ignore[no-untyped-call]  # torch does not type it
        optimiser.step()


def find_later_samples(
    envs: NDArray[np.int64], num_steps: int
) -> tuple[NDArray[np.int64], NDArray[np.bool_]]:
    """Find the sample `num_steps` rounds after each one, and whether its run ends before that.

    `envs` [n] is sorted.
    """
    later = np.arange(len(envs)) + num_steps
    is_over = later >= np.searchsorted(envs, envs, side="right")
    return np.minimum(later, len(envs) - 1), is_over


def play_episodes(agent: BaseAlgorithm) -> tuple[Decided, NDArray[np.float64]] | None:
    """Play an episode in each of the agent's environments.

    Returns the decisions that took effect, and their returns [n].

    After its first episodes the agent imitates the rule. The result is then None, because another
    policy has played them.
    """
    env = cast(TauEnv, cast(SB3VecEnv, agent.env).env)
    is_first = not agent.num_timesteps
    seed = int(np.random.default_rng([agent.seed or 0, agent.num_timesteps]).integers(2**32))
    decided, request_rewards, job_rewards = _run_episodes(env, get_scorer(agent), seed)
    agent.num_timesteps += request_rewards.size

    if is_first:
        seen = _to_tensors(decided.state, decided.candidates, decided.mask)
        standardise(agent.policy, seen)
        imitate(get_scorer(agent), seen, env.taus, decided.advised_tau)
        return None

    decided = decided.select(find_last_of_rounds(decided.env, decided.round))
    advantages = compute_group_advantages(request_rewards, job_rewards)
    return decided, advantages[decided.request, decided.env]


def _run_episodes(
    env: TauEnv, scorer: CandidateScorer, seed: int
) -> tuple[Decided, NDArray[np.float64], NDArray[np.float64]]:
    """Return all decisions, the rewards for requests [R, N], and those for the job [N]."""
    features, _ = env.reset(seed=seed)
    parts: list[Decided] = []
    request_rewards: list[NDArray[np.float64]] = []
    job_rewards = np.zeros(env.num_envs)

    while True:  # all episodes have the same number of steps, and end together
        actions = np.zeros(env.num_envs, np.int64)
        due = env.get_job_row("tau_due").nonzero()[0]
        if len(due):
            part = _draw_taus(env, scorer, features, due, request=len(request_rewards))
            actions[due] = part.action
            parts.append(part)

        features, rewards, terminated, _, infos = env.step(actions)
        request_rewards.append(rewards - infos["job_reward"])
        job_rewards += infos["job_reward"]
        if terminated.any():
            break

    decided = Decided._make(map(np.concatenate, zip(*parts, strict=True)))
    return decided, np.array(request_rewards), job_rewards


def _draw_taus(
    env: TauEnv,
    scorer: CandidateScorer,
    features: FeatureDict,
    due: NDArray[np.int64],
    request: int,
) -> Decided:
    """Decide a tau in each of the environments `due`, at step `request` of their episodes.

    Taus are drawn from the softmax of the scores, which is both PPO's policy and DQN's exploration.
    """
    state, candidates, mask = (features[name][due] for name in FEATURES)
    with torch.no_grad():
        log_probabilities = torch.log_softmax(scorer(_to_tensors(state, candidates, mask)), dim=1)
    actions = torch.multinomial(log_probabilities.exp(), 1)

    return Decided(
        state=state,
        candidates=candidates,
        mask=mask,
        action=actions[:, 0].numpy(),
        log_probability=log_probabilities.gather(1, actions)[:, 0].numpy(),
        env=due,
        request=np.full(len(due), request),
        round=env.get_job_row("num_rounds")[due].astype(np.int64),
        advised_tau=env.advise_taus()[due],
    )


class TauPPO(PPO):
    """PPO for tau.

    It needs an SB3VecEnv of a TauEnv, and updates after each episode of all environments.
    """

    _has_samples = False

    def collect_rollouts(
        self,
        env: VecEnv,
        callback: BaseCallback,
        rollout_buffer: RolloutBuffer,
        n_rollout_steps: int,
    ) -> bool:
        """Run the episodes, and fill a new rollout buffer with the decisions that took effect."""
        callback.on_rollout_start()
        samples = play_episodes(self)
        self._has_samples = samples is not None
        if samples is not None:
            self.rollout_buffer = self._build_buffer(*samples)
            self.batch_size = math.ceil(self.rollout_buffer.buffer_size / NUM_MINIBATCHES)
        callback.on_rollout_end()
        return callback.on_step()

    def train(self) -> None:
        """Update the policy, unless the imitation has replaced the one that ran the episodes."""
        if self._has_samples:
            super().train()

    def _build_buffer(self, decided: Decided, advantages: NDArray[np.float64]) -> DictRolloutBuffer:
        buffer = DictRolloutBuffer(
            len(advantages),
            cast(Any, self.observation_space),
            self.action_space,
            device=self.device,
        )

        # For the buffer, all decisions are the steps of one environment.
        for name, array in buffer.observations.items():
            array[:, 0] = getattr(decided, name)

        buffer.actions[:, 0, 0] = decided.action
        buffer.log_probs[:, 0] = decided.log_probability
        buffer.advantages[:, 0] = advantages
        buffer.full = True
        return buffer


class TauDQN(ExploringDQN):
    """DQN for tau, with n-step returns over rounds. It needs an SB3VecEnv of a TauEnv.

    After each episode of all environments, it copies the network to the target network, and takes
    its gradient steps.
    """

    replay_buffer: DictReplayBuffer

    def _setup_model(self) -> None:
        # For the buffer, all decisions are the steps of one environment.
        self.replay_buffer = DictReplayBuffer(
            self.buffer_size, cast(Any, self.observation_space), self.action_space, self.device
        )
        super()._setup_model()

    def collect_rollouts(
        self, env: VecEnv, callback: BaseCallback, *args: Any, **kwargs: Any
    ) -> RolloutReturn:
        """Run the episodes, and add the decisions that took effect to the replay buffer."""
        callback.on_rollout_start()
        steps_before = self.num_timesteps
        if (samples := play_episodes(self)) is not None:
            self._remember(*samples)
        self._update_current_progress_remaining(self.num_timesteps, self._total_timesteps)
        callback.on_rollout_end()
        return RolloutReturn(self.num_timesteps - steps_before, env.num_envs, callback.on_step())

    def train(self, gradient_steps: int, batch_size: int = 100) -> None:
        """Update the network, unless the replay buffer is still empty."""
        if self.replay_buffer.size():
            self.q_net_target.load_state_dict(self.q_net.state_dict())
            super().train(gradient_steps, batch_size)

    def _remember(self, decided: Decided, returns: NDArray[np.float64]) -> None:
        """Add each decision to the replay buffer, as a transition over NUM_RETURN_STEPS rounds."""
        later, is_over = find_later_samples(decided.env, NUM_RETURN_STEPS)
        rewards = returns - np.where(is_over, 0.0, returns[later])
        for row, later_row in enumerate(later):
            seen = {name: getattr(decided, name)[row] for name in FEATURES}
            seen_later = {name: getattr(decided, name)[later_row] for name in FEATURES}
            self.replay_buffer.add(
                seen, seen_later, decided.action[row], rewards[row], is_over[row], [{}]
            )


def make_tau_agent(env: TauEnv, algo: Algorithm, seed: int) -> PPO | ExploringDQN:
    """An untrained agent of this algorithm."""
    if algo == "ppo":
        return make_ppo(SB3VecEnv(env), TAU_PPO_CONFIG, seed, TauPPO)
    return make_dqn(SB3VecEnv(env), TAU_DQN_CONFIG, seed, TauDQN)


def _to_tensors(*arrays: NDArray[Any]) -> ObsTensors:
    return {
        name: torch.from_numpy(array).float() for name, array in zip(FEATURES, arrays, strict=True)
    }
