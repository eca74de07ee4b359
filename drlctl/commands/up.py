"""`drlctl up`."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.completion import complete_target
from drlctl.commands.options import (
    BundleOption,
    DegradeOption,
    EnergyOption,
    OnTimeOption,
    OutOption,
    OwnPolicyOption,
    PreprocessOption,
    SamplesOption,
    SetOption,
    SloOption,
    TrafficOption,
    list_goal_settings,
)
from drlctl.commands.targets import split_targets
from drlctl.runtime.console.output import note, print_line, print_text
from drlctl.runtime.host.advice import quote
from drlctl.runtime.host.imports import import_for_good

if TYPE_CHECKING:
    from drlctl.envs.scenario import Scenario
    from drlctl.runtime.node.launch import RunningNodes


def command(
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[MODEL]... [SCENARIO]",
            help=(
                "Models to serve (ONNX files, hf://OWNER/NAME or names), and a scenario to emulate"
                " (built-in name or .toml file). Without a scenario, a model or bundle runs at this"
                " host's real speed [default: the scenario congested, with its own model]."
            ),
            show_default=False,
            autocompletion=complete_target,
        ),
    ] = None,
    slo: SloOption = "",
    on_time: OnTimeOption = "",
    traffic: TrafficOption = "",
    energy: EnergyOption = "",
    degrade: DegradeOption = None,
    samples: SamplesOption = "",
    preprocess: PreprocessOption = "",
    settings: SetOption = None,
    bundle: BundleOption = None,
    policy: OwnPolicyOption = "",
    http: Annotated[
        str,
        typer.Option(
            help=(
                "HOST:PORT for requests and the dashboard; port 0 picks a free one. Clients on"
                " other hosts need HTTPS and the token."
            )
        ),
    ] = "127.0.0.1:8000",
    logs: Annotated[
        Path | None,
        typer.Option(
            help="Folder for the logs of the processes [default: ~/.local/state/drlctl/logs]."
        ),
    ] = None,
    workload: Annotated[
        bool,
        typer.Option(
            "--workload/--no-workload",
            help="If the scenario trains its model, send its requests, with labels.",
        ),
    ] = True,
    out: OutOption = Path("runs"),
) -> None:
    """Serve a model on this host, with a device, an edge and a cloud.

    It prints whether the SLO can be met, the dashboard's address and an example request. The
    pretrained policy decides where each request runs, unless you give --bundle or --policy.
    `drlctl infer`, `status` and `release` find this site automatically.

    Crashed processes are restarted. Ctrl-C or `drlctl down` stops the site and deletes it. If
    stdout is not a terminal, the addresses are printed as one line of JSON.

    If the scenario has a training job, its weights are saved in --out. If that job trains the
    served model, as in `train-and-serve`, each better version is released without downtime.
    """
    from drlctl.operate.site_launcher import start_launcher

    with contextlib.ExitStack() as stack:
        # It does the imports of the nodes, while this process does its own.
        launcher = stack.enter_context(contextlib.closing(start_launcher()))
        import_for_good("drlctl.operate.local_site")
        from drlctl.agents.device.model_policy import ModelPolicy
        from drlctl.agents.learned.bundle import load_bundle
        from drlctl.operate.local_site import launch_site
        from drlctl.operate.restarts import keep_running
        from drlctl.operate.status import wait_for_verdicts
        from drlctl.operate.stopping import mark_running
        from drlctl.runtime.host.logs import configure
        from drlctl.runtime.storage.files import get_log_dir
        from drlctl.site.folder import find_site_dir
        from drlctl.workflows.jobs.beside_requests import attend_job
        from drlctl.workflows.modelling.building import resolve_models
        from drlctl.workflows.modelling.question import ask_preprocessing
        from drlctl.workflows.playground import Playground
        from drlctl.workflows.serving import (
            choose_http_address,
            choose_scenario,
            occupy_temporary_site,
        )

        configure()
        trained = load_bundle(bundle) if bundle is not None else None
        goals = list_goal_settings(slo, on_time, traffic, energy, degrade=degrade)
        given = split_targets(targets)
        models = resolve_models(given.models, samples, preprocess, ask_preprocessing)
        chosen = choose_scenario(given.scenario, [*(settings or ()), *goals], models, trained)
        policies = [] if trained is None else [ModelPolicy(trained)]
        tau = None
        if trained is not None:
            from drlctl.experiments.compare.policies import make_learned_rule

            if policy and not chosen.other_models:
                raise typer.BadParameter(
                    f"the bundle decides for {chosen.model}; give only one of the two",
                    param_hint="--policy",
                )
            tau = make_learned_rule(trained, chosen)
        logs = (logs or get_log_dir()).absolute()

        folder = stack.enter_context(occupy_temporary_site())
        stack.enter_context(mark_running(folder.parent))
        http = choose_http_address(http)
        note(f"policy: {bundle or policy or 'pretrained'}; logs: {logs}")
        playground = Playground(chosen, folder, policies, policy)
        controls = stack.enter_context(playground.serve())
        nodes = stack.enter_context(
            launch_site(
                chosen,
                policies,
                policy_spec=policy,
                http=http,
                controls=controls,
                folder=folder,
                logs=logs,
                launcher=launcher,
            )
        )
        note(*chosen.topology.describe_emulation())
        note(*wait_for_verdicts(nodes.device_address, nodes.keys))
        if find_site_dir().absolute() != folder:
            note(
                f"other commands use the site that runs in {find_site_dir()}; for this one, set"
                f" DRLCTL_SITE={quote(folder)}"
            )
        stack.enter_context(attend_job(chosen, nodes, tau, folder, out))
        if workload and chosen.trains_its_model:
            playground.controls.rate_per_s = None
        stack.enter_context(playground.generate_load(nodes.device_address))
        keep_running(nodes.processes.values(), lambda: _print_ready(chosen, nodes, folder, logs))
        note("stopping")


def _print_ready(scenario: Scenario, nodes: RunningNodes, folder: Path, logs: Path) -> None:
    """Print the dashboard's address and an example request.

    Without a terminal, print one JSON line with these and the addresses of the nodes.
    """
    from drlctl.workflows.serving import write_example_request

    page = str(nodes.processes[scenario.topology.list_names("device")[0]].ready["http"])
    curl = write_example_request(scenario.model, page, folder)
    if sys.stdout.isatty():
        print_text("ready, until Ctrl-C")
        print_text(f"dashboard: {page}")
        print(curl)  # not wrapped, so that it can be copied
        return
    print_line(
        {
            "ready": True,
            "scenario": scenario.name,
            "addresses": nodes.addresses,
            "page": page,
            "curl": curl,
            "pids": nodes.pids,
            "site": str(folder),
            "logs": str(logs),
        }
    )
