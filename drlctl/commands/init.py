"""`drlctl init`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from drlctl.commands.completion import complete_target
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
    PreprocessOption,
    ProviderOption,
    SamplesOption,
    ServiceOption,
    SiteOption,
    SloOption,
    TrafficOption,
    list_goal_settings,
    read_backend,
)
from drlctl.commands.targets import prepare_change
from drlctl.commands.token import VALID_HOURS, print_join_line
from drlctl.runtime.console.output import ProgressLine, note, print_text

if TYPE_CHECKING:
    from drlctl.operate.founding import Change, InitArguments
    from drlctl.operate.services import Unit
    from drlctl.runtime.inference.providers import BackendConfig
    from drlctl.runtime.messages import Tier
    from drlctl.site.machine import NodeOptions

NEEDED: dict[str, tuple[Tier, ...]] = {
    "device": ("edge",),
    "edge": ("device", "cloud"),
    "cloud": ("edge", "device"),
}
"""Tier of the first machine -> the tiers for which it prints tokens."""
OTHER_PORTS = (
    "If a port is in use, choose another: --listen and --http for the controller, --node-listen and"
    " --node-http for the node"
)


def command(
    models: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[MODEL]... [SCENARIO]",
            help=(
                "Models to serve (ONNX files, hf://OWNER/NAME or names), and a scenario with the"
                " site's settings (built-in name or .toml file) [default: the scenario local, which"
                " emulates nothing]."
            ),
            show_default=False,
            autocompletion=complete_target,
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
    samples: SamplesOption = "",
    preprocess: PreprocessOption = "",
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
    """Start a site that other machines can join.

    It prints the command with which other machines join, and runs until Ctrl-C or `drlctl down`.
    The site and these options are stored in one folder. So `drlctl init` alone restarts the site,
    even from a copy of that folder on another host. Repeating the command changes nothing, and
    undoes no release. Of a changed command, only the changed settings and samples are released.
    """
    from drlctl.operate import services
    from drlctl.operate.relocation import move_to_data_dir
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
    settings = [
        *(settings or ()),
        *list_goal_settings(slo, on_time, traffic, energy, degrade=degrade),
    ]
    servers = read_backend(backend, backend_token, backend_ca)
    allowed = read_policies(policies)
    if site is None:
        move_to_data_dir("site")
    folder = (site or get_lasting_site_dir()).absolute()
    _check_can_start(folder, as_service=service)
    node = services.make_node_unit(folder / NODE_NAME)
    units: list[services.Unit] = []

    def prepare() -> list[services.Unit]:
        """Write the site's folder, and fill `units` with the processes to run."""
        from drlctl.operate import founding
        from drlctl.site.machine import choose_machine_name

        own_name = choose_machine_name(name)
        given = founding.InitArguments(
            founding.read_change(models, settings), samples, bundle, preprocess
        )
        _write_site(folder, given, listen=listen, http=http, hosts=address)

        options = _make_node_options(node_listen, node_http, provider, servers, allowed)
        units.append(services.make_controller_unit(folder))
        if not no_node and founding.prepare_node(folder, own_name, tier, options) is not None:
            units.append(node)
        return units

    # A node that has run before, and whose options stay the same, starts before `prepare`, because
    # requests wait for it.
    has_run_before = (node.folder / "files").is_dir()
    has_new_options = any((no_node, settings, listen, provider, backend, policies))
    has_new_address = node_listen is not None or node_http is not None
    is_node_unchanged = has_run_before and not (has_new_options or has_new_address)
    try:
        _start(folder, prepare, node if is_node_unchanged else None, as_service=service)
    except SystemFailure as exc:
        if not units:  # `prepare` failed before it made a unit, so the hint about ports is left out
            raise
        raise SystemFailure(f"{exc}\n{OTHER_PORTS}") from exc


def _check_can_start(folder: Path, *, as_service: bool) -> None:
    """Raise if services cannot be installed, or if another process already runs the site."""
    from drlctl.operate.services import check_systemd
    from drlctl.runtime.errors import InvalidConfig
    from drlctl.site.folder import is_served

    if as_service:  # running services are restarted
        check_systemd()
    elif is_served(folder):
        raise InvalidConfig(
            f"the site in {folder} is already running; change it with `drlctl release`, or stop it"
            " with `drlctl down`"
        )


def _write_site(
    folder: Path,
    given: InitArguments,
    *,
    listen: str,
    http: str,
    hosts: list[str] | None,
) -> None:
    """Create or update the site's folder, and make a release if new arguments call for one.

    Args:
        folder: The site's folder.
        given: The models, the scenario, the settings, the samples and the trained policy.
        listen: The controller's address for its nodes.
        http: The HOST:PORT of the dashboard.
        hosts: The names or addresses under which other machines reach this one.
    """
    from drlctl.operate import founding
    from drlctl.operate.init_record import save_init_record

    new, record = founding.leave_out_repeated(folder, given, note)
    change = _prepare_models(folder, new)
    with ProgressLine("preparing the site") as progress:
        release = founding.plan_release(folder, change, new.bundle, progress, note)

    founding.prepare_site(folder, listen, http, hosts or ())
    if release is not None:
        with ProgressLine("making the release"):
            release()
    save_init_record(folder, record)


def _prepare_models(folder: Path, new: InitArguments) -> Change:
    """Prepare the models. An existing site has its own, and also starts if these lack a setting."""
    from drlctl.runtime.models.spec.preprocessing import UnknownPreprocessing
    from drlctl.site.site_config import read_site_config

    is_new = not read_site_config(folder)
    try:
        return prepare_change(folder, new.change, new.samples, new.preprocess, may_ask=is_new)
    except UnknownPreprocessing as exc:
        if is_new:
            raise
        note(f"the site keeps its models as they are. Prepared anew, {exc}")
        return new.change._replace(models=[])


def _make_node_options(
    listen: str | None,
    http: str | None,
    providers: list[str] | None,
    backend: BackendConfig | None,
    allowed_policies: tuple[str, ...] | None,
) -> NodeOptions:
    """The options of this machine's node. It will import allowed code from the present folder."""
    from drlctl.site.machine import NodeOptions

    return NodeOptions(
        listen=listen,
        http=http,
        providers=tuple(providers) if providers else None,
        backend=backend,
        allowed_policies=allowed_policies,
        code_dir=str(Path.cwd()) if allowed_policies else None,
    )


def _start(
    folder: Path, prepare: Callable[[], list[Unit]], first: Unit | None, *, as_service: bool
) -> None:
    """Install the units that `prepare` returns as systemd services, or run them until Ctrl-C.

    In the foreground, the unit `first` starts before `prepare` is called.
    """
    from drlctl.operate.services import run_units
    from drlctl.operate.stopping import mark_running

    def on_ready() -> None:
        stack.enter_context(mark_running(folder))
        _print_ready(folder, "until Ctrl-C")

    if not as_service:
        with ExitStack() as stack:
            run_units(prepare, on_ready, first)
        note("stopped")
        return

    from drlctl.operate.systemd_units import install

    units = prepare()
    install(units)
    file_names = " and ".join(unit.file_name for unit in units)
    _print_ready(folder, f"as {file_names}", " --service")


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
    print_text(f"The site is running {how}. Its state is in {folder}")
    note(*read_site_scenario(folder).topology.describe_emulation())
    print_text("To see its settings, run `drlctl release --describe`")
    print_text(
        f"Dashboard: {format_page_address(members)} (any user name; the password is in"
        f" {folder / 'keys' / 'http.token'})"
    )
    is_alone = len(members.machines) == 1 and read_machine(folder / NODE_NAME) is not None
    may_invite = is_alone and not describe_disk(folder, "")
    for tier in NEEDED[members.machines[0].tier] if may_invite else ():
        print_text()
        condition = ", if you have one" if tier == "cloud" else ""
        print_text(f"On the {tier}{condition}, within {VALID_HOURS:g} hours:")
        print_join_line(issue_token(folder, tier, VALID_HOURS * 3600)[0] + options)
    print_text()
    print_text(
        "To add more machines, run `drlctl token new`. Once a device has joined, `drlctl status`"
        " shows whether it can meet the SLO."
    )
