"""`drlctl evaluate`: compare policies.

The command has three branches, each with a module in workflows/comparison/.

--site        in the simulator of a site, and on its machines unless --simulated is given too
              (on_site.py)
by default    live, on new nodes on this host (evaluation.py)
--simulated   in the simulator, for one scenario or several (simulation.py), or for several values
              of a key (sweep.py)
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from drlctl.commands.options import (
    JsonOption,
    ModelOption,
    NameOption,
    OutOption,
    ProfileOption,
    RayOption,
    SetOption,
    WideOption,
)
from drlctl.commands.report import show_run
from drlctl.commands.site_scenario import measure_site
from drlctl.console.completion import complete_bundle, complete_policy, complete_scenario
from drlctl.console.output import ProgressLine, note, show

if TYPE_CHECKING:
    from drlctl.envs.pairing import ProfiledScenario
    from drlctl.envs.scenario import Scenario
    from drlctl.experiments.results.runs import RunFolder
    from drlctl.experiments.studies.policies.summary import Summary
    from drlctl.workflows.comparison.on_site import SiteComparison

NUM_EPISODES, NUM_SITE_EPISODES = 200, 60
LIVE_KEYS = (
    "evaluation.",
    "objective.",
    "workload.deadline_s",
    "workload.rate_per_s",
    "workload.burst_rate_per_s",
)
"""Beginnings of the only keys that --set may change when the policies run on a site's machines."""


def command(
    scenario: Annotated[
        list[str] | None,
        typer.Argument(
            help=(
                "A shipped scenario, or the path of a .toml file; several with --simulated"
                " [default: the scenario that is kept with the bundle, else congested]. With"
                " --site, the site's folder."
            ),
            autocompletion=complete_scenario,
        ),
    ] = None,
    model: ModelOption = "",
    settings: SetOption = None,
    profile: ProfileOption = None,
    bundle: Annotated[
        list[Path] | None,
        typer.Option(
            "--bundle",
            help=(
                "Trained policy, as `drlctl train` writes it; may be repeated with --simulated,"
                " where bundles that differ only in their training seed are one policy [default:"
                " none]."
            ),
            autocompletion=complete_bundle,
        ),
    ] = None,
    site: Annotated[
        bool,
        typer.Option(
            "--site",
            help=(
                "Evaluate a site's policy on its recorded traffic and on its machines; run it on"
                " the controller's host."
            ),
        ),
    ] = False,
    simulated: Annotated[
        bool, typer.Option("--simulated", help="Only simulate, with hundreds of episodes.")
    ] = False,
    episodes: Annotated[
        int | None,
        typer.Option(
            min=2,
            help=(
                "With --simulated or --site: number of simulated episodes [default:"
                f" {NUM_EPISODES}, fewer for a site or a fleet]."
            ),
        ),
    ] = None,
    ray: RayOption = "",
    policy: Annotated[
        list[str] | None,
        typer.Option(
            "--policy",
            help=(
                "Policy to run: a heuristic, `learned`, or your own class or function as"
                " module:NAME or FILE.py:NAME, or AGENT.zip; may be repeated. With --simulated,"
                " NAME=A,B,C makes A, B and C the training seeds of one policy. Beside a training"
                " job also with a rule for tau, like 'greedy, tau 5'; the rules 'best fixed tau',"
                " 'adaptive tau', 'decreasing tau', 'threshold tau' and 'round-time tau' are tuned"
                " in the simulator [default: eight live ones, with --simulated nearly all; beside"
                " a job, queue-price with these five]."
            ),
            autocompletion=complete_policy,
        ),
    ] = None,
    reference: Annotated[
        str | None,
        typer.Option(
            help=(
                "Policy with which the others are compared; with --simulated also `clairvoyant`,"
                " the bound that knows the future [default: `learned`, or without it the first"
                " --policy; with --simulated queue-price-tuned]."
            ),
            autocompletion=complete_policy,
        ),
    ] = None,
    sweep: Annotated[
        str,
        typer.Option(
            metavar="KEY=A,B,C",
            help=(
                "With --simulated: compare the policies at each value of a scenario's key, in one"
                " table and one plot [default: none]."
            ),
        ),
    ] = "",
    seeds: Annotated[
        str, typer.Option(help="Seeds, separated by commas [default: the scenario's].")
    ] = "",
    requests: Annotated[
        int | None,
        typer.Option(min=1, help="Requests per seed and policy [default: the scenario's]."),
    ] = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Compare policies live or in the simulator.

    summary.json, episodes.csv, tables/, report.html and plots/ go into the run's folder, and a live
    run adds its records. A model without a profile is measured first. Exit code 1 if an episode
    failed. A model that stretches the default scenario runs live with three baselines on three
    short episodes, unless you choose others. With --simulated, all policies run in the same
    simulator: the compiled one if it can run them all, else the slower event-driven one.

    With --site, the released policy or --bundle meets the heuristics on the site's recorded
    traffic. Unless you give --simulated, it then runs on the site's devices, as do the best
    heuristic, each tier alone, and each --policy. Applications go on being served.
    """
    bundles = bundle or []
    names, own = _split_trainings(policy or [])
    scenarios = scenario or [_find_scenario(bundles)]
    if simulated and seeds:
        raise typer.BadParameter(
            "--simulated draws its own seeds; give --episodes", param_hint="--seeds"
        )
    if not (simulated or site) and (episodes or ray):
        raise typer.BadParameter(
            "--episodes and --ray need --simulated or --site; a live evaluation has one episode"
            " for each of --seeds"
        )
    if (sweep or own) and (site or not simulated):
        raise typer.BadParameter("--sweep and --policy NAME=A,B,C need --simulated, without --site")
    if site:
        _check_site_options(
            profile, max(len(scenarios), len(bundles)), [] if simulated else settings or []
        )
    if not simulated and (len(scenarios) > 1 or len(bundles) > 1):
        raise typer.BadParameter(
            "a live evaluation has one scenario and at most one bundle; add --simulated to compare"
            " several"
        )

    from drlctl.envs.scenario import load_scenario
    from drlctl.runtime.host.extras import require
    from drlctl.workflows.comparison.evaluation import evaluate_live, override_evaluation, plan_live
    from drlctl.workflows.comparison.policies import read_bundled_model
    from drlctl.workflows.profiles.profiling import ensure_pair

    if ray:
        require("ray")
    first_bundle = bundles[0] if bundles else None
    model = model or read_bundled_model(first_bundle)
    if site:
        from drlctl.workflows.comparison.on_site import (
            choose_seeds,
            count_requests,
            evaluate_site,
            plan_comparison,
            simulate_site,
        )

        found = measure_site(
            scenario[0] if scenario else "", model, settings, only_connected=not simulated
        )
        profiled = override_evaluation(
            found.pair.scenario,
            parse_seeds(seeds) or choose_seeds(found),
            requests or count_requests(found),
        )
        with ProgressLine() as progress:
            progress("tuning the heuristics", 0.0)
            plan = plan_comparison(
                found._replace(pair=found.pair._replace(scenario=profiled)),
                first_bundle,
                names,
                reference,
            )
            run = simulate_site if simulated else partial(evaluate_site, num_requests=requests)
            folder, summary = run(
                plan,
                episodes or profiled.scale_episodes(NUM_SITE_EPISODES),
                out,
                name,
                ray,
                progress,
            )
        show_run(folder, wide=wide, as_json=as_json)
        _show_taus(plan, episodes or NUM_EPISODES, folder, ray, wide=wide, as_json=as_json)
        raise typer.Exit(1 if summary.failures else 0)

    chosen = [load_scenario(each, settings=settings) for each in scenarios]
    if not simulated:
        evaluated, names = plan_live(chosen[0], model, profile, names, parse_seeds(seeds), requests)
        with ProgressLine() as progress:
            folder, summary = evaluate_live(
                *evaluated,
                bundle=first_bundle,
                names=names,
                reference=reference,
                root=out,
                name=name,
                progress=progress,
            )
        show_run(folder, wide=wide, as_json=as_json)
        raise typer.Exit(1 if summary.failures else 0)

    chosen = [override_evaluation(each, (), requests) for each in chosen]
    make_pair = partial(ensure_pair, model=model, path=profile)
    options = {"bundles": bundles, "names": names, "own": own, "reference": reference, "ray": ray}
    if sweep:
        show_run(
            _run_sweep(chosen, sweep, make_pair, episodes, root=out, name=name, **options),
            wide=wide,
            as_json=as_json,
        )
    else:
        _compare_simulated(
            list(map(make_pair, chosen)), episodes, out, name, options, wide=wide, as_json=as_json
        )


def _run_sweep(
    scenarios: list[Scenario],
    sweep: str,
    make_pair: Callable[[Scenario], ProfiledScenario],
    episodes: int | None,
    **options: Any,
) -> RunFolder:
    from drlctl.workflows.comparison.sweep import evaluate_sweep, parse_sweep

    scenario, *others = scenarios
    if others:
        raise typer.BadParameter(
            f"it takes one scenario, got {len(scenarios)}", param_hint="--sweep"
        )
    num_episodes = episodes or scenario.scale_episodes(NUM_EPISODES)
    with ProgressLine() as progress:
        return evaluate_sweep(
            scenario,
            *parse_sweep(sweep),
            make_pair,
            num_episodes=num_episodes,
            progress=progress,
            **options,
        )


def _compare_simulated(
    pairs: list[ProfiledScenario],
    episodes: int | None,
    out: Path,
    name: str | None,
    options: dict[str, Any],
    *,
    wide: bool,
    as_json: bool,
) -> None:
    """Run and show a comparison for each scenario.

    `options`: further arguments of `evaluate_simulated`.
    """
    from drlctl.workflows.comparison.simulation import evaluate_simulated

    shared = out / name if name is not None and len(pairs) > 1 else None
    summaries = []
    for pair in pairs:
        with ProgressLine() as progress:
            folder, summary = evaluate_simulated(
                *pair,
                num_episodes=episodes or pair.scenario.scale_episodes(NUM_EPISODES),
                root=shared or out,
                name=None if shared else name,
                progress=progress,
                **options,
            )
        show_run(folder, wide=wide, as_json=as_json, quiet=as_json)
        summaries.append(summary)
    _show_simulated(summaries, shared, wide=wide, as_json=as_json)


def _split_trainings(policies: list[str]) -> tuple[list[str], dict[str, list[str]]]:
    """The names of the policies, and the training seeds of those that are given as NAME=A,B,C."""
    names = []
    own: dict[str, list[str]] = {}
    for text in policies:
        found = re.fullmatch(r"([\w.-]+)=(.+)", text)
        if found is None or Path(text).exists():
            names.append(text)
        else:
            names.append(found[1])
            own.setdefault(found[1], []).extend(target.strip() for target in found[2].split(","))
    return names, own


def _check_site_options(profile: Path | None, num_given: int, live_settings: list[str]) -> None:
    if profile or num_given > 1:
        raise typer.BadParameter(
            "it takes one site's folder and one bundle at most, and no --profile",
            param_hint="--site",
        )
    if not all(setting.startswith(LIVE_KEYS) for setting in live_settings):
        raise typer.BadParameter(
            f"on a site's machines it changes only {', '.join(LIVE_KEYS)}; add --simulated",
            param_hint="--set",
        )


def _show_simulated(
    summaries: list[Summary], shared: Path | None, *, wide: bool, as_json: bool
) -> None:
    """Print the table of several scenarios, and write it into their `shared` folder."""
    from drlctl.experiments.output.report import Report, Section
    from drlctl.experiments.output.tables import write_tables
    from drlctl.experiments.studies.policies.tables import make_scenarios_grid

    report = Report(
        "", [Section("", [make_scenarios_grid(summaries)] if len(summaries) > 1 else [])]
    )
    if shared is not None:
        write_tables(report, shared)
    show(summaries, report, wide=wide, as_json=as_json)


def _show_taus(
    plan: SiteComparison, num_episodes: int, run: RunFolder, ray: str, *, wide: bool, as_json: bool
) -> None:
    """If the site's policy decides tau, compare its choices with the rules for tau, and show the
    result.
    """
    from drlctl.workflows.site_tau import compare_taus

    with ProgressLine() as progress:
        folder = compare_taus(plan, num_episodes, run, ray, progress)
    if folder is not None:
        note("beside the site's last training job, the policy's taus against the rules for tau:")
        show_run(folder, wide=wide, as_json=as_json, quiet=as_json)


def _find_scenario(bundles: list[Path]) -> str:
    """The scenario that `drlctl train --site` saved beside the first bundle, or else `congested`."""
    if bundles:
        folder = bundles[0].absolute().parent
        kept = (folder.parent if folder.name.startswith("seed-") else folder) / "scenario.toml"
        if kept.exists():
            return str(kept)
    return "congested"


def parse_seeds(text: str) -> tuple[int, ...]:
    """Read `1001,1002`. Raises a usage error for anything else."""
    try:
        return tuple(int(part) for part in text.split(",") if part.strip())
    except ValueError:
        raise typer.BadParameter(
            f"seeds are whole numbers separated by commas, got {text!r}", param_hint="--seeds"
        ) from None
