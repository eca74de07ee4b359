"""The factories of all environments.

They take the arguments of `make_sim`, and some of their own.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import gymnasium
from gymnasium.vector import VectorEnv
from gymnasium.wrappers.vector import TransformReward

from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_allowed_decisions
from drlctl.envs.cost.speeds import fit_to_speeds, read_reported_speeds
from drlctl.envs.live.system import launch_live
from drlctl.envs.make import AnyProfile, AnyScenario, load_shipped_profile, resolve
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.only_tau import OnlyTau, OnlyTauVector
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.tasks import TASKS, get_task
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.experiments.profiles.profiling import ensure_pair
from drlctl.runtime.errors import InvalidInput, InvalidProfile, UnknownModel, describe_unknown_name
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.messages import Decision
from drlctl.runtime.models.registry import find_folder
from drlctl.runtime.profiling.profile import Profile
from drlctl.site.devices import SiteDevice, ask_status
from drlctl.site.folder import find_site_dir
from drlctl.workflows.modelling.building import resolve_model
from drlctl.workflows.site.measured_site import fit_site_scenario

if TYPE_CHECKING:
    from drlctl.agents.wrappers.vecenv import SB3VecEnv
    from drlctl.envs.multi_agent import FleetEnv


def make_sim(
    scenario: AnyScenario = "congested",
    profile: AnyProfile = None,
    *,
    model: str = "",
    split: str = "validation",
    decisions: Sequence[Decision] | None = None,
    **options: Any,
) -> OffloadEnv:
    """Make `drlctl/OffloadSim-v2`, an environment on the event-driven simulator.

    All environments take these arguments.

    Args:
        scenario: The name of a built-in scenario, the path of a TOML file, or a `Scenario`.
        profile: The path of a profile, or a `Profile`. It determines the model.
        model: An ONNX file, `hf://OWNER/NAME` or a name, in place of the scenario's model. It is
            profiled once, into the folder `profiles`.
        split: The part of the data set that the inputs are drawn from, "validation" or "test". On
            live nodes, the default is "test".
        decisions: The actions, in place of the default action set.
        **options: The options of `OffloadEnv`:

            - `shaping`: whether a request is charged when it is decided (the default), or when it
              ends.
            - `expected_error`: whether a wrong prediction counts by its probability (the default),
              or is compared with its label.
            - `own_price`: a custom reward.
            - `view`: a custom observation.

    Raises:
        InvalidConfig: The scenario is invalid.
        UnknownModel: The model does not exist.
        InvalidProfile: The profile does not fit the scenario or the model.
    """
    scenario, profile = load_pair(scenario, profile, model)
    return OffloadEnv(
        EventSystem(scenario, profile, split=split),
        build_action_set_costs(scenario, profile, split, decisions),
        all_decisions=build_cost_model(profile, scenario, split=split),
        fleet=scenario,
        **options,
    )


def make_sim_vec(
    num_envs: int = 1,
    scenario: AnyScenario = "congested",
    profile: AnyProfile = None,
    *,
    model: str = "",
    **options: Any,
) -> OffloadVectorEnv:
    """Make the vector form of `drlctl/OffloadSim-v2`.

    Its arguments and errors are those of `make_sim` and `OffloadVectorEnv`.
    """
    return OffloadVectorEnv(*load_pair(scenario, profile, model), num_envs, **options)


def make_task(
    task_id: str, scenario: AnyScenario | None = None, *, live: bool = False, **options: Any
) -> gymnasium.Env[Any, Any]:
    """Make the environment of a benchmark task, or its version on live nodes.

    Args:
        task_id: The task's id, such as "drlctl/EarlyExit-v0".
        scenario: Replaces the task's own scenario, for example to replay measured traces. The
            actions and the observation stay the same.
        live: Whether to run on live nodes, and not in the simulator.
        **options: As for `make_sim` and `make_live`. `split` is "validation" by default, also on
            live nodes.

    Raises:
        InvalidInput: An option is `model`, `profile`, `decisions` or `view`, which the task
            determines.
        DrlctlError: The errors of `make_sim` and `make_live`.
    """
    _refuse_frozen_options(task_id, options)
    scenario, profile, decisions = load_task(task_id, scenario)
    if live and scenario.model == "grocery" and find_folder(scenario.model) is None:
        raise UnknownModel(
            "live nodes need the model 'grocery', which is not built;"
            " docs/train/write-a-scenario.md has the commands"
        )

    make = make_live if live else make_sim
    options = {"split": "validation"} | options
    view = get_task(task_id).measurements
    env = make(scenario, profile, decisions=decisions, view=view, **options)
    return env if scenario.job is None else OnlyTau(env)


def make_task_vec(
    num_envs: int = 1, *, task_id: str, scenario: AnyScenario | None = None, **options: Any
) -> VectorEnv[Any, Any, Any]:
    """Make the vector form of a benchmark task.

    Its arguments and errors are those of `make_task` and `OffloadVectorEnv`.
    """
    _refuse_frozen_options(task_id, options)
    scenario, profile, decisions = load_task(task_id, scenario)
    env = OffloadVectorEnv(
        scenario,
        profile,
        num_envs,
        decisions=decisions,
        view=get_task(task_id).measurements,
        **options,
    )
    return env if scenario.job is None else OnlyTauVector(env)


def _refuse_frozen_options(task_id: str, options: dict[str, Any]) -> None:
    """Raise InvalidInput for an option that would change what the task determines."""
    if frozen := sorted({"model", "profile", "decisions", "view"} & options.keys()):
        scenario = get_task(task_id).scenario
        raise InvalidInput(
            f"{task_id} has a fixed `{frozen[0]}`; to change it, make drlctl/OffloadSim-v2 with"
            f" scenario={scenario!r}"
        )


def load_task(
    task_id: str, scenario: AnyScenario | None = None
) -> tuple[Scenario, Profile, tuple[Decision, ...]]:
    """Load a task's scenario, profile and decisions.

    Args:
        task_id: The task's id.
        scenario: Replaces the task's own scenario.

    Raises:
        InvalidInput: `scenario` does not allow the task's decisions, or has other taus.
    """
    task = get_task(task_id)
    scenario, profile = resolve(scenario or task.scenario, None)

    allowed = {decision.label(): decision for decision in list_allowed_decisions(profile, scenario)}
    if missing := [label for label in task.decisions if label not in allowed]:
        raise InvalidInput(
            f"scenario {scenario.name!r} does not allow the action {missing[0]!r} of {task_id};"
            f" extend {task.scenario!r}"
        )

    taus = scenario.job.taus if scenario.job else ()
    if taus != task.taus:
        raise InvalidInput(
            f"{task_id} has the taus {list(task.taus)}, but scenario {scenario.name!r} has others;"
            f" extend {task.scenario!r}"
        )

    return scenario, profile, tuple(allowed[label] for label in task.decisions)


def make_sb3_vec(
    scenario: AnyScenario = "congested",
    num_envs: int = 64,
    *,
    reward_scale: float = 1.0,
    details: bool = False,
    **options: Any,
) -> SB3VecEnv:
    """Make simulated environments as a `VecEnv`, for Stable-Baselines3 and sb3-contrib.

    Actions and rewards are those of `make_sim_vec`. Each info has `is_replaced` and `device`. In a
    fleet, `VecFrameStack` keeps a stack for each device.

    Args:
        scenario: The name of a built-in scenario, the path of a TOML file, a `Scenario`, or the id
            of a [benchmark task](../train/own-algorithm.md#the-benchmark).
        num_envs: The number of environments.
        reward_scale: A factor for all rewards.
        details: Also put these entries into each info, which takes time:

            - `outcomes`: a dictionary for each request that ended in this step, with `request`,
              `cost`, `latency_s` and `answered`.
            - `reward_terms`: minus the cost of these requests by term, before shaping and
              `reward_scale`.
            - `raw`: the next observation in physical units.
        **options: The other arguments of `make_sim`.

    Returns:
        The vectorised environment.

    Raises:
        MissingExtra: The extra `train` is not installed.
        DrlctlError: The scenario, the model or the profile is invalid, as for `make_sim`.

    Example:
        >>> from stable_baselines3 import PPO
        >>> env = drlctl.make_sb3_vec("congested", num_envs=4)
        >>> agent = PPO("MultiInputPolicy", env, n_steps=16, batch_size=64, n_epochs=1)
        >>> agent.learn(total_timesteps=64).num_timesteps
        64
    """
    with needs_extra("train", "an environment of Stable-Baselines3"):
        from drlctl.agents.wrappers.vecenv import SB3VecEnv

    env: VectorEnv[Any, Any, Any]
    if isinstance(scenario, str) and scenario in TASKS:
        env = make_task_vec(num_envs, task_id=scenario, autoreset_mode="SameStep", **options)
    else:
        env = make_sim_vec(num_envs, scenario, autoreset_mode="SameStep", **options)

    scaled = TransformReward(env, lambda rewards: rewards * reward_scale)
    return SB3VecEnv(scaled, details=details)


def make_pettingzoo(
    scenario: AnyScenario = "congested",
    profile: AnyProfile = None,
    *,
    model: str = "",
    **options: Any,
) -> FleetEnv:
    """Make a PettingZoo environment on the event-driven simulator, with an agent for each device.

    Args:
        scenario: The name of a built-in scenario, the path of a TOML file, or a `Scenario`. Its
            key `topology.num_devices` sets the number of agents.
        profile: The model's profile, as for `make_sim`.
        model: A model in place of the scenario's, as for `make_sim`.
        **options: The other arguments of `make_sim`.

    Returns:
        An environment with PettingZoo's AEC interface.

    Raises:
        MissingExtra: The extra `pettingzoo` is not installed.
        DrlctlError: The scenario, the model or the profile is invalid, as for `make_sim`.

    Example:
        >>> scenario = drlctl.load_scenario("calm", settings=["topology.num_devices=2"])
        >>> env = drlctl.make_pettingzoo(scenario)
        >>> env.reset(seed=0)
        >>> env.agents
        ['device', 'device-1']
    """
    with needs_extra("pettingzoo", "a PettingZoo environment"):
        from drlctl.envs.multi_agent import FleetEnv

    scenario, profile = load_pair(scenario, profile, model)
    return FleetEnv(make_sim(scenario, profile, **options), scenario)


def make_live(
    scenario: AnyScenario | None = None,
    profile: AnyProfile = None,
    *,
    site: str | Path | bool = False,
    device: str = "",
    **options: Any,
) -> OffloadEnv:
    """Make `drlctl/OffloadLive-v2`, an environment on real nodes.

    Without `site`, it starts the nodes' processes, and `close` stops them. With `site`, it is one
    more client of a running device, and replays that device's recorded arrivals. Its actions are
    then the released policy's choices.

    Args:
        scenario: As for `make_sim`. The default is "congested". Not allowed with `site`.
        profile: As for `make_sim`. Not allowed with `site`.
        site: The folder of a running site on this host, or True for the default one.
        device: The name of one of the site's devices. The default is the first.
        **options: The other arguments of `make_live_devices`. With `site`, `model` chooses one of
            the site's models, by default the first.

    Raises:
        InvalidInput: The arguments exclude each other, or the site's model or device cannot be
            used.
        DrlctlError: The errors of `make_live_devices`.
    """
    if not site:
        if device:
            raise InvalidInput(
                "`device` chooses among those of a site; give `site` too, or leave it out"
            )
        return make_live_devices(scenario or "congested", profile, **options)[0]

    if scenario or profile or {"split", "decisions"} & options.keys():
        raise InvalidInput(
            "a site has its own configuration and measurements; leave out `scenario`, `profile`,"
            " `split` and `decisions`"
        )
    return _attach_to_site(site, device, **options)


def make_live_devices(
    scenario: AnyScenario = "congested",
    profile: AnyProfile = None,
    *,
    model: str = "",
    split: str = "test",
    decisions: Sequence[Decision] | None = None,
    waits: bool = True,
    **options: Any,
) -> list[OffloadEnv]:
    """Make a live environment for each device of a scenario, with a common edge and cloud.

    Step each environment in its own thread. With the same seed for all, they run the same episode
    as the simulators. Closing the first closes them all.

    Args:
        scenario: The name of a built-in scenario, the path of a TOML file, or a `Scenario`. Its
            key `topology.num_devices` sets the number of environments.
        profile: The model's profile, as for `make_sim`.
        model: A model in place of the scenario's, as for `make_sim`.
        split: The part of the data set that the inputs are drawn from, "validation" or "test".
        decisions: The actions, in place of the default action set.
        waits: What happens if the agent is too late for the device. With True, the workload waits
            for it, and `info["waited_s"]` says how long. With False, requests keep arriving, and
            the device's fallback decides them. In both cases the reward has a penalty, the term
            `slow_agent`.
        **options: The other arguments of `make_sim`.

    Returns:
        The environments, in the order of the devices.

    Raises:
        DrlctlError: The scenario, the model or the profile is invalid, as for `make_sim`.

    Example:
        >>> scenario = drlctl.load_scenario("calm", settings=["topology.num_devices=2"])
        >>> envs = drlctl.make_live_devices(scenario)
        >>> len(envs)
        2
        >>> envs[0].close()
    """
    scenario, profile = load_pair(scenario, profile, model)
    cost_model = build_action_set_costs(scenario, profile, "validation", decisions)
    all_decisions = build_cost_model(profile, scenario, split="validation")

    first = launch_live(scenario, profile=profile, split=split, waits=waits)
    try:
        systems = (first, *first.other_devices)
        return [
            OffloadEnv(system, cost_model, all_decisions=all_decisions, **options)
            for system in systems
        ]
    except BaseException:
        first.close()
        raise


def _attach_to_site(
    site: str | Path | Literal[True],
    device: str,
    *,
    model: str = "",
    waits: bool = True,
    **options: Any,
) -> OffloadEnv:
    """Make the environment of `make_live` for a device of a running site."""
    folder = find_site_dir() if site is True else Path(site)
    measured = fit_site_scenario(folder, resolve_model(model), only_connected=True)

    names = [one.name for one in measured.devices]
    if device and device not in names:
        raise InvalidInput(describe_unknown_name("connected device with requests", device, names))
    index = names.index(device) if device else 0

    # The environment sends the model's examples, and not an application's inputs. `live_profile` is
    # the site's profile for those.
    pair = ProfiledScenario(measured.pair.scenario, measured.live_profile)

    # The actions are the policy's decisions within the site's limits on privacy and lossy choices.
    decisions = measured.keep_allowed(measured.policy.bundle)
    telemetry = ask_status(measured.folder, names[index]).telemetry
    speeds = read_reported_speeds(telemetry, pair.profile.model_version)
    cost_model = fit_to_speeds(build_cost_model(pair.profile, pair.scenario, decisions), speeds)
    all_decisions = build_cost_model(pair.profile, pair.scenario)

    system = SiteDevice(
        measured.folder, names[index], pair, measured.model_dir, decisions, index=index, waits=waits
    )
    return OffloadEnv(system, cost_model, all_decisions=all_decisions, **options)


def load_pair(scenario: AnyScenario, profile: AnyProfile, model: str) -> ProfiledScenario:
    """The scenario and profile for the arguments of `make_sim`.

    A model that comes with drlctl gets its shipped profile by default, so that its simulator is the
    same on every host. If that lacks a measurement, such as of the scenario's training job, the
    scenario is profiled once like any other model.
    """
    if not isinstance(scenario, Scenario):
        scenario = load_scenario(scenario)
    model = resolve_model(str(model))

    if not (profile or scenario.profile):
        name = model or scenario.model
        with contextlib.suppress(InvalidProfile):
            return resolve(scenario, load_shipped_profile(name))
        profile = ensure_pair(scenario, name).profile

    found = resolve(scenario, profile)
    if model not in ("", found.profile.model):
        raise InvalidProfile(
            f"the profile is that of {found.profile.model!r}, but `model` is {model!r}; give only"
            " one of them"
        )
    return found
