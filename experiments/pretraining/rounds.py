"""The rounds of a pretraining. Each makes the lessons of some scenarios of one kind.

Rounds do not depend on each other. So they run in any order, on this host or on a Ray cluster, and
a training that was stopped keeps those that it has finished.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import ceil
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
from safetensors.numpy import load_file, save_file

from drlctl.envs.features.encoder import CANDIDATE, STATE
from drlctl.experiments.pretraining.lessons import Lesson, make_lesson
from drlctl.experiments.pretraining.mixes import BUSY_SITE_MIX, HARD_MIX, USUAL_MIX, Mix
from drlctl.experiments.pretraining.scenarios import SampledScenario, draw_scenarios
from drlctl.experiments.pretraining.variations import draw_fleet, draw_site, draw_variation
from drlctl.experiments.spread import Part, spread
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress, ignore_progress
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.storage.files import replace_atomically, write_atomically
from drlctl.runtime.transport.link_rates import TraceRate

NUM_ROUNDS = {"generated": 14, "busy-sites": 3, "sites": 3, "variations": 4, "fleets": 2}
"""The rounds with each kind of scenario."""
NUM_SCENARIOS = 300
"""The scenarios of a round."""
GENERATED_MIXES = (USUAL_MIX, USUAL_MIX, HARD_MIX)
"""The generated scenarios take turns with these."""
FIRST_SCENARIO = 1_000_000
"""Seed of the first scenario for training. Those for evaluation are lower."""

Draw = Callable[[int], SampledScenario]
"""Maps a seed to its scenario."""


class Round(NamedTuple):
    """The scenarios of a round."""

    draw: Draw
    seeds: range


def collect_lessons(
    profiles: Sequence[Profile],
    *,
    effort: float,
    seed: int,
    folder: Path,
    measured: TraceRate | None = None,
    ray: str = "",
    progress: Progress = ignore_progress,
) -> Lesson:
    """The joined lessons of all rounds. `folder` keeps those of each round for later calls.

    `effort` is a factor on NUM_ROUNDS, and `ray` is that of `spread`.
    Raises InvalidInput if the folder is of a training with other arguments, and OSError.
    """
    arguments = {
        "--seed": seed,
        "--profile": [profile.model for profile in profiles],
        "--traces": measured is not None,
        "features": [*STATE, *CANDIDATE],
    }
    _claim_folder(folder, arguments)

    draws: dict[str, Draw] = {
        "generated": partial(_generate_scenario, profiles, measured, GENERATED_MIXES),
        "busy-sites": partial(_generate_scenario, profiles, measured, [BUSY_SITE_MIX]),
        "sites": draw_site,
        "variations": draw_variation,
        "fleets": draw_fleet,
    }
    parts = [
        Part(f"{kind}-{number + 1}", Round(draws[kind], _list_seeds(seed, number)))
        for kind, num in NUM_ROUNDS.items()
        for number in range(ceil(effort * num))
    ]
    paths = {part.name: folder / f"{part.name}.safetensors" for part in parts}

    missing = [part for part in parts if not paths[part.name].exists()]
    for part, lessons in spread(play_round, missing, ray=ray, progress=progress):
        with replace_atomically(paths[part.name]) as temporary:
            save_file(lessons._asdict(), temporary)

    by_round = (Lesson(**load_file(path)) for path in paths.values())
    return Lesson(*map(np.concatenate, zip(*by_round, strict=True)))


def play_round(part: Part, progress: Progress) -> Lesson:
    """The joined lessons of a Round."""
    draw, seeds = part.argument
    lessons = []
    for index, seed in enumerate(seeds):
        progress("comparing teachers", index / len(seeds))
        if lesson := make_lesson(draw(seed), np.random.default_rng(seed)):
            lessons.append(lesson)
    return Lesson(*map(np.stack, zip(*lessons, strict=True)))


def _list_seeds(training_seed: int, round_number: int) -> range:
    first = FIRST_SCENARIO * (1 + training_seed) + round_number * NUM_SCENARIOS
    return range(first, first + NUM_SCENARIOS)


def _generate_scenario(
    profiles: Sequence[Profile], measured: TraceRate | None, mixes: Sequence[Mix], seed: int
) -> SampledScenario:
    return next(draw_scenarios(profiles, seed, measured, mixes[seed % len(mixes)]))


def _claim_folder(folder: Path, arguments: dict[str, object]) -> None:
    """Record the arguments in a new folder, or compare them with those of an earlier run."""
    path = folder / "arguments.json"
    if not path.exists():
        folder.mkdir(parents=True, exist_ok=True)
        write_atomically(path, msgspec.json.encode(arguments))

    saved = msgspec.json.decode(path.read_bytes())
    for name, given in arguments.items():
        if saved[name] != given:
            raise InvalidInput(
                f"{folder} is of a training with {name} {saved[name]}, got {given}; give the same,"
                " or another --lessons"
            )
