"""The pretrained policy against the queue price that was tuned for each of many generated scenarios.  SIMULATED.

    python -m benchmarks.generalist [--traces FOLDER] [--scenarios 100] [--ray ADDRESS]

Tuning and comparison use different episodes.  The best single setting is chosen in hindsight, from the default factors and those with
one factor halved or doubled.  Ray's workers need this repository, and the traces at the same path.
"""

from __future__ import annotations

import argparse
import itertools
from pathlib import Path

import numpy as np

from benchmarks.train_generalist.__main__ import draw_worlds
from benchmarks.train_generalist.imitation import compute_prior
from benchmarks.train_generalist.worlds import write_uplinks
from drlctl.agents.heuristics.generalist import make_generalist
from drlctl.agents.heuristics.overflow import OffloadUnlessFull
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.queue_factors import simulate_mean_costs
from drlctl.agents.tuning.rules import tune_queue_price
from drlctl.console.output import note
from drlctl.envs.cost.model import CostModel
from drlctl.envs.make import list_shipped_profiles, load_shipped_profile
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import USUAL_QUEUE_FACTORS
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.runtime.progress import Progress
from drlctl.workflows.spread import Part, spread

SETTINGS = USUAL_QUEUE_FACTORS * 2 ** np.vstack([np.zeros(3), np.eye(3), -np.eye(3)])
NUM_EPISODES, NUM_EPISODES_SLOW = 128, 16
FIRST_EPISODE = 5000


class WithPrior(BundlePolicy):
    """The pretrained network, with the logits of the default queue price added to its own.  It is not trained again."""

    def __init__(self, catalogue: CostModel) -> None:
        super().__init__(make_generalist(catalogue).bundle)
        self._rule = QueuePrice(catalogue)

    def choose(self, raw: RawState) -> np.ndarray:
        features = self._encoder.encode(raw)
        logits = self._network.compute_logits(features.state, features.candidates, features.mask)
        return (logits + compute_prior(self._rule, raw)).argmax(axis=1)


def compare(part: Part, progress: Progress) -> np.ndarray:
    """Percent above the tuned queue price's cost, for the pretrained policy, `WithPrior`, offload-unless-full, and each of SETTINGS."""
    scenario, profile, decisions = part.argument
    num_episodes = NUM_EPISODES_SLOW if list_event_driven_features(scenario) else NUM_EPISODES
    seeds = range(FIRST_EPISODE, FIRST_EPISODE + scenario.scale_episodes(num_episodes))
    episodes = HeldOut(scenario, profile, decisions, len(seeds), first_seed=FIRST_EPISODE)
    catalogue = episodes.cost_model
    policies = (
        tune_queue_price(scenario, profile, catalogue),
        make_generalist(catalogue),
        WithPrior(catalogue),
        OffloadUnlessFull(catalogue),
    )
    tuned, *costs = (episodes.evaluate_policy(policy).mean() for policy in policies)
    return 100 * (np.append(costs, simulate_mean_costs(scenario, profile, decisions, SETTINGS, seeds)) / tuned - 1)


def describe_mean(percents: np.ndarray) -> str:
    """The mean, with two standard errors."""
    return f"{percents.mean():+z.1f} ±{2 * percents.std() / len(percents) ** 0.5:.1f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--traces", type=Path, help="folder of measured traces, whose uplinks half of the scenarios replay")
    parser.add_argument("--scenarios", type=int, default=100)
    parser.add_argument("--seed", type=int, default=50_000, help="of the first scenario; training uses those from 0 and from 100,000 on")
    parser.add_argument("--ray", default="", help="address of a Ray cluster")
    parser.add_argument("--out", type=Path, default=Path("runs/generalist"))
    given = parser.parse_args()
    given.out.mkdir(parents=True, exist_ok=True)
    measured = write_uplinks(given.traces, given.out.resolve() / "uplinks.jsonl") if given.traces else None
    drawn = draw_worlds(list(map(load_shipped_profile, list_shipped_profiles())), given.seed, measured)
    parts = [Part(f"scenario {number}", each.world) for number, each in enumerate(itertools.islice(drawn, given.scenarios))]
    results = []
    for part, percents in spread(compare, parts, ray=given.ray):
        note(f"{part.name}, {part.argument.scenario.topology.num_devices} device(s): {percents.round(1).tolist()}")
        results.append(percents)
    pretrained, with_prior, overflow, *settings = np.transpose(results)
    best = min(settings, key=np.mean)
    rows = {
        "pretrained": pretrained,
        "pretrained, with the heuristic as a prior": with_prior,
        "default setting": settings[0],
        "best single setting": best,
        "offload-unless-full": overflow,
    }
    print("| cost against the tuned heuristic, % | mean | median | worst | scenarios within 3 % |\n|---|---|---|---|---|")
    for name, row in rows.items():
        print(f"| {name} | {describe_mean(row)} | {np.median(row):+z.1f} | {row.max():+.0f} | {(row <= 3).sum()} of {len(row)} |")
    print(f"\npretrained minus the best single setting: {describe_mean(pretrained - best)} points")


if __name__ == "__main__":
    main()
