"""Arguments and options that several commands share."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.completion import complete_bundle, complete_scenario, complete_target
from drlctl.runtime.host.advice import set_advised_site

if TYPE_CHECKING:
    from drlctl.runtime.inference.providers import BackendConfig


ScenarioArgument = Annotated[
    str,
    typer.Argument(
        help="A built-in scenario, or the path of a .toml file.",
        show_default=True,
        autocompletion=complete_scenario,
    ),
]
ModelAndScenarioArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[MODEL] [SCENARIO]",
        help=(
            "A model (ONNX file, hf://OWNER/NAME or name) and a scenario (built-in name or .toml"
            " file), in any order. With --site, a site's folder takes the place of the scenario"
            " [default: the scenario congested, with its own model]."
        ),
        show_default=False,
        autocompletion=complete_target,
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
WideOption = Annotated[
    bool,
    typer.Option(
        "--wide", help="Print all columns of tables, even if they do not fit the terminal."
    ),
]


def advise_on_site(folder: Path | None) -> Path | None:
    """Let advised commands name this site, unless they find it by default. Returns `folder`."""
    if folder is not None:
        from drlctl.site.folder import find_site_dir

        is_default = folder.resolve() == find_site_dir().resolve()
        set_advised_site(None if is_default else folder.absolute())
    return folder


SiteOption = Annotated[
    Path | None,
    typer.Option(
        "--site",
        callback=advise_on_site,
        help="Folder of the site [default: $DRLCTL_SITE or ~/.local/share/drlctl/site].",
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
            "Host name or address at which other machines can reach this one; may be repeated"
            " [default: the addresses of its interfaces]."
        ),
    ),
]
MachineNameOption = Annotated[
    str,
    typer.Option("--name", help="Name of this machine in the site [default: its host name]."),
]
ServiceOption = Annotated[
    bool,
    typer.Option(
        "--service",
        help=(
            "Run as a systemd service, now and after each boot; needs sudo. `drlctl down` stops it."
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
            "A data set that training jobs may use on this machine, and its name: a folder with a"
            " subfolder for each class, a .csv or .npz file, or dataset:MODULE:FACTORY for a torch"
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
            "Where training jobs run: cpu, cpu:CORES, cuda, cuda:NUMBER or mps [default: a CUDA GPU"
            " for the data of --data if there is one, otherwise all cores]."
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
    typer.Option(
        exists=True, dir_okay=False, help="File with the backend's bearer token [default: none]."
    ),
]
BackendCaOption = Annotated[
    Path | None,
    typer.Option(
        exists=True,
        dir_okay=False,
        help="PEM file with the backend's certificate authority [default: the system's].",
    ),
]
DeviceOption = Annotated[
    str,
    typer.Option(
        "--address",
        help="Address of the device node [default: the device on this host].",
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
        help="Profile from `drlctl profile` [default: profiles/MODEL.json, or the built-in one].",
    ),
]


def _read_samples(context: typer.Context, samples: str) -> str:
    """Tell `--samples ""` from a command without the option."""
    if samples or not _is_given(context, "samples"):
        return samples
    from drlctl.runtime.models.spec.options import NO_SAMPLES

    return NO_SAMPLES


SamplesOption = Annotated[
    str,
    typer.Option(
        "--samples",
        metavar="PATH",
        callback=_read_samples,
        help=(
            "About 100 typical inputs, without labels, from which smaller variants of the model are"
            " built and tested: a folder of images or WAV files, a .txt file with one text per"
            ' line, or a .csv or .npz file. "" deletes the stored ones [default: those given'
            " earlier]."
        ),
    ),
]
PreprocessOption = Annotated[
    str,
    typer.Option(
        "--preprocess",
        metavar="NAME",
        help=(
            "How the model's inputs were prepared in its training: imagenet, inception (-1..1),"
            " clip, caffe, 0-1 or 0-255 for images, or a sampling rate like 16kHz. With unknown,"
            " it takes only tensors [default: as published, or as given earlier]."
        ),
    ),
]
BundleOption = Annotated[
    Path | None,
    typer.Option(
        "--bundle",
        help="Folder of a policy from `drlctl train` [default: none].",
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
    str,
    typer.Option(
        metavar="TIME",
        help="Latency SLO, such as 300ms [default: 2s, unless the site or scenario has its own].",
    ),
]
OnTimeOption = Annotated[
    str,
    typer.Option(
        metavar="PERCENT",
        help="Share of requests that must meet the SLO, such as 99% [default: no target].",
    ),
]
TrafficOption = Annotated[
    str,
    typer.Option(
        metavar="SIZE", help="Traffic budget per device and month, such as 2GB [default: no limit]."
    ),
]
EnergyOption = Annotated[
    str,
    typer.Option(
        metavar="ENERGY",
        help="Energy budget per device and month, such as 500Wh [default: no limit].",
    ),
]
DegradeOption = Annotated[
    bool | None,
    typer.Option(
        help=(
            "Switch to a smaller variant when the full model would miss the SLO or a budget. Your"
            " own model needs --samples for that [default: off, unless the site or scenario has"
            " it on]."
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
    return {name for name in context.params if _is_given(context, name)}


def _is_given(context: typer.Context, name: str) -> bool:
    return getattr(context.get_parameter_source(name), "name", "") == "COMMANDLINE"


def split_names(text: str) -> tuple[str, ...]:
    """Read `fp32,int8`; an empty text has no names."""
    if text:
        return tuple(part.strip() for part in text.split(","))
    return ()


def list_goal_settings(
    slo: str, on_time: str = "", traffic: str = "", energy: str = "", *, degrade: bool | None
) -> list[str]:
    """The values of --set for which these options stand. Raises a usage error."""
    require_unit("--slo", slo, "300ms or 2s")
    require_unit("--traffic", traffic, "2GB")
    require_unit("--energy", energy, "500Wh")
    if _is_number(on_time) and float(on_time) >= 1:
        raise typer.BadParameter(f"--on-time takes a percentage. Did you mean {on_time}%?")
    share = on_time.removesuffix("%").strip()
    if on_time and not (_is_number(share) and 0 < float(share) < 100):
        raise typer.BadParameter(
            f"--on-time takes a percentage above 0% and below 100%, such as 99%, but got {on_time}"
        )

    given = {
        "workload.deadline_s": slo,
        "goals.in_time": on_time,
        "goals.traffic_bytes": traffic,
        "goals.energy_joules": energy,
    }
    if degrade is not None:
        given["lossy.under_pressure"] = '["all"]' if degrade else "[]"
    return [f"{key}={value}" for key, value in given.items() if value]


def require_unit(option: str, value: str, example: str) -> None:
    """Raise a usage error unless a given value is a number with a unit.

    Without its unit, `--slo 300` would be five minutes.
    """
    if value[:1].isalpha():
        raise typer.BadParameter(f"{option} takes a value such as {example}, but got {value}")
    if value[-1:].isdigit():
        raise typer.BadParameter(f"{option} needs a unit, as in {example}, but got {value}")


def parse_duration_s(option: str, value: str) -> float:
    """Read a time such as `300ms`. Raises a usage error."""
    from drlctl.runtime.config.units import parse_quantity
    from drlctl.runtime.errors import InvalidConfig

    require_unit(option, value, "300ms or 2s")
    with contextlib.suppress(InvalidConfig):
        duration_s = parse_quantity("duration_s", value)
        if not isinstance(duration_s, str) and duration_s > 0:
            return float(duration_s)
    raise typer.BadParameter(f"{option} takes a positive time such as 300ms, got {value!r}")


def _is_number(text: str) -> bool:
    return text.replace(".", "", 1).isdecimal()


def as_options(settings: Sequence[str] | None) -> list[str]:
    """`--set KEY=VALUE` for each setting, to follow the scenario in a suggested command."""
    return [word for setting in settings or () for word in ("--set", setting)]


def read_classes(path: Path) -> tuple[str, ...]:
    """The names of the classes in the file of `--classes`. Raises InvalidConfig."""
    from drlctl.runtime.storage.class_names import read_class_names

    return read_class_names(path)


def parse_named_paths(options: Iterable[str]) -> dict[str, str]:
    """`NAME=PATH` as a dict. Raises a usage error.

    Paths that exist become absolute. Other values stay, because they may name a data loader.
    """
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
    if any(sign in text for text in urls for sign in "@?"):
        raise typer.BadParameter(
            "the URL of --backend takes neither a password nor a query; put a bearer token into a"
            " file, and give that with --backend-token"
        )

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
