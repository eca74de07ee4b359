"""`drlctl init`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from drlctl.commands.join import read_policies
from drlctl.commands.options import (
    AllowPolicyOption,
    BackendCaOption,
    BackendOption,
    BackendTokenOption,
    BundleOption,
    ControllerHttpOption,
    ControllerListenOption,
    DegradeOption,
    EnergyOption,
    HostsOption,
    MachineNameOption,
    OnTimeOption,
    ProviderOption,
    ServiceOption,
    SiteOption,
    SloOption,
    TrafficOption,
    list_goal_settings,
    read_backend,
)
from drlctl.commands.token import VALID_HOURS, print_join_line
from drlctl.console.completion import complete_model
from drlctl.console.output import ProgressLine, note, print_text

if TYPE_CHECKING:
    from drlctl.runtime.messages import Tier

NEEDED: dict[str, tuple[Tier, ...]] = {
    "device": ("edge",),
    "edge": ("device", "cloud"),
    "cloud": ("edge", "device"),
}
"""Tier of the first machine -> the tiers for which it prints tokens."""
OTHER_PORTS = (
    "If a port is in use: --listen and --http choose those of the controller, --node-listen and"
    " --node-http those of the node"
)


def command(
    models: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[MODEL]... [SCENARIO]",
            help=(
                "Models of the first release: ONNX files, hf://OWNER/NAME or names; and a scenario"
                " that configures the site: a .toml file or a built-in one [default: the"
                " scenario's models; local]."
            ),
            show_default=False,
            autocompletion=complete_model,
        ),
    ] = None,
    service: ServiceOption = False,
    tier: Annotated[
        Literal["device", "edge", "cloud"] | None,
        typer.Option(help="Tier of this machine. A single server is an edge [default: edge]."),
    ] = None,
    no_node: Annotated[
        bool,
        typer.Option("--no-node", help="Run only the controller. Give this option at each start."),
    ] = False,
    name: MachineNameOption = "",
    bundle: BundleOption = None,
    address: HostsOption = None,
    slo: SloOption = "",
    on_time: OnTimeOption = "",
    traffic: TrafficOption = "",
    energy: EnergyOption = "",
    degrade: DegradeOption = None,
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help=(
                "Configuration key, like topology.edge.cores=2; may be repeated. The site keeps"
                " its other settings. KEY= resets one [default: none]."
            ),
        ),
    ] = None,
    listen: ControllerListenOption = "",
    http: ControllerHttpOption = "",
    node_listen: Annotated[
        str | None, typer.Option(help="Address of the node [default: as in `drlctl join`].")
    ] = None,
    node_http: Annotated[
        str | None,
        typer.Option(help="HOST:PORT of the node's HTTP endpoints [default: as in `drlctl join`]."),
    ] = None,
    provider: ProviderOption = None,
    backend: BackendOption = None,
    backend_token: BackendTokenOption = None,
    backend_ca: BackendCaOption = None,
    policies: AllowPolicyOption = None,
    site: SiteOption = None,
) -> None:
    """Start a site: the controller and a node on this machine.

    It prints the join commands for other machines, and runs until Ctrl-C. The site's whole state is
    one folder, which also keeps the options. So `drlctl init` alone restarts the site, also from a
    copy of that folder on another host.
    """
    from drlctl.operate import services
    from drlctl.runtime.errors import SystemFailure
    from drlctl.runtime.host.logs import configure
    from drlctl.runtime.host.platforms import require_posix
    from drlctl.site.folder import NODE_NAME, get_lasting_site_dir

    node_options = (
        tier,
        name,
        node_listen,
        node_http,
        provider,
        backend,
        backend_token,
        backend_ca,
        policies,
    )
    if no_node and any(node_options):
        raise typer.BadParameter(
            "the options of a node would have no effect; give them to `drlctl join`",
            param_hint="--no-node",
        )

    require_posix()
    configure()
    settings = [*(settings or ()), *list_goal_settings(slo, on_time, traffic, energy, degrade)]
    servers = read_backend(backend, backend_token, backend_ca)
    allowed = read_policies(policies)
    folder = (site or get_lasting_site_dir()).absolute()
    if service:
        services.check_systemd()
    node = services.make_node_unit(folder / NODE_NAME)
    units: list[services.Unit] = []

    def prepare() -> list[services.Unit]:
        """Write the site's folder, and fill `units` with the processes to run."""
        from drlctl.operate import founding
        from drlctl.site.machine import NodeOptions, choose_machine_name
        from drlctl.workflows.modelling.building import resolve_models

        own_name = choose_machine_name(name)
        change = founding.read_change(models or (), settings)
        change = change._replace(models=resolve_models(change.models))
        with ProgressLine() as progress:
            release = founding.plan_release(folder, change, bundle, progress, note)
        founding.prepare_site(folder, listen, http, address or ())
        if release is not None:
            release()
        options = NodeOptions(
            listen=node_listen,
            http=node_http,
            providers=tuple(provider) if provider else None,
            backend=servers,
            allowed_policies=allowed,
            code_dir=str(Path.cwd()) if allowed else None,
        )
        units.append(services.make_controller_unit(folder))
        if not no_node and founding.prepare_node(folder, own_name, tier, options) is not None:
            units.append(node)
        return units

    # A node that has run before, and whose options stay the same, starts before `prepare`, because
    # requests wait for it.
    is_node_unchanged = (
        (node.folder / "files").is_dir()
        and not (no_node or settings or listen or provider or backend or policies)
        and node_listen is node_http is None
    )
    try:
        if service:
            from drlctl.operate.systemd_units import install

            install(prepare())
            _print_ready(
                folder, f"as {' and '.join(unit.file_name for unit in units)}", " --service"
            )
        else:
            services.run_units(
                prepare,
                lambda: _print_ready(folder, "until Ctrl-C"),
                node if is_node_unchanged else None,
            )
            note("stopped")
    except SystemFailure as exc:
        if not units:  # `prepare` failed before it made a unit, so the hint about ports is left out
            raise
        raise SystemFailure(f"{exc}\n{OTHER_PORTS}") from exc


def _print_ready(folder: Path, how: str, options: str = "") -> None:
    """Tell where the site is, and how machines join.

    Tokens are made only while the first machine is alone and can save them.
    """
    from drlctl.operate.founding import format_page_address, issue_token
    from drlctl.site.folder import NODE_NAME, describe_disk
    from drlctl.site.machine import read_machine
    from drlctl.site.members import read_members
    from drlctl.site.site_config import read_site_scenario

    members = read_members(folder)
    print_text(f"The site runs, {how}. Its state is in {folder}")
    note(*read_site_scenario(folder).topology.describe_emulation())
    print_text("Settings: `drlctl release --describe` prints them")
    print_text(
        f"Dashboard: {format_page_address(members)} (any user name; the password is in"
        f" {folder / 'keys' / 'http.token'})"
    )
    is_alone = len(members.machines) == 1 and read_machine(folder / NODE_NAME) is not None
    may_invite = is_alone and not describe_disk(folder, "")
    for tier in NEEDED[members.machines[0].tier] if may_invite else ():
        print_text()
        print_text(
            f"On the {tier}{', if you have one' if tier == 'cloud' else ''}, within {VALID_HOURS:g}"
            " hours:"
        )
        print_join_line(issue_token(folder, tier, VALID_HOURS * 3600)[0] + options)
    print_text()
    print_text(
        "`drlctl token new` prints the join command for another machine, and `drlctl status` lists"
        " all."
    )
