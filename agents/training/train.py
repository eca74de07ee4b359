"""Train a policy in the simulator and save it as a bundle: a folder with the weights and a
manifest.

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
from drlctl.agents.learned.bundle import TAU_PREFIX, Bundle, BundleManifest, Provenance
from drlctl.agents.learned.hardware import derive_hardware
from drlctl.agents.learned.network import NetworkShape, Weights, price_first_feature
from drlctl.agents.training.algorithms import (
    ExploringDQN,
    PairedPPO,
    fit_inputs,
    get_scorer,
    make_dqn,
    make_ppo,
)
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
from drlctl.envs.features.encoder import LEAST_RISK, USUAL_COST, get_schema, list_state_fields
from drlctl.envs.features.job import TAU_FIELDS
from drlctl.envs.objective import price_miss
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.simulator import POOL_SIZE
from drlctl.envs.simulation.supported import choose_training_steps, list_event_driven_features
from drlctl.envs.vector_env import OffloadVectorEnv, OffloadWrapper
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.progress import Progress, ignore_progress
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile

NUM_HELD_OUT, NUM_HELD_OUT_SLOW = 192, 48
"""Most held-out episodes in the compiled and in the event-driven simulator. 192 show a difference
of about 1 %.
"""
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
        rule = scores["queue-price"]
        # With a training job, costs may be negative.
        return (rule - learned) / abs(rule) if rule else 0.0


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
    """Train a policy for one scenario.

    Writes the run folder `out_dir` (agents/training/folder.py) during training.

    `timesteps`, `num_envs` and `config` default to the scenario's, `decisions` to the action set.
    The policy is evaluated on `num_held_out` episodes once before training and `num_evaluations`
    times during it. `progress` is called after each evaluation. The bundle has the network that
    costs least there. By default the evaluations take about as many steps as the training. The same
    arguments give the same network. The share `training.varied_share` of the training for requests
    and of that comparison has other links and loads. Under goals, rewards and scores include the
    prices of `fix_prices`. `fine_tune`: start from the pretrained policy, after a search with as
    many further steps as the requests get has fitted its prices to the scenario
    (agents/tuning/network_prices.py).

    `resume` continues from the folder's checkpoint, if there is one. It needs the same arguments as
    before, and a folder that you trust, because loading a checkpoint can run code. `tensorboard`
    writes a log for TensorBoard into the folder.

    In a scenario with a training job, a search first finds the fixed tau that is best with the
    queue price. The first steps train the policy for requests at this tau. The policy for tau then
    imitates the best tuned rule, and `algo` goes on from there (agents/training/tau_agents.py), for
    `tau_share` of the steps. If that is 1, the initial network decides the requests. With an
    `executor`, that rule is tuned there during the first steps.

    Raises InvalidProfile when the profile does not match the scenario, InvalidInput when a run is
    resumed with other arguments or from a damaged checkpoint, InvalidBundle when it is for another
    action set, InvalidConfig when `fine_tune` meets another network, and OSError.
    """
    torch.set_num_threads(1)
    timesteps = timesteps or choose_training_steps(scenario)
    settings = config or build_config(algo, scenario.training.settings, fine_tune=fine_tune)
    chosen = decisions or build_action_set_costs(scenario, profile).decisions
    num_envs = num_envs or scenario.training.num_envs or (128 if timesteps >= 150_000 else 64)
    num_evaluations = num_evaluations or scenario.scale_episodes(NUM_EVALUATIONS)
    num_held_out = num_held_out or _count_held_out(scenario, timesteps // num_evaluations)
    held_out = HeldOut(fix_prices(scenario, profile, chosen), profile, chosen, num_held_out)
    if tau_costs := evaluate_fixed_taus(held_out):
        held_out = held_out.replace_first_tau(min(tau_costs, key=tau_costs.__getitem__))

    # Training adds the goals' prices to the objective. The bundle keeps the original objective,
    # because devices add their own prices.
    bundle_cost_model = replace(held_out.cost_model, objective=scenario.objective)
    scenario = held_out.scenario
    find_tau_rule: Callable[[], TauControl] = partial(
        _tune_tau_rule, scenario, profile, num_held_out
    )
    if executor is not None and scenario.job is not None:
        find_tau_rule = executor.submit(find_tau_rule).result

    scores = evaluate_references(held_out) | {
        f"queue-price, tau {tau}": cost for tau, cost in tau_costs.items()
    }
    env = OffloadVectorEnv(
        scenario,
        profile,
        num_envs,
        decisions=chosen,
        shaping=settings.shaping,
        looks_ahead=True,
        autoreset_mode="SameStep",
        # Drawing more would outlast a short training.
        pool_size=min(POOL_SIZE, timesteps // (4 * scenario.workload.num_requests)),
        varied_share=scenario.training.varied_share,
    )
    cost_model = env.cost_model
    usual_cost = scores["queue-price"]

    # That score includes the training job, so measure the requests without it.
    if scenario.job is not None:
        usual_cost = float(held_out.evaluate_policy(QueuePrice(cost_model), with_job=False).mean())

    start = load_pretrained_network(cost_model) if fine_tune else None
    agent = make_agent(_wrap(env, settings, usual_cost), settings, seed, start)
    job = cost_model.job
    fixed_tau = make_fixed_tau_network(cost_model) if job is not None else None
    tau_steps = 0 if job is None else int(timesteps * tau_share)
    request = RunRequest(
        scenario=scenario,
        algo=algo,
        seed=seed,
        timesteps=timesteps,
        num_envs=num_envs,
        config=settings,
        fine_tune=fine_tune,
    )
    provenance = _build_provenance(request, profile, (tau_steps, num_evaluations, num_held_out))
    manifest = _build_manifest(agent, bundle_cost_model, provenance, scores, fixed_tau)
    folder = TrainingFolder(out_dir)
    tau_arrays = (
        {TAU_PREFIX + name: array for name, array in fixed_tau.arrays.items()} if fixed_tau else {}
    )
    request_phase = TrainingPhase(prefix="", others=tau_arrays, num_steps=timesteps - tau_steps)
    eval_callback = EvalCallback(
        held_out,
        manifest,
        folder,
        request_phase,
        num_evaluations if job is None else max(1, num_evaluations // 2),
        progress,
    )
    _open_folder(folder, request, resume=resume)
    logger = (
        configure(str(folder.path / "tensorboard"), ["tensorboard"])
        if tensorboard
        else Logger(None, [])
    )
    if start is not None and not (resume and folder.can_resume(CHECKPOINT_NAME)):
        tuned = tune_prices(start, scenario, profile, chosen, request_phase.num_steps, progress)
        if tuned is not None:
            _load_weights(agent, min(start, tuned, key=eval_callback.compute_relative_cost))

    # Phase 1 trains the policy for requests. A checkpoint of phase 2 shows that it is over.
    if not (resume and folder.can_resume(TAUS_NAME)):
        learn(agent, eval_callback, folder if resume else None, logger)

    # Phase 2 trains the policy for tau, while the result of phase 1 decides the requests.
    if job is not None:
        best = eval_callback.best or eval_callback.load()
        request_arrays = {
            name: array for name, array in best.arrays.items() if not name.startswith(TAU_PREFIX)
        }
        eval_callback.begin(
            TrainingPhase(TAU_PREFIX, request_arrays, tau_steps, TAUS_NAME, request_phase.num_steps)
        )
        tau_env = _make_tau_env(held_out, profile, num_envs, best, find_tau_rule())
        learn(
            make_tau_agent(tau_env, algo, seed), eval_callback, folder if resume else None, logger
        )

    assert eval_callback.best is not None, "an evaluation precedes learning"
    return TrainResult(
        bundle=eval_callback.best,
        bundle_path=folder.bundle_path,
        curve=tuple(eval_callback.curve),
        seconds=eval_callback.seconds,
    )


def _make_tau_env(
    held_out: HeldOut, profile: Profile, num_envs: int, requests: Bundle, imitated: TauControl
) -> TauEnv:
    """The environment in which the policy for tau learns, while the bundle's network decides the
    requests.
    """
    # A run is one environment. The runs of a group play the same episode, so that their rewards
    # differ only by their decisions.
    num_runs = GROUP_SIZE * max(1, min(num_envs // GROUP_SIZE, NUM_TAU_GROUPS))
    runs = OffloadVectorEnv(
        held_out.scenario,
        profile,
        num_runs,
        decisions=held_out.cost_model.decisions,
        shaping=False,
        autoreset_mode="SameStep",
        pool_size=1,
        varied_share=TAU_VARIED_SHARE,
    )
    assert imitated.rule is not None
    return TauEnv(runs, make_action_selector(requests.build_network()), imitated.rule)


def _tune_tau_rule(scenario: Scenario, profile: Profile, num_episodes: int) -> TauControl:
    return TauTuner(scenario, profile, num_episodes, TAU_VARIED_SHARE).tune_best_reactive()


def _count_held_out(scenario: Scenario, num_steps: int) -> int:
    """The number of held-out episodes that, with as many varied ones, take about `num_steps`."""
    most = scenario.scale_episodes(
        NUM_HELD_OUT_SLOW if list_event_driven_features(scenario) else NUM_HELD_OUT
    )
    return min(most, max(FEWEST_HELD_OUT, num_steps // (2 * scenario.num_requests)))


def _wrap(env: OffloadVectorEnv, settings: PPOConfig | DQNConfig, usual_cost: float) -> SB3VecEnv:
    """The environment in which the policy for requests learns.

    `usual_cost`: the rule's mean cost of a request.
    """
    cost_model = env.cost_model
    # In this unit a usual request costs about USUAL_COST. A small share of a miss is added, as in
    # the scaling of the features.
    unit = (
        usual_cost + LEAST_RISK * price_miss(cost_model.objective, cost_model.deadline_s)
    ) / USUAL_COST
    group_size = math.gcd(env.num_envs, GROUP_SIZE) if isinstance(settings, PPOConfig) else 1
    request_env = RequestEnv(env, cost_model, group_size)
    return scale_rewards(request_env, settings.reward_scale / unit, usual_cost)


def _open_folder(folder: TrainingFolder, request: RunRequest, *, resume: bool) -> None:
    if resume and folder.can_resume(CHECKPOINT_NAME):
        folder.check_same(request)
    else:
        folder.begin(request)


def learn(
    agent: PPO | ExploringDQN,
    eval_callback: EvalCallback,
    resumed: TrainingFolder | None,
    logger: Logger,
) -> None:
    """Train the agent for the callback's phase, from the phase's checkpoint in the folder `resumed`
    if there is one.
    """
    phase = eval_callback.phase
    if resumed is not None and resumed.can_resume(phase.checkpoint):
        agent = resumed.load_checkpoint(agent, phase.checkpoint)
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

    Raises InvalidConfig if `start` has another shape than the configured network.
    """
    agent = (
        make_ppo(env, config, seed, PairedPPO)
        if isinstance(config, PPOConfig)
        else make_dqn(env, config, seed)
    )
    fit_inputs(agent)
    if start is not None:
        if start.shape != (shape := get_scorer(agent).shape):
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
    return BundleManifest(
        algorithm="ppo" if isinstance(agent, PPO) else "dqn",
        network=get_scorer(agent).shape,
        tau_network=taus.shape if taus is not None else None,
        feature_schema=get_schema(cost_model),
        action_set_digest=hash_decisions(cost_model.decisions),
        cost_model=cost_model,
        provenance=provenance,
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
