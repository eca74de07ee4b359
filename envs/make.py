"""Loads a scenario and a profile that are given by name, by file or as objects."""

from __future__ import annotations

from pathlib import Path

from drlctl.envs.pairing import ProfiledScenario, pair
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.host.advice import quote
from drlctl.runtime.profiling.profile import Profile, load_profile

PROFILE_DIR = Path(__file__).parent / "profiles"
AnyScenario = Scenario | str | Path
AnyProfile = Profile | str | Path | None


def resolve(scenario: AnyScenario, profile: AnyProfile) -> ProfiledScenario:
    """Load a scenario and a profile, and fit them together (envs/pairing.py).

    Raises InvalidConfig and InvalidProfile.
    """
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
        scenario.lossy.check_techniques(profile.variants)
    return pair(scenario, profile)


def list_shipped_profiles() -> tuple[str, ...]:
    """Sorted names of the models whose profiles are installed with drlctl."""
    return tuple(sorted(path.stem for path in PROFILE_DIR.glob("*.json")))


def load_shipped_profile(model: str) -> Profile:
    """Load the profile that is installed with drlctl.

    Raises InvalidProfile if there is none for this model.
    """
    if model not in list_shipped_profiles():
        raise InvalidProfile(
            f"drlctl has no profile of model {model!r}, only of"
            f" {', '.join(list_shipped_profiles())}; measure one with `drlctl profile"
            f" {quote(model)}` and pass its path"
        )
    return load_profile(PROFILE_DIR / f"{model}.json")
