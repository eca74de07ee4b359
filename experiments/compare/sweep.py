"""`drlctl evaluate --sweep` as a function: a simulated comparison for each value of one key."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from drlctl.agents.own_policies import is_function, resolve_own
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import Scenario, override_settings
from drlctl.experiments.compare.comparison import Comparison, Contenders, RunTarget
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.report.sweep import SWEEP_NAME, Sweep
from drlctl.experiments.compare.simulation import SimulatorRunner
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress, divide_progress, ignore_progress
from drlctl.runtime.storage.files import write_json

_SEPARATOR = re.compile(r",(?![^\[{]*[\]}])")
"""A comma outside the brackets of a list or a table."""


class SweptScenario(NamedTuple):
    """A scenario, and its copies with other values of one key."""

    scenario: Scenario
    key: str
    pairs: dict[str, ProfiledScenario]
    """Value -> that copy with its profile."""


def parse_sweep(text: str) -> tuple[str, list[str]]:
    """The key and the values of `KEY=A,B,C`."""
    key, _, values = text.partition("=")
    return key.strip(), [value.strip() for value in _SEPARATOR.split(values)]


def vary_scenario(
    scenario: Scenario,
    key: str,
    values: Sequence[str],
    make_pair: Callable[[Scenario], ProfiledScenario],
) -> SweptScenario:
    """The scenario with each value of the key. `make_pair` finds the profile of a scenario.

    Raises InvalidConfig for a key or a value, and InvalidInput if the values give nothing to
    compare.
    """
    if len(values) < 2 or "" in values:
        raise InvalidInput(
            "a sweep needs a key and at least two values, like workload.rate_per_s=10,20,40; got"
            f" {key}={','.join(values)}"
        )
    pairs = {value: make_pair(override_settings(scenario, [f"{key}={value}"])) for value in values}
    evaluated = [adapt_for_evaluation(pair.scenario) for pair in pairs.values()]
    if any(evaluated.count(each) > 1 for each in evaluated) or len(pairs) < len(values):
        raise InvalidInput(
            f"{key}={','.join(values)} evaluates the same scenario twice; give different values of"
            " a key that it uses"
        )
    return SweptScenario(scenario, key, pairs)


def run_sweep(
    swept: SweptScenario,
    contenders: Contenders,
    runner: SimulatorRunner,
    out: RunTarget,
    progress: Progress = ignore_progress,
) -> RunFolder:
    """Compare the policies on the same seeds for each value, in the subfolders of a new run.

    Raises InvalidInput if the values change the meaning of a function's actions, and what the
    runner raises.
    """
    targets = [
        *(name.partition(", ")[0] for name in contenders.names if ":" in name),
        *(each for trainings in contenders.own.values() for each in trainings),
    ]
    if any(is_function(resolve_own(target)) for target in targets):
        _check_same_actions(swept.key, list(swept.pairs.values()))

    seeds = runner.list_seeds(swept.scenario)
    runner = runner._replace(num_episodes=len(seeds))  # also if the number of devices varies
    folder = create_run(out.root, swept.scenario, seeds=seeds, name=out.name)
    runs = {value: f"value-{number}" for number, value in enumerate(swept.pairs, 1)}
    for (value, pair), part in divide_progress(progress, swept.pairs.items()):
        runner.run(Comparison(*pair, contenders), RunTarget(folder.path, runs[value]), part)
    write_json(folder.path / SWEEP_NAME, Sweep(key=swept.key, runs=runs))
    return folder


def _check_same_actions(key: str, pairs: Sequence[ProfiledScenario]) -> None:
    if len({build_action_set_costs(*pair).decisions for pair in pairs}) > 1:
        raise InvalidInput(
            f"{key} changes the action set, so a function's actions would mean other decisions for"
            " each value; give `drlctl.as_policy(function, env)` with the environment of its"
            " training"
        )
