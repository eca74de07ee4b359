"""Train the pretrained policy (agents/heuristics/pretrained.py) from nothing.

    python -m drlctl.experiments.pretraining --traces FOLDER

The shipped weights come from the defaults. Their bits depend on the processor, and on details of
the simulator and the action mask. A training that was stopped goes on when the command is repeated.

In each of many random scenarios, teachers compete, which makes a lesson (lessons.py). The network
learns from all lessons (distillation.py). The network for tau follows (tau.py).
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from math import ceil
from pathlib import Path

import msgspec
import numpy as np
from safetensors.numpy import load_file, save_file

from drlctl.agents.heuristics.pretrained import WEIGHTS
from drlctl.agents.learned.default_tau import TAU_FEATURES, TAU_WEIGHTS
from drlctl.agents.learned.weight_files import save_weights
from drlctl.envs.make import load_shipped_profile
from drlctl.experiments.pretraining.distillation import FEATURES, distil
from drlctl.experiments.pretraining.lessons import Lesson, make_lesson
from drlctl.experiments.pretraining.mixes import (
    BUSY_SITE_MIX,
    HARD_MIX,
    USUAL_MIX,
    Mix,
)
from drlctl.experiments.pretraining.scenarios import (
    BASE_MODELS,
    SampledScenario,
    draw_scenarios,
    write_uplinks,
)
from drlctl.experiments.pretraining.tau import train_tau_network
from drlctl.experiments.pretraining.variations import draw_site, draw_variation
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.profiling.profile import Profile, load_profile
from drlctl.runtime.storage.files import replace_atomically, write_atomically
from drlctl.runtime.transport.link_rates import TraceRate

log = logging.getLogger(__name__)

NUM_ROUNDS = {"generated": 14, "busy-sites": 4, "sites": 3, "variations": 4}
"""The rounds with each kind of scenario."""
NUM_SCENARIOS = 300
"""The scenarios of a round."""
GENERATED_MIXES = (USUAL_MIX, USUAL_MIX, HARD_MIX)
"""The generated scenarios take turns with these."""
FIRST_SCENARIO = 1_000_000
"""Seed of the first scenario for training. Those for evaluation are lower."""

Draw = Callable[[int], SampledScenario]
"""Maps a seed to its scenario."""


def collect_lessons(
    profiles: Sequence[Profile],
    *,
    effort: float,
    seed: int,
    folder: Path,
    measured: TraceRate | None = None,
) -> Lesson:
    """The joined lessons of random scenarios. `folder` keeps those of each round for later calls.

    Raises InvalidInput if that folder is of a training with other arguments, and OSError.
    """
    arguments = {
        "--seed": seed,
        "--profile": [profile.model for profile in profiles],
        "--traces": measured is not None,
        "features": list(FEATURES.state + FEATURES.candidates),
    }
    _claim_folder(folder, arguments)

    draws: dict[str, Draw] = {
        "generated": partial(_generate_scenario, profiles, measured, GENERATED_MIXES),
        "busy-sites": partial(_generate_scenario, profiles, measured, [BUSY_SITE_MIX]),
        "sites": draw_site,
        "variations": draw_variation,
    }
    rounds = [
        (kind, number) for kind, num in NUM_ROUNDS.items() for number in range(ceil(effort * num))
    ]

    lessons = []
    for num_done, (kind, number) in enumerate(rounds, 1):
        path = folder / f"{kind}-{number + 1}.safetensors"
        if not path.exists():
            started_at_s = time.perf_counter()
            _play_round(draws[kind], FIRST_SCENARIO * (1 + seed) + number * NUM_SCENARIOS, path)
            left_min = (time.perf_counter() - started_at_s) * (len(rounds) - num_done) / 60
            log.info("round %d of %d, about %.0f min left", num_done, len(rounds), left_min)
        lessons.append(Lesson(**load_file(path)))
    return Lesson(*map(np.concatenate, zip(*lessons, strict=True)))


def _play_round(draw: Draw, first_seed: int, path: Path) -> None:
    """Save the lessons of NUM_SCENARIOS scenarios. They do not depend on the number of cores."""
    seeds = range(first_seed, first_seed + NUM_SCENARIOS)
    with ProcessPoolExecutor(mp_context=multiprocessing.get_context("fork")) as pool:
        found = filter(None, pool.map(partial(_study_scenario, draw), seeds))
        joined = Lesson(*map(np.stack, zip(*found, strict=True)))
    with replace_atomically(path) as temporary:
        save_file(joined._asdict(), temporary)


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


def _generate_scenario(
    profiles: Sequence[Profile], measured: TraceRate | None, mixes: Sequence[Mix], seed: int
) -> SampledScenario:
    return next(draw_scenarios(profiles, seed, measured, mixes[seed % len(mixes)]))


def _study_scenario(draw: Draw, seed: int) -> Lesson | None:
    return make_lesson(draw(seed), np.random.default_rng(seed))


def main() -> None:
    """Run the training from the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--effort", type=float, default=1.0, help="a factor on the number of scenarios"
    )
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--profile",
        type=Path,
        action="append",
        default=[],
        help="further profiles, besides the installed ones",
    )
    parser.add_argument(
        "--traces",
        type=Path,
        help="folder of measured traces, whose uplinks a third of the scenarios replay",
    )
    parser.add_argument(
        "--lessons",
        type=Path,
        default=Path("runs/lessons"),
        help="folder for the results of each round, from which a training goes on",
    )
    parser.add_argument(
        "--out", type=Path, default=Path("runs/pretrained"), help="folder for the two networks"
    )
    given = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")

    profiles = [*map(load_shipped_profile, BASE_MODELS), *map(load_profile, given.profile)]
    given.out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        measured = write_uplinks(given.traces, Path(folder, "uplinks")) if given.traces else None
        lessons = collect_lessons(
            profiles,
            effort=given.effort,
            seed=given.seed,
            folder=given.lessons,
            measured=measured,
        )

    log.info("training the networks")
    save_weights(dict(distil(lessons, given.seed).arrays), FEATURES, given.out / WEIGHTS.name)
    save_weights(train_tau_network(given.seed).arrays(), TAU_FEATURES, given.out / TAU_WEIGHTS.name)


if __name__ == "__main__":
    main()
