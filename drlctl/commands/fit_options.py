"""Turn the options of `drlctl fit` into a job's scenario, and refuse those without effect.

An option about the job first becomes a `--set` setting: `--rounds 5` becomes `fit.rounds=5`.
`load_job_scenario` applies the settings to a scenario, for nodes on this host. `load_site_job`
applies them on top of the [fit] table of a site.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from drlctl.envs.scenario import Scenario
    from drlctl.runtime.core.topology import Topology
    from drlctl.runtime.messages import FitJob

RoundsOption = Annotated[
    int | None, typer.Option(min=1, help="Number of training rounds [default: the scenario's].")
]
TauOption = Annotated[
    str,
    typer.Option(
        help=(
            "Aggregation frequency: local steps per round, or adaptive (Wang et al., JSAC 2019)"
            " [default: the scenario's]."
        )
    ),
]
JobSeedOption = Annotated[
    int | None,
    typer.Option(
        min=0,
        help=(
            "Seed of the initial weights, the partition and the minibatches [default: the"
            " scenario's]."
        ),
    ),
]

LEARNING_RATES = {"adamw": 1e-3, "sgd": 1e-2}
"""Default learning rates for a model.

Source: torch's default for AdamW, and its tutorial on transfer learning for the order of SGD's.
"""
OWN_DATA_DEADLINE_S = 3600.0
"""Default time limit of a round on the clients' own data.

A round leaves out a lost or hung client long before this limit.
"""
MINIBATCH_SEEDS = 1000
"""Distance between the minibatch seeds of two jobs; each client adds its number."""

USED_KEYS = ("fit", "topology", "name", "description", "model", "other_models")
"""The keys of a scenario that a training job on its own nodes uses."""
AVERAGING = ("federated", "hierarchical", "split")
"""Architectures in which a server aggregates updates."""

_NEEDS: dict[str, tuple[str, Callable[[FitJob], bool]]] = {
    "fit.aggregator": (
        "--architecture federated, hierarchical or split",
        lambda job: job.architecture in AVERAGING,
    ),
    "fit.data.alpha": (
        "fit.data.partition=dirichlet",
        lambda job: job.data.partition == "dirichlet",
    ),
    "fit.cut": ("--architecture split", lambda job: job.architecture == "split"),
    "fit.edge_rounds": (
        "--architecture hierarchical",
        lambda job: job.architecture == "hierarchical",
    ),
    "fit.labels_stay": ("--architecture split", lambda job: job.architecture == "split"),
    "fit.peers": ("--architecture gossip", lambda job: job.architecture == "gossip"),
}
"""Keys that have an effect only together with another option or setting.

Each maps to that option or setting, and to a test of whether a job has it.
"""

AFTER_THE_JOB = frozenset({"build", "release", "canary", "site"})
"""Options that may also be given for a finished run."""
ON_MACHINES = frozenset({"site", "client"})
"""Options that choose the devices of a site."""
NOT_ON_A_SITE = (
    "topology",
    "fit.name",
    "fit.root",
    "fit.data.num_clients",
    "fit.data.partition",
    "fit.data.alpha",
    "fit.data.source",
)
"""Keys that a site's machines determine.

The configuration of `drlctl up` may still have them, for the job that it starts itself.
"""
NOT_TO_COMPARE = (
    "fit.architecture",
    "fit.cut",
    "fit.edge_rounds",
    "fit.labels_stay",
    "fit.stragglers",
    "fit.air",
)
"""Keys that differ between the jobs of `drlctl study fit`."""


def as_settings(
    *,
    clients: int | None = None,
    architecture: str = "",
    rounds: int | None = None,
    tau: str = "",
    data: str = "",
    seed: int | None = None,
) -> list[str]:
    """The options of a job as the `--set` settings that they stand for."""
    values = {
        "data.num_clients": clients,
        "architecture": architecture or None,
        "rounds": rounds,
        "data.source": data or None,
    }
    if seed is not None:
        values |= {"seed": seed, "data.seed": seed, "local.seed": MINIBATCH_SEEDS * seed}
    if tau:
        values["local.epochs"] = 0  # without epochs, a round has tau steps
    if tau.isdecimal() and int(tau) > 0:
        values |= {"tau.rule": "fixed", "tau.tau": int(tau), "tau.max_tau": max(100, int(tau))}
    elif tau == "adaptive":
        values |= {"tau.rule": "adaptive", "tau.tau": 1}
    elif tau:
        raise typer.BadParameter(
            f"tau is a number of local steps or 'adaptive', got {tau!r}", param_hint="--tau"
        )

    return [
        f"fit.{key}={json.dumps(value, ensure_ascii=False)}"
        for key, value in values.items()
        if value is not None
    ]


def make_model_settings(
    *,
    model: str,
    head: bool,
    classes: Sequence[str],
    epochs: int | None,
    freeze: int | None,
    learning_rate: float | None,
) -> list[str]:
    """The options about a model and its optimiser as the `--set` settings that they stand for."""
    values = {
        "model": model,
        "head_only": head,
        "data.classes": list(classes),
        "local.epochs": epochs,
        "tau.rule": "fixed" if epochs else None,
        "frozen_layers": freeze,
        "local.learning_rate": learning_rate,
    }
    return [
        f"fit.{key}={json.dumps(value, ensure_ascii=False)}"
        for key, value in values.items()
        if value
    ]


def _read_values(settings: Sequence[str]) -> dict[str, str]:
    """Key -> its last value, as text without quotes."""
    return {
        key.strip(): value.strip('" ')
        for key, _, value in (setting.partition("=") for setting in settings)
    }


def make_model_defaults(settings: Sequence[str]) -> list[str]:
    """The default settings for a model without a scenario.

    They are AdamW and one epoch per round, unless `settings` conflict with that.
    """
    values = _read_values(settings)
    needs_sgd = values.get("fit.tau.rule") == "adaptive" or "fit.local.momentum" in values
    optimiser = values.get("fit.local.optimiser", "sgd" if needs_sgd else "adamw")
    is_averaged = values.get("fit.architecture", "federated") in {"federated", "hierarchical"}
    counts_epochs = is_averaged and not find_keys_below(settings, ("fit.tau", "fit.stragglers"))
    rate = LEARNING_RATES.get(optimiser, LEARNING_RATES["sgd"])
    return [
        f"fit.local.optimiser={optimiser}",
        f"fit.local.learning_rate={rate}",
        f"fit.local.epochs={int(counts_epochs)}",
    ]


def load_site_job(site: Path, settings: Sequence[str], data: str) -> Scenario:
    """The scenario of a job on a site.

    The defaults for a model apply first, then the site's [fit], and then `settings`.

    `data`: the name under which the devices keep their data. By default it is the site's
    `fit.data.source`, or else the model's name. Last, `hand_tau_to_policy` may let the site's
    policy decide tau.
    """
    from msgspec.structs import replace

    from drlctl.site.site_config import read_fit_settings, read_site_scenario
    from drlctl.workflows.jobs.site_job import hand_tau_to_policy

    refuse_beside(
        "--set",
        "the machines of a site have their own places and data",
        find_keys_below(settings, NOT_ON_A_SITE),
    )
    site_config = read_site_scenario(site)
    site_settings = read_fit_settings(site)
    usable = [setting for setting in site_settings if not find_keys_below([setting], NOT_ON_A_SITE)]
    explicit = [*usable, *settings]
    defaults = [
        f"fit.model={json.dumps(site_config.model)}",
        f"fit.round_deadline_s={OWN_DATA_DEADLINE_S}",
        *make_model_defaults(explicit),
    ]
    scenario = load_job_scenario("local", [*defaults, *explicit, "fit.data.partition=own"])
    saves_traffic = bool(site_config.goals.traffic_bytes)
    job = hand_tau_to_policy(site, scenario.fit, _list_keys(explicit), saves_traffic=saves_traffic)

    # The name of the data is put in directly. As a setting, it could be taken for a folder of this
    # host.
    if not data and find_keys_below(site_settings, ["fit.data.source"]):
        data = site_config.fit.data.source
    return scenario.replace_fit(replace(job, data=replace(job.data, source=data or job.model)))


def load_job_scenario(name_or_path: str, settings: Sequence[str]) -> Scenario:
    """The scenario with these settings. A split job has cut 1, unless something else is given.

    Raises InvalidConfig with the key that is wrong, and a usage error for a setting without effect
    on the job.
    """
    from drlctl.envs.scenario import load_scenario, override_settings
    from drlctl.runtime.errors import InvalidConfig

    scenario = load_scenario(name_or_path)
    if _read_values(settings).get("fit.architecture") == "split" and not scenario.fit.cut:
        first_cut = ["fit.cut=1"]
    else:
        first_cut = []
    scenario = override_settings(scenario, [*first_cut, *settings])
    job = scenario.fit
    num_edges = scenario.topology.num_edges
    if job.root == "edge" and num_edges > 1:
        raise InvalidConfig(
            f"a job whose server is the edge needs one edge, got {num_edges}: set"
            " topology.num_edges to 1"
        )
    if num_edges > job.data.num_clients:
        raise InvalidConfig(
            f"each edge needs a client, got {num_edges} edges and {job.data.num_clients} clients"
        )
    _check_named_nodes(scenario.topology, job.data.num_clients)
    _refuse_without_effect(settings, job)
    return scenario


def _check_named_nodes(topology: Topology, num_clients: int) -> None:
    """Raise InvalidConfig unless each named device is a client, and each edge is home to one."""
    from drlctl.runtime.errors import InvalidConfig

    if not topology.devices:
        return
    if topology.num_devices != num_clients:
        raise InvalidConfig(
            f"the job has {num_clients} clients, but the scenario names {topology.num_devices}"
            " devices; set --clients to that"
        )
    homes = {
        topology.list_servers(name, index)[0]
        for index, name in enumerate(topology.list_names("device"))
    }
    if unused := [edge for edge in topology.list_names("edge") if edge not in homes]:
        raise InvalidConfig(
            f"each edge needs a client, but {unused[0]} is no device's home edge; change the"
            " devices' `edges`, or remove it"
        )


def _refuse_without_effect(settings: Sequence[str], job: FitJob) -> None:
    if unused := sorted(set(_list_keys(settings)) - set(find_keys_below(settings, USED_KEYS))):
        raise typer.BadParameter(
            f"a training job uses [fit] and [topology]; leave out {', '.join(unused)}",
            param_hint="--set",
        )

    refuse_beside(
        "--set",
        "the job trains the model's network",
        find_keys_below(settings, ("fit.network", "fit.facts")),
    )
    for key in find_keys_below(settings, _NEEDS):
        needed, has_it = _NEEDS[key]
        if not has_it(job):
            raise typer.BadParameter(
                f"{key} has an effect only with {needed}; this job is {job.architecture}, with"
                f" {job.data.partition} data",
                param_hint="--set",
            )


def refuse_between(given: Collection[str]) -> None:
    """Raise a usage error for options that exclude each other.

    `given`: the command's parameters that were on the command line.
    """
    if "resume" in given:
        refuse_beside(
            "--resume",
            "the run's folder has the settings of its jobs",
            _spell_options(set(given) - {"resume", "strategy", "wide", "as_json", *AFTER_THE_JOB}),
        )
    if "canary" in given and "release" not in given:
        raise typer.BadParameter(
            "it has an effect only with --release; leave it out", param_hint="--canary/--no-canary"
        )
    if "epochs" in given:
        refuse_beside(
            "--epochs",
            "a round has epochs or tau steps",
            _spell_options({"tau"}.intersection(given)),
        )

    for option in _spell_options({"clients", "scenario"}.intersection(given)):
        refuse_beside(
            option, "it starts nodes on this host", _spell_options(ON_MACHINES.intersection(given))
        )


def refuse_beside(mode: str, why: str, others: Sequence[str]) -> None:
    """Raise a usage error unless `others` is empty.

    `others`: the given options or keys that have no effect beside the option `mode`.
    """
    if others:
        raise typer.BadParameter(f"{why}; leave out {', '.join(others)}", param_hint=mode)


def find_keys_below(settings: Sequence[str], tables: Collection[str]) -> list[str]:
    """The keys of the settings that are among `tables`, or inside one of them."""
    return [
        key
        for key in _list_keys(settings)
        if any(f"{key}.".startswith(f"{table}.") for table in tables)
    ]


def _list_keys(settings: Sequence[str]) -> list[str]:
    return [setting.partition("=")[0].strip() for setting in settings]


def _spell_options(names: Collection[str]) -> list[str]:
    irregular = {"model": "MODEL", "scenario": "SCENARIO", "settings": "--set"}
    return [irregular.get(name, f"--{name}".replace("_", "-")) for name in sorted(names)]
