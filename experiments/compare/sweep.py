"""`drlctl evaluate --sweep` as a function: a simulated comparison for each value of one key."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from drlctl.agents.own_policies import OwnPolicy, is_function, resolve_own
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import Scenario, override_settings
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.report.simulated import FIRST_SEED
from drlctl.experiments.compare.report.sweep import SWEEP_NAME, Sweep
from drlctl.experiments.compare.simulation import evaluate_simulated
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress, divide_progress
from drlctl.runtime.storage.files import write_json

_SEPARATOR = re.compile(r",(?![^\[{]*[\]}])")
"""A comma outside the brackets of a list or a table."""


def parse_sweep(text: str) -> tuple[str, list[str]]:
    """The key and the values of `KEY=A,B,C`."""
    key, _, values = text.partition("=")
    return key.strip(), [value.strip() for value in _SEPARATOR.split(values)]


def evaluate_sweep(
    scenario: Scenario,
    key: str,
    values: Sequence[str],
    make_pair: Callable[[Scenario], ProfiledScenario],
    *,
    names: Sequence[str],
    own: Mapping[str, Sequence[OwnPolicy]],
    num_episodes: int,
    root: Path,
    name: str | None = None,
    progress: Progress,
    **options: Any,
) -> RunFolder:
    """Run `evaluate_simulated` for each value, in the subfolders of a new run.

    `make_pair` finds the profile of a scenario.

    Raises InvalidConfig for a key or a value, InvalidInput if the values give nothing to compare,
    and what `evaluate_simulated` raises.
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
    targets = [
        *(name.partition(", ")[0] for name in names if ":" in name),
        *(each for trainings in own.values() for each in trainings),
    ]
    if any(is_function(resolve_own(target)) for target in targets):
        _check_same_actions(key, list(pairs.values()))

    folder = create_run(
        root, scenario, seeds=range(FIRST_SEED, FIRST_SEED + num_episodes), name=name
    )
    runs = {value: f"value-{number}" for number, value in enumerate(values, 1)}
    for value, part in divide_progress(progress, values):
        evaluate_simulated(
            *pairs[value],
            names=names,
            own=own,
            num_episodes=num_episodes,
            root=folder.path,
            name=runs[value],
            progress=part,
            **options,
        )
    write_json(folder.path / SWEEP_NAME, Sweep(key=key, runs=runs))
    return folder


def _check_same_actions(key: str, pairs: Sequence[ProfiledScenario]) -> None:
    if len({build_action_set_costs(*pair).decisions for pair in pairs}) > 1:
        raise InvalidInput(
            f"{key} changes the action set, so a function's actions would mean other decisions for"
            " each value; give `drlctl.as_policy(function, env)` with the environment of its"
            " training"
        )
