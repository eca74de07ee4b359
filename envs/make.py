"""Factories of the environments, from a scenario and a profile given by name, by file or as objects."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from drlctl.envs.cost.catalogue import build_catalogue_costs
from drlctl.envs.live.system import launch_live
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.pairing import Pair, pair
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.extras import needs_extra
from drlctl.runtime.profiling.profile import Profile, load_profile

if TYPE_CHECKING:
    from drlctl.envs.multi_agent import FleetEnv

PROFILE_DIR = Path(__file__).parent / "profiles"
AnyScenario = Scenario | str | Path
AnyProfile = Profile | str | Path | None


def make_sim(scenario: AnyScenario = "congested", profile: AnyProfile = None, *, split: str = "validation", **options: Any) -> OffloadEnv:
    """Make `drlctl/OffloadSim-v0`, an environment on the event-driven simulator.

    `scenario`: the name of a shipped scenario, the path of a TOML file, or a Scenario.
    `profile`: the path of a profile, or a Profile.  None: the profile that the scenario names, or else the shipped one of its model.
    `split`: the part of the data set that the requests' inputs are drawn from, "validation" or "test".
    `options`: keyword arguments of OffloadEnv, for a reward or an observation of your own.
    With the profile of another model, requests use that model.
    Raises InvalidConfig for the scenario, and InvalidProfile for a profile that does not fit it.
    """
    scenario, profile = resolve(scenario, profile)
    return OffloadEnv(EventSystem(scenario, profile, split=split), build_catalogue_costs(scenario, profile, split), **options)


def make_live_devices(
    scenario: AnyScenario = "congested", profile: AnyProfile = None, *, waits: bool = True, split: str = "test"
) -> list[OffloadEnv]:
    """Make one live environment for each of the scenario's devices (`topology.num_devices`), with a common edge and cloud.

    Arguments and errors as for `make_live`.  Step each environment in its own thread.  With the same seed for all, they run the
    episode of the simulators.  Closing the first closes them all.
    """
    scenario, profile = resolve(scenario, profile)
    cost_model = build_catalogue_costs(scenario, profile, "validation")
    first = launch_live(scenario, profile=profile, split=split, waits=waits)
    return [OffloadEnv(system, cost_model) for system in (first, *first.other_devices)]


def make_pettingzoo(scenario: AnyScenario = "congested", profile: AnyProfile = None, **options: Any) -> FleetEnv:
    """Make a PettingZoo environment on the event-driven simulator, with an agent for each device (`topology.num_devices`).

    Arguments and errors as for `make_sim`.  It also raises MissingExtra without the extra `pettingzoo`.
    """
    with needs_extra("pettingzoo", "a PettingZoo environment"):
        from drlctl.envs.multi_agent import FleetEnv

    scenario, profile = resolve(scenario, profile)
    return FleetEnv(make_sim(scenario, profile, **options), scenario)


def make_sim_vec(num_envs: int = 1, scenario: AnyScenario = "congested", profile: AnyProfile = None, **options: Any) -> OffloadVectorEnv:
    """Make the vector form of `drlctl/OffloadSim-v0`.  `options` are keyword arguments of OffloadVectorEnv."""
    scenario, profile = resolve(scenario, profile)
    return OffloadVectorEnv(scenario, profile, num_envs, **options)


def resolve(scenario: AnyScenario, profile: AnyProfile) -> Pair:
    """Load a scenario and a profile, and fit them together (envs/pairing.py).  Arguments and errors as for `make_sim`."""
    if not isinstance(scenario, Scenario):
        scenario = load_scenario(scenario)
    if profile is None:
        if scenario.profile:
            profile = load_profile(Path(scenario.profile))
        else:
            profile = load_shipped_profile(scenario.model)
    elif not isinstance(profile, Profile):
        profile = load_profile(Path(profile))
    if len(scenario.models) == 1:  # else a name may be a variant of another model
        scenario.workload.check_techniques(profile.variants)
    return pair(scenario, profile)


def list_shipped_profiles() -> tuple[str, ...]:
    """Sorted names of the models whose profiles are installed with drlctl."""
    return tuple(sorted(path.stem for path in PROFILE_DIR.glob("*.json")))


def load_shipped_profile(model: str) -> Profile:
    """Load the profile that is installed with drlctl.  Raises InvalidProfile if there is none for this model."""
    if model not in list_shipped_profiles():
        raise InvalidProfile(
            f"drlctl has no profile of model {model!r}, only of {', '.join(list_shipped_profiles())}; measure one with"
            f" `drlctl profile --model {model}` and pass its path"
        )
    return load_profile(PROFILE_DIR / f"{model}.json")
