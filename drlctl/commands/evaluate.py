"""`drlctl evaluate`: compare policies.

The command has three branches: in the simulator, on new local nodes, and on a site.

--site        in the simulator of a site, and on its machines unless --simulated is given too
              (on_site.py)
by default    live, on new nodes on this host (evaluation.py)
--simulated   in the simulator, for one scenario or several (simulation.py), or for several values
              of a key (sweep.py)
"""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, NoReturn

import typer

from drlctl.commands.completion import complete_bundle, complete_policy, complete_target
from drlctl.commands.options import (
    DegradeOption,
    JsonOption,
    NameOption,
    OutOption,
    PreprocessOption,
    ProfileOption,
    RayOption,
    SamplesOption,
    SetOption,
    SloOption,
    WideOption,
    find_given_options,
    list_goal_settings,
)
from drlctl.commands.report import show_run
from drlctl.commands.site_scenario import measure_site
from drlctl.commands.targets import prepare_targets
from drlctl.runtime.console.output import ProgressLine, note, show

if TYPE_CHECKING:
    from drlctl.envs.scenario import Scenario
    from drlctl.experiments.compare.own_price import CheckedPrice
    from drlctl.experiments.compare.report.summary import Summary
    from drlctl.experiments.results.runs import RunFolder
    from drlctl.workflows.site.on_site import SiteComparison

NUM_EPISODES = 200
NUM_SITE_EPISODES = 60
LIVE_KEYS = (
    "evaluation.",
    "objective.",
    "workload.deadline_s",
    "workload.rate_per_s",
    "workload.burst_rate_per_s",
)
"""Beginnings of the only keys that --set may change when the policies run on a site's machines."""


class _Options(NamedTuple):
    """The options that the three branches use. Their help is in `command`."""

    model: str
    settings: list[str] | None
    profile: Path | None
    bundles: list[Path]
    simulated: bool
    episodes: int | None
    ray: str
    policies: list[str]
    """The names of the policies."""
    own: dict[str, list[str]]
    """The training seeds of each policy that is given as NAME=A,B,C."""
    reference: str | None
    own_price: CheckedPrice | None
    sweep: str
    seeds: str
    requests: int | None
    out: Path
    name: str | None
    wide: bool
    as_json: bool

    @property
    def first_bundle(self) -> Path | None:
        """The first --bundle; None if there is none."""
        return self.bundles[0] if self.bundles else None


def command(
    context: typer.Context,
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[MODEL] [SCENARIO]...",
            help=(
                "A model (ONNX file, hf://OWNER/NAME or name) and a scenario (built-in name or"
                " .toml file), in any order; --simulated takes several scenarios. With --site, a"
                " site's folder takes the place of the scenario [default: the bundle's model, and"
                " the scenario saved with it or congested]."
            ),
            autocompletion=complete_target,
        ),
    ] = None,
    slo: SloOption = "",
    degrade: DegradeOption = None,
    samples: SamplesOption = "",
    preprocess: PreprocessOption = "",
    settings: SetOption = None,
    profile: ProfileOption = None,
    bundle: Annotated[
        list[Path] | None,
        typer.Option(
            "--bundle",
            help=(
                "Folder of a policy from `drlctl train`; may be repeated with --simulated,"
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
                " in the simulator [default: four ways to serve without drlctl and two baselines,"
                " with --simulated nearly all; beside a job, queue-price with these five]."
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
    price: Annotated[
        str,
        typer.Option(
            metavar="FILE.py:NAME",
            help=(
                "Score all policies by your own cost, such as minus a paper's reward: a function"
                " from the quantities of a request to a dictionary of terms [default: the"
                " scenario's objective]."
            ),
        ),
    ] = "",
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
    report: Annotated[
        Path | None,
        typer.Option(
            metavar="RUN",
            help=(
                "Run nothing, but show the results in this folder again and rewrite its report. It"
                " may also come from `demo`, `study` or `fit` [default: none]."
            ),
        ),
    ] = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Compare serving with and without drlctl, and compare policies.

    summary.json, episodes.csv, tables/, report.html and plots/ go into the run's folder, and a live
    run adds its records. A model without a profile is measured first. Exit code 1 if an episode
    failed. A model that stretches the default scenario runs live on three short episodes, unless
    you choose others. With --simulated, all policies run in the same
    simulator: the compiled one if it can run them all, else the slower event-driven one.

    With --site, the released policy or --bundle is compared with the baselines on the site's
    recorded traffic. Unless you give --simulated, it then runs on the site's devices, as do the
    best baseline, the ways to serve without drlctl, and each --policy. The site keeps serving
    meanwhile. If the simulation does not reproduce the recorded traffic, there is no verdict, and
    the exit code is 1.
    """
    if report is not None:
        _show_again(report, find_given_options(context), wide=wide, as_json=as_json)
        return

    settings = [*(settings or ()), *list_goal_settings(slo, degrade=degrade)]
    given = prepare_targets(
        targets, samples, preprocess, degrade=degrade, site=site, has_many_scenarios=True
    )
    model = given.model
    bundles = bundle or []
    names, own = _split_trainings(policy or [])
    scenarios = given.scenarios or [_find_scenario(bundles)]
    options = _Options(
        model=model,
        settings=settings,
        profile=profile,
        bundles=bundles,
        simulated=simulated,
        episodes=episodes,
        ray=ray,
        policies=names,
        own=own,
        reference=reference,
        own_price=_load_price(price, site=site),
        sweep=sweep,
        seeds=seeds,
        requests=requests,
        out=out,
        name=name,
        wide=wide,
        as_json=as_json,
    )
    _check_options(options, len(scenarios), site=site)

    from drlctl.envs.scenario import load_scenario
    from drlctl.experiments.compare.evaluation import override_evaluation
    from drlctl.experiments.compare.policies import read_bundled_model
    from drlctl.runtime.host.extras import require

    if ray:
        require("ray")
    if not model:
        options = options._replace(model=read_bundled_model(options.first_bundle))

    # `_compare_on_site` and `_compare_live` end the command.
    if site:
        _compare_on_site(given.scenario, options)
    chosen = [load_scenario(each, settings=settings) for each in scenarios]
    if not simulated:
        _compare_live(chosen[0], options)

    chosen = [override_evaluation(each, (), requests) for each in chosen]
    if sweep:
        _run_sweep(chosen, options)
    else:
        _compare_simulated(chosen, options)


def _show_again(run: Path, given: set[str], *, wide: bool, as_json: bool) -> None:
    """Show an earlier run. Raises a usage error if the `given` parameters ask for a new one."""
    from drlctl.experiments.results.runs import open_run

    if given - {"report", "wide", "as_json"}:
        raise typer.BadParameter("it takes only --wide and --json", param_hint="--report")
    show_run(open_run(run), wide=wide, as_json=as_json)


def _load_price(target: str, *, site: bool) -> CheckedPrice | None:
    """The function that --price names, if any."""
    if not target:
        return None
    if site:
        raise typer.BadParameter(
            "a site is judged by its own objective; leave out --site", param_hint="--price"
        )
    from drlctl.experiments.compare.own_price import CheckedPrice

    return CheckedPrice(target)


def _check_options(options: _Options, num_scenarios: int, *, site: bool) -> None:
    """Raise a usage error for options that do not fit the chosen branch."""
    if options.simulated and options.seeds:
        raise typer.BadParameter(
            "--simulated draws its own seeds; give --episodes", param_hint="--seeds"
        )
    if not (options.simulated or site) and (options.episodes or options.ray):
        raise typer.BadParameter(
            "--episodes and --ray need --simulated or --site; a live evaluation has one episode"
            " for each of --seeds"
        )
    if (options.sweep or options.own) and (site or not options.simulated):
        raise typer.BadParameter("--sweep and --policy NAME=A,B,C need --simulated, without --site")

    has_several = num_scenarios > 1 or len(options.bundles) > 1
    if site:
        _check_site_options(options, has_several=has_several)
    if has_several and not options.simulated:
        raise typer.BadParameter(
            "a live evaluation has one scenario and at most one bundle; add --simulated to compare"
            " several"
        )


def _check_site_options(options: _Options, *, has_several: bool) -> None:
    """Raise a usage error for options that do not fit --site.

    `has_several` says whether more than one folder or bundle is given.
    """
    if options.profile or has_several:
        raise typer.BadParameter(
            "it takes one site's folder and one bundle at most, and no --profile",
            param_hint="--site",
        )

    may_run_live = all(setting.startswith(LIVE_KEYS) for setting in options.settings or ())
    if not options.simulated and not may_run_live:
        raise typer.BadParameter(
            f"on a site's machines it changes only {', '.join(LIVE_KEYS)}; add --simulated",
            param_hint="--set",
        )


def _compare_on_site(site_folder: str, options: _Options) -> NoReturn:
    """Compare the policies in the simulator of a site, and without --simulated on its machines.

    Exits with code 1 if an episode has failed, or the simulation does not reproduce the recording.
    """
    from drlctl.experiments.compare.evaluation import override_evaluation
    from drlctl.runtime.profiling.reproduction import forbids_verdict
    from drlctl.workflows.site.on_site import (
        choose_seeds,
        evaluate_site,
        plan_comparison,
        simulate_site,
    )

    site = measure_site(
        site_folder,
        options.model,
        options.settings,
        only_connected=not options.simulated,
        own_policies=options.policies,
    )
    seeds = parse_seeds(options.seeds) or choose_seeds(site)
    num_requests = options.requests or site.scenario_for_verdicts.evaluation.num_requests
    scenario = override_evaluation(site.pair.scenario, seeds, num_requests)
    site = site._replace(pair=site.pair._replace(scenario=scenario))

    with ProgressLine() as progress:
        plan = plan_comparison(
            site, options.first_bundle, options.policies, options.reference, progress
        )
        num_episodes = options.episodes or scenario.scale_episodes(NUM_SITE_EPISODES)
        evaluate_on_machines = partial(evaluate_site, num_requests=options.requests)
        run = simulate_site if options.simulated else evaluate_on_machines
        folder, summary = run(
            plan,
            num_episodes,
            root=options.out,
            name=options.name,
            ray=options.ray,
            progress=progress,
        )

    show_run(folder, wide=options.wide, as_json=options.as_json)
    _show_taus(plan, folder, options)
    raise typer.Exit(1 if summary.failures or forbids_verdict(summary.reproduction) else 0)


def _compare_live(scenario: Scenario, options: _Options) -> NoReturn:
    """Compare the policies on new nodes on this host.

    Exits with code 1 if an episode has failed.
    """
    from drlctl.experiments.compare.evaluation import evaluate_live, plan_live
    from drlctl.operate.local_site import launch_live_site

    pair = plan_live(
        scenario,
        options.model,
        options.profile,
        seeds=parse_seeds(options.seeds),
        num_requests=options.requests,
    )
    with ProgressLine() as progress:
        folder, summary = evaluate_live(
            *pair,
            bundle=options.first_bundle,
            launch_site=launch_live_site,
            names=options.policies,
            reference=options.reference,
            own_price=options.own_price,
            root=options.out,
            name=options.name,
            progress=progress,
        )

    show_run(folder, wide=options.wide, as_json=options.as_json)
    raise typer.Exit(1 if summary.failures else 0)


def _run_sweep(scenarios: list[Scenario], options: _Options) -> None:
    """Run and show a simulated comparison at each value of the key that --sweep names."""
    from drlctl.experiments.compare.sweep import evaluate_sweep, parse_sweep
    from drlctl.experiments.profiles.profiling import ensure_pair

    scenario, *others = scenarios
    if others:
        raise typer.BadParameter(
            f"it takes one scenario, got {len(scenarios)}", param_hint="--sweep"
        )

    make_pair = partial(ensure_pair, model=options.model, path=options.profile)
    num_episodes = options.episodes or scenario.scale_episodes(NUM_EPISODES)
    with ProgressLine() as progress:
        folder = evaluate_sweep(
            scenario,
            *parse_sweep(options.sweep),
            make_pair,
            num_episodes=num_episodes,
            root=options.out,
            name=options.name,
            progress=progress,
            **_get_simulation_arguments(options),
        )
    show_run(folder, wide=options.wide, as_json=options.as_json)


def _compare_simulated(scenarios: list[Scenario], options: _Options) -> None:
    """Run and show a simulated comparison for each scenario."""
    from drlctl.experiments.compare.simulation import evaluate_simulated
    from drlctl.experiments.profiles.profiling import ensure_pair

    pairs = [ensure_pair(each, options.model, options.profile) for each in scenarios]
    shared = None  # the folder that holds the runs of several scenarios
    if options.name is not None and len(pairs) > 1:
        shared = options.out / options.name

    summaries = []
    for pair in pairs:
        with ProgressLine() as progress:
            folder, summary = evaluate_simulated(
                *pair,
                num_episodes=options.episodes or pair.scenario.scale_episodes(NUM_EPISODES),
                root=shared or options.out,
                name=None if shared else options.name,
                progress=progress,
                **_get_simulation_arguments(options),
            )
        show_run(folder, wide=options.wide, as_json=options.as_json, quiet=options.as_json)
        summaries.append(summary)
    _show_simulated(summaries, shared, wide=options.wide, as_json=options.as_json)


def _get_simulation_arguments(options: _Options) -> dict[str, Any]:
    """The keyword arguments that `evaluate_sweep` and `evaluate_simulated` get alike."""
    return {
        "bundles": options.bundles,
        "names": options.policies,
        "own": options.own,
        "reference": options.reference,
        "own_price": options.own_price,
        "ray": options.ray,
    }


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


def _show_simulated(
    summaries: list[Summary], shared: Path | None, *, wide: bool, as_json: bool
) -> None:
    """Print the table of several scenarios, and write it into their `shared` folder."""
    from drlctl.experiments.compare.report.tables import make_scenarios_grid
    from drlctl.experiments.output.tables import write_tables
    from drlctl.runtime.console.report import Report, Section

    grids = [make_scenarios_grid(summaries)] if len(summaries) > 1 else []
    report = Report("", [Section("", grids)])
    if shared is not None:
        write_tables(report, shared)
    show(summaries, report, wide=wide, as_json=as_json)


def _show_taus(plan: SiteComparison, run: RunFolder, options: _Options) -> None:
    """If the site's policy decides tau, compare it with the rules for tau and show the result."""
    from drlctl.workflows.site.site_tau import compare_taus

    with ProgressLine() as progress:
        folder = compare_taus(plan, options.episodes or NUM_EPISODES, run, options.ray, progress)
    if folder is not None:
        note("beside the site's last training job, the policy's taus against the rules for tau:")
        show_run(folder, wide=options.wide, as_json=options.as_json, quiet=options.as_json)


def _find_scenario(bundles: list[Path]) -> str:
    """The scenario that `drlctl train --site` saved beside the first bundle, else `congested`."""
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
