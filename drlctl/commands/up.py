"""`drlctl up`."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import (
    BundleOption,
    DegradeOption,
    EnergyOption,
    OnTimeOption,
    OutOption,
    OwnPolicyOption,
    SetOption,
    SloOption,
    TrafficOption,
    list_goal_settings,
)
from drlctl.console.completion import complete_model, complete_scenario
from drlctl.console.output import note, print_line, print_text

if TYPE_CHECKING:
    from drlctl.envs.scenario import Scenario
    from drlctl.runtime.node.launch import RunningNodes


def command(
    scenario: Annotated[
        str,
        typer.Argument(
            help=(
                "A built-in scenario, or the path of a .toml file.  The default is the scenario of"
                " --bundle.  With --model alone it is `local`, which runs at the real speed of"
                " this host.  Otherwise it is `congested`."
            ),
            show_default=False,
            autocompletion=complete_scenario,
        ),
    ] = "",
    slo: SloOption = "",
    on_time: OnTimeOption = "",
    traffic: TrafficOption = "",
    energy: EnergyOption = "",
    degrade: DegradeOption = None,
    settings: SetOption = None,
    model: Annotated[
        list[str] | None,
        typer.Option(
            help=(
                "Model to serve: an ONNX file, hf://OWNER/NAME or a name; may be repeated. If the"
                " first is slower than the scenario's, its times are stretched [default: that of"
                " the bundle, or else the scenario's]."
            ),
            autocompletion=complete_model,
        ),
    ] = None,
    bundle: BundleOption = None,
    policy: OwnPolicyOption = "",
    http: Annotated[
        str,
        typer.Option(
            help=(
                "HOST:PORT for requests and the dashboard; port 0 is a free one. Other hosts need"
                " HTTPS and the token."
            )
        ),
    ] = "127.0.0.1:0",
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
    """Run a site on this host: controller, device, edge and cloud.

    The scenario is the site's configuration, and says what is emulated. The device decides with
    --bundle or --policy, or else with the pretrained policy. `drlctl infer`, `status`, `release`
    and the other site commands find it automatically.

    Crashed processes are restarted. Ctrl-C or SIGTERM stops the site and deletes it. If stdout is
    not a terminal, it gets one JSON line with the addresses when they are ready.

    If the scenario has a training job, a folder in --out gets its weights. If the job trains the
    served model, as in `train-and-serve`, each better version is released without interrupting
    requests.
    """
    from drlctl.agents.learned.bundle import load_bundle
    from drlctl.envs.scenario import override_settings
    from drlctl.http_server.server import parse_host_port
    from drlctl.operate.local_site import find_free_port, launch_site
    from drlctl.operate.restarts import keep_running
    from drlctl.operate.status import fetch_slo_warnings
    from drlctl.policy.model_policy import ModelPolicy
    from drlctl.runtime.host.logs import configure
    from drlctl.runtime.host.platforms import require_posix
    from drlctl.runtime.storage.files import get_log_dir
    from drlctl.site.folder import find_site_dir
    from drlctl.workflows.comparison.policies import make_learned_rule
    from drlctl.workflows.jobs.beside_requests import attend_job
    from drlctl.workflows.playground import Playground
    from drlctl.workflows.serving import choose_scenario, occupy_temporary_site

    require_posix()
    configure()
    trained = load_bundle(bundle) if bundle is not None else None
    goals = list_goal_settings(slo, on_time, traffic, energy, degrade=degrade)
    chosen = choose_scenario(scenario, [*(settings or ()), *goals], model or [], trained)
    chosen = override_settings(chosen, goals)  # the SLO is not stretched for a slow model
    policies = []
    tau = None
    if trained is not None:
        if policy and not chosen.other_models:
            raise typer.BadParameter(
                f"the bundle decides for {chosen.model}; give only one of the two",
                param_hint="--policy",
            )
        policies.append(ModelPolicy(trained))
        tau = make_learned_rule(trained, chosen)
    if not parse_host_port(http)[1]:
        http = f"{http.rpartition(':')[0]}:{find_free_port()}"
    logs = (logs or get_log_dir()).absolute()
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(occupy_temporary_site())
        note(f"decisions by {bundle or policy or 'the pretrained policy'}; logs in {logs}")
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
            )
        )
        note(*chosen.topology.describe_emulation())
        note(*fetch_slo_warnings(nodes.device_address, nodes.keys))
        if find_site_dir().absolute() != folder:
            note(
                f"other commands use the site that runs in {find_site_dir()}; for this one, set"
                f" DRLCTL_SITE={folder}"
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
