"""The pretrained policy against the queue price in many generated scenarios. SIMULATED.

The queue price is tuned for each scenario.

    python -m benchmarks.policies.pretrained [--traces FOLDER] [--scenarios 100]
        [--fine-tune 100000] [--ray ADDRESS]

Tuning and comparison use different episodes. The reference is the plain queue price, as in
version 0.3.0. Ray's workers need this repository, and the traces at the same path.
"""

from __future__ import annotations

import argparse
import itertools
import tempfile
from pathlib import Path

import numpy as np

from benchmarks.tables import Margin, Recorder, Share
from drlctl.agents.heuristics.overflow import OffloadUnlessFull
from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import BatchPolicy
from drlctl.agents.training.train import train
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.queue_factors import extend_heuristic, tune_plain_heuristic
from drlctl.console.output import note
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.make import load_shipped_profile
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.experiments.pretraining.__main__ import select_judged
from drlctl.experiments.pretraining.scenarios import BASE_MODELS, draw_scenarios, write_uplinks
from drlctl.runtime.host.progress import Progress
from drlctl.workflows.spread import Part, spread

NUM_EPISODES, NUM_EPISODES_SLOW = 128, 8
FIRST_EPISODE = 5000


def compare(part: Part, progress: Progress) -> dict[str, float]:
    """Each policy's cost, in percent above that of the tuned plain rule."""
    (scenario, profile, decisions), fine_tuning_steps = part.argument
    is_slow = bool(list_event_driven_features(scenario))
    num_episodes = scenario.scale_episodes(NUM_EPISODES_SLOW if is_slow else NUM_EPISODES)
    episodes = HeldOut(scenario, profile, decisions, num_episodes, first_seed=FIRST_EPISODE)
    action_set = episodes.cost_model

    plain = tune_plain_heuristic(scenario, profile, decisions)
    extended = plain if is_slow else extend_heuristic(plain, profile, decisions)
    policies: dict[str, BatchPolicy] = {
        "pretrained": make_pretrained_policy(action_set),
        "`queue-price-tuned`, with the extended rule": QueuePrice(
            build_cost_model(profile, extended, decisions)
        ),
        "`queue-price`, untuned": QueuePrice(action_set),
        "`offload-unless-full`": OffloadUnlessFull(action_set),
    }
    if fine_tuning_steps:
        with tempfile.TemporaryDirectory() as folder:
            trained = train(
                scenario,
                profile,
                decisions=decisions,
                timesteps=fine_tuning_steps,
                fine_tune=True,
                out_dir=Path(folder),
            )
        policies["fine-tuned"] = BundlePolicy(trained.bundle)

    reference = episodes.evaluate_policy(
        QueuePrice(build_cost_model(profile, plain, decisions))
    ).mean()
    return {
        name: 100 * (episodes.evaluate_policy(policy).mean() / reference - 1)
        for name, policy in policies.items()
    }


def estimate_mean(percents: np.ndarray) -> Margin:
    """The mean, with two standard errors."""
    return Margin(percents.mean(), 2 * percents.std() / len(percents) ** 0.5)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--traces",
        type=Path,
        help="folder of measured traces, whose uplinks a third of the scenarios replay",
    )
    parser.add_argument("--scenarios", type=int, default=100)
    parser.add_argument(
        "--seed",
        type=int,
        default=50_000,
        help="of the first scenario; training uses those from 0 and from 1,000,000 on",
    )
    parser.add_argument(
        "--fine-tune",
        type=int,
        default=0,
        metavar="STEPS",
        help="also fine-tune the policy with PPO in each scenario",
    )
    parser.add_argument("--ray", default="", help="address of a Ray cluster")
    parser.add_argument("--out", type=Path, default=Path("runs/pretrained"))
    given = parser.parse_args()
    recorder = Recorder()
    given.out.mkdir(parents=True, exist_ok=True)
    measured = (
        write_uplinks(given.traces, given.out.resolve() / "uplinks.jsonl") if given.traces else None
    )
    drawn = select_judged(
        draw_scenarios(list(map(load_shipped_profile, BASE_MODELS)), given.seed, measured)
    )
    parts = [
        Part(f"scenario {number}", (each.drawn, given.fine_tune))
        for number, each in enumerate(itertools.islice(drawn, given.scenarios))
    ]
    results = []
    for part, percents in spread(compare, parts, ray=given.ray):
        num_devices = part.argument[0].scenario.topology.num_devices
        note(
            f"{part.name}, {num_devices} device(s): {np.round(list(percents.values()), 1).tolist()}"
        )
        results.append(percents)

    rows = {name: np.array([percents[name] for percents in results]) for name in results[0]}
    table = recorder.start_table(
        "pretrained",
        "SIMULATED cost above that of the tuned plain heuristic, in percent, with two standard"
        " errors",
        {"policy": "", "mean": "+.1f", "median": "+.1f", "worst": "+.0f", "at most 3 % above": ""},
    )
    for name, row in rows.items():
        close = Share(int((row <= 3).sum()), len(row))
        table.add(name, estimate_mean(row), np.median(row), row.max(), close)


if __name__ == "__main__":
    main()
