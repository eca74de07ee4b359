"""Optional dependencies: whether they are installed, and the command that installs them."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec

from drlctl.runtime.errors import InvalidInput, MissingExtra
from drlctl.runtime.host.advice import quote

EXTRAS = {
    "site": ("onnx", "scipy"),
    "train": ("torch", "stable_baselines3"),
    "report": ("matplotlib",),
    "otel": ("opentelemetry.sdk", "opentelemetry.exporter.otlp.proto.http"),
    "mdns": ("zeroconf",),
    "tensorboard": ("tensorboard",),
    "ray": ("ray",),
    "pettingzoo": ("pettingzoo",),
    "video": ("av",),
    "mqtt": ("paho.mqtt",),
}
"""Extra -> the packages it installs, by import name."""
FEATURES = {
    "site": "model building",
    "train": "PyTorch",
    "report": "plotting",
    "otel": "OpenTelemetry",
    "mdns": "mDNS",
    "mqtt": "MQTT",
    "tensorboard": "TensorBoard",
    "ray": "Ray",
    "pettingzoo": "PettingZoo",
    "hub": "Hugging Face",
}
"""Extra -> what error messages call it, if that is not its name."""


@contextmanager
def needs_extra(extra: str, purpose: str) -> Iterator[None]:
    """Raise MissingExtra if an import in the `with` block does not find its package."""
    try:
        yield
    except ModuleNotFoundError as exc:
        raise make_extra_error(purpose, extra) from exc


def is_installed(extra: str) -> bool:
    """Whether all packages of an extra are installed."""
    try:
        return all(find_spec(name) is not None for name in EXTRAS[extra])
    except ModuleNotFoundError:  # the parent of a package is missing
        return False


def require(*extras: str) -> None:
    """Raise MissingExtra unless these extras are installed.

    The error message has the command that installs them.
    """
    missing = [extra for extra in extras if not is_installed(extra)]
    if missing:
        raise make_extra_error("this command", *missing)


def make_extra_error(what: str, *extras: str) -> MissingExtra:
    """Make the error that says that `what`, such as "building a model", needs these extras."""
    missing = " and ".join(FEATURES.get(extra, extra) for extra in extras)
    return MissingExtra(
        f"{what} needs {missing} support, which is not installed; run `drlctl doctor --install"
        f" {quote(*extras)}`"
    )


def make_install_command(*extras: str) -> list[str]:
    """The command that adds these extras to the running Python.

    The extra "" stands for the packages that drlctl always needs.

    The command names the extras' packages instead of drlctl, because drlctl is not on PyPI and its
    source may be gone.
    Raises InvalidInput for an unknown extra.
    """
    if find_spec("pip"):
        command = [sys.executable, "-m", "pip", "install"]
    else:
        command = ["uv", "pip", "install", "--python", sys.executable]
    for extra in extras:
        if not (requirements := list_requirements(extra)):
            raise InvalidInput(f"unknown extra {extra!r}; docs/start/install.md lists them")
        command += requirements.values()
    return command


def list_requirements(extra: str) -> dict[str, str]:
    """Map each package of an extra to its requirement, such as "torch>=2.7".

    The requirements are those of the installed drlctl. The extra "" stands for the packages that
    drlctl always needs.
    """
    from importlib.metadata import requires  # nodes do not need it to start

    # A line is like `torch>=2.7; extra == "train"`. The marker follows the semicolon.
    parts = [line.partition(";") for line in requires("drlctl") or ()]
    chosen = [
        text
        for text, _, marker in parts
        if (extra in re.findall(r"extra == .([\w-]+)", marker) if extra else not marker)
    ]
    return {re.split(r"[^\w.-]", text)[0]: text for text in chosen}
