"""The functions of the public API that do what the commands do. `drlctl` exports them."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.own_policies import OwnPolicy
from drlctl.agents.policy import Policy
from drlctl.agents.rollout import run_episode
from drlctl.agents.training.configs import Algorithm
from drlctl.client.client import Client
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.owner_rules import build_owner_rules
from drlctl.envs.make import AnyProfile, AnyScenario, resolve
from drlctl.envs.objective import OwnPrice
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.experiments.compare.comparison import Comparison, Contenders, RunTarget, load_bundles
from drlctl.experiments.compare.contenders import check_bundles, make_policies
from drlctl.experiments.compare.make_records import Annotator, RecordSources
from drlctl.experiments.compare.matchup import summarise_run
from drlctl.experiments.compare.own_price import CheckedPrice
from drlctl.experiments.compare.policies import LEARNED
from drlctl.experiments.compare.report.summary import Summary
from drlctl.experiments.compare.report.sweep import read_sweep
from drlctl.experiments.compare.simulated_episodes import SPLIT
from drlctl.experiments.compare.simulation import SimulatorRunner
from drlctl.experiments.compare.sweep import run_sweep, vary_scenario
from drlctl.experiments.results.records import Record
from drlctl.experiments.results.runs import open_run
from drlctl.experiments.studies.fit.run import FitRun
from drlctl.experiments.studies.reports import write_report
from drlctl.operate.local_site import launch_site
from drlctl.runtime.config.parsing import decode_config
from drlctl.runtime.host.extras import is_installed, require
from drlctl.runtime.host.platforms import require_posix
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.workflows.environments import load_pair
from drlctl.workflows.jobs import fitting
from drlctl.workflows.modelling import building
from drlctl.workflows.serving import choose_scenario, occupy_temporary_site

if TYPE_CHECKING:
    from drlctl.agents.training.train import TrainResult


def add_model(target: str | Path, **options: Any) -> str:
    """Add a trained network to your models, as `drlctl models add` does.

    Args:
        target: An ONNX file, `hf://OWNER/NAME`, or `package.module:factory`.
        **options: The command's options `name`, `data`, `samples`, `example`, `weights`, `shape`
            and `variants`, and settings such as `preprocess`, `fit`, `mean`, `std`, `colours`,
            `prediction_type` or `classes` (a list). A model whose preprocessing is neither given
            nor published takes only tensors.

    Returns:
        The model's name, which `up`, `train` and `evaluate` accept.

    Raises:
        InvalidConfig: An option is unknown or invalid, the samples need a preprocessing that is
            not known, or the model is blind on them.
        InvalidDataset: The data cannot be read.
        InvalidModel: The network cannot be imported, exported or partitioned.
        MissingExtra: This kind of network needs an extra that is not installed.

    Example:
        >>> drlctl.add_model("classifier.onnx", name="colours", preprocess="0-1")
        'colours'
    """
    given_names = list(options)
    settings = {name: options.pop(name) for name in Settings.__struct_fields__ if name in options}
    plain = msgspec.to_builtins(options | {"settings": settings}, enc_hook=os.fspath)
    model_options = decode_config(plain, ModelOptions, "add_model")

    built = building.add_model(str(target), model_options, ignore_progress, reset=given_names)
    return built.name


@contextmanager
def up(
    *models: str | Path,
    scenario: str = "",
    settings: Sequence[str] = (),
    bundle: str | Path = "",
    http: str = "",
) -> Iterator[Client]:
    """Run a site on this host during a `with` block, as `drlctl up` does.

    A node that crashes is not restarted.

    Args:
        *models: The models to serve, each an ONNX file, `hf://OWNER/NAME` or a name. The default
            is the scenario's model.
        scenario: The name of a built-in scenario, or the path of a TOML file. The default is
            "local", which emulates nothing. Without `models` and `bundle`, it is "congested".
        settings: Changes to the scenario as for `--set`, such as `workload.deadline_s=300ms`.
        bundle: The folder of a trained policy to deploy.
        http: `HOST:PORT` for HTTP requests and the dashboard.

    Yields:
        A client of the site's device.

    Raises:
        SystemFailure: A node does not start.
        DrlctlError: A model cannot be added. `add_model` lists these errors.

    Example:
        >>> with drlctl.up("digits-cnn") as client:
        ...     client.infer("seven.png").prediction
        '7'
    """
    require_posix()
    trained = load_bundle(Path(bundle)) if bundle else None
    names = building.resolve_models(map(str, models))
    chosen = choose_scenario(scenario, settings, names, trained)
    policies = [ModelPolicy(trained)] if trained else []

    with (
        occupy_temporary_site() as folder,
        launch_site(chosen, policies, http=http, folder=folder) as nodes,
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
    """Train an offloading policy in the simulator, as `drlctl train` does.

    Args:
        scenario: The name of a built-in scenario, the path of a TOML file, or a `Scenario`.
        model: An ONNX file, `hf://OWNER/NAME` or a name, in place of the scenario's model. It is
            profiled once, into the folder `profiles`.
        profile: The path of a profile, or a `Profile`. The default is the one that the scenario
            names, or else the shipped profile of its model.
        algo: "ppo" or "dqn".
        fine_tune: Start from the pretrained policy, and not from random weights.
        timesteps: The number of decisions to train on. The default is the scenario's.
        seed: The training seed.
        out: The folder for the result, which replaces an earlier one there.

    Returns:
        The result. It has the policy's `bundle_path`, its saving against the queue price as
        `gain_fraction`, and the learning `curve`.

    Raises:
        InvalidConfig: The scenario is invalid.
        InvalidProfile: The profile does not fit the scenario.
        MissingExtra: The extra `train` is not installed.

    Example:
        This training is far too short for a good policy.

        >>> scenario = drlctl.load_scenario("calm", settings=["workload.num_requests=10"])
        >>> result = drlctl.train(scenario, timesteps=512, out="runs/short")
        >>> result.bundle_path.as_posix()
        'runs/short/bundle'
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
    own_price: OwnPrice | None = None,
    episodes: int = 200,
    profile: AnyProfile = None,
    out: str | Path = "runs",
) -> Summary:
    """Compare policies on the same simulated episodes, as `drlctl evaluate --simulated` does.

    Args:
        scenario: The name of a built-in scenario, the path of a TOML file, or a `Scenario`.
        policies: The names of heuristics. The default is all fast ones.
        model: A model in place of the scenario's, as for `train`.
        own: Custom policies by name. Each is a `Policy` class, the result of `as_policy`, the path
            "AGENT.zip", or a function from one observation of the scenario's default environment
            to its action. A list of them is one policy with several training seeds.
        bundle: The folder of a trained policy, which takes part as `learned`, or a list of such
            folders. Policies that differ only in their seed share one row.
        reference: The policy with which the others are compared. The default is the tuned queue
            price, else greedy, else the first.
        own_price: A function from the quantities of a request to the terms of its cost, as the
            environments take it. It replaces the scenario's objective in all results.
        episodes: The number of episodes for each policy.
        profile: The model's profile, as for `train`.
        out: The folder in which the run gets its own folder. That has episodes.csv, and
            `drlctl evaluate --report` reads it.

    Returns:
        The summary. Its `policies` maps each name to a `PolicySummary`.

    Raises:
        InvalidInput: A name is unknown, the seeds of a policy have different settings, or
            `own_price` fails.
        InvalidBundle: A bundle is damaged, or does not fit the scenario.
        InvalidConfig: The scenario is invalid.
        InvalidProfile: The profile does not fit the scenario.
        MissingExtra: An extra that is needed is not installed.

    Example:
        >>> summary = drlctl.evaluate("congested", ["greedy", "device-only"], episodes=2)
        >>> summary.policies["greedy"].cost_mean < summary.policies["device-only"].cost_mean
        True
    """
    contenders = _make_contenders(policies, own, bundle, reference, own_price)
    comparison = Comparison(*load_pair(scenario, profile, model), contenders)
    _, summary = SimulatorRunner(episodes).run(comparison, RunTarget(Path(out)))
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
    own_price: OwnPrice | None = None,
    episodes: int = 200,
    profile: AnyProfile = None,
    out: str | Path = "runs",
) -> dict[str, Summary]:
    """Run `evaluate` for each value of a scenario's key, as `drlctl evaluate --sweep` does.

    Args:
        scenario: The name of a built-in scenario, the path of a TOML file, or a `Scenario`.
        key: The key to vary, such as `workload.rate_per_s`.
        values: Its values. They are numbers, or texts as for `--set`, such as "300ms".
        policies: The names of heuristics, as for `evaluate`.
        model: A model in place of the scenario's, as for `train`.
        own: Custom policies by name, as for `evaluate`.
        bundle: Trained policies, as for `evaluate`.
        reference: The policy with which the others are compared, as for `evaluate`.
        own_price: Your own cost of a request, as for `evaluate`.
        episodes: The number of episodes for each policy and value.
        profile: The model's profile, as for `train`.
        out: The folder in which the run gets its own folder. That has the table, and with the
            extra `report` also the plot.

    Returns:
        The summary for each value. The keys are the values as text.

    Raises:
        InvalidConfig: The key or a value is invalid.
        InvalidInput: The values do not give different scenarios.
        DrlctlError: The evaluation fails. `evaluate` lists these errors.

    Example:
        >>> summaries = drlctl.sweep("calm", "workload.rate_per_s", [5, 10], ["greedy"], episodes=2)
        >>> list(summaries)
        ['5', '10']
    """
    contenders = _make_contenders(policies, own, bundle, reference, own_price)
    swept = vary_scenario(
        _as_scenario(scenario),
        key,
        [_format_setting(value) for value in values],
        lambda varied: load_pair(varied, profile, model),
    )
    folder = run_sweep(swept, contenders, SimulatorRunner(episodes), RunTarget(Path(out)))
    write_report(folder, html=is_installed("report"))
    _, summaries = read_sweep(folder)
    return summaries


def simulate(
    scenario: AnyScenario,
    policy: str | Path | Callable[..., Any],
    *,
    seed: int = 0,
    profile: AnyProfile = None,
) -> list[Record]:
    """Run one episode in the event-driven simulator.

    Args:
        scenario: The name of a built-in scenario, the path of a TOML file, or a `Scenario`.
        policy: The name of a heuristic, the `Path` of a bundle, or a class or function as in `own`
            of `evaluate`.
        seed: The episode's seed. The same seed gives all policies the same requests.
        profile: The model's profile, as for `train`.

    Returns:
        A `Record` of each request, in the order of their arrival.

    Raises:
        DrlctlError: The scenario, the policy or the profile is invalid. `evaluate` lists these
            errors.

    Example:
        >>> scenario = drlctl.load_scenario("calm", settings=["workload.num_requests=3"])
        >>> [record.placement for record in drlctl.simulate(scenario, "device-only")]
        ['device', 'device', 'device']
    """
    chosen, measured = resolve(scenario, profile)
    if isinstance(policy, str):
        contenders = Contenders([policy])
    elif isinstance(policy, Path):
        contenders = Contenders([LEARNED], load_bundles([policy]))
    else:
        contenders = Contenders(["own"], own={"own": [policy]})

    comparison = Comparison(chosen, measured, contenders)
    check_bundles(comparison)
    cost_model = build_cost_model(measured, chosen)
    policies = make_policies(comparison, cost_model, seeds=range(seed, seed + 1))
    (built_policy,) = policies[contenders.names[0]]

    episode = run_episode(
        EventSystem(chosen, measured, split=SPLIT),
        built_policy,
        seed,
        fallback=QueuePrice(cost_model),
        rules=build_owner_rules(chosen, measured),
    )

    annotator = Annotator("", chosen, "simulated", RecordSources(exit_ends=measured.exit_ends))
    records = annotator.make_records(episode)
    return sorted(records, key=lambda record: record.request_id)


def fit(scenario: AnyScenario = "calm", *, out: str | Path = "runs") -> FitRun:
    """Run a scenario's training job on nodes of this host, as `drlctl fit` does.

    Args:
        scenario: The name of a built-in scenario, the path of a TOML file, or a `Scenario`. Its
            table `[fit]` describes the job.
        out: The folder in which the run gets its own folder.

    Returns:
        The run. It has its `folder`, and the job's summary in `jobs`.

    Raises:
        InvalidConfig: The job is invalid.
        InvalidDataset: The job's data cannot be used.
        MissingExtra: The extra `train` is not installed.
        SystemFailure: A node fails.

    Example:
        >>> settings = ["fit.rounds=2", "fit.data.num_clients=1"]
        >>> run = drlctl.fit(drlctl.load_scenario("local", settings=settings))
        >>> run.jobs[0].rounds
        2
    """
    chosen = _as_scenario(scenario)
    return fitting.fit(
        chosen, [chosen.fit], root=Path(out), run_name=None, progress=ignore_progress
    )


def load_policy(bundle: str | Path) -> Policy:
    """Load a trained policy. This needs no torch.

    Args:
        bundle: The policy's folder, such as the `bundle_path` that `train` returns.

    Returns:
        The policy.

    Raises:
        InvalidBundle: The folder is no bundle, or is damaged.

    Example:
        >>> drlctl.load_policy("runs/train/bundle").name
        'learned'
    """
    return BundlePolicy(load_bundle(Path(bundle)))


def load_summary(run: str | Path) -> Summary:
    """Load the summary of a run of `evaluate`, `drlctl evaluate` or `drlctl demo`.

    Args:
        run: The run's folder.

    Returns:
        The summary, as `evaluate` returns it.

    Raises:
        InvalidInput: The folder has no results of such a run.

    Example:
        >>> name = drlctl.evaluate("calm", ["greedy"], episodes=2).run
        >>> list(drlctl.load_summary(f"runs/{name}").policies)
        ['greedy']
    """
    return summarise_run(open_run(Path(run)))


def _as_scenario(scenario: AnyScenario) -> Scenario:
    if isinstance(scenario, Scenario):
        return scenario
    return load_scenario(scenario)


def _as_list(given: Any) -> list[Any]:
    """The items of an argument that may be None, a single item, or a list or tuple."""
    if given is None:
        return []
    return list(given) if isinstance(given, list | tuple) else [given]


def _format_setting(value: float | str) -> str:
    """A value as `--set` takes it. TOML writes booleans in lower case."""
    return str(value).lower() if isinstance(value, bool) else str(value)


def _make_contenders(
    names: Sequence[str],
    own: Mapping[str, Any] | None,
    bundle: str | Path | Sequence[str | Path] | None,
    reference: str | None,
    own_price: OwnPrice | None,
) -> Contenders:
    """The policies for these arguments of `evaluate`. The paths of agents become strings."""
    trainings = {
        name: [policy if callable(policy) else str(policy) for policy in _as_list(given)]
        for name, given in (own or {}).items()
    }
    price = None if own_price is None else CheckedPrice(own_price)
    return Contenders(names, load_bundles(_as_list(bundle)), trainings, reference, own_price=price)
