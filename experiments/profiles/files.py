"""Profiles of models in files: the user's own in profiles/, and those that come with drlctl.

A profile has a model's measured times, sizes and accuracies on device, edge and cloud. `find_pair`
looks for a file that fits a scenario and the model's present build. It returns a
`ProfiledScenario`: the scenario and the profile, adapted to each other (envs/pairing.py). This
module measures nothing; profiling.py does. A model that is "only a table" has imported
measurements, but no network.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from drlctl.envs.make import PROFILE_DIR, list_shipped_profiles
from drlctl.envs.pairing import ProfiledScenario, describe_stretch, pair
from drlctl.envs.scenario import Scenario
from drlctl.runtime.artifacts.examples import load_sample_results
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.console.output import ProgressLine, note
from drlctl.runtime.errors import InvalidProfile, UnknownModel
from drlctl.runtime.host.advice import quote
from drlctl.runtime.models.build import ensure_model, find_model
from drlctl.runtime.profiling.profile import Profile, load_profile, write_bits


def get_profile_path(model: str) -> Path:
    """The default file of a model's profile, in the current folder."""
    return Path("profiles") / f"{model}.json"


def get_special_path(model: str, scenario: Scenario) -> Path:
    """The file of a profile with measurements that only this scenario needs."""
    return get_profile_path(f"{model}.{scenario.name}")


def choose_profile_path(model: str, scenario: Scenario) -> Path:
    """The file for a new profile.

    It is the model's default file, or the scenario's special one if the default file is still
    valid.
    """
    path = get_profile_path(model)
    try:
        _check_model(load_profile(path))
    except InvalidProfile:
        return path
    return get_special_path(model, scenario)


def find_pair(
    scenario: Scenario, model: str = "", path: Path | None = None
) -> ProfiledScenario | None:
    """The scenario with a profile of `model` (default: the scenario's), from a file that exists.

    With `path`, or if the scenario names one, it is this file, which also decides the model.
    Otherwise it is the first that fits: the user's own, then the shipped one; None if there is
    none. Prints why others do not fit, stretched times, and steal time.
    Raises InvalidProfile for a `path` that does not fit, and InvalidConfig for a scenario that
    cannot run with the model.
    """
    if path is not None or scenario.profile:
        return _read(scenario, model, path or Path(scenario.profile))
    for candidate in _find_candidates(scenario, model or scenario.model):
        shipped = candidate.parent == PROFILE_DIR
        if shipped:
            name = f"the profile of {candidate.stem!r} that comes with drlctl"
        else:
            name = str(candidate)

        try:
            found = _read(scenario, model or scenario.model, candidate)
        except InvalidProfile as exc:
            note(f"{name} does not fit: {str(exc).partition('; ')[0]}")
            continue

        if shipped:
            note(f"using {name}; `drlctl profile` measures one on this host")
        return found
    return None


def _find_candidates(scenario: Scenario, model: str) -> Iterator[Path]:
    """Existing profiles of the model, the best first."""
    yield from filter(Path.exists, (get_profile_path(model), get_special_path(model, scenario)))
    if model in list_shipped_profiles():
        yield PROFILE_DIR / f"{model}.json"


def _read(scenario: Scenario, model: str, path: Path) -> ProfiledScenario:
    """The scenario with the profile in a file. Raises InvalidProfile and InvalidConfig."""
    profile = load_profile(path)
    if model and profile.model != model:
        raise InvalidProfile(
            f"{path} is the profile of model {profile.model!r}, but requests should use {model!r};"
            " give only one of both"
        )
    _check_model(profile)
    found = pair(scenario, profile)
    note(*describe_stretch(scenario, found.scenario), *profile.describe_steal())
    return found


def _check_model(profile: Profile) -> None:
    """Raise InvalidProfile if the model's version, exits, variants or examples have changed.

    A missing model is built first, unless it is only a table. A model that comes with drlctl is not
    built if the profile names no version, or was measured on running nodes, whose version a new
    build may not have.
    """
    if profile.table:
        return
    try:
        if profile.model in list_shipped_profiles() and (
            profile.of_running_nodes or not profile.model_version
        ):
            directory = find_model(profile.model)
        else:
            with ProgressLine() as progress:
                directory = ensure_model(profile.model, progress=progress)
    except UnknownModel:  # built on another host; training needs only the profile
        return

    if directory is None:
        return
    manifest = load_manifest(directory)
    if profile.model_version not in ("", manifest.version):
        change = f"version {manifest.version} in place of {profile.model_version}"
    elif (
        manifest.exit_ends != profile.exit_ends
        or not profile.variants.keys() <= manifest.variants.keys()
    ):
        change = "other stages or variants"
    elif profile.model not in list_shipped_profiles() and not _has_results_of(profile, directory):
        change = "other results on its examples"
    else:
        return

    raise InvalidProfile(
        f"model {profile.model!r} was built again after this measurement, with {change}; measure it"
        f" again with `drlctl profile {quote(profile.model)}`, or add the measured build with"
        " `drlctl models add FOLDER`"
    )


def _has_results_of(profile: Profile, directory: Path) -> bool:
    """Whether the same examples are correct in the profile and in the model's folder.

    The examples are no part of the version.
    """
    return all(
        correct == write_bits(load_sample_results(directory, split, variant).correct)
        for variant, info in profile.variants.items()
        for split, correct in info.correct.items()
    )
