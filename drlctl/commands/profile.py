"""`drlctl profile`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import (
    DegradeOption,
    JsonOption,
    ModelAndScenarioArgument,
    PreprocessOption,
    SamplesOption,
    SetOption,
    SloOption,
    WideOption,
    list_goal_settings,
)
from drlctl.commands.site_scenario import measure_site
from drlctl.commands.targets import Targets, prepare_targets
from drlctl.runtime.console.output import ProgressLine, note, print_json, print_table, print_text
from drlctl.runtime.host.advice import quote

if TYPE_CHECKING:
    from drlctl.envs.scenario import Scenario
    from drlctl.releases.privacy import Attacked
    from drlctl.runtime.profiling.profile import Profile


def command(
    targets: ModelAndScenarioArgument = None,
    slo: SloOption = "",
    degrade: DegradeOption = None,
    samples: SamplesOption = "",
    preprocess: PreprocessOption = "",
    site: Annotated[
        bool,
        typer.Option(
            "--site",
            help="Measure the machines and links of the site; run it on the controller's host.",
        ),
    ] = False,
    settings: SetOption = None,
    out: Annotated[
        Path | None,
        typer.Option(
            help=(
                "File of the profile [default: profiles/MODEL.json]. With --site, a folder"
                " [default: profiles/MODEL.site]."
            )
        ),
    ] = None,
    privacy: Annotated[
        bool,
        typer.Option(
            "--privacy",
            help="Also run a reconstruction attack at every partition point; takes minutes.",
        ),
    ] = False,
    table: Annotated[
        Path | None,
        typer.Option(
            "--from",
            help=(
                "Make the profile from a table of measurements instead of measuring: a CSV file,"
                " or a .toml file that describes one (docs/reference/formats.md). MODEL"
                " then chooses a model of the table, or names it [default: measure]."
            ),
        ),
    ] = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Measure a model on device, edge and cloud, for the simulator.

    The profile has each stage's time on each tier, the tensor sizes, the links, accuracy and
    leakage. The simulator is then calibrated on live requests. Other scenarios can use the profile
    too. The scenario gives the speeds of emulated tiers, the links, the codecs, and the training
    job, if any, to whose convergence a model is fitted.

    With --site, it uses the speeds and requests that the site has recorded. If those are too few,
    the devices send requests of their own. It writes profile.json, and a scenario.toml with which
    any host can simulate the site.

    With --from, nothing is measured and no hardware is needed. The model can then be simulated but
    not run.
    """
    settings = [*(settings or ()), *list_goal_settings(slo, degrade=degrade)]
    if site and (table is not None or privacy):
        raise typer.BadParameter(
            "--from and --privacy measure nothing on a site; run them on their own",
            param_hint="--site",
        )
    if table is not None:
        if settings or samples or preprocess or privacy:
            raise typer.BadParameter(
                "a table needs no settings, --samples, --preprocess or --privacy; leave them out",
                param_hint="--from",
            )
        _profile_from_table(table, _read_table_model(targets), out, wide=wide, as_json=as_json)
        return

    given = prepare_targets(targets, samples, preprocess, degrade=degrade, site=site)
    model, scenario = given.model, given.scenario
    if site:
        _profile_site(scenario, model, settings, out, wide=wide, as_json=as_json)
        return
    from drlctl.envs.scenario import load_scenario

    chosen = load_scenario(scenario or "congested", settings=settings)
    if chosen.profile and out is None:
        raise typer.BadParameter(
            f"{scenario} names the profile of its machines; measure them again with --site, or"
            " give a file for a profile of this host",
            param_hint="--out",
        )
    _profile_this_host(chosen, model, out, privacy=privacy, wide=wide, as_json=as_json)


def _read_table_model(targets: list[str] | None) -> str:
    """The name for a table's model, which need not exist. Raises a usage error for a scenario."""
    from drlctl.envs.scenario import list_shipped_scenarios

    model = Targets(targets or [], []).model
    if model in list_shipped_scenarios() or model.endswith(".toml"):
        raise typer.BadParameter(f"a table needs no scenario, got {model}", param_hint="--from")
    return model


def _profile_this_host(
    chosen: Scenario, model: str, out: Path | None, *, privacy: bool, wide: bool, as_json: bool
) -> None:
    """Start the scenario's nodes, and write and print their profile."""
    from drlctl.experiments.profiles.files import get_profile_path
    from drlctl.experiments.profiles.job_profiling import describe_job_profile
    from drlctl.experiments.profiles.profiling import adapt_to_model, profile_live
    from drlctl.runtime.profiling.profile import save_profile

    with ProgressLine() as progress:
        chosen = adapt_to_model(chosen, model or chosen.model, progress)
    note(*chosen.topology.describe_emulation())
    attacked = _attack(chosen.model) if privacy else None
    with ProgressLine() as progress:
        profile, residuals = profile_live(chosen, progress)
    path = out or get_profile_path(chosen.model)
    if attacked is not None:
        profile = attacked.fill_in(profile)
        _save_reconstructions(attacked, path)
    save_profile(profile, path)
    note(f"profile: {path}")
    note(*residuals.describe_inaccuracy())
    if as_json:
        print_json({"profile": profile, "residuals": residuals})
        return
    if profile.job is not None:
        for line in describe_job_profile(profile.job):
            print_text(line)
    for line in (*profile.describe_steal(), *profile.describe_providers()):
        print_text(line)
    print_text(
        f"device energy of these requests (modelled): {residuals.modelled_joules:.2f} J live,"
        f" {residuals.simulated_joules:.2f} J in the simulator"
    )
    _print_variants(profile, wide=wide)
    if attacked is not None:
        print_table(
            ("cut", "correlation", "NMSE", "SSIM", "attack", "s"), attacked.format_rows(), wide=wide
        )
    print_text(
        f"median error of the calibrated simulator: {residuals.median_abs_s * 1e3:.1f} ms"
        f" ({residuals.median_abs_fraction:.1%}) over {residuals.num_requests} requests"
    )


def _profile_site(
    site: str,
    model: str,
    settings: list[str] | None,
    out: Path | None,
    *,
    wide: bool,
    as_json: bool,
) -> None:
    """Write and print the profile of a site, and write its scenario."""
    from drlctl.workflows.site.recorded_scenario import keep_scenario

    found = measure_site(site, model, settings)
    profile = found.pair.profile
    folder = out or Path("profiles") / f"{profile.model}.site"
    keep_scenario(found.pair, folder)
    note(f"profile and scenario: {folder}")
    if as_json:
        print_json({"profile": profile, "folder": str(folder)})
        return
    _print_variants(profile, wide=wide)
    print_text(
        "To check the simulator against the site, run"
        f" `drlctl evaluate {quote(profile.model)} --site`"
    )


def _print_variants(profile: Profile, *, wide: bool) -> None:
    """Print each variant's time on each tier that can run all of it."""
    from drlctl.experiments.results.metrics import UNLABELLED
    from drlctl.runtime.models.registry import is_unlabelled

    end = profile.num_stages
    places = {"device": (end, end), "edge": (0, end)}
    if profile.has_cloud:
        places["cloud"] = (0, 0)
    rows = []
    for name, info in profile.variants.items():
        times = [
            f"{1e3 * (info.compute_s(tier, 0, end) + info.head_s[tier][-1]):.1f}"
            if info.can_run(cuts, end)
            else "-"
            for tier, cuts in places.items()
        ]
        rows.append(
            (
                name,
                *times,
                f"{info.accuracy['test'][-1]:.1%}",
                f"{info.size_bytes / 1e6:.2f}" if info.size_bytes else "-",
            )
        )
    print_table(
        ("variant", *(f"{tier} ms" for tier in places), "accuracy", "MB on disk"), rows, wide=wide
    )
    if is_unlabelled(profile.model):
        print_text(UNLABELLED)
    elif not profile.has_errors:
        print_text("without labels, every prediction counts as correct")


def _profile_from_table(
    table: Path, model: str, out: Path | None, *, wide: bool, as_json: bool
) -> None:
    """Write and print the profile of a table."""
    from drlctl.experiments.profiles.files import get_profile_path
    from drlctl.runtime.profiling.profile import save_profile
    from drlctl.runtime.profiling.tables.assemble import build_table_profile
    from drlctl.runtime.profiling.tables.config import load_tables

    profile = build_table_profile(load_tables(table, model))
    path = out or get_profile_path(profile.model)
    save_profile(profile, path)
    note(f"profile: {path}")
    if as_json:
        print_json(profile)
        return
    _print_variants(profile, wide=wide)
    print_text(
        f"next: drlctl train SCENARIO --profile {quote(path)} --out runs/{quote(profile.model)}"
    )


def _save_reconstructions(attacked: Attacked, profile_path: Path) -> None:
    """Write the attacker's images beside the profile. Without matplotlib, say what is missing."""
    from drlctl.runtime.errors import MissingExtra

    try:
        from drlctl.experiments.output.reconstructions import write_reconstructions
    except MissingExtra as exc:
        note(str(exc))
        return

    for image in write_reconstructions(profile_path, attacked.unseen, attacked.privacy):
        note(f"reconstructions: {image}")


def _attack(model: str) -> Attacked:
    """Attack every partition point of a model. Raises MissingExtra."""
    from drlctl.releases.privacy import attack_model
    from drlctl.runtime.models.build import ensure_model

    with ProgressLine() as progress:
        directory = ensure_model(model)
        attacked = attack_model(directory, progress)
        attacked.store(directory)
        return attacked
