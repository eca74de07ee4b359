"""Arguments and options that several commands share."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.console.completion import complete_bundle, complete_model, complete_scenario
from drlctl.runtime.errors import InvalidConfig

if TYPE_CHECKING:
    from drlctl.runtime.inference.providers import BackendConfig


def _resolve_model(context: typer.Context, target: str) -> str:
    """Turn the value of --model into a model's name, except during shell completion."""
    if not target or context.resilient_parsing:
        return target
    from drlctl.workflows.modelling.building import resolve_model

    return resolve_model(target)


ScenarioArgument = Annotated[
    str,
    typer.Argument(
        help="A built-in scenario, or the path of a .toml file.",
        show_default=True,
        autocompletion=complete_scenario,
    ),
]
ScenarioOrSiteArgument = Annotated[
    str,
    typer.Argument(
        help=(
            "A built-in scenario, or the path of a .toml file [default: congested]. With --site,"
            " the site's folder [default: $DRLCTL_SITE, else ~/.local/share/drlctl/site]."
        ),
        show_default=False,
        autocompletion=complete_scenario,
    ),
]
JsonOption = Annotated[
    bool, typer.Option("--json", help="Print one JSON value on stdout and nothing else there.")
]
WideOption = Annotated[
    bool,
    typer.Option(
        "--wide", help="Print all columns of tables, even if they do not fit the terminal."
    ),
]
SiteOption = Annotated[
    Path | None,
    typer.Option(
        "--site", help="Folder of the site [default: $DRLCTL_SITE or ~/.local/share/drlctl/site]."
    ),
]
ControllerListenOption = Annotated[
    str, typer.Option("--listen", help="Address of the controller [default: tcp://0.0.0.0:7003].")
]
ControllerHttpOption = Annotated[
    str,
    typer.Option(
        "--http",
        help="HOST:PORT of the dashboard and /metrics, with HTTPS [default: 0.0.0.0:7103].",
    ),
]
HostsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--address",
        metavar="HOST",
        help=(
            "Name or address under which the others reach this machine; may be repeated [default:"
            " the addresses of its interfaces]."
        ),
    ),
]
MachineNameOption = Annotated[
    str,
    typer.Option(
        "--name", help="Name of this machine in the site, when it joins [default: the host's name]."
    ),
]
ServiceOption = Annotated[
    bool,
    typer.Option(
        "--service",
        help=(
            "Install systemd units (with sudo) that start it now and at every boot, and then exit."
        ),
    ),
]
AllowPolicyOption = Annotated[
    list[str] | None,
    typer.Option(
        "--allow-policy",
        help=(
            "A module:Class, FILE.py:Class or AGENT.zip on this machine that releases may name as"
            " a device's policy, or training jobs as a server's strategy. Its code then runs here."
            " May be repeated; '' allows none [default: none]."
        ),
    ),
]
AllowNetworkOption = Annotated[
    list[str] | None,
    typer.Option(
        "--allow-network",
        metavar="MODULE:FACTORY",
        help=(
            "Network that training jobs may build here, in addition to drlctl's own; timm or"
            " transformers allows the networks of that library. May be repeated [default: none]."
            " Jobs choose its arguments, so do not allow a factory that opens files by name."
        ),
    ),
]
NodeDataOption = Annotated[
    list[str] | None,
    typer.Option(
        "--data",
        metavar="NAME=PATH",
        help=(
            "Data that training jobs may read here, and their name for them: a folder with a"
            " subfolder for each class, a .npz file, or dataset:MODULE:FACTORY for a torch"
            " Dataset. May be repeated [default: only digits]."
        ),
    ),
]
TrainOnOption = Annotated[
    str | None,
    typer.Option(
        "--train-on",
        metavar="DEVICE",
        help=(
            "cpu, cpu:CORES, cuda, cuda:NUMBER or mps [default: for its own data a CUDA GPU, or"
            " else all cores]."
        ),
    ),
]
ProviderOption = Annotated[
    list[str] | None,
    typer.Option(
        "--provider",
        metavar="NAME",
        help=(
            "Execution provider of ONNX Runtime, such as cuda, openvino:GPU or cpu; may be"
            " repeated, and the next one is used if one fails [default: that of the scenario, or"
            " else the fastest]."
        ),
    ),
]
BackendOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="[MODEL=]URL",
        help=(
            "Open Inference Protocol server, such as Triton or KServe, that runs whole models for"
            " this node. May be repeated; '' for none [default: none]."
        ),
    ),
]
BackendTokenOption = Annotated[
    Path | None,
    typer.Option(exists=True, dir_okay=False, help="File with its bearer token [default: none]."),
]
BackendCaOption = Annotated[
    Path | None,
    typer.Option(
        exists=True,
        dir_okay=False,
        help="PEM file with its certificate authority [default: the system's].",
    ),
]
DeviceOption = Annotated[
    str,
    typer.Option(
        "--address",
        help=(
            "Address of the device, as it prints it when it starts [default: the one that runs on"
            " this host]."
        ),
    ),
]
TenantOption = Annotated[
    str, typer.Option("--tenant", help="Tenant whose quota the requests use [default: the first].")
]
ExactOption = Annotated[
    bool,
    typer.Option(
        "--exact", help="Require exact responses, even if the site allows lossy optimisations."
    ),
]
MaxSimilarityOption = Annotated[
    float,
    typer.Option(
        "--max-similarity",
        min=0,
        max=1,
        help=(
            "Privacy limit: highest SSIM of an image reconstructed from what leaves the device;"
            " with 0, nothing leaves it."
        ),
    ),
]
SeedOption = Annotated[
    int, typer.Option("--seed", min=0, help="Seed of requests, links, images and learning.")
]
ProfileOption = Annotated[
    Path | None,
    typer.Option(
        "--profile",
        help=(
            "Profile of the model, as `drlctl profile` writes it [default: profiles/MODEL.json, or"
            " the one that comes with drlctl]."
        ),
    ),
]
ModelOption = Annotated[
    str,
    typer.Option(
        "--model",
        help=(
            "Model that the requests use: an ONNX file, hf://OWNER/NAME or a name. For a slower"
            " model, the scenario's times are stretched [default: that of the profile or bundle,"
            " or else the scenario's]."
        ),
        callback=_resolve_model,
        autocompletion=complete_model,
    ),
]
BundleOption = Annotated[
    Path | None,
    typer.Option(
        "--bundle",
        help="Trained policy, as `drlctl train` writes it [default: none].",
        autocompletion=complete_bundle,
    ),
]
SetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help=(
            "Override a scenario key, like workload.rate_per_s=20; may be repeated. An unknown key"
            " lists the valid ones [default: none]."
        ),
    ),
]
CanaryOption = Annotated[
    bool,
    typer.Option(
        "--canary/--no-canary", help="Test the release on 25% of the requests before promoting it."
    ),
]
ExitWithParentOption = Annotated[
    bool, typer.Option("--exit-with-parent", help="Stop when stdin is closed.")
]
SloOption = Annotated[
    str, typer.Option(help="Latency SLO, such as 300ms [default: workload.deadline_s].")
]
OnTimeOption = Annotated[
    str, typer.Option(help="Target SLO attainment, such as 99% [default: goals.in_time].")
]
TrafficOption = Annotated[
    str,
    typer.Option(
        help=(
            "Traffic budget of each device for 30 days or goals.period_s, such as 2GB [default:"
            " goals.traffic_bytes]."
        )
    ),
]
EnergyOption = Annotated[
    str,
    typer.Option(
        help="Energy budget for the same period, such as 500Wh [default: goals.energy_joules]."
    ),
]
DegradeOption = Annotated[
    bool | None,
    typer.Option(
        help=(
            "Serve a lossy variant where the full model would miss the SLO or a budget [default:"
            " as in lossy]."
        )
    ),
]
TimestepsOption = Annotated[
    int | None,
    typer.Option(
        "--n-timesteps",
        "-n",
        min=1,
        help="Number of training timesteps, one per decision [default: the scenario's].",
    ),
]
RayOption = Annotated[
    str,
    typer.Option(
        "--ray",
        metavar="ADDRESS",
        help=(
            "Run on this Ray cluster: HOST:PORT, or `auto` for the one that this host belongs to"
            " [default: on this host alone]."
        ),
    ),
]
OwnPolicyOption = Annotated[
    str,
    typer.Option(
        "--policy",
        help=(
            "Policy to use without a bundle: a heuristic, module:Class, FILE.py:Class or AGENT.zip"
            " [default: the pretrained policy]."
        ),
    ),
]
OutOption = Annotated[Path, typer.Option("--out", help="Parent folder of the run's folder.")]
NameOption = Annotated[
    str | None,
    typer.Option("--name", help="Name of the run's folder [default: scenario and time]."),
]


def find_given_options(context: typer.Context) -> set[str]:
    """The parameters that are on the command line, even with their default values."""
    return {
        name
        for name in context.params
        if getattr(context.get_parameter_source(name), "name", "") == "COMMANDLINE"
    }


def split_names(text: str) -> tuple[str, ...]:
    """Read `fp32,int8`; an empty text has no names."""
    if text:
        return tuple(part.strip() for part in text.split(","))
    return ()


def list_goal_settings(
    slo: str, on_time: str, traffic: str, energy: str, *, degrade: bool | None
) -> list[str]:
    """The values of --set for which these options stand.

    A bare number is refused, because `--slo 300` would be five minutes.
    """
    given = {
        "workload.deadline_s": slo,
        "goals.in_time": on_time,
        "goals.traffic_bytes": traffic,
        "goals.energy_joules": energy,
    }
    for value in (slo, traffic, energy):
        if value[-1:].isdigit():
            raise typer.BadParameter(
                f"{value} needs a unit, as in --slo 300ms, --traffic 2GB or --energy 500Wh"
            )

    if degrade is not None:
        given["lossy.under_pressure"] = '["all"]' if degrade else "[]"
    return [f"{key}={value}" for key, value in given.items() if value]


def as_options(settings: Sequence[str] | None) -> str:
    """` --set KEY=VALUE` for each setting, to follow the scenario in a suggested command."""
    return "".join(f" --set {shlex.quote(setting)}" for setting in settings or ())


def read_classes(path: Path) -> tuple[str, ...]:
    """The names of classes in a file, one per line.

    An empty line between others becomes a class that is named by its index.
    """
    try:
        lines = path.read_text(encoding="utf-8-sig").rstrip().splitlines()
    except (OSError, UnicodeDecodeError) as exc:
        raise InvalidConfig(f"cannot read the names of classes from {path}: {exc}") from exc
    if not lines:
        raise InvalidConfig(f"{path} must have the name of a class in each line, but is empty")
    return tuple(line.strip() or str(number) for number, line in enumerate(lines))


def parse_named_paths(options: Iterable[str]) -> dict[str, str]:
    """`NAME=PATH` as a dict. Paths that exist become absolute. Raises a usage error."""
    pairs = {}
    for option in options:
        name, _, path = option.partition("=")
        if not name or not path:
            raise typer.BadParameter(
                f"give NAME=PATH, like cifar=/data/cifar-10, got {option!r}", param_hint="--data"
            )
        pairs[name] = str(Path(path).absolute()) if Path(path).exists() else path
    return pairs


def read_backend(
    urls: list[str] | None, token: Path | None, ca: Path | None
) -> BackendConfig | None:
    """The configuration from --backend, --backend-token and --backend-ca.

    The result is None if none of them is given.
    """
    from drlctl.runtime.inference.providers import BackendConfig

    if not urls:
        if token or ca:
            raise typer.BadParameter("--backend-token and --backend-ca need --backend")
        return None
    by_model = {model: url for model, _, url in (text.rpartition("=") for text in urls if text)}
    if len(by_model) < sum(map(bool, urls)):
        raise typer.BadParameter(
            "a node takes one --backend for each model; join a further node for a further server"
        )
    return BackendConfig(
        urls=by_model,
        token_file=str(token.absolute()) if token else "",
        ca_file=str(ca.absolute()) if ca else "",
    )
