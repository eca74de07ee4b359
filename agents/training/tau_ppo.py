"""PPO for a training job's tau, on whole episodes, with the other runs of the same episode as the baseline.

An episode has many requests and few rounds, and only the last tau that is decided in a round takes effect.  So only those decisions are
samples.  The advantage of one is

    the reward of the later requests and of the job's last loss in this run  -  its mean over the runs of the group

in units of the group's standard deviation, because episodes with bad links would otherwise drown the others.  The baseline removes the
noise of arrivals and links, which a value network cannot know.  So there is no use for one.

A million requests are only some hundred episodes, too few to find a saving of a percent.  So the first update imitates a tuned rule.
A group is GROUP_SIZE adjacent environments that play the same episode.  N is the number of environments, and R that of an episode's steps.
Sources: Kool, van Hoof, Welling, "Buy 4 REINFORCE samples, get a baseline for free!", 2019; Shao et al., arXiv 2402.03300, section 4.1.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from stable_baselines3 import PPO
from stable_baselines3.common.buffers import DictRolloutBuffer, RolloutBuffer
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.policies import ActorCriticPolicy
from stable_baselines3.common.vec_env import VecEnv

from drlctl.agents.training.scoring import CandidateScorer, ObsTensors, standardise
from drlctl.agents.wrappers.groups import GROUP_SIZE
from drlctl.agents.wrappers.tau_env import TauEnv
from drlctl.agents.wrappers.vecenv import SB3VecEnv

NUM_MINIBATCHES = 4
LEAST_SPREAD = 1e-6
NUM_IMITATION_STEPS, IMITATION_BATCH_SIZE, IMITATION_LEARNING_RATE = 1500, 256, 3e-3
SHARPNESS = 4.0
"""After the imitation, the probability of a tau falls with this power of its ratio to the rule's tau.  So PPO tries the neighbours."""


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


def compute_group_advantages(request_rewards: NDArray[Any], job_rewards: NDArray[Any]) -> NDArray[np.float64]:
    """[R, N] advantage of a decision at each request.  `request_rewards`: [R, N]; `job_rewards`: [N], of the whole episodes."""
    # [R, groups, GROUP_SIZE]: the reward from each request to the end.  So row 0 has that of the whole episodes.
    to_go = (request_rewards[::-1].cumsum(axis=0)[::-1] + job_rewards).reshape(len(request_rewards), -1, GROUP_SIZE)
    centred = to_go - to_go.mean(axis=2, keepdims=True)
    advantages: NDArray[np.float64] = centred / (centred[0].std(axis=1, keepdims=True) + LEAST_SPREAD)
    return advantages.reshape(request_rewards.shape)


def find_last_of_rounds(envs: NDArray[np.int64], rounds: NDArray[np.int64]) -> NDArray[np.int64]:
    """Indices of the last decision in each round of each environment, for decisions in the order of their time."""
    # `unique` finds the first of each pair (environment, round), so it gets them in reverse.
    _, from_end = np.unique(np.stack([envs, rounds])[:, ::-1], axis=1, return_index=True)
    return len(envs) - 1 - from_end


def imitate(policy: ActorCriticPolicy, seen: ObsTensors, taus: Sequence[int], advised: NDArray[np.int64]) -> None:
    """Train a policy to prefer the `advised` taus [n] in these n observations.  An action is an index into `taus`."""
    wanted = torch.softmax(-SHARPNESS * torch.from_numpy(np.abs(np.log(np.array(taus) / advised[:, None]))), dim=1)
    optimiser = torch.optim.Adam(policy.parameters(), IMITATION_LEARNING_RATE)
    for rows in torch.randint(len(advised), (NUM_IMITATION_STEPS, IMITATION_BATCH_SIZE)):
        scores = cast(CandidateScorer, policy.scorer)({name: values[rows] for name, values in seen.items()})
        optimiser.zero_grad()
        torch.nn.functional.cross_entropy(scores, wanted[rows]).backward()  # type: ignore[no-untyped-call]  # torch does not type it
        optimiser.step()


class TauPPO(PPO):
    """PPO for tau.  It needs an SB3VecEnv of a TauEnv, and updates after each episode of all environments."""

    _has_imitated_now = False
    """Whether the last rollout was the first one, after which the policy imitates the rule."""

    def collect_rollouts(self, env: VecEnv, callback: BaseCallback, rollout_buffer: RolloutBuffer, n_rollout_steps: int) -> bool:
        """Run the episodes, and replace the rollout buffer by one with the decisions that took effect."""
        self.policy.set_training_mode(False)
        callback.on_rollout_start()
        tau_env = cast(TauEnv, cast(SB3VecEnv, env).env)
        decided, request_rewards, job_rewards = self._run_episodes(tau_env)
        self._has_imitated_now = not self.num_timesteps
        if self._has_imitated_now:
            seen = _to_tensors(decided.state, decided.candidates, decided.mask)
            standardise(self.policy, seen)
            imitate(self.policy, seen, tau_env.taus, decided.advised_tau)
        kept = find_last_of_rounds(decided.env, decided.round)
        decided = Decided._make(array[kept] for array in decided)
        self.num_timesteps += request_rewards.size
        self.rollout_buffer = self._build_buffer(
            decided, compute_group_advantages(request_rewards, job_rewards)[decided.request, decided.env]
        )
        self.batch_size = -(-len(kept) // NUM_MINIBATCHES)  # rounded up
        callback.on_rollout_end()
        return callback.on_step()

    def train(self) -> None:
        """Update the policy, unless the imitation has replaced the one that ran the episodes."""
        if not self._has_imitated_now:
            super().train()

    def _run_episodes(self, env: TauEnv) -> tuple[Decided, NDArray[np.float64], NDArray[np.float64]]:
        """All decisions, the rewards for requests [R, N], and those for the job [N]."""
        features, _ = env.reset(seed=int(np.random.default_rng([self.seed or 0, self.num_timesteps]).integers(2**32)))
        parts: list[Decided] = []
        request_rewards: list[NDArray[np.float64]] = []
        job_rewards = np.zeros(env.num_envs)
        while True:  # all episodes have the same number of steps, and end together
            actions = np.zeros(env.num_envs, np.int64)
            due = env.get_job_row("tau_due").nonzero()[0]
            if len(due):
                state_candidates_mask = [features[name][due] for name in ("state", "candidates", "mask")]
                with torch.no_grad():
                    distribution = self.policy.get_distribution(_to_tensors(*state_candidates_mask))
                    drawn = distribution.sample()
                    log_probability = distribution.log_prob(drawn).numpy()
                actions[due] = drawn.numpy()
                env_request_round = (due, np.full(len(due), len(request_rewards)), env.get_job_row("num_rounds")[due].astype(np.int64))
                parts.append(
                    Decided._make([*state_candidates_mask, actions[due], log_probability, *env_request_round, env.advise_taus()[due]])
                )
            features, rewards, terminated, _, infos = env.step(actions)
            request_rewards.append(rewards - infos["job_reward"])
            job_rewards += infos["job_reward"]
            if terminated.any():
                return Decided._make(map(np.concatenate, zip(*parts, strict=True))), np.array(request_rewards), job_rewards

    def _build_buffer(self, decided: Decided, advantages: NDArray[np.float64]) -> DictRolloutBuffer:
        buffer = DictRolloutBuffer(len(advantages), cast(Any, self.observation_space), self.action_space, device=self.device)
        # For the buffer, all decisions are the steps of one environment.
        for name, array in buffer.observations.items():
            array[:, 0] = getattr(decided, name)
        buffer.actions[:, 0, 0] = decided.action
        buffer.log_probs[:, 0] = decided.log_probability
        buffer.advantages[:, 0] = advantages
        buffer.full = True
        return buffer


def _to_tensors(*arrays: NDArray[Any]) -> ObsTensors:
    return {name: torch.from_numpy(array).float() for name, array in zip(("state", "candidates", "mask"), arrays, strict=True)}
