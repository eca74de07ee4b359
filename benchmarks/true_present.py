"""Benchmark of a policy that sees the true state of uplink and edge.  SIMULATED.

    python -m benchmarks.true_present [SCENARIO...]

A policy is trained as by `drlctl train`, but it sees the uplink's true rate and the edge's true queue in place of estimates and reports.
It runs the episodes of benchmarks/baselines.py, and is compared with the tuned queue price, which sees the usual observations.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

import numpy as np

from benchmarks.baselines import SCENARIOS
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.training.train import train
from drlctl.agents.tuning.queue_factors import with_queue_factors
from drlctl.envs.cost.catalogue import catalogued
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import RawState
from drlctl.envs.simulation.compiled.episode_batch import EpisodeBatch
from drlctl.envs.simulation.compiled.state import EDGE, UPLINK
from drlctl.experiments.results.stats import saving_interval
from drlctl.experiments.running.evaluate import for_evaluation
from drlctl.experiments.studies.policies.simulated import FIRST_SEED, simulate
from drlctl.runtime.transport.link_rates import GRID_S

SEEDS = range(FIRST_SEED, FIRST_SEED + 200)


class TruePresent(EpisodeBatch):
    """Observations of uplink and edge without any age."""

    def observe(self) -> RawState:
        raw = super().observe()
        envs = self.worlds.envs
        edge = self.worlds.nodes[:, EDGE]
        up = self.worlds.hops[:, UPLINK]["up"]
        cell = ((envs["now_s"] - envs["zero_s"]) / GRID_S).astype(np.int64) % up["num_rates"]
        raw.uplink_rate_bytes_per_s = self.worlds.rates[up["first_rate"] + cell]
        raw.edge_backlog_s = np.where(np.isfinite(edge["done_at_s"]), edge["waiting_s"] + edge["done_at_s"] - envs["now_s"], 0.0)
        raw.edge_num_waiting = edge["num_waiting"]
        raw.edge_age_s = 0.0
        return raw


def main(names: list[str]) -> None:
    for name in names or SCENARIOS[1:]:
        scenario, profile = resolve(name, None)
        scenario = with_queue_factors(scenario, profile)
        evaluated, rule = for_evaluation(scenario), QueuePrice(catalogued(scenario, profile))
        with patch("drlctl.envs.simulation.compiled.simulator.EpisodeBatch", TruePresent), tempfile.TemporaryDirectory() as folder:
            policy = BundlePolicy(train(scenario, profile, out_dir=Path(folder)).bundle)
            knowing = simulate(evaluated, profile, {name: [policy]}, SEEDS, rule).results[name]
        usual = simulate(evaluated, profile, {name: [rule]}, SEEDS, rule).results[name]
        saving = saving_interval(knowing.by_episode("cost"), usual.by_episode("cost"))
        assert saving is not None, "costs are positive"
        print(f"{name}: the true present saves {saving.mean:.1%} (95 % interval {saving.low:.1%} to {saving.high:.1%})", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
