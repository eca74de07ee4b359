"""`drlctl up`."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import (
    BundleOption,
    CertificateOption,
    MaxDriftOption,
    ModelOption,
    OutOption,
    ProfileOption,
    SetOption,
    StateOption,
    pages_config,
)
from drlctl.console.completion import complete_scenario
from drlctl.console.output import ProgressLine, note, print_line, print_text

if TYPE_CHECKING:
    from drlctl.agents.learned.bundle import Bundle
    from drlctl.envs.pairing import Pair
    from drlctl.envs.scenario import Scenario
    from drlctl.runtime.messages import TauSpec
    from drlctl.runtime.node.launch import Process
    from drlctl.system.cluster import PublishedSystem
    from drlctl.system.monitor import SystemHealth


def command(
    scenario: Annotated[
        str,
        typer.Argument(
            help="A shipped scenario, or the path of a .toml file.  The default is the scenario of --bundle.  With --model alone it is"
            " `local`, which runs at the real speed of this host.  Otherwise it is `congested`.",
            show_default=False,
            autocompletion=complete_scenario,
        ),
    ] = "",
    settings: SetOption = None,
    model: ModelOption = "",
    bundle: BundleOption = None,
    controller: Annotated[
        str, typer.Option(help="Address of a running `drlctl serve` that decides, instead of --bundle [default: none].")
    ] = "",
    profile: ProfileOption = None,
    http: Annotated[
        str, typer.Option(help="HOST:PORT for requests over HTTP, and of the live page; port 0 is a free one.")
    ] = "127.0.0.1:0",
    keys: Annotated[
        Path | None,
        typer.Option(
            help="Folder of `drlctl keys`, whose token --http then needs [default: $DRLCTL_KEYS or ~/.config/drlctl/keys if other hosts can"
            " reach it, else none]."
        ),
    ] = None,
    certificate: CertificateOption = None,
    insecure: Annotated[bool, typer.Option("--insecure", help="Let other hosts use --http without a token and without HTTPS.")] = False,
    max_drift: MaxDriftOption = 2.0,
    state: StateOption = None,
    logs: Annotated[Path | None, typer.Option(help="Folder for the logs of the processes [default: ~/.local/state/drlctl/logs].")] = None,
    workload: Annotated[
        bool, typer.Option("--workload/--no-workload", help="If the scenario trains its model, send its requests, with labels.")
    ] = True,
    out: OutOption = Path("runs"),
) -> None:
    """Run the device, edge and cloud of a scenario on this host.

    A policy decides where each request is computed: that of --bundle or --controller, or else the generalist, which comes with
    drlctl.  It uses the model's profile, or else the speeds that the nodes measure.

    Send requests with `drlctl infer`, or to the --http address, where a browser also shows a live page.  The nodes run until Ctrl-C or
    SIGTERM, and one that crashes is restarted.  If stdout is no terminal, it gets one JSON line with the addresses when they are ready.

    If the scenario has a training job, a folder in --out gets its weights.  If the job trains the served model, as in `train-and-serve`,
    each better version is released while requests go on.
    """
    from drlctl.agents.learned.bundle import load_bundle
    from drlctl.envs.scenario import load_scenario
    from drlctl.fronts.http.front import HttpFront
    from drlctl.runtime.files import log_dir
    from drlctl.runtime.host.logs import configure
    from drlctl.serving.controller.served import served_bundle, served_site
    from drlctl.system.cluster import published_system
    from drlctl.system.monitor import SystemHealth
    from drlctl.system.profiles import find_pair
    from drlctl.system.state import check_unpublished, state_path
    from drlctl.workflows.jobs.beside_requests import attending_job, temporary_site
    from drlctl.workflows.profiles.profiling import scenario_of

    configure()
    trained = load_bundle(bundle) if bundle is not None else None
    chosen = load_scenario(scenario or _default_scenario(trained, model, profile), settings=settings)
    pages = pages_config(http, certificate, keys, insecure)
    path = state_path(state)
    logs = (logs or log_dir()).absolute()
    check_unpublished(path)
    model = model or (trained.manifest.cost_model.model if trained is not None else "")
    pair = find_pair(chosen, model, profile)
    if pair is not None:
        pair.profile.check_runs_live()
    with contextlib.ExitStack() as stack:
        with ProgressLine() as progress:
            chosen = pair.scenario if pair is not None else scenario_of(chosen, model or chosen.model, progress)
        tau = _tau_rule(trained, chosen) if trained is not None else None
        note(f"decisions by {_decider(bundle, controller)}; logs in {logs}")
        options = ["--http", "127.0.0.1:0", "--max-drift", str(max_drift)]
        site = cost_model = daemon = None
        if _releases_versions(chosen, controller):
            with ProgressLine() as progress:
                site = stack.enter_context(temporary_site(chosen, trained, progress))
            daemon = stack.enter_context(served_site(site, logs, options))
        else:
            cost_model = stack.enter_context(_cost_model(chosen, pair if profile is not None and bundle is not None else None, bundle))
            if bundle or not controller:
                daemon = stack.enter_context(served_bundle(bundle or cost_model, logs, options))
        controller = str(daemon.ready["address"]) if daemon is not None else controller
        health = SystemHealth()
        front = stack.enter_context(contextlib.closing(HttpFront(pages, health, str(daemon.ready["http"]) if daemon is not None else "")))
        with ProgressLine() as progress:
            system = stack.enter_context(
                published_system(
                    chosen, path, progress, cost_model=cost_model, controller=controller, tau=tau, logs=logs, released=site is not None
                )
            )
        note(*chosen.topology.emulation_notice())
        front.open("", chosen.models, state=path)
        health.system = system
        stack.enter_context(attending_job(chosen, system, site, out, sends_workload=workload))
        _print_ready(system, path, logs, front.address)
        _run(system, path, daemon, health)


def _cost_model(scenario: Scenario, pair: Pair | None, bundle: Path | None) -> contextlib.AbstractContextManager[Path]:
    """The file or bundle with the device's cost model: that of the profile, else the bundle's, else the generalist's."""
    from drlctl.envs.cost.model import build_cost_model
    from drlctl.system.cluster import cost_model_file
    from drlctl.workflows.generalist import generalist_folder

    if pair is not None:
        return cost_model_file(build_cost_model(pair.profile, scenario))
    return contextlib.nullcontext(bundle) if bundle is not None else generalist_folder(scenario)


def _releases_versions(scenario: Scenario, controller: str) -> bool:
    """Whether the versions of the scenario's job come into use.  If its job trains the model in vain, a note says why."""

    if not scenario.trains_its_model:
        return False
    obstacle = "--controller" if controller else ""
    if obstacle:
        note(f"the job trains {scenario.model}, but with {obstacle} the nodes keep its first version")
    return not obstacle


def _run(system: PublishedSystem, state: Path, daemon: Process | None, health: SystemHealth) -> None:
    """Keep the processes running until SIGINT or SIGTERM."""
    from drlctl.system.monitor import Watch, job_line, until_stopped

    try:
        until_stopped(Watch(system, state, daemon))
    finally:
        health.system = None
        if system.job is not None:
            note(job_line(system.job.report))
    note("stopping")


def _default_scenario(trained: Bundle | None, model: str, profile: Path | None) -> str:
    """A policy runs in the scenario that it was trained for, and an application's model at the speed of this host."""
    from drlctl.envs.scenario import shipped_scenarios

    if trained is not None and trained.manifest.provenance.scenario in shipped_scenarios():
        return trained.manifest.provenance.scenario
    return "local" if model and trained is None and profile is None else "congested"


def _tau_rule(trained: Bundle, scenario: Scenario) -> TauSpec | None:
    """The rule for tau beside the bundle.  Raises InvalidBundle if the bundle does not fit the scenario or the built model."""
    from drlctl.runtime.artifacts.manifest import load_manifest
    from drlctl.runtime.models.build import ensure_model
    from drlctl.workflows.comparison.policies import learned_rule

    tau = learned_rule(trained, scenario)
    with ProgressLine() as progress:
        trained.check_built(load_manifest(ensure_model(scenario.model, progress=progress)))
    return tau


def _print_ready(system: PublishedSystem, state: Path, logs: Path, page: str) -> None:
    """Tell a user the next command, and a program the addresses."""
    if sys.stdout.isatty():
        print_text(f"live page: {page}")
        print_text(f"requests:  curl --data-binary @FILE {page}/v2/models/{system.state.model}/infer")
        print_text("ready, until Ctrl-C; next, in a second terminal: drlctl infer FILE")
        return
    print_line(
        {
            "ready": True,
            "scenario": system.state.scenario,
            "addresses": system.state.addresses,
            "page": page,
            "pids": system.nodes.pids,
            "state": str(state),
            "logs": str(logs),
        }
    )


def _decider(bundle: Path | None, controller: str) -> str:
    """The policy that decides requests, and why."""
    if bundle is not None:
        return f"the policy {bundle}"
    if controller:
        return f"the controller at {controller}"
    return "the generalist, which comes with drlctl; train a policy for this scenario with `drlctl train` and pass it with --bundle"
