"""`drlctl release`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from drlctl.commands.completion import complete_bundle, complete_model, complete_policy
from drlctl.commands.options import (
    CanaryOption,
    DegradeOption,
    EnergyOption,
    JsonOption,
    OnTimeOption,
    PreprocessOption,
    SamplesOption,
    SiteOption,
    SloOption,
    TrafficOption,
    list_goal_settings,
)
from drlctl.commands.rollout_text import WaitOption, follow_order, print_releases
from drlctl.commands.targets import prepare_change
from drlctl.runtime.console.output import ProgressLine, note, print_json, print_text

if TYPE_CHECKING:
    from drlctl.operate.founding import Change

MOVE_S = 10.0
"""How long --move waits for all devices to leave an edge."""


def command(
    models: Annotated[
        list[str] | None,
        typer.Argument(
            help=(
                "ONNX files, hf://OWNER/NAME, or the names or folders of built models. Each"
                " replaces the site's model of that name, or is added. A scenario file replaces"
                " the site's configuration."
            ),
            metavar="[MODEL]... [SCENARIO]",
            autocompletion=complete_model,
        ),
    ] = None,
    bundle: Annotated[
        Path | None,
        typer.Option(
            help=(
                "Trained policy [default: the current one; for a new model, the pretrained policy]."
            ),
            autocompletion=complete_bundle,
        ),
    ] = None,
    policy: Annotated[
        str,
        typer.Option(
            help=(
                "Policy for each MODEL, or for all: pretrained, a heuristic, or a module:Class,"
                " FILE.py:Class or AGENT.zip that the devices allow with `drlctl join"
                " --allow-policy POLICY` [default: the current one]."
            ),
            autocompletion=complete_policy,
        ),
    ] = "",
    remove: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME", help="Model to stop serving; may be repeated [default: none]."
        ),
    ] = None,
    slo: SloOption = "",
    on_time: OnTimeOption = "",
    traffic: TrafficOption = "",
    energy: EnergyOption = "",
    degrade: DegradeOption = None,
    samples: SamplesOption = "",
    preprocess: PreprocessOption = "",
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help="Set a configuration key; may be repeated. KEY= resets it [default: none].",
        ),
    ] = None,
    move: Annotated[
        tuple[str, str] | None,
        typer.Option(
            metavar="SOURCE TARGET",
            help=(
                "Drain the edge SOURCE by moving its devices to the edge TARGET. The exit code is 1"
                " if a device stays behind [default: none]."
            ),
        ),
    ] = None,
    describe: Annotated[
        bool, typer.Option("--describe", help="Only print the site's configuration, as TOML.")
    ] = False,
    canary: CanaryOption = True,
    force: Annotated[
        bool,
        typer.Option("--force", help="Release a model even if it is worse than the served one."),
    ] = False,
    wait: WaitOption = True,
    site: SiteOption = None,
    as_json: JsonOption = False,
) -> None:
    """Roll out models, a policy or settings to a site.

    Run it on the controller's host. The nodes download the release while they serve. Once they have
    it, a canary gets 25% of the requests. If failures or cost rise, it is rolled back and the exit
    code is 1. Ctrl-C stops waiting, but not the rollout.

    A new version of a model is first compared with the served one on their stored examples. It is
    refused if its accuracy is clearly lower or, without labels, if the two disagree strongly.

    Limits, cost weights, node settings and new --samples take effect without a canary. The command
    prints what has changed, and whether the SLO can now be met.

    Without a change, it lists the releases. `drlctl rollback` restores the previous one.
    """
    from drlctl.agents.device.model_policy import ModelPolicy
    from drlctl.agents.learned.bundle import load_bundle
    from drlctl.operate.founding import read_change
    from drlctl.releases.publishing import publish
    from drlctl.site.folder import find_site_dir
    from drlctl.site.releases import read_site_key
    from drlctl.site.site_config import read_site_config, rename_old_keys

    settings = [
        *(settings or ()),
        *list_goal_settings(slo, on_time, traffic, energy, degrade=degrade),
    ]
    change = read_change(models, settings)
    has_change = any((models, bundle, policy, remove, settings, samples, preprocess))
    _check_alone(has_change=has_change, moves=bool(move), describes=describe, as_json=as_json)
    _check_change(change, bundle, policy, removes_with_canary=bool(remove) and canary)

    site = site or find_site_dir()
    read_site_key(site)
    if move:
        _move(site, *move, wait=wait, as_json=as_json)
    if describe:
        typer.echo(rename_old_keys(read_site_config(site)), nl=False)
        return
    if not has_change:
        print_releases(site, as_json=as_json)
        return

    prepared = prepare_change(site, change, samples, preprocess)
    folders = [_find_model_folder(name) for name in prepared.models]
    is_resampled = bool(samples) and _check_resampled(site, folders[0], change)
    needs_canary = canary and any((bundle, policy, not is_resampled))
    policies = [ModelPolicy(load_bundle(bundle))] if bundle is not None else []
    policy_specs = _make_policy_specs(policy, site, folders)
    with ProgressLine("making the release"):
        release, order = publish(
            site,
            folders,
            policies,
            "trial" if needs_canary else "direct",
            remove or (),
            site_config=change.scenario,
            settings=change.settings,
            policy_specs=policy_specs,
            force=force,
            tell=note,
        )
    note(f"release {release.number}: {release.label}")
    follow_order(site, order, wait=wait, as_json=as_json)


def _check_alone(*, has_change: bool, moves: bool, describes: bool, as_json: bool) -> None:
    """Raise a usage error if --move or --describe comes with options that it would ignore."""
    if moves and (has_change or describes):
        raise typer.BadParameter("it cannot be combined with other changes", param_hint="--move")
    if describes and (has_change or as_json):
        raise typer.BadParameter(
            "it prints TOML and changes nothing, so give it alone", param_hint="--describe"
        )


def _check_change(
    change: Change, bundle: Path | None, policy: str, *, removes_with_canary: bool
) -> None:
    """Raise a usage error for changes that cannot be in one release."""
    if removes_with_canary and (change.models or bundle or policy):
        raise typer.BadParameter(
            "a removal has no canary; release the rest first, or give --no-canary",
            param_hint="--remove",
        )
    if bundle and policy:
        raise typer.BadParameter(
            "a model has one policy; give either --bundle or --policy", param_hint="--policy"
        )


def _check_resampled(site: Path, model_dir: Path, change: Change) -> bool:
    """Whether a model with new samples is a network that the site already serves.

    Raises InvalidInput if it is not, and the user has not named it.
    """
    from drlctl.releases.publishing import serves_network
    from drlctl.runtime.errors import InvalidInput

    is_served = serves_network(site, model_dir)
    if not is_served and not change.models:
        raise InvalidInput(
            "the site serves another network or preprocessing than the model of that name on this"
            " host; name the model to release it with a canary"
        )
    return is_served


def _move(site: Path, source: str, target: str, *, wait: bool, as_json: bool) -> NoReturn:
    """Move the devices of one edge to another. Exits with code 1 if a device stays."""
    from drlctl.operate.site_move import move_in_site

    moved = move_in_site(site, source, target, MOVE_S if wait else 0.0, note)
    if as_json:
        print_json(moved)
    else:
        print_text(f"moved {moved.num_moved} of {moved.num_moved + moved.num_staying} devices")
        if moved.num_staying:
            print_text(
                f"still on {moved.source}: {', '.join(moved.staying)}; to see why, run `drlctl"
                " status --address DEVICE`"
            )
        else:
            print_text(f"that took {moved.duration_s:.1f} s; you can now stop {moved.source}")
    raise typer.Exit(1 if moved.num_staying else 0)


def _find_model_folder(name: str) -> Path:
    """The folder of a model that is given by its folder or by its name. It is built if needed."""
    from drlctl.runtime.artifacts.manifest import MANIFEST_NAME
    from drlctl.runtime.models.build import ensure_trained_model

    if (Path(name) / MANIFEST_NAME).is_file():
        return Path(name)
    with ProgressLine() as progress:
        return ensure_trained_model(name, progress)


def _make_policy_specs(policy: str, site: Path, folders: list[Path]) -> dict[str, str]:
    """The policy that --policy gives each model, by the model's name.

    A heuristic that needs tuning is tuned for each model, in a simulation of the site.
    """
    from drlctl.agents.heuristics.tuned import TUNED_NAMES
    from drlctl.releases.publishing import assign_policy_spec

    policy_specs = assign_policy_spec(policy, site, folders)
    if policy not in TUNED_NAMES:
        return policy_specs

    from drlctl.commands.site_scenario import measure_site
    from drlctl.workflows.site.site_offer import tune_heuristic

    note(f"tuning {policy} in a simulation of the site")
    return {
        model: tune_heuristic(policy, measure_site(str(site), model, None))
        for model in policy_specs
    }
