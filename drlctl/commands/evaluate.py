"""`drlctl evaluate`: compare policies.

--simulated and --site choose among the runners of experiments/compare/comparison.py.
"""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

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
    from drlctl.envs.pairing import ProfiledScenario
    from drlctl.experiments.compare.comparison import Contenders, RunTarget
    from drlctl.experiments.compare.report.summary import Summary
    from drlctl.experiments.compare.simulation import SimulatorRunner
    from drlctl.workflows.site.measured_site import MeasuredSite

LIVE_KEYS = (
    "evaluation.",
    "objective.",
    "workload.deadline_s",
    "workload.rate_per_s",
    "workload.burst_rate_per_s",
)
"""Beginnings of the only keys that --set may change when the policies run on a site's machines."""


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
                " 200, fewer for a site or a fleet]."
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
    used = {option for option, value in context.params.items() if value}
    _check_options(used, len(scenarios), len(bundles), has_trainings=bool(own))
    if site:
        _check_site_options(used, settings, has_several=len(scenarios) > 1 or len(bundles) > 1)

    from drlctl.envs.scenario import load_scenario
    from drlctl.experiments.compare.comparison import Contenders, RunTarget, load_bundles
    from drlctl.experiments.compare.evaluate import override_evaluation
    from drlctl.experiments.compare.local_nodes import plan_live
    from drlctl.experiments.compare.own_price import CheckedPrice
    from drlctl.experiments.compare.simulation import SimulatorRunner
    from drlctl.experiments.compare.sweep import parse_sweep, run_sweep, vary_scenario
    from drlctl.experiments.profiles.profiling import ensure_pair
    from drlctl.runtime.host.extras import require

    if ray:
        require("ray")
    own_price = CheckedPrice(price) if price else None
    contenders = Contenders(names, load_bundles(bundles), own, reference, own_price=own_price)
    if bundles and not model:
        model = contenders.bundles[bundles[0]].manifest.cost_model.model
    simulator = SimulatorRunner(episodes, ray)
    target = RunTarget(out, name)

    # `_compare_on_site` and `_compare_live` end the command.
    if site:
        from drlctl.workflows.site.on_site import choose_episodes

        measured = measure_site(
            given.scenario, model, settings, only_connected=not simulated, own_policies=names
        )
        _compare_on_site(
            choose_episodes(measured, parse_seeds(seeds), requests),
            contenders,
            simulator,
            target,
            is_live=not simulated,
            num_requests=requests,
            wide=wide,
            as_json=as_json,
        )

    chosen = [load_scenario(each, settings=settings) for each in scenarios]
    if not simulated:
        pair = plan_live(chosen[0], model, profile, seeds=parse_seeds(seeds), num_requests=requests)
        _compare_live(pair, contenders, target, wide=wide, as_json=as_json)

    chosen = [override_evaluation(each, (), requests) for each in chosen]
    make_pair = partial(ensure_pair, model=model, path=profile)
    if sweep:
        swept = vary_scenario(chosen[0], *parse_sweep(sweep), make_pair)
        with ProgressLine() as progress:
            folder = run_sweep(swept, contenders, simulator, target, progress)
        show_run(folder, wide=wide, as_json=as_json)
    else:
        pairs = list(map(make_pair, chosen))
        _compare_simulated(pairs, contenders, simulator, target, wide=wide, as_json=as_json)


def _show_again(run: Path, given: set[str], *, wide: bool, as_json: bool) -> None:
    """Show an earlier run. Raises a usage error if the `given` parameters ask for a new one."""
    from drlctl.experiments.results.runs import open_run

    if given - {"report", "wide", "as_json"}:
        raise typer.BadParameter("it takes only --wide and --json", param_hint="--report")
    show_run(open_run(run), wide=wide, as_json=as_json)


def _check_options(
    used: set[str], num_scenarios: int, num_bundles: int, *, has_trainings: bool
) -> None:
    """Raise a usage error unless the `used` parameters fit the runner that they choose.

    `has_trainings` says whether a policy is given as NAME=A,B,C.
    """
    is_simulated, is_site = "simulated" in used, "site" in used
    if is_simulated and "seeds" in used:
        raise typer.BadParameter(
            "--simulated draws its own seeds; give --episodes", param_hint="--seeds"
        )
    if not (is_simulated or is_site) and used & {"episodes", "ray"}:
        raise typer.BadParameter(
            "--episodes and --ray need --simulated or --site; a live evaluation has one episode"
            " for each of --seeds"
        )
    if ("sweep" in used or has_trainings) and (is_site or not is_simulated):
        raise typer.BadParameter("--sweep and --policy NAME=A,B,C need --simulated, without --site")
    if "sweep" in used and num_scenarios > 1:
        raise typer.BadParameter(
            f"it takes one scenario, got {num_scenarios}", param_hint="--sweep"
        )
    if not (is_simulated or is_site) and max(num_scenarios, num_bundles) > 1:
        raise typer.BadParameter(
            "a live evaluation has one scenario and at most one bundle; add --simulated to compare"
            " several"
        )


def _check_site_options(used: set[str], settings: list[str], *, has_several: bool) -> None:
    """Raise a usage error for `used` parameters and settings that do not fit --site.

    `has_several` says whether more than one folder or bundle is given.
    """
    if "price" in used:
        raise typer.BadParameter(
            "a site is judged by its own objective; leave out --site", param_hint="--price"
        )
    if "profile" in used or has_several:
        raise typer.BadParameter(
            "it takes one site's folder and one bundle at most, and no --profile",
            param_hint="--site",
        )

    may_run_live = all(setting.startswith(LIVE_KEYS) for setting in settings)
    if "simulated" not in used and not may_run_live:
        raise typer.BadParameter(
            f"on a site's machines it changes only {', '.join(LIVE_KEYS)}; add --simulated",
            param_hint="--set",
        )


def _compare_on_site(
    site: MeasuredSite,
    contenders: Contenders,
    simulator: SimulatorRunner,
    out: RunTarget,
    *,
    is_live: bool,
    num_requests: int | None,
    wide: bool,
    as_json: bool,
) -> NoReturn:
    """Compare the policies in the simulator of a site, and if `is_live` on its machines.

    Exits with code 1 if an episode has failed, or the simulation does not reproduce the recording.
    """
    from drlctl.runtime.profiling.reproduction import forbids_verdict
    from drlctl.workflows.site.on_site import plan_comparison
    from drlctl.workflows.site.site_tau import compare_taus

    with ProgressLine() as progress:
        comparison, runner = plan_comparison(site, contenders, simulator, progress)
        if is_live:
            folder, summary = runner.run(comparison, out, progress, num_requests)
        else:
            folder, summary = runner.run_simulated(comparison, out, progress)
    show_run(folder, wide=wide, as_json=as_json)

    with ProgressLine() as progress:
        taus = compare_taus(comparison, runner, folder, progress)
    if taus is not None:
        note("beside the site's last training job, the policy's taus against the rules for tau:")
        show_run(taus, wide=wide, as_json=as_json, quiet=as_json)
    raise typer.Exit(1 if summary.failures or forbids_verdict(summary.reproduction) else 0)


def _compare_live(
    pair: ProfiledScenario, contenders: Contenders, out: RunTarget, *, wide: bool, as_json: bool
) -> NoReturn:
    """Compare the policies on new nodes on this host.

    Exits with code 1 if an episode has failed.
    """
    from drlctl.experiments.compare.comparison import Comparison
    from drlctl.experiments.compare.local_nodes import LocalRunner
    from drlctl.operate.local_site import launch_live_site

    comparison = Comparison(*pair, contenders)
    with ProgressLine() as progress:
        folder, summary = LocalRunner(launch_live_site).run(comparison, out, progress)
    show_run(folder, wide=wide, as_json=as_json)
    raise typer.Exit(1 if summary.failures else 0)


def _compare_simulated(
    pairs: list[ProfiledScenario],
    contenders: Contenders,
    runner: SimulatorRunner,
    out: RunTarget,
    *,
    wide: bool,
    as_json: bool,
) -> None:
    """Run and show a simulated comparison for each scenario."""
    from drlctl.experiments.compare.comparison import Comparison, RunTarget

    shared = None  # the folder that holds the runs of several scenarios
    if out.name is not None and len(pairs) > 1:
        shared = out.root / out.name
        out = RunTarget(shared)

    summaries = []
    for pair in pairs:
        with ProgressLine() as progress:
            folder, summary = runner.run(Comparison(*pair, contenders), out, progress)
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
