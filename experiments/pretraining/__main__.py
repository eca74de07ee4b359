"""Train the pretrained policy (agents/heuristics/pretrained.py) from nothing.

    python -m drlctl.experiments.pretraining --traces FOLDER

The shipped weights come from the defaults. Their bits depend on the processor, and on details of
the simulator and the action mask. A training that was stopped goes on when the command is repeated.

In each of many random scenarios (rounds.py), teachers compete, which makes a lesson (lessons.py).
Several networks learn from all lessons (distillation.py), and are merged into one (ensemble.py).
The network for tau follows (tau.py).
"""

from __future__ import annotations

import argparse
from pathlib import Path

from drlctl.agents.heuristics.pretrained import WEIGHTS
from drlctl.agents.learned.default_tau import TAU_FEATURES, TAU_WEIGHTS
from drlctl.agents.learned.weight_files import save_weights
from drlctl.envs.make import load_shipped_profile
from drlctl.experiments.pretraining.distillation import FEATURES
from drlctl.experiments.pretraining.ensemble import train_network
from drlctl.experiments.pretraining.rounds import collect_lessons
from drlctl.experiments.pretraining.scenarios import BASE_MODELS, write_uplinks
from drlctl.experiments.pretraining.tau import train_tau_network
from drlctl.runtime.console.output import ProgressLine, note
from drlctl.runtime.profiling.profile import load_profile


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
    parser.add_argument(
        "--ray", default="", help="address of a Ray cluster that has --out at the same path"
    )
    given = parser.parse_args()

    profiles = [*map(load_shipped_profile, BASE_MODELS), *map(load_profile, given.profile)]
    given.out.mkdir(parents=True, exist_ok=True)
    uplinks = given.out.resolve() / "uplinks.jsonl"
    with ProgressLine("comparing teachers") as progress:
        lessons = collect_lessons(
            profiles,
            effort=given.effort,
            seed=given.seed,
            folder=given.lessons,
            measured=write_uplinks(given.traces, uplinks) if given.traces else None,
            ray=given.ray,
            progress=progress,
        )

    with ProgressLine("training the network for requests") as progress:
        for_requests = train_network(lessons, given.seed, ray=given.ray, progress=progress)
    with ProgressLine("training the network for tau"):
        for_tau = train_tau_network(given.seed)
    save_weights(dict(for_requests.arrays), FEATURES, given.out / WEIGHTS.name)
    save_weights(for_tau.arrays(), TAU_FEATURES, given.out / TAU_WEIGHTS.name)
    note(f"wrote {WEIGHTS.name} and {TAU_WEIGHTS.name} into {given.out}")


if __name__ == "__main__":
    main()
