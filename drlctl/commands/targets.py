"""The arguments MODEL and SCENARIO, which commands take in any order."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import typer

from drlctl.commands.options import advise_on_site
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import InvalidConfig, describe_unknown_name

if TYPE_CHECKING:
    from drlctl.operate.founding import Change


class Targets(NamedTuple):
    """The models and the scenarios on a command line."""

    models: list[str]
    scenarios: list[str]
    """With --site, these are folders of sites."""

    @property
    def model(self) -> str:
        """The only model, or "" without one. Raises a usage error if there are several."""
        return _get_only("model", self.models)

    @property
    def scenario(self) -> str:
        """The only scenario, or "" without one. Raises a usage error if there are several."""
        return _get_only("scenario or site", self.scenarios)


def _get_only(kind: str, names: Sequence[str]) -> str:
    if len(names) > 1:
        raise typer.BadParameter(f"this command takes one {kind}, got {', '.join(names)}")
    return names[0] if names else ""


def split_targets(words: Sequence[str] | None, *, has_many_scenarios: bool = False) -> Targets:
    """Tell models from scenarios. Raises InvalidConfig for a word that is neither.

    A name of both means the scenario, unless the command takes only one and gets another.
    """
    from drlctl.envs.scenario import list_shipped_scenarios
    from drlctl.experiments.profiles.files import get_profile_path
    from drlctl.runtime.models.added.sources import is_source
    from drlctl.runtime.models.registry import list_names

    if not words:
        return Targets([], [])

    shipped = list_shipped_scenarios()
    names = list_names()
    scenarios = [word for word in words if word in shipped or word.endswith(".toml")]
    if len(scenarios) > 1 and not has_many_scenarios:
        scenarios = [word for word in scenarios if word not in names]

    models = [word for word in words if word not in scenarios]
    for model in models:
        # A model from a table of measurements has only a profile.
        if not (model in names or is_source(model) or get_profile_path(model).exists()):
            unknown = describe_unknown_name("model or scenario", model, [*shipped, *names])
            raise InvalidConfig(f"{unknown}; or give the path of an ONNX or .toml file")
    return Targets(models, scenarios)


def prepare_targets(
    words: Sequence[str] | None,
    samples: str = "",
    preprocess: str = "",
    *,
    degrade: bool | None = None,
    site: bool = False,
    has_many_scenarios: bool = False,
) -> Targets:
    """Split the arguments of an experiment, and turn its model files into names.

    Args:
        words: The command's arguments.
        samples: The value of --samples.
        preprocess: The value of --preprocess.
        degrade: The value of --degrade. It gets a warning if it can have no effect.
        site: Whether --site is given, so that a folder takes the place of the scenario.
        has_many_scenarios: Whether the command takes several scenarios.
    """
    from drlctl.workflows.modelling.building import resolve_models
    from drlctl.workflows.modelling.question import ask_preprocessing

    if site:
        targets = _split_site_targets(words or ())
        advise_on_site(Path(targets.scenario) if targets.scenario else None)
        if samples:
            raise typer.BadParameter(
                "a site gets samples from `drlctl release MODEL --samples FOLDER`"
            )
        if preprocess:
            raise typer.BadParameter(
                "`drlctl release MODEL --preprocess NAME` changes a site's preprocessing"
            )
    else:
        targets = split_targets(words, has_many_scenarios=has_many_scenarios)

    models = resolve_models(targets.models, samples, preprocess, ask_preprocessing)
    if degrade and not site:
        _warn_without_variants(models)
    return targets._replace(models=models)


def _split_site_targets(words: Sequence[str]) -> Targets:
    """Tell models from the folders of sites. An unknown word counts as a folder."""
    from drlctl.runtime.models.added.sources import is_source
    from drlctl.runtime.models.registry import list_names
    from drlctl.site.folder import find_site_dir
    from drlctl.site.site_config import read_site_scenario

    sites = [find_site_dir(), *filter(Path.is_dir, map(Path, words))] if words else []
    known = {*list_names(), *(name for site in sites for name in read_site_scenario(site).models)}
    models = [word for word in words if word in known or is_source(word)]
    return Targets(models, [word for word in words if word not in models])


def _warn_without_variants(models: Sequence[str]) -> None:
    """Warn of each of the user's models that graceful degradation cannot use."""
    from drlctl.agents.device.pretrained import NOTHING_TO_DEGRADE
    from drlctl.runtime.artifacts.manifest import load_manifest
    from drlctl.runtime.models.registry import find_folder

    for model in models:
        folder = find_folder(model)
        evidence = load_manifest(folder).evidence if folder else None
        if evidence is not None and all(choice.flaw for choice in evidence.values()):
            note(f"warning: {NOTHING_TO_DEGRADE % model}")


def prepare_change(
    site: Path, change: Change, samples: str, preprocess: str = "", *, may_ask: bool = True
) -> Change:
    """Turn the model files of `init` or `release` into names.

    Samples without a model are for the one that the site serves.
    """
    from drlctl.site.site_config import read_site_config, read_site_scenario
    from drlctl.workflows.modelling.building import resolve_models
    from drlctl.workflows.modelling.question import ask_preprocessing
    from drlctl.workflows.modelling.sites import remember_site

    models: Sequence[str] = change.models
    if samples and not models and read_site_config(site):
        models = read_site_scenario(site).models
    names = resolve_models(models, samples, preprocess, ask_preprocessing if may_ask else None)
    remember_site(site)
    return change._replace(models=names, has_samples=bool(samples))
