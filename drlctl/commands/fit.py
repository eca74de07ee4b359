"""`drlctl fit`: train a network on the nodes.

The command turns its options into settings (fit_options.py). It then resumes a run, trains on the
machines of a site, or starts nodes on this host (workflows/jobs/fitting.py). Last, it builds the
new version of the model, and with --release rolls it out.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.completion import complete_target
from drlctl.commands.fit_options import (
    ON_MACHINES,
    JobSeedOption,
    RoundsOption,
    TauOption,
    as_settings,
    load_job_scenario,
    load_site_job,
    make_model_defaults,
    make_model_settings,
    refuse_between,
)
from drlctl.commands.options import (
    CanaryOption,
    JsonOption,
    NameOption,
    OutOption,
    SetOption,
    SiteOption,
    WideOption,
    find_given_options,
    read_classes,
)
from drlctl.commands.report import show_run
from drlctl.commands.targets import split_targets
from drlctl.runtime.console.output import ProgressLine, note, show

if TYPE_CHECKING:
    from drlctl.envs.scenario import Scenario
    from drlctl.experiments.studies.fit.run import FitRun
    from drlctl.runtime.training.federated.versions import TrainedVersion
    from drlctl.site.releases import RolloutMode
    from drlctl.workflows.jobs.machines import Machines
    from drlctl.workflows.jobs.own_data import OnClients


def command(
    context: typer.Context,
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[MODEL] [SCENARIO]",
            help=(
                "The name of a PyTorch model to train, and a scenario (built-in name or .toml"
                " file), in any order [default: this host's site and its model; without a site,"
                " the scenario calm]."
            ),
            show_default=False,
            autocompletion=complete_target,
        ),
    ] = None,
    head: Annotated[
        bool, typer.Option("--head", help="Train only the classification head.")
    ] = False,
    freeze: Annotated[
        int | None, typer.Option(min=1, help="Number of lowest layers to freeze [default: none].")
    ] = None,
    classes: Annotated[
        Path | None,
        typer.Option(
            help=(
                "Text file with the names of the job's classes, one per line [default: those of"
                " the model]."
            )
        ),
    ] = None,
    site: SiteOption = None,
    client: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Device of the site that takes part; may be repeated [default: all].",
        ),
    ] = None,
    data: Annotated[
        str,
        typer.Option(
            help=(
                "On a site, the name of the devices' data set [default: the model's name]."
                " Otherwise the data to partition: digits, a folder, or a .npz file [default: the"
                " scenario's]."
            )
        ),
    ] = "",
    clients: Annotated[
        int | None,
        typer.Option(
            min=1,
            help=(
                "Number of clients to start on this host, which split the data [default: the"
                " scenario's]."
            ),
        ),
    ] = None,
    architecture: Annotated[
        str,
        typer.Option(
            help=(
                "federated, hierarchical, centralised, gossip, split or local [default: the"
                " scenario's]."
            )
        ),
    ] = "",
    strategy: Annotated[
        str,
        typer.Option(
            help=(
                "FILE.py:Class or module:Class that runs each federated round. Repeat it with"
                " --resume [default: none]."
            )
        ),
    ] = "",
    rounds: RoundsOption = None,
    epochs: Annotated[
        int | None,
        typer.Option(
            min=1, help="Local epochs per round, instead of --tau [default: with MODEL, 1]."
        ),
    ] = None,
    tau: TauOption = "",
    learning_rate: Annotated[
        float | None,
        typer.Option(
            min=1e-12,
            help=(
                "Learning rate [default: with MODEL 0.001, or 0.01 for sgd; else the scenario's]."
            ),
        ),
    ] = None,
    seed: JobSeedOption = None,
    settings: SetOption = None,
    build: Annotated[
        bool,
        typer.Option(
            "--build/--no-build", help="Build a new version of the model from the result."
        ),
    ] = True,
    release: Annotated[
        bool,
        typer.Option(
            "--release",
            help="Roll that version out to the site if it is better, and harms no class or client.",
        ),
    ] = False,
    canary: CanaryOption = True,
    resume: Annotated[
        Path | None, typer.Option(help="Folder of an interrupted run to continue [default: none].")
    ] = None,
    out: OutOption = Path("runs"),
    name: NameOption = None,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Train a model on the devices' own data (federated learning).

    On the first machine of a site, or beside `drlctl up`, the devices train its model while they
    serve. The site's [fit] has the settings. Each device trains on its own data, and measures
    accuracy on a held-out split. No example leaves it.

    With a scenario or --clients, the command starts a cloud, edges and devices on this host, which
    divide one data set. It counts the bytes that cross the scenario's links. Energy is modelled;
    slow tiers and links are emulated, as in the scenario.

    The run's folder gets the state dict as weights.safetensors. A model gets a new version, which
    is compared with the old one on the held-out data. Nodes save their state, so --resume continues
    after a crash, and --resume with --release releases a finished run. --set changes all other keys
    of the scenario's [fit] and [topology], like fit.compressor=qsgd8 or topology.num_edges=2.
    """
    from drlctl.runtime.config.factories import identify_code
    from drlctl.runtime.console.terminal import print_grid
    from drlctl.site.folder import find_site_dir
    from drlctl.workflows.jobs import fitting, machines

    named = split_targets(targets)
    model, scenario = named.model, named.scenario
    given = find_given_options(context) - {"targets"}
    given |= {name for name, value in (("model", model), ("scenario", scenario)) if value}
    refuse_between(given)
    site = site or find_site_dir()
    if release:
        _check_release(site, build=build)
    starts_nodes = bool(scenario or clients)
    is_on_site = not starts_nodes and _is_site_meant(site, model, given)
    names = read_classes(classes) if classes is not None else ()
    options = [
        *as_settings(
            clients=clients,
            architecture=architecture,
            rounds=rounds,
            tau=tau,
            data="" if is_on_site else data,
            seed=seed,
        ),
        *make_model_settings(
            model=model,
            head=head,
            classes=names,
            epochs=epochs,
            freeze=freeze,
            learning_rate=learning_rate,
        ),
        *(settings or ()),
    ]
    strategies = (strategy,) if strategy else ()
    if strategy:
        options.append(f"fit.aggregator={identify_code(strategy)}")

    on_clients: OnClients = _show_nothing if as_json else partial(print_grid, wide=wide)
    start: Callable[..., FitRun]
    if resume is not None:
        start = partial(fitting.resume, resume, on_clients=on_clients, strategies=strategies)
    elif is_on_site:
        site = machines.locate_site(site)
        chosen, found = _plan_site_job(site, options, data, client, release=release)
        start = partial(
            fitting.fit_on_machines, chosen, found, root=out, run_name=name, on_clients=on_clients
        )
    else:
        chosen = _plan_local_job(scenario, model, options, release=release)
        start = partial(
            fitting.fit, chosen, (chosen.fit,), strategies=strategies, root=out, run_name=name
        )

    trained = run_and_show(start, wide=wide, as_json=as_json, build=build)
    if release:
        _release(site, trained, canary=canary)


def _check_release(site: Path, *, build: bool) -> None:
    """Raise before the training begins if its result could not be released to the site."""
    from drlctl.site.releases import read_site_key

    if not build:
        raise typer.BadParameter(
            "it needs a new version; leave out --no-build", param_hint="--release"
        )
    read_site_key(site)  # raises if the folder is no site


def _is_site_meant(site: Path, model: str, given: Collection[str]) -> bool:
    """Whether a command without a scenario and --clients trains on the machines of a site.

    It does if it has a model, --site or --client, or if there is a site. Otherwise it starts nodes
    on this host.
    """
    from drlctl.site.members import has_members

    return bool(model or ON_MACHINES.intersection(given) or has_members(site))


def _show_nothing(_: object) -> None:
    """Stand in for the table of the clients, which must not appear in JSON output."""


def _plan_site_job(
    site: Path, settings: Sequence[str], data: str, devices: list[str] | None, *, release: bool
) -> tuple[Scenario, Machines]:
    """The scenario of a job on a site, and the machines that take part.

    Args:
        site: The site's folder.
        settings: The job's options, as `--set` settings.
        data: The name under which the devices keep their data; empty for the default.
        devices: The names of the devices that take part; None for all.
        release: Whether the result is to be released.
    """
    from drlctl.operate.releasing import adopt_versions_in_use
    from drlctl.workflows.jobs.machines import select_machines

    adopt_versions_in_use(site)  # nobody may have waited for the last rollout
    scenario = load_site_job(site, settings, data)
    needs_cloud = scenario.fit.architecture == "hierarchical"
    machines = select_machines(site, devices or (), needs_cloud=needs_cloud)
    if release and len(machines.devices) == 1:
        note("--release needs two devices to check each other; release the result yourself")
    return scenario, machines


def _plan_local_job(name: str, model: str, settings: Sequence[str], *, release: bool) -> Scenario:
    """The scenario of a job on new nodes on this host.

    Without the name of a scenario, it is `local` if there is a model, and otherwise `calm`.
    """
    if model and not name:
        name = "local"
        settings = [*make_model_defaults(settings), *settings]

    scenario = load_job_scenario(name or "calm", settings)
    if release and not scenario.fit.model:
        raise typer.BadParameter("name the model to train", param_hint="--release")
    return scenario


def _release(site: Path, version: TrainedVersion | None, *, canary: bool) -> None:
    """Roll the version out. Raises a usage error if there is none.

    Once it is in use, the model's name points to it, so that the next job starts from it.
    """
    from drlctl.operate.releasing import adopt_versions_in_use, follow, release_trained

    if version is None:
        raise typer.BadParameter("this run has trained no model", param_hint="--release")

    mode: RolloutMode = "trial" if canary else "direct"
    with ProgressLine("making the release"):
        release, order = release_trained(site, version, mode, note)
    note(f"release {release.number}: {release.label}")
    end = follow(site, order, note)
    if end.result == "withdrawn":
        note(end.reason)
        raise typer.Exit(1)
    adopt_versions_in_use(site)
    note(f"release {release.number} is in use")


def run_and_show(
    start: Callable[..., FitRun], *, wide: bool, as_json: bool, build: bool = False
) -> TrainedVersion | None:
    """Call `start(progress=, on_unfinished=)` and show its jobs.

    If it ends early, show the finished ones and how to continue.

    `build`: make and return the new version, if the run has trained a model.
    """
    from drlctl.experiments.results.runs import RunFolder
    from drlctl.experiments.studies.fit.report import make_fit_report
    from drlctl.workflows.jobs.fitting import explain_resuming
    from drlctl.workflows.jobs.new_version import make_version

    unfinished: list[FitRun] = []
    try:
        with ProgressLine("loading torch, the network and the data") as progress:
            run = start(progress=progress, on_unfinished=unfinished.append)
    except BaseException:
        for ended_early in unfinished:
            if ended_early.jobs:
                show(ended_early, make_fit_report(ended_early, {}), wide=wide, as_json=as_json)
            note(explain_resuming(ended_early))
        raise
    folder = RunFolder(Path(run.folder))
    try:
        with ProgressLine("building the new version") as progress:
            trained = make_version(run, progress) if build else None
    finally:  # the job's results are there even if the build fails
        show_run(folder, wide=wide, as_json=as_json)
        if folder.weights.exists():
            note(f"weights: {folder.weights}")
    if trained is not None:
        note(f"new version: {trained.folder}")
    return trained
