"""Train the pretrained policy (agents/heuristics/pretrained.py).

    python -m drlctl.experiments.pretraining [--traces FOLDER] [--rounds N]

The network first imitates the queue price. Then PPO improves it in ever new random scenarios, and
the last weights are written into the package. Other random scenarios only show the progress, since
one rare miss can dominate their mean.

The shipped weights come from four runs of 15, 12, 36 and 24 million decisions, each with --start
from the one before. They are the mean of the last two runs' weights, because that kept the
scorecard of the third and part of the fourth's gain in hard scenarios. The code changed between the
runs. The last was `--seed 7 --rounds 90 --shown 100`, with measured traces. Of their scenarios,
4 % had soft SLOs, and none had heat or a radio that delays messages.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import multiprocessing
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from drlctl.agents.heuristics.pretrained import WEIGHTS, load_weights, save_weights
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.network import NetworkShape, ScoringNetwork
from drlctl.agents.training.configs import NetworkConfig
from drlctl.agents.training.eval_callback import make_action_selector
from drlctl.agents.training.scoring import CandidateScorer, standardise
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.envs.features.encoder import CANDIDATE, CANDIDATE_FIELDS, STATE, STATE_FIELDS
from drlctl.envs.features.names import FeatureNames
from drlctl.envs.make import load_shipped_profile
from drlctl.envs.objective import price_miss
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.experiments.pretraining.imitation import demonstrate, imitate
from drlctl.experiments.pretraining.improvement import SCENARIOS_PER_ROUND, Improver
from drlctl.experiments.pretraining.scenarios import (
    BASE_MODELS,
    SampledScenario,
    draw_scenarios,
    write_uplinks,
)
from drlctl.runtime.profiling.profile import Profile, load_profile
from drlctl.runtime.transport.link_rates import TraceRate

log = logging.getLogger(__name__)

FEATURES = FeatureNames(state=tuple(STATE), candidates=tuple(CANDIDATE))
SHAPE = NetworkShape(
    state_size=len(STATE_FIELDS),
    candidate_size=len(CANDIDATE_FIELDS),
    hidden_size=NetworkConfig().hidden_size,
)
NUM_JUDGED_STEPS, NUM_JUDGED_STEPS_SLOW = 4000, 300
"""The requests of each scenario on which the queue price and the weights are compared.

The first number is for the compiled simulator, and the second for the event-driven one.
"""
NUM_CHECKPOINTS = 4
UPDATES_PER_SCENARIO = 12
"""Of the imitation."""
FIRST_SCENARIO = 1_000_000
"""Seed of the first scenario for training. Those for evaluation begin at 0."""
IGNORED = (
    "uplink_log_rate", "wan_log_rate", "uplink_age", "wan_queue", "wan_delay", "cloud_backlog",
    "cloud_age", "cloud_reachable",
)  # fmt: skip
"""State features that get no weight.

Their units are absolute, or real systems leave the range that they have in the random scenarios.
"""


class Judged(NamedTuple):
    """A scenario, and what the queue price costs in some of its episodes."""

    drawn: SampledScenario
    held_out: HeldOut
    heuristic_cost: float


def select_judged(problems: Iterable[SampledScenario]) -> Iterator[Judged]:
    """The scenarios in which the queue price costs less than missing half of the requests."""
    for problem in problems:
        scenario = problem.scenario
        num_steps = (
            NUM_JUDGED_STEPS_SLOW if list_event_driven_features(scenario) else NUM_JUDGED_STEPS
        )
        held_out = HeldOut(*problem, max(2, num_steps // scenario.num_requests))
        heuristic_cost = float(held_out.evaluate_policy(QueuePrice(held_out.cost_model)).mean())
        if 0 < heuristic_cost < 0.5 * price_miss(scenario.objective, scenario.workload.deadline_s):
            yield Judged(problem, held_out, heuristic_cost)


def describe_progress(scorer: CandidateScorer, judged: Sequence[Judged]) -> str:
    """The scorer's cost against the untuned queue price."""
    choose = make_action_selector(ScoringNetwork(scorer.shape, scorer.arrays()))
    changes = np.array(
        [100 * (each.held_out.costs(choose).mean() / each.heuristic_cost - 1) for each in judged]
    )
    in_fleets = changes[[each.drawn.scenario.topology.num_devices > 1 for each in judged]]
    return (
        f"cost against the queue price {changes.mean():+.1f} % on average, median"
        f" {np.median(changes):+.1f}, worst {changes.max():+.0f}, in fleets"
        f" {in_fleets.sum() / max(1, len(in_fleets)):+.1f}"
    )


def pretrain(
    profiles: Sequence[Profile],
    *,
    num_rounds: int,
    num_shown: int,
    num_judged: int,
    seed: int,
    path: Path,
    measured: TraceRate | None = None,
    start: Path | None = None,
) -> None:
    """Train in random scenarios, and write the weights to `path`. Raises OSError.

    The queue price is imitated in `num_shown` scenarios. The weights in the file `start`, if given,
    replace that imitation.
    """
    torch.set_num_threads(1)
    # The gradients of unlikely candidates are denormal, which is slow.
    torch.set_flush_denormal(True)
    torch.manual_seed(seed)
    rng = np.random.default_rng(seed)
    draw = partial(draw_scenarios, profiles, measured=measured)
    first_seed = FIRST_SCENARIO * (1 + seed)

    scorer = CandidateScorer(SHAPE)
    shown = demonstrate(itertools.islice(draw(first_seed), num_shown), rng)
    standardise(scorer, shown)
    if start:
        scorer.load(load_weights(start, FEATURES).arrays)
    scorer.of_state.gain[[field.name in IGNORED for field in STATE_FIELDS]] = 0.0
    if not start:
        imitate(scorer, shown, UPDATES_PER_SCENARIO * num_shown)

    judged = list(itertools.islice(select_judged(draw(0)), num_judged))
    started_at_s = time.perf_counter()
    with ProcessPoolExecutor(mp_context=multiprocessing.get_context("fork")) as pool:
        improver = Improver(scorer, draw, pool)
        for number in range(1, num_rounds + 1):
            improver.play_round(
                first_seed + num_shown + number * SCENARIOS_PER_ROUND, number / num_rounds
            )
            save_weights(scorer.arrays(), FEATURES, path)
            if number % max(1, num_rounds // NUM_CHECKPOINTS) == 0:
                minutes = (time.perf_counter() - started_at_s) / 60
                log.info(
                    "round %d, %d decisions, %.1f min: %s",
                    number,
                    improver.num_steps,
                    minutes,
                    describe_progress(scorer, judged),
                )


def main() -> None:
    """Run the training from the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--rounds", type=int, default=400, help="number of PPO's rounds, each in new scenarios"
    )
    parser.add_argument(
        "--shown",
        type=int,
        default=300,
        help="number of scenarios in which the queue price is imitated",
    )
    parser.add_argument(
        "--judged", type=int, default=60, help="number of other scenarios that show the progress"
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
        "--start", type=Path, help="weights to go on from; give another --seed for new scenarios"
    )
    parser.add_argument("--out", type=Path, default=WEIGHTS, help="file for the weights")
    given = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")

    profiles = [*map(load_shipped_profile, BASE_MODELS), *map(load_profile, given.profile)]
    with tempfile.TemporaryDirectory() as folder:
        measured = write_uplinks(given.traces, Path(folder, "uplinks")) if given.traces else None
        pretrain(
            profiles,
            num_rounds=given.rounds,
            num_shown=given.shown,
            num_judged=given.judged,
            seed=given.seed,
            path=given.out,
            measured=measured,
            start=given.start,
        )


if __name__ == "__main__":
    main()
