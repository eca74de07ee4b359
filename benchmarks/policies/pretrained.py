"""The pretrained policy against the queue price in many generated scenarios. SIMULATED.

The queue price is tuned for each scenario.

    python -m benchmarks.policies.pretrained [--traces FOLDER] [--scenarios 200]
        [--fine-tune 100000] [--ray ADDRESS]

Tuning and comparison use different episodes. It takes one to two hours on two cores. OUT keeps the
costs of each scenario, so a stopped run goes on if its command, traces and committed code are the
same. Ray's workers need this repository, and the traces at the same path.
"""

from __future__ import annotations

import argparse
import itertools
import tempfile
from collections.abc import Container, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.tables import Journal, Margin, Recorder, Share
from drlctl.agents.heuristics.overflow import OffloadUnlessFull
from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import BatchPolicy
from drlctl.agents.training.train import train
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.make import load_shipped_profile
from drlctl.envs.objective import price_miss
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.experiments.pretraining.scenarios import (
    BASE_MODELS,
    SampledScenario,
    draw_scenarios,
    write_uplinks,
)
from drlctl.experiments.spread import Part, spread
from drlctl.runtime.console.output import note
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.transport.link_rates import TraceRate

NUM_EPISODES, NUM_EPISODES_SLOW = 128, 8
FIRST_EPISODE = 5000
SCREENED_STEPS, SCREENED_STEPS_SLOW = 4000, 300
"""The requests on which `select_judged` judges, in the compiled and the event-driven simulator."""
NUM_WORST = 5
PRETRAINED, TUNED, UNTUNED = "pretrained", "`queue-price-tuned`", "`queue-price`"


class Judged(NamedTuple):
    """A scenario, the seed from which it was drawn, and the steps of its fine-tuning."""

    drawn: SampledScenario
    seed: int
    fine_tuning_steps: int


def select_judged(
    first_seed: int, measured: TraceRate | None, known: Container[str]
) -> Iterator[tuple[SampledScenario, int]]:
    """The scenarios in which the queue price costs less than missing half of the requests.

    In the others, no policy could be much worse than it. Seeds in `known` need no new check.
    """
    profiles = list(map(load_shipped_profile, BASE_MODELS))
    last = None
    for seed in itertools.count(first_seed):
        drawn = next(draw_scenarios(profiles, seed, measured))
        if drawn == last:  # the seed before had no scenario of its own
            continue
        last = drawn
        if str(seed) in known or _can_be_worse(drawn):
            yield drawn, seed


def _can_be_worse(drawn: SampledScenario) -> bool:
    scenario = drawn.scenario
    num_steps = SCREENED_STEPS_SLOW if list_event_driven_features(scenario) else SCREENED_STEPS
    episodes = HeldOut(*drawn, max(2, num_steps // scenario.num_requests))
    cost = episodes.evaluate_policy(QueuePrice(episodes.cost_model)).mean()
    return bool(0 < cost < 0.5 * price_miss(scenario.objective, scenario.workload.deadline_s))


def compare(part: Part, progress: Progress) -> dict[str, float]:
    """Each policy's mean cost per request."""
    (scenario, profile, decisions), _, fine_tuning_steps = part.argument
    is_slow = bool(list_event_driven_features(scenario))
    num_episodes = scenario.scale_episodes(NUM_EPISODES_SLOW if is_slow else NUM_EPISODES)
    episodes = HeldOut(scenario, profile, decisions, num_episodes, first_seed=FIRST_EPISODE)
    action_set = episodes.cost_model

    tuned = add_queue_factors(scenario, profile, decisions)
    policies: dict[str, BatchPolicy] = {
        TUNED: QueuePrice(build_cost_model(profile, tuned, decisions)),
        PRETRAINED: make_pretrained_policy(action_set),
        UNTUNED: QueuePrice(action_set),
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
    return {name: float(episodes.evaluate_policy(each).mean()) for name, each in policies.items()}


def describe(scenario: Scenario) -> str:
    """The traits of a scenario that may explain a bad result."""
    topology = scenario.topology
    traits = {
        f"{topology.num_devices} devices": topology.num_devices > 1,
        "soft SLO": scenario.workload.soft_slo,
        f"miss weight {scenario.objective.miss:.0f}": scenario.objective.miss > 3,
        "degradation": bool(scenario.lossy.under_pressure),
        "privacy": scenario.workload.max_similarity < 1,
        "video": scenario.workload.inputs.video is not None,
        "heat": topology.device.thermal.throttles or topology.edge.thermal.throttles,
        "radio wake-up": topology.radio_wake_delay,
        "event-driven simulator": bool(list_event_driven_features(scenario)),
    }
    return ", ".join(name for name, holds in traits.items() if holds)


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
    parser.add_argument("--scenarios", type=int, default=200)
    parser.add_argument(
        "--seed",
        type=int,
        default=200_000,
        help="of the first scenario; lower ones chose the weights, and training starts at 10^6",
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
    uplinks = Path(measured.path).read_bytes() if measured else b""
    journal = Journal(given.out / "costs.json", recorder.provenance, uplinks)
    selected = select_judged(given.seed, measured, journal.results)
    judged = [
        Judged(*each, given.fine_tune) for each in itertools.islice(selected, given.scenarios)
    ]

    parts = [Part(str(each.seed), each) for each in judged if str(each.seed) not in journal.results]
    for part, costs in spread(compare, parts, ray=given.ray):
        above = [round(100 * (cost / costs[TUNED] - 1), 1) for cost in costs.values()]
        note(f"scenario {part.name} ({describe(part.argument.drawn.scenario)}): {above[1:]}")
        journal.add(part.name, costs)

    results = [journal.results[str(each.seed)] for each in judged]
    by_policy = {name: np.array([each[name] for each in results]) for name in results[0]}
    record(recorder, judged, by_policy)


def record(recorder: Recorder, judged: Sequence[Judged], costs: dict[str, np.ndarray]) -> None:
    """Save a table of all policies, and one of the pretrained policy's worst scenarios."""
    num_soft = sum(each.drawn.scenario.workload.soft_slo for each in judged)
    table = recorder.start_table(
        "pretrained",
        f"SIMULATED cost above that of {TUNED} in {len(judged)} scenarios, {num_soft} of them with"
        " a soft SLO; in percent, with two standard errors",
        {"policy": "", "mean": "+.1f", "median": "+.1f", "worst": "+.0f", "at most 3 % above": ""},
    )
    above_tuned = {name: 100 * (each / costs[TUNED] - 1) for name, each in costs.items()}
    for name, row in above_tuned.items():
        if name != TUNED:
            close = Share(int((row <= 3).sum()), len(row))
            table.add(name, estimate_mean(row), np.median(row), row.max(), close)

    table = recorder.start_table(
        "pretrained-worst",
        f"The {NUM_WORST} of these scenarios in which the pretrained policy is furthest above the"
        " untuned heuristic, in percent",
        {"seed": "", "traits": "", f"above {UNTUNED}": "+.0f", f"above {TUNED}": "+.0f"},
    )
    above_untuned = 100 * (costs[PRETRAINED] / costs[UNTUNED] - 1)
    for index in np.argsort(-above_untuned)[:NUM_WORST]:
        traits = describe(judged[index].drawn.scenario)
        above = above_untuned[index], above_tuned[PRETRAINED][index]
        table.add(str(judged[index].seed), traits, *above)


if __name__ == "__main__":
    main()
