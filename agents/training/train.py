"""Train a policy in the simulator, and save it as a bundle of weights and a manifest.

PPO or DQN starts from random weights, or fine-tunes the pretrained policy. The heuristics only give
reference scores. The devices of a fleet share the policy and the reward. A scenario may also run a
federated training job beside the requests. A second phase then trains a second network, which
chooses that job's tau: its local steps per round.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable
from concurrent.futures import Executor
from datetime import UTC, datetime
from functools import partial
from importlib.metadata import version
from pathlib import Path

import msgspec
import torch
from gymnasium.wrappers.vector import TransformReward
from msgspec.structs import replace
from stable_baselines3 import PPO
from stable_baselines3.common.base_class import BaseAlgorithm
from stable_baselines3.common.logger import Logger, configure

from drlctl.agents.heuristics.pretrained import load_pretrained_network
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.tau_rules import TauControl
from drlctl.agents.learned.bundle import TAU_PREFIX, Bundle, BundleManifest, Provenance, load_bundle
from drlctl.agents.learned.hardware import derive_hardware
from drlctl.agents.learned.network import NetworkShape, Weights, price_first_feature
from drlctl.agents.training.algorithms import (
    ExploringDQN,
    PairedPPO,
    get_scorer,
    make_dqn,
    make_ppo,
    standardise_inputs,
)
from drlctl.agents.training.checkpoints import load_agent
from drlctl.agents.training.configs import (
    TAU_PPO_CONFIG,
    Algorithm,
    DQNConfig,
    PPOConfig,
    build_config,
)
from drlctl.agents.training.eval_callback import EvalCallback, TrainingPhase, make_action_selector
from drlctl.agents.training.folder import (
    CHECKPOINT_NAME,
    TAUS_NAME,
    CurvePoint,
    RunRequest,
    TrainingFolder,
)
from drlctl.agents.training.scoring import CandidateScorer
from drlctl.agents.training.tau_agents import make_tau_agent
from drlctl.agents.tuning.goal_prices import fix_prices
from drlctl.agents.tuning.held_out import HeldOut, evaluate_fixed_taus, evaluate_references
from drlctl.agents.tuning.network_prices import tune_prices
from drlctl.agents.tuning.tau_rules import TauTuner
from drlctl.agents.wrappers.groups import GROUP_SIZE
from drlctl.agents.wrappers.request_env import RequestEnv
from drlctl.agents.wrappers.tau_env import TauEnv
from drlctl.agents.wrappers.vecenv import SB3VecEnv
from drlctl.envs.cost.action_set import build_action_set_costs, hash_decisions
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import (
    LEAST_RISK,
    USUAL_COST,
    list_feature_names,
    list_state_fields,
)
from drlctl.envs.features.job import TAU_FIELDS
from drlctl.envs.features.view import AllFeatures
from drlctl.envs.objective import price_miss
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.simulator import POOL_SIZE
from drlctl.envs.simulation.supported import choose_training_steps, list_event_driven_features
from drlctl.envs.vector_env import OffloadVectorEnv, OffloadWrapper
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.progress import Progress, ignore_progress
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile

NUM_HELD_OUT = 192
"""Most held-out episodes in the compiled simulator. They show a difference of about 1 %."""
NUM_HELD_OUT_SLOW = 48
"""Most held-out episodes in the event-driven simulator."""
FEWEST_HELD_OUT = 4
NUM_EVALUATIONS = 10
"""Evaluations during the training for one device. A fleet has fewer, because each takes longer."""
TAU_SHARE = 0.8
"""Share of the steps that train the policy for tau, since a round has many requests."""
TAU_VARIED_SHARE = 1.0
"""The best tau differs between links, and hardly within an episode.

So each episode in which it is learned draws its links.
"""
NUM_TAU_GROUPS = 16
"""Maximum number of groups, each with its own episode, that run together while tau is learned."""
_PACKAGES = ("drlctl", "numpy", "stable_baselines3", "torch")


class TrainResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a training run."""

    bundle: Bundle
    bundle_path: Path
    curve: tuple[CurvePoint, ...]
    seconds: float
    """Training time, without evaluations."""

    def __repr__(self) -> str:
        return (
            f"<TrainResult bundle_path={self.bundle_path}, gain_fraction={self.gain_fraction:.3f}>"
        )

    @property
    def gain_fraction(self) -> float:
        """The policy's saving on the held-out episodes, as a fraction of the queue price's cost."""
        scores = self.bundle.manifest.scores
        learned = scores["learned"]
        heuristic = scores["queue-price"]
        # With a training job, costs may be negative.
        return (heuristic - learned) / abs(heuristic) if heuristic else 0.0


def train(
    scenario: Scenario,
    profile: Profile,
    *,
    algo: Algorithm = "ppo",
    seed: int = 0,
    timesteps: int | None = None,
    num_envs: int | None = None,
    out_dir: Path,
    progress: Progress = ignore_progress,
    config: PPOConfig | DQNConfig | None = None,
    decisions: tuple[Decision, ...] | None = None,
    num_evaluations: int | None = None,
    num_held_out: int | None = None,
    resume: bool = False,
    tensorboard: bool = False,
    fine_tune: bool = False,
    tau_share: float = TAU_SHARE,
    executor: Executor | None = None,
) -> TrainResult:
    """Train a policy for one scenario. The same arguments give the same network.

    The policy is evaluated on held-out episodes once before training, and at intervals during it.
    The bundle has the network that costs least there. By default the evaluations take about as many
    steps as the training. The share `training.varied_share` of the training for requests and of
    that comparison has other links and loads. Under goals, rewards and scores include the prices of
    `fix_prices`.

    In a scenario with a training job, a search first finds the fixed tau that is best with the
    queue price. The first steps train the policy for requests at this tau. The policy for tau then
    imitates the best tuned rule, and `algo` goes on from there (agents/training/tau_agents.py).

    Args:
        scenario: The scenario to train for.
        profile: The measurements of the scenario's model and machines.
        algo: "ppo" or "dqn".
        seed: The seed of the training.
        timesteps: The number of steps, by default the scenario's.
        num_envs: The number of environments, by default the scenario's.
        out_dir: The run folder (agents/training/folder.py), which is written during training.
        progress: Called after each evaluation.
        config: The hyperparameters, by default the scenario's.
        decisions: The candidates, by default the action set, or those of the run that is resumed.
        num_evaluations: The number of evaluations during training.
        num_held_out: The number of episodes of each evaluation.
        resume: Continue from the folder's checkpoint, if there is one. This needs the same
            arguments as before, and a folder that you trust, because loading a checkpoint can run
            code.
        tensorboard: Write a log for TensorBoard into the folder.
        fine_tune: Start from the pretrained policy. A search first fits its prices to the scenario
            (agents/tuning/network_prices.py), with as many further steps as the requests get.
        tau_share: The share of the steps that train the policy for tau. If it is 1, the initial
            network decides the requests.
        executor: Tunes the rule for tau while the first steps run.

    Raises:
        InvalidProfile: The profile does not match the scenario.
        InvalidInput: A run is resumed with other arguments, or from a damaged checkpoint.
        InvalidBundle: The resumed run is for another action set.
        InvalidConfig: With `fine_tune`, the configured network differs from the pretrained one.
        OSError: The folder cannot be read or written.
    """
    torch.set_num_threads(1)
    timesteps = timesteps or choose_training_steps(scenario)
    config = config or build_config(algo, scenario.training.settings, fine_tune=fine_tune)
    decisions = decisions or _choose_decisions(scenario, profile, out_dir, resume=resume)
    num_envs = num_envs or _choose_num_envs(scenario, timesteps)
    num_evaluations = num_evaluations or scenario.scale_episodes(NUM_EVALUATIONS)
    num_held_out = num_held_out or _count_held_out(scenario, timesteps // num_evaluations)

    held_out = HeldOut(fix_prices(scenario, profile, decisions), profile, decisions, num_held_out)
    held_out, tau_scores = _choose_first_tau(held_out)

    # Training adds the goals' prices to the objective. The bundle keeps the original objective,
    # because devices add their own prices.
    bundle_cost_model = replace(held_out.cost_model, objective=scenario.objective)
    scenario = held_out.scenario
    request = RunRequest(
        scenario=scenario,
        algo=algo,
        seed=seed,
        timesteps=timesteps,
        num_envs=num_envs,
        config=config,
        fine_tune=fine_tune,
    )
    find_tau_rule = _start_tau_tuning(scenario, profile, num_held_out, executor)
    scores = evaluate_references(held_out) | tau_scores

    env = _make_vector_env(request, profile, decisions)
    usual_cost = _find_usual_cost(held_out, env.cost_model, scores)
    start = load_pretrained_network(env.cost_model) if fine_tune else None
    agent = make_agent(_make_request_env(env, config, usual_cost), config, seed, start)

    has_job = env.cost_model.job is not None
    fixed_tau = None
    tau_steps = 0
    if has_job:
        fixed_tau = make_fixed_tau_network(env.cost_model)
        tau_steps = int(timesteps * tau_share)
    request_steps = timesteps - tau_steps
    provenance = _build_provenance(request, profile, (tau_steps, num_evaluations, num_held_out))
    manifest = _build_manifest(agent, bundle_cost_model, provenance, scores, fixed_tau)

    folder = TrainingFolder(out_dir)
    eval_callback = EvalCallback(
        held_out,
        manifest,
        folder,
        _make_request_phase(fixed_tau, request_steps),
        num_evaluations=max(1, num_evaluations // 2) if has_job else num_evaluations,
        progress=progress,
    )
    resumed = folder if resume else None
    _open_folder(folder, request, resume=resume)
    logger = _make_logger(folder, tensorboard=tensorboard)

    if start is not None and not _has_checkpoint(resumed, CHECKPOINT_NAME):
        tuned = tune_prices(
            start, scenario, profile, decisions, num_steps=request_steps, progress=progress
        )
        _load_cheaper_weights(agent, start, tuned, eval_callback)

    # Phase 1 trains the policy for requests. A checkpoint of phase 2 shows that it is over.
    if not _has_checkpoint(resumed, TAUS_NAME):
        learn(agent, eval_callback, resumed, logger)

    # Phase 2 trains the policy for tau, while the result of phase 1 decides the requests.
    if has_job:
        best = eval_callback.best or eval_callback.load()
        eval_callback.begin(_make_tau_phase(best, tau_steps, first_step=request_steps))
        tau_env = _make_tau_env(held_out, profile, num_envs, best, find_tau_rule())
        learn(make_tau_agent(tau_env, algo, seed), eval_callback, resumed, logger)

    assert eval_callback.best is not None, "an evaluation precedes learning"
    return TrainResult(
        bundle=eval_callback.best,
        bundle_path=folder.bundle_path,
        curve=tuple(eval_callback.curve),
        seconds=eval_callback.seconds,
    )


def _choose_decisions(
    scenario: Scenario, profile: Profile, out_dir: Path, *, resume: bool
) -> tuple[Decision, ...]:
    """The candidates of the run that is resumed, or else the scenario's action set."""
    earlier = _read_decisions(out_dir) if resume else None
    return earlier or build_action_set_costs(scenario, profile).decisions


def _read_decisions(out_dir: Path) -> tuple[Decision, ...] | None:
    """The candidates of a run that can be resumed. Today's action set may have other ones."""
    folder = TrainingFolder(out_dir)
    if not folder.can_resume(CHECKPOINT_NAME):
        return None
    return load_bundle(folder.bundle_path).manifest.cost_model.decisions


def _choose_num_envs(scenario: Scenario, timesteps: int) -> int:
    if scenario.training.num_envs:
        return scenario.training.num_envs
    return 128 if timesteps >= 150_000 else 64


def _choose_first_tau(held_out: HeldOut) -> tuple[HeldOut, dict[str, float]]:
    """Return the episodes with the cheapest fixed tau as their first, and the score of each tau.

    Without a training job, the episodes are unchanged and there are no scores.
    """
    costs = evaluate_fixed_taus(held_out)
    if not costs:
        return held_out, {}

    best_tau = min(costs, key=costs.__getitem__)
    scores = {f"queue-price, tau {tau}": cost for tau, cost in costs.items()}
    return held_out.replace_first_tau(best_tau), scores


def _make_vector_env(
    request: RunRequest, profile: Profile, decisions: tuple[Decision, ...]
) -> OffloadVectorEnv:
    """Make the simulated environments of the training for requests, without wrappers."""
    scenario = request.scenario
    return OffloadVectorEnv(
        scenario,
        profile,
        request.num_envs,
        decisions=decisions,
        shaping=request.config.shaping,
        looks_ahead=True,
        view=AllFeatures,
        autoreset_mode="SameStep",
        # Drawing more would outlast a short training.
        pool_size=min(POOL_SIZE, request.timesteps // (4 * scenario.workload.num_requests)),
        varied_share=scenario.training.varied_share,
    )


def _find_usual_cost(held_out: HeldOut, cost_model: CostModel, scores: dict[str, float]) -> float:
    """The queue price's mean cost of a request, without the reward of a training job."""
    if held_out.scenario.job is None:
        return scores["queue-price"]
    # That score includes the training job, so measure the requests without it.
    return float(held_out.evaluate_policy(QueuePrice(cost_model), with_job=False).mean())


def _make_request_phase(fixed_tau: Weights | None, num_steps: int) -> TrainingPhase:
    """The phase that trains the network for requests, beside the network `fixed_tau` if any."""
    tau_arrays = {}
    if fixed_tau is not None:
        tau_arrays = {TAU_PREFIX + name: array for name, array in fixed_tau.arrays.items()}
    return TrainingPhase(prefix="", others=tau_arrays, num_steps=num_steps)


def _make_tau_phase(bundle: Bundle, num_steps: int, first_step: int) -> TrainingPhase:
    """The phase that trains the network for tau, beside the bundle's network for requests."""
    request_arrays = dict(bundle.widen_network().arrays)
    return TrainingPhase(TAU_PREFIX, request_arrays, num_steps, TAUS_NAME, first_step)


def _make_tau_env(
    held_out: HeldOut, profile: Profile, num_envs: int, requests: Bundle, imitated: TauControl
) -> TauEnv:
    """Make the environment for learning tau, in which the bundle's network decides the requests."""
    # A run is one environment. The runs of a group play the same episode, so that their rewards
    # differ only by their decisions.
    num_runs = GROUP_SIZE * max(1, min(num_envs // GROUP_SIZE, NUM_TAU_GROUPS))
    runs = OffloadVectorEnv(
        held_out.scenario,
        profile,
        num_runs,
        decisions=held_out.cost_model.decisions,
        shaping=False,
        view=AllFeatures,
        autoreset_mode="SameStep",
        pool_size=1,
        varied_share=TAU_VARIED_SHARE,
    )
    assert imitated.rule is not None
    return TauEnv(runs, make_action_selector(requests.build_network()), imitated.rule)


def _start_tau_tuning(
    scenario: Scenario, profile: Profile, num_episodes: int, executor: Executor | None
) -> Callable[[], TauControl]:
    """Return a function that gives the tuned rule for tau, which the agent imitates.

    With an executor, the tuning starts there now. Otherwise it runs when the function is called.
    """
    tune = partial(_tune_tau_rule, scenario, profile, num_episodes)
    if executor is None or scenario.job is None:
        return tune
    return executor.submit(tune).result


def _tune_tau_rule(scenario: Scenario, profile: Profile, num_episodes: int) -> TauControl:
    return TauTuner(scenario, profile, num_episodes, TAU_VARIED_SHARE).tune_best_reactive()


def _count_held_out(scenario: Scenario, num_steps: int) -> int:
    """The number of held-out episodes that, with as many varied ones, take about `num_steps`."""
    is_slow = bool(list_event_driven_features(scenario))
    most = scenario.scale_episodes(NUM_HELD_OUT_SLOW if is_slow else NUM_HELD_OUT)
    return min(most, max(FEWEST_HELD_OUT, num_steps // (2 * scenario.num_requests)))


def _make_request_env(
    env: OffloadVectorEnv, config: PPOConfig | DQNConfig, usual_cost: float
) -> SB3VecEnv:
    """The environment in which the policy for requests learns.

    `usual_cost` is the queue price's mean cost of a request.
    """
    cost_model = env.cost_model
    # In this unit a usual request costs about USUAL_COST. A small share of a miss is added, as in
    # the scaling of the features.
    miss_cost = price_miss(cost_model.objective, cost_model.deadline_s)
    unit = (usual_cost + LEAST_RISK * miss_cost) / USUAL_COST

    group_size = math.gcd(env.num_envs, GROUP_SIZE) if isinstance(config, PPOConfig) else 1
    request_env = RequestEnv(env, cost_model, group_size)
    return scale_rewards(request_env, config.reward_scale / unit, usual_cost)


def _open_folder(folder: TrainingFolder, request: RunRequest, *, resume: bool) -> None:
    """Check the arguments of a run that is resumed, or begin a new run."""
    if resume and folder.can_resume(CHECKPOINT_NAME):
        folder.check_same(request)
    else:
        folder.begin(request)


def _has_checkpoint(resumed: TrainingFolder | None, name: str) -> bool:
    return resumed is not None and resumed.can_resume(name)


def _make_logger(folder: TrainingFolder, *, tensorboard: bool) -> Logger:
    if tensorboard:
        return configure(str(folder.path / "tensorboard"), ["tensorboard"])
    return Logger(None, [])


def learn(
    agent: PPO | ExploringDQN,
    eval_callback: EvalCallback,
    resumed: TrainingFolder | None,
    logger: Logger,
) -> None:
    """Train the agent for the callback's phase.

    If the folder `resumed` has a checkpoint of that phase, training continues from there.
    """
    phase = eval_callback.phase
    if resumed is not None and resumed.can_resume(phase.checkpoint):
        path = resumed.path / phase.checkpoint
        agent = load_agent(agent, eval_callback.features, path, decides_tau=bool(phase.prefix))
        eval_callback.resume(agent.num_timesteps)

    agent.set_logger(logger)
    agent.learn(
        max(0, phase.num_steps - agent.num_timesteps),
        callback=eval_callback,
        reset_num_timesteps=False,
    )


def scale_rewards(env: OffloadWrapper, reward_scale: float, usual_cost: float = 0.0) -> SB3VecEnv:
    """The environment for stable-baselines3, with rewards (usual_cost - cost) * reward_scale.

    If `usual_cost` is near the mean cost of a request, returns are near 0 from the start, and the
    value network does not have to learn a constant offset first.
    """
    return SB3VecEnv(TransformReward(env, lambda rewards: (rewards + usual_cost) * reward_scale))


def make_agent(
    env: SB3VecEnv, config: PPOConfig | DQNConfig, seed: int, start: Weights | None
) -> PPO | ExploringDQN:
    """PPO for a PPOConfig, DQN for a DQNConfig. Without `start`, the weights are random.

    It steps `env` briefly, to standardise the network's inputs.

    Raises InvalidConfig if `start` has another shape than the configured network.
    """
    agent: PPO | ExploringDQN
    if isinstance(config, PPOConfig):
        agent = make_ppo(env, config, seed, PairedPPO)
    else:
        agent = make_dqn(env, config, seed)
    standardise_inputs(agent)
    if start is None:
        return agent

    shape = get_scorer(agent).shape
    if start.shape != shape:
        raise InvalidConfig(
            f"the pretrained network is {start.shape}, but the settings ask for {shape}; train"
            " from scratch"
        )
    _load_weights(agent, start)
    return agent


def _load_weights(agent: BaseAlgorithm, weights: Weights) -> None:
    for module in agent.policy.modules():  # DQN has a second scorer in its target network
        if isinstance(module, CandidateScorer):
            module.load(weights.arrays)


def _load_cheaper_weights(
    agent: BaseAlgorithm, start: Weights, tuned: Weights | None, eval_callback: EvalCallback
) -> None:
    """Give the agent whichever weights cost less on the held-out episodes, if there are two."""
    if tuned is not None:
        _load_weights(agent, min(start, tuned, key=eval_callback.compute_relative_cost))


def make_fixed_tau_network(cost_model: CostModel) -> Weights:
    """A network for tau that keeps the job's initial one."""
    network = TAU_PPO_CONFIG.network
    shape = NetworkShape(
        state_size=len(list_state_fields(cost_model)),
        candidate_size=len(TAU_FIELDS),
        hidden_size=network.hidden_size,
        activation=network.activation,
    )
    return price_first_feature(shape)


def _build_manifest(
    agent: BaseAlgorithm,
    cost_model: CostModel,
    provenance: Provenance,
    scores: dict[str, float],
    taus: Weights | None,
) -> BundleManifest:
    features = list_feature_names(cost_model)
    return BundleManifest(
        algorithm="ppo" if isinstance(agent, PPO) else "dqn",
        network=get_scorer(agent).shape,
        tau_network=taus.shape if taus is not None else None,
        feature_schema=features.schema,
        action_set_digest=hash_decisions(cost_model.decisions),
        cost_model=cost_model,
        provenance=replace(provenance, features=features),
        scores=scores,
    )


def _build_provenance(
    request: RunRequest, profile: Profile, other_settings: tuple[int, ...]
) -> Provenance:
    return Provenance(
        scenario=request.scenario.name,
        seed=request.seed,
        timesteps=request.timesteps,
        profile_digest=_hash_json(profile),
        created_at=datetime.now(UTC).isoformat(timespec="seconds"),
        versions={package: version(package) for package in _PACKAGES},
        hardware=derive_hardware(request.scenario, profile),
        settings_digest=_hash_json((replace(request, seed=0), other_settings)),
    )


def _hash_json(value: object) -> str:
    return hashlib.sha256(msgspec.json.encode(value, order="deterministic")).hexdigest()
