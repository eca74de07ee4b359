"""Checks for optional dependencies, made before a command begins its work."""

from __future__ import annotations

from importlib.util import find_spec

from drlctl.runtime.errors import MissingExtra

EXTRAS = {
    "train": ("torch", "stable_baselines3"),
    "report": ("matplotlib",),
    "otel": ("opentelemetry.sdk", "opentelemetry.exporter.otlp.proto.http"),
    "tensorboard": ("tensorboard",),
    "tune": ("optuna",),
    "ray": ("ray",),
}
"""Extra -> the packages it installs, by import name."""


def installed(extra: str) -> bool:
    """Whether all packages of an extra are installed."""
    try:
        return all(find_spec(name) is not None for name in EXTRAS[extra])
    except ModuleNotFoundError:  # the parent of a package is missing
        return False


def require(*extras: str) -> None:
    """Raise MissingExtra, with the command that installs them, unless these extras are installed."""
    missing = [extra for extra in extras if not installed(extra)]
    if missing:
        raise MissingExtra(f"this needs the extra {' and '.join(missing)}: pip install 'drlctl[{','.join(missing)}]'")
