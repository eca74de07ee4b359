"""Tells which execution providers compute a node's models, and which have fallen back."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from drlctl.runtime.core.node_spec import HostedModel
from drlctl.runtime.node.workers.channel import EngineStatus


class EngineReport(NamedTuple):
    """The state of the engines for the models in use."""

    providers: dict[str, tuple[str, ...]]
    """`model/variant` -> the execution providers that compute its loaded segments."""
    fault: str
    """Describes the engines that do not compute as configured; empty if all do."""


def report_engines(
    models: Mapping[str, HostedModel], engines: Mapping[str, EngineStatus], served: Collection[str]
) -> EngineReport:
    """Report on the engines of these models.

    Args:
        models: The name of each model -> its version in use.
        engines: The worker process's engines, by the keys of their models.
        served: The names of the models for which `--backend` gives a server; "" stands for all.
    """
    in_use = {name: engines.get(hosted.key, EngineStatus()) for name, hosted in models.items()}
    providers = {
        f"{name}/{variant}": used
        for name, engine in in_use.items()
        for variant, used in engine.providers.items()
    }

    fallbacks = [f"for {name}, {each.fallback}" for name, each in in_use.items() if each.fallback]
    unknown = set(served) - {"", *in_use}
    fallbacks += [f"--backend names {name}, which is no model of the site" for name in unknown]
    fault = f"has fallen back: {'; '.join(fallbacks)}; see its log" if fallbacks else ""
    return EngineReport(providers, fault)
