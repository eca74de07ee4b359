"""Train the pretrained policy (agents/heuristics/pretrained.py) from nothing.

    python -m drlctl.experiments.pretraining --traces FOLDER

The defaults make the shipped weights. Processors round differently, so another kind gives other
weights of about the same quality. A training that was stopped goes on when the command is repeated.

Each round searches new random scenarios for policies that beat the network there (lessons.py). A
new network then learns from the lessons of all rounds (distillation.py). The network for tau
follows (tau.py).
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import msgspec
import numpy as np
import torch
from safetensors.numpy import load_file, save_file

from drlctl.agents.heuristics.pretrained import WEIGHTS
from drlctl.agents.learned.default_tau import TAU_FEATURES, TAU_WEIGHTS
from drlctl.agents.learned.network import ScoringNetwork, Weights
from drlctl.agents.learned.weight_files import save_weights
from drlctl.envs.make import load_shipped_profile
from drlctl.experiments.pretraining.distillation import FEATURES, SHAPE, distil, make_first_scorer
from drlctl.experiments.pretraining.lessons import Lesson, join_lessons, make_lesson
from drlctl.experiments.pretraining.scenarios import (
    BASE_MODELS,
    HARD_MIX,
    USUAL_MIX,
    Mix,
    draw_scenarios,
    write_uplinks,
)
from drlctl.experiments.pretraining.tau import train_tau_network
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.profiling.profile import Profile, load_profile
from drlctl.runtime.storage.files import replace_atomically
from drlctl.runtime.transport.link_rates import TraceRate

log = logging.getLogger(__name__)

NUM_ROUNDS, NUM_SCENARIOS = 11, 400
"""The rounds of a training, and the scenarios of each."""
MIXES = (USUAL_MIX,) * 7 + (HARD_MIX,) * 4
"""The scenarios of each round. A longer training begins this list again."""
NUM_UPDATES, NUM_LAST_UPDATES = 3000, 20_000
"""The updates of a network that only leads the next search, and those of the result."""
FIRST_SCENARIO = 1_000_000
"""Seed of the first scenario for training. Those for evaluation are lower."""


def pretrain(
    profiles: Sequence[Profile],
    *,
    num_rounds: int,
    seed: int,
    folder: Path,
    measured: TraceRate | None = None,
) -> Weights:
    """Train in random scenarios. `folder` keeps each round's lessons, also for a longer training.

    Raises InvalidInput if that folder is of a training with other arguments, and OSError.
    """
    torch.set_num_threads(1)
    # The gradients of unlikely candidates are denormal, which is slow.
    torch.set_flush_denormal(True)
    arguments = {
        "--seed": seed,
        "--profile": [profile.model for profile in profiles],
        "--traces": measured is not None,
        "features": list(FEATURES.state + FEATURES.candidates),
    }
    _claim_folder(folder, arguments)

    paths = [folder / f"round-{number + 1}.safetensors" for number in range(num_rounds)]
    for number, path in enumerate(paths):
        if path.exists():
            continue
        started_at_s = time.perf_counter()
        weights = _train_network(paths[:number], NUM_UPDATES, seed)
        first_seed = FIRST_SCENARIO * (1 + seed) + number * NUM_SCENARIOS
        study = partial(_study_scenario, profiles, measured, MIXES[number % len(MIXES)], weights)
        with ProcessPoolExecutor(mp_context=multiprocessing.get_context("fork")) as pool:
            found = pool.map(study, range(first_seed, first_seed + NUM_SCENARIOS))
            lesson = join_lessons([each for each in found if each is not None])
        with replace_atomically(path) as temporary:
            save_file(lesson._asdict(), temporary)

        left_min = (time.perf_counter() - started_at_s) * (num_rounds - number - 1) / 60
        log.info("round %d of %d, about %.0f min left", number + 1, num_rounds, left_min)

    log.info("training the last network")
    return _train_network(paths, NUM_LAST_UPDATES, seed)


def _claim_folder(folder: Path, arguments: dict[str, object]) -> None:
    """Record the arguments in a new folder, or compare them with those of an earlier run."""
    path = folder / "arguments.json"
    if not path.exists():
        folder.mkdir(parents=True, exist_ok=True)
        with replace_atomically(path) as temporary:
            temporary.write_bytes(msgspec.json.encode(arguments))

    saved = msgspec.json.decode(path.read_bytes())
    for name, given in arguments.items():
        if saved[name] != given:
            raise InvalidInput(
                f"{folder} is of a training with {name} {saved[name]}, got {given}; give the same,"
                " or another --lessons"
            )


def _train_network(paths: Sequence[Path], num_updates: int, seed: int) -> Weights:
    """The network that the lessons in these files teach. Without any, it is untrained."""
    torch.manual_seed(seed)
    if not paths:
        return Weights(SHAPE, make_first_scorer().arrays())
    return distil(join_lessons([Lesson(**load_file(path)) for path in paths]), num_updates)


def _study_scenario(
    profiles: Sequence[Profile], measured: TraceRate | None, mix: Mix, weights: Weights, seed: int
) -> Lesson | None:
    problem = next(draw_scenarios(profiles, seed, measured, mix))
    return make_lesson(problem, ScoringNetwork(*weights), np.random.default_rng([seed, 1]))


def main() -> None:
    """Run the training from the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--rounds", type=int, default=NUM_ROUNDS, help=f"of {NUM_SCENARIOS} new scenarios each"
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
        help="folder for the lessons of each round, from which a training goes on",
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
        weights = pretrain(
            profiles,
            num_rounds=given.rounds,
            seed=given.seed,
            folder=given.lessons,
            measured=measured,
        )
    save_weights(dict(weights.arrays), FEATURES, given.out / WEIGHTS.name)
    save_weights(train_tau_network(given.seed).arrays(), TAU_FEATURES, given.out / TAU_WEIGHTS.name)


if __name__ == "__main__":
    main()
