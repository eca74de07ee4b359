"""Train a policy in the simulator and save it as a bundle.  The untrained policy is the queue price."""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

import msgspec
import torch
from gymnasium.wrappers.vector import TransformReward
from stable_baselines3 import PPO
from stable_baselines3.common.base_class import BaseAlgorithm
from stable_baselines3.common.logger import Logger, configure

from drlctl.agents.algorithms import ExploringDQN, make_dqn, make_ppo, scorer_of
from drlctl.agents.bundle import TAU_PREFIX, Bundle, BundleManifest, Provenance
from drlctl.agents.configs import TAU_CONFIG, Algorithm, DQNConfig, PPOConfig
from drlctl.agents.eval_callback import EvalCallback, Progress, TrainingPhase, network_chooser
from drlctl.agents.evaluation import HeldOut, best_fixed_tau, reference_costs
from drlctl.agents.hardware import hardware_of
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.network import Float32, NetworkShape
from drlctl.agents.request_env import RequestEnv
from drlctl.agents.runfolder import CHECKPOINT_NAME, TAUS_NAME, CurvePoint, RunFolder, RunRequest
from drlctl.agents.scoring import CandidateScorer
from drlctl.agents.shaping import OffloadWrapper, ShapedRewards
from drlctl.agents.tau_env import TauEnv, check_groups
from drlctl.agents.vecenv import SB3VecEnv
from drlctl.envs.cost.catalogue import catalogued, decisions_digest
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import PRIOR_INDEX, schema_of, state_size
from drlctl.envs.features.job import TAU_FIELDS, TAU_PRIOR_INDEX
from drlctl.envs.scenario import Scenario
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile

__all__ = ["CurvePoint", "Progress", "TrainResult", "train"]

PRIOR_SCALE = 1.0
"""The feature at PRIOR_INDEX is in units of cost."""
_PACKAGES = ("drlctl", "numpy", "stable_baselines3", "torch")


class TrainResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a training run."""

    bundle: Bundle
    bundle_path: Path
    curve: tuple[CurvePoint, ...]
    seconds: float
    """Training time, without evaluations."""

    @property
    def gain_fraction(self) -> float:
        """The policy's saving on the held-out episodes, as a fraction of the queue price's cost.  Training starts from that."""
        scores = self.bundle.manifest.scores
        learned, rule = scores["learned"], scores["queue-price"]
        return (rule - learned) / abs(rule) if rule else 0.0  # with a training job, costs may be negative


def train(
    scenario: Scenario,
    profile: Profile,
    *,
    algo: Algorithm = "ppo",
    seed: int = 0,
    timesteps: int | None = None,
    num_envs: int | None = None,
    out_dir: Path,
    progress: Progress | None = None,
    config: PPOConfig | DQNConfig | None = None,
    decisions: tuple[Decision, ...] | None = None,
    num_evaluations: int = 10,
    num_held_out: int = 48,
    resume: bool = False,
    tensorboard: bool = False,
) -> TrainResult:
    """Train a policy for one scenario.  Writes the run folder `out_dir` (agents/runfolder.py) during training.

    `timesteps` and `num_envs` default to the scenario's, `decisions` to the catalogue.  The policy is evaluated on `num_held_out`
    episodes once before training and `num_evaluations` times during it.  `progress` is called after each evaluation, and the best
    network is saved.  The same arguments give the same network.

    `resume` continues from the folder's checkpoint, if there is one.  It needs the same arguments as before, and a folder that you
    trust, because loading a checkpoint can run code.  `tensorboard` writes a log for TensorBoard into the folder.

    In a scenario with a training job, the first half of the steps trains the policy for requests, at the fixed tau that is best with
    the queue price.  The second half trains the policy for tau by PPO (agents/tau_env.py).

    Raises InvalidConfig when there is a training job and `num_envs` is not a multiple of GROUP_SIZE, InvalidProfile when the profile
    does not match the scenario, InvalidInput when a run is resumed with other arguments, InvalidBundle when it is for another catalogue,
    and OSError when writing fails.
    """
    torch.set_num_threads(1)
    timesteps = timesteps or scenario.training.timesteps
    settings = config or (PPOConfig() if algo == "ppo" else DQNConfig())
    chosen = decisions or catalogued(scenario, profile).decisions
    num_envs = num_envs or scenario.training.num_envs
    if scenario.job is not None:
        check_groups(num_envs)
    held_out = best_fixed_tau(HeldOut(scenario, profile, chosen, num_held_out))
    scenario = held_out.scenario
    scores = reference_costs(held_out)
    env = OffloadVectorEnv(scenario, profile, num_envs, decisions=chosen, expected_error=True)
    cost_model = env.cost_model
    usual_cost = scores["queue-price"]
    if scenario.job is not None:
        usual_cost = float(held_out.costs_of(QueuePrice(cost_model), with_job=False).mean())
    request_env = RequestEnv(ShapedRewards(env) if settings.shaping else env, cost_model)
    agent = make_agent(scaled(request_env, settings.reward_scale, usual_cost), settings, seed)
    job = cost_model.job
    untrained = untrained_taus(cost_model, seed) if job is not None else None
    manifest = _manifest(agent, cost_model, _provenance(scenario, profile, seed, timesteps), scores, untrained)
    folder = RunFolder(out_dir)
    requests = TrainingPhase(prefix="", others=tau_arrays(untrained), num_steps=timesteps if job is None else timesteps // 2)
    eval_callback = EvalCallback(
        held_out, manifest, folder, requests, num_evaluations if job is None else max(1, num_evaluations // 2), progress
    )
    request = RunRequest(scenario=scenario, algo=algo, seed=seed, timesteps=timesteps, num_envs=num_envs, config=settings)
    if resume and folder.can_resume(CHECKPOINT_NAME):
        folder.check_same(request)
    else:
        folder.begin(request)
    logger = configure(str(folder.path / "tensorboard"), ["tensorboard"]) if tensorboard else None
    if not (resume and folder.can_resume(TAUS_NAME)):
        learn(agent, eval_callback, folder if resume else None, logger)
    if job is not None:
        best = eval_callback.best or eval_callback.load()
        request_arrays = {name: array for name, array in best.arrays.items() if not name.startswith(TAU_PREFIX)}
        eval_callback.begin(TrainingPhase(TAU_PREFIX, request_arrays, timesteps - requests.num_steps, TAUS_NAME, requests.num_steps))
        tau_env = scaled(TauEnv(ShapedRewards(env), network_chooser(best.network())), TAU_CONFIG.reward_scale)
        learn(make_ppo(tau_env, TAU_CONFIG, TAU_PRIOR_INDEX, 1.0, seed), eval_callback, folder if resume else None, logger)
    assert eval_callback.best is not None, "an evaluation precedes learning"
    return TrainResult(
        bundle=eval_callback.best, bundle_path=folder.bundle_path, curve=tuple(eval_callback.curve), seconds=eval_callback.seconds
    )


def learn(agent: PPO | ExploringDQN, eval_callback: EvalCallback, resumed: RunFolder | None, logger: Logger | None) -> None:
    """Train the agent for the callback's phase, from the phase's checkpoint in the folder `resumed` if there is one."""
    phase = eval_callback.phase
    if resumed is not None and resumed.can_resume(phase.checkpoint):
        agent = type(agent).load(resumed.path / phase.checkpoint, env=agent.get_env(), device="cpu")
        eval_callback.resume(agent.num_timesteps)
    if logger is not None:
        agent.set_logger(logger)
    if agent.num_timesteps < phase.num_steps:
        agent.learn(phase.num_steps - agent.num_timesteps, callback=eval_callback, reset_num_timesteps=False)


def scaled(env: OffloadWrapper, reward_scale: float, usual_cost: float = 0.0) -> SB3VecEnv:
    """The environment for stable-baselines3, with rewards (usual_cost - cost) * reward_scale.

    If `usual_cost` is near the mean cost of a request, returns are near 0 from the start, and the value network does not have to
    learn a constant offset first.
    """
    return SB3VecEnv(TransformReward(env, lambda rewards: (rewards + usual_cost) * reward_scale))


def make_agent(env: SB3VecEnv, config: PPOConfig | DQNConfig, seed: int) -> PPO | ExploringDQN:
    """An untrained agent: PPO for a PPOConfig, DQN for a DQNConfig."""
    if isinstance(config, PPOConfig):
        return make_ppo(env, config, PRIOR_INDEX, PRIOR_SCALE, seed)
    return make_dqn(env, config, PRIOR_INDEX, PRIOR_SCALE, seed)


def untrained_taus(cost_model: CostModel, seed: int) -> CandidateScorer:
    """An untrained scorer of the values of tau, which prefers the job's initial one."""
    network = TAU_CONFIG.network
    shape = NetworkShape(
        state_size=state_size(cost_model),
        candidate_size=len(TAU_FIELDS),
        hidden_size=network.hidden_size,
        activation=network.activation,
        prior_index=TAU_PRIOR_INDEX,
        prior_scale=1.0,
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return CandidateScorer(shape, TAU_CONFIG.kappa)


def tau_arrays(scorer: CandidateScorer | None) -> dict[str, Float32]:
    """The scorer's tensors by their names in a bundle; none without a scorer."""
    return {TAU_PREFIX + name: array for name, array in scorer.arrays().items()} if scorer is not None else {}


def _manifest(
    agent: BaseAlgorithm, cost_model: CostModel, provenance: Provenance, scores: dict[str, float], taus: CandidateScorer | None
) -> BundleManifest:
    return BundleManifest(
        algorithm="ppo" if isinstance(agent, PPO) else "dqn",
        network=scorer_of(agent).shape,
        tau_network=taus.shape if taus is not None else None,
        feature_schema=schema_of(cost_model),
        catalogue_digest=decisions_digest(cost_model.decisions),
        cost_model=cost_model,
        provenance=provenance,
        scores=scores,
    )


def _provenance(scenario: Scenario, profile: Profile, seed: int, timesteps: int) -> Provenance:
    return Provenance(
        scenario=scenario.name,
        seed=seed,
        timesteps=timesteps,
        profile_digest=hashlib.sha256(msgspec.json.encode(profile, order="deterministic")).hexdigest(),
        created_at=datetime.now(UTC).isoformat(timespec="seconds"),
        versions={package: version(package) for package in _PACKAGES},
        hardware=hardware_of(scenario, profile),
    )
