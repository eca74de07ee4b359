"""The functions of the public API that do what the commands do. `drlctl` exports them.

Each takes a scenario as `gymnasium.make` does: the name of a shipped one, the path of a TOML file,
or a Scenario. `profile` is the path of a profile; by default the one that the scenario names, or
else the shipped one of its model.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.own_policies import OwnPolicy
from drlctl.agents.policy import Policy
from drlctl.agents.training.configs import Algorithm
from drlctl.client.client import Client
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.cost.owner_rules import build_owner_rules
from drlctl.envs.make import AnyProfile, AnyScenario, resolve
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.experiments.results.records import Record
from drlctl.experiments.results.runs import open_run
from drlctl.experiments.running.make_records import Annotator, RecordSources
from drlctl.experiments.running.rollout import run_episode
from drlctl.experiments.studies.fit.run import FitRun
from drlctl.experiments.studies.policies.comparison import summarise_run
from drlctl.experiments.studies.policies.simulated import SPLIT
from drlctl.experiments.studies.policies.summary import Summary
from drlctl.experiments.studies.policies.sweep import read_sweep
from drlctl.experiments.studies.reports import write_report
from drlctl.operate.local_site import launch_site
from drlctl.policy.model_policy import ModelPolicy
from drlctl.runtime.config.parsing import decode_config
from drlctl.runtime.host.extras import is_installed, require
from drlctl.runtime.host.platforms import require_posix
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.workflows.comparison.policies import LEARNED
from drlctl.workflows.comparison.simulation import (
    SimulatedPart,
    check_bundles,
    evaluate_simulated,
    make_part_policies,
)
from drlctl.workflows.comparison.sweep import evaluate_sweep
from drlctl.workflows.environments import load_pair
from drlctl.workflows.jobs import fitting
from drlctl.workflows.modelling import building
from drlctl.workflows.serving import choose_scenario, occupy_temporary_site

if TYPE_CHECKING:
    from drlctl.agents.training.train import TrainResult


def add_model(target: str | Path, **options: Any) -> str:
    """Add an ONNX file, hf://OWNER/NAME or package.module:factory, as `drlctl models add` does, and
    return the model's name.

    `options`: `name`, `data`, `unlabelled`, `example`, `weights`, `shape`, `variants`, and settings
    such as `fit`, `mean`, `std`, `colours`, `prediction_type` or `classes` (a list). Raises
    InvalidConfig for these, InvalidDataset, InvalidModel and MissingExtra.
    """
    given = list(options)
    settings = {name: options.pop(name) for name in Settings.__struct_fields__ if name in options}
    plain = msgspec.to_builtins(options | {"settings": settings}, enc_hook=os.fspath)
    return building.add_model(
        str(target), decode_config(plain, ModelOptions, "add_model"), ignore_progress, reset=given
    ).name


@contextmanager
def up(
    *models: str | Path,
    scenario: str = "",
    settings: Sequence[str] = (),
    bundle: str | Path = "",
    http: str = "",
) -> Iterator[Client]:
    """Run a site on this host during a `with` block, as `drlctl up` does, and yield its client.

    A node that crashes is not restarted.

    `models`: ONNX files, hf://OWNER/NAME or names. `settings`: as for `--set`, like
    `workload.deadline_s=300ms`.
    `http`: HOST:PORT for HTTP requests and the dashboard. Raises like `add_model`, and
    SystemFailure if a node does not start.
    """
    require_posix()
    trained = load_bundle(Path(bundle)) if bundle else None
    chosen = choose_scenario(scenario, settings, list(map(str, models)), trained)
    with (
        occupy_temporary_site() as folder,
        launch_site(
            chosen, [ModelPolicy(trained)] if trained else [], http=http, folder=folder
        ) as nodes,
        Client(nodes.device_address) as client,
    ):
        yield client


def train(
    scenario: AnyScenario = "congested",
    *,
    model: str = "",
    profile: AnyProfile = None,
    algo: Algorithm = "ppo",
    fine_tune: bool = False,
    timesteps: int | None = None,
    seed: int = 0,
    out: str | Path = "runs/train",
) -> TrainResult:
    """Train an offloading policy in the simulator with "ppo" or "dqn", as `drlctl train` does.

    Needs the extra `train`.

    `fine_tune`: start from the pretrained policy, and not from random weights.
    `model`: an ONNX file, hf://OWNER/NAME or a name, in place of the scenario's. It is profiled
    once, into the folder `profiles`.
    `timesteps`: number of decisions, by default the scenario's. The result replaces an earlier one
    in the folder `out`. The result has the policy's `bundle_path`, its saving against the queue
    price as `gain_fraction`, and the learning `curve`.
    Raises InvalidConfig for the scenario, InvalidProfile for a profile that does not fit it, and
    MissingExtra.
    """
    require("train")
    from drlctl.agents.training import train as training  # it imports torch

    chosen, measured = load_pair(scenario, profile, model)
    return training.train(
        chosen,
        measured,
        algo=algo,
        fine_tune=fine_tune,
        timesteps=timesteps,
        seed=seed,
        out_dir=Path(out),
    )


def evaluate(
    scenario: AnyScenario = "congested",
    policies: Sequence[str] = (),
    *,
    model: str = "",
    own: Mapping[str, OwnPolicy | Sequence[OwnPolicy]] | None = None,
    bundle: str | Path | Sequence[str | Path] | None = None,
    reference: str | None = None,
    episodes: int = 200,
    profile: AnyProfile = None,
    out: str | Path = "runs",
) -> Summary:
    """Compare policies on the same simulated episodes, as `drlctl evaluate --simulated` does.

    `policies`: names of heuristics, by default all fast ones. `model`: as for `train`.
    `own`: name -> a custom `Policy` class, the result of `as_policy`, the path "AGENT.zip", or a
    function from one observation of the scenario's default environment to its action. A list of
    them is one policy with several training seeds.
    `bundle`: the folder of a trained policy, which takes part as `learned`, or a list. Those that
    differ only in their seed are one row.
    `reference`: the policy with which the others are compared; by default the tuned queue price,
    else greedy, else the first. The run gets a folder in `out`, with episodes.csv, and for
    `drlctl report`.
    Raises InvalidInput for an unknown name or seeds with different settings, InvalidBundle, and
    what `train` raises.
    """
    _, summary = evaluate_simulated(
        *load_pair(scenario, profile, model),
        names=policies,
        own=_list_trainings(own),
        bundles=list(map(Path, _as_list(bundle))),
        reference=reference,
        num_episodes=episodes,
        root=Path(out),
        progress=ignore_progress,
    )
    return summary


def sweep(
    scenario: AnyScenario,
    key: str,
    values: Sequence[float | str],
    policies: Sequence[str] = (),
    *,
    model: str = "",
    own: Mapping[str, OwnPolicy | Sequence[OwnPolicy]] | None = None,
    bundle: str | Path | Sequence[str | Path] | None = None,
    reference: str | None = None,
    episodes: int = 200,
    profile: AnyProfile = None,
    out: str | Path = "runs",
) -> dict[str, Summary]:
    """Run `evaluate` for each value of a scenario's key, as `drlctl evaluate --sweep` does.

    Returns each value, as text, with its summary.

    `values`: numbers, or texts as for `--set`, like "300ms". The run in `out` gets the table, and
    with the extra `report` the plot.
    Raises InvalidConfig for the key or a value, InvalidInput unless the values give different
    scenarios, and what `evaluate` raises.
    """
    folder = evaluate_sweep(
        scenario if isinstance(scenario, Scenario) else load_scenario(scenario),
        key,
        [str(value).lower() if isinstance(value, bool) else str(value) for value in values],
        lambda swept: load_pair(swept, profile, model),
        names=policies,
        own=_list_trainings(own),
        bundles=list(map(Path, _as_list(bundle))),
        reference=reference,
        num_episodes=episodes,
        root=Path(out),
        progress=ignore_progress,
    )
    write_report(folder, html=is_installed("report"))
    return read_sweep(folder)[1]


def _list_trainings(own: Mapping[str, Any] | None) -> dict[str, list[OwnPolicy]]:
    return {
        name: [each if callable(each) else str(each) for each in _as_list(given)]
        for name, given in (own or {}).items()
    }


def _as_list(given: Any) -> list[Any]:
    if given is None:
        return []
    return list(given) if isinstance(given, list | tuple) else [given]


def simulate(
    scenario: AnyScenario,
    policy: str | Path | Callable[..., Any],
    *,
    seed: int = 0,
    profile: AnyProfile = None,
) -> list[Record]:
    """Run one episode in the event-driven simulator, and return a record of each request in the
    order of their arrival.

    `policy`: the name of a heuristic, the Path of a bundle, or a class or function as for
    `evaluate`. The same seed gives all policies the same requests.
    Raises as `evaluate`.
    """
    chosen, measured = resolve(scenario, profile)
    if isinstance(policy, str):
        name = policy
    else:
        name = LEARNED if isinstance(policy, Path) else "own"

    part = SimulatedPart(
        scenario=chosen,
        profile=measured,
        names=(name,),
        bundles={str(policy): load_bundle(policy)} if isinstance(policy, Path) else {},
        own={name: [policy]} if callable(policy) else {},
        seeds=range(seed, seed + 1),
    )
    check_bundles(part)
    decisions = build_cost_model(measured, chosen)
    (made,) = make_part_policies(part, decisions)[name]
    system = EventSystem(chosen, measured, split=SPLIT)
    episode = run_episode(
        system,
        made,
        seed,
        fallback=QueuePrice(decisions),
        rules=build_owner_rules(chosen, measured),
    )
    records = Annotator(
        "", chosen, "simulated", RecordSources(exit_ends=measured.exit_ends)
    ).make_records(episode)
    return sorted(records, key=lambda record: record.request_id)


def fit(scenario: AnyScenario = "calm", *, out: str | Path = "runs") -> FitRun:
    """Run the training job of the scenario's `[fit]` on nodes of this host, as `drlctl fit` does.

    Needs the extra `train`.

    The run gets a folder in `out`. Raises InvalidConfig for the job, InvalidDataset for its data,
    SystemFailure if a node fails.
    """
    chosen = scenario if isinstance(scenario, Scenario) else load_scenario(scenario)
    return fitting.fit(
        chosen, [chosen.fit], root=Path(out), run_name=None, progress=ignore_progress
    )


def load_policy(bundle: str | Path) -> Policy:
    """The trained policy in a bundle's folder. It needs no torch. Raises InvalidBundle."""
    return BundlePolicy(load_bundle(Path(bundle)))


def load_summary(run: str | Path) -> Summary:
    """The summary of a run of `drlctl evaluate` or `drlctl demo`, from its folder.

    Raises InvalidInput.
    """
    return summarise_run(open_run(Path(run)))
