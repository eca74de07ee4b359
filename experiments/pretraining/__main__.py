"""Train the pretrained policy (agents/heuristics/pretrained.py) from nothing.

    python -m drlctl.experiments.pretraining --traces FOLDER

A training that was stopped goes on when the command is repeated. The defaults make the shipped
network for tau, but not yet one for requests that beats the shipped one (docs/train/policy.md).
Processors round differently, so another kind gives other weights of about the same quality.

PPO improves the network in ever new random scenarios, and its last weights are the result. No
scenario selects among checkpoints, since one rare miss can dominate a mean. The network for tau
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
from typing import Any

import torch

from drlctl.agents.heuristics.pretrained import WEIGHTS
from drlctl.agents.learned.default_tau import TAU_FEATURES, TAU_WEIGHTS
from drlctl.agents.learned.weight_files import save_weights
from drlctl.envs.make import load_shipped_profile
from drlctl.experiments.pretraining.improvement import FEATURES, NUM_NEW, Improver
from drlctl.experiments.pretraining.scenarios import BASE_MODELS, draw_scenarios, write_uplinks
from drlctl.experiments.pretraining.tau import train_tau_network
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.profiling.profile import Profile, load_profile
from drlctl.runtime.storage.files import replace_atomically
from drlctl.runtime.transport.link_rates import TraceRate

log = logging.getLogger(__name__)

NUM_ROUNDS = 240
FIRST_SCENARIO = 1_000_000
"""Seed of the first scenario for training. Those for evaluation are lower."""


def pretrain(
    profiles: Sequence[Profile],
    *,
    num_rounds: int,
    seed: int,
    checkpoint: Path,
    measured: TraceRate | None = None,
) -> Improver:
    """Train in random scenarios, and save the state in `checkpoint` after each round.

    Raises InvalidInput if that file is of a training with other arguments, and OSError.
    """
    torch.set_num_threads(1)
    # The gradients of unlikely candidates are denormal, which is slow.
    torch.set_flush_denormal(True)
    torch.manual_seed(seed)
    first_seed = FIRST_SCENARIO * (1 + seed)
    arguments = {
        "--rounds": num_rounds,
        "--seed": seed,
        "--profile": [profile.model for profile in profiles],
        "--traces": measured is not None,
    }

    with ProcessPoolExecutor(mp_context=multiprocessing.get_context("fork")) as pool:
        improver = Improver(partial(draw_scenarios, profiles, measured=measured), pool)
        num_done = 0
        if checkpoint.exists():
            num_done = _resume(improver, checkpoint, arguments)
        else:
            improver.standardise(first_seed)

        started_at_s = time.perf_counter()
        for number in range(num_done + 1, num_rounds + 1):
            improver.play_round(first_seed + number * NUM_NEW, number / num_rounds)
            saved = {"arguments": arguments, "num_done": number, "state": improver.state_dict()}
            with replace_atomically(checkpoint) as temporary:
                torch.save(saved, temporary)

            round_s = (time.perf_counter() - started_at_s) / (number - num_done)
            left_min = round_s * (num_rounds - number) / 60
            log.info("round %d of %d, about %.0f min left", number, num_rounds, left_min)
    return improver


def _resume(improver: Improver, checkpoint: Path, arguments: dict[str, Any]) -> int:
    """Load a checkpoint, and return the number of its rounds."""
    saved = torch.load(checkpoint, weights_only=True)
    for name, given in arguments.items():
        if saved["arguments"][name] != given:
            raise InvalidInput(
                f"{checkpoint} is of a training with {name} {saved['arguments'][name]}, got"
                f" {given}; give the same, or another --checkpoint"
            )
    improver.load_state_dict(saved["state"])
    return int(saved["num_done"])


def main() -> None:
    """Run the training from the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--rounds", type=int, default=NUM_ROUNDS, help="PPO's rounds, each in new scenarios"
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
        "--checkpoint",
        type=Path,
        default=Path("runs/pretraining.pt"),
        help="file with the state after each round, from which a training goes on",
    )
    parser.add_argument(
        "--out", type=Path, default=Path("runs/pretrained"), help="folder for the two networks"
    )
    given = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")

    profiles = [*map(load_shipped_profile, BASE_MODELS), *map(load_profile, given.profile)]
    for needed in (given.checkpoint.parent, given.out):
        needed.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        measured = write_uplinks(given.traces, Path(folder, "uplinks")) if given.traces else None
        improver = pretrain(
            profiles,
            num_rounds=given.rounds,
            seed=given.seed,
            checkpoint=given.checkpoint,
            measured=measured,
        )
    save_weights(improver.scorer.arrays(), FEATURES, given.out / WEIGHTS.name)
    save_weights(train_tau_network(given.seed).arrays(), TAU_FEATURES, given.out / TAU_WEIGHTS.name)


if __name__ == "__main__":
    main()
