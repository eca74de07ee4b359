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
from drlctl.envs.simulation.compiled.episodes import RequestInfo, RunningEpisodes
from drlctl.envs.simulation.compiled.telemetry import Telemetry
from drlctl.experiments.results.stats import saving_interval
from drlctl.experiments.running.evaluate import for_evaluation
from drlctl.experiments.studies.policies.simulated import FIRST_SEED, simulate

SEEDS = range(FIRST_SEED, FIRST_SEED + 200)


class TruePresent(Telemetry):
    """Observations of uplink and edge without any age."""

    def start(self, episodes: RunningEpisodes) -> None:
        super().start(episodes)
        self._pace = episodes.paces["uplink", "up"]

    def observe(self, info: np.ndarray) -> RawState:
        info = info.copy()
        info[RequestInfo.edge_seen_s] = now_s = info[RequestInfo.arrival_s]
        raw = super().observe(info)
        raw.uplink_rate_bytes_per_s = self._pace.rate_at(now_s, np.arange(len(raw)))
        return raw


def main(names: list[str]) -> None:
    for name in names or SCENARIOS[1:]:
        scenario, profile = resolve(name, None)
        scenario = with_queue_factors(scenario, profile)
        evaluated, rule = for_evaluation(scenario), QueuePrice(catalogued(scenario, profile))
        with patch("drlctl.envs.simulation.compiled.episode_batch.Telemetry", TruePresent), tempfile.TemporaryDirectory() as folder:
            policy = BundlePolicy(train(scenario, profile, out_dir=Path(folder)).bundle)
            knowing = simulate(evaluated, profile, {name: [policy]}, SEEDS, rule).results[name]
        usual = simulate(evaluated, profile, {name: [rule]}, SEEDS, rule).results[name]
        saving = saving_interval(knowing.by_episode("cost"), usual.by_episode("cost"))
        assert saving is not None, "costs are positive"
        print(f"{name}: the true present saves {saving.mean:.1%} (95 % interval {saving.low:.1%} to {saving.high:.1%})", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
