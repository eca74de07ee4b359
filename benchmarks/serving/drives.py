"""Measured drives for links.py.

This module has their rates, and the policies that are compared on them, with their simulated costs.
"""

from __future__ import annotations

import gzip
import json
import sys
from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.learned.bundle import Bundle, load_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.training.train import train
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.queue_factors import add_queue_factors
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.comparison import RequestComparer
from drlctl.envs.pairing import pair
from drlctl.envs.scenario import Scenario, read_scenario
from drlctl.envs.workload import SampledRequests, draw_requests
from drlctl.runtime.core.topology import LinkConfig
from drlctl.runtime.messages import Decision, Outcome
from drlctl.runtime.node.features.reports import summarise_outcome
from drlctl.runtime.profiling.profile import load_profile
from drlctl.runtime.transport.link_rates import TraceRate, draw_trace

NUM_DRIVES, NUM_REQUESTS, DRIVE_S, STEP_S = 3, 200, 60.0, 0.5
LEAST_MBIT, MOST_MBIT = 0.01, 100.0
"""The rates that the kernel and the wire can play."""
SEED, SPLIT = 1, "test"
OTHERS = "other-uplinks.jsonl"


def write_drives(traces: Path, folder: Path) -> list[TraceRate]:
    """Choose the drives, and write a file for each.

    A drive is the first minute of an uplink. The drives are the first in the file whose median is 1
    to 15 Mbit/s, and are of different groups.

    The uplinks of all other groups go into the file OTHERS. Traces of one group can share samples.
    """
    with gzip.open(traces) as lines:
        uplinks = [trace for trace in map(json.loads, lines) if trace["direction"] == "up"]
    drives: dict[str, TraceRate] = {}
    grid_s = np.arange(0, DRIVE_S + STEP_S, STEP_S)
    for trace in uplinks:
        at_s = np.array(trace["t"]) - trace["t"][0]
        mbit = (
            np.interp(grid_s[:, None] + np.arange(5) * STEP_S / 5, at_s, trace["mbps"])
            .mean(1)
            .clip(LEAST_MBIT, MOST_MBIT)
        )
        if at_s[-1] > DRIVE_S and 1 < np.median(mbit) < 15 and trace["group"] not in drives:
            path = folder / f"drive-{len(drives) + 1}.jsonl"
            path.write_text(json.dumps({"t": grid_s.tolist(), "mbps": mbit.tolist()}))
            drives[trace["group"]] = TraceRate(path=str(path))
        if len(drives) == NUM_DRIVES:
            (folder / OTHERS).write_text(
                "".join(
                    json.dumps(other) + "\n" for other in uplinks if other["group"] not in drives
                )
            )
            return list(drives.values())
    sys.exit(f"error: {traces} has fewer than {NUM_DRIVES} such uplinks")


def rates_of(drive: TraceRate, seed: int) -> np.ndarray:
    """Bytes per second, as the simulators have them in the episode of this seed.

    The rates are on the grid of link_rates.py.
    """
    return draw_trace(drive, seed, "uplink", "up")


class Contender(NamedTuple):
    """A policy: a bundle for the controller, or a fixed decision."""

    bundle: Bundle | None = None
    decision: Decision | None = None
    rule: QueuePrice | None = None
    """Decides in place of the bundle's network."""


class DriveComparison:
    """The site in `work`, on three drives of the file `traces`.

    The rule is tuned, the policy is trained and the fixed decisions are chosen on the file's other
    uplinks. The site's own bundle takes part too. It has seen no measured trace.
    """

    def __init__(self, work: Path, traces: Path) -> None:
        scenario = read_scenario(work / "train" / "scenario.toml")
        scenario = replace(scenario, workload=replace(scenario.workload, num_requests=NUM_REQUESTS))
        self._scenario, self._profile = pair(
            scenario, load_profile(work / "train" / "profile.json")
        )
        self._comparer = RequestComparer(
            build_cost_model(self._profile, self._scenario, split=SPLIT)
        )
        self.drives = write_drives(traces, work)
        self.others = TraceRate(path=str(work / OTHERS))
        known = add_queue_factors(self._on(self.others), self._profile)
        learned = train(known, self._profile, out_dir=work / "train-on-traces", resume=True).bundle
        model = learned.manifest.cost_model
        self.contenders = {
            "learned": Contender(learned),
            "tuned rule": Contender(learned, rule=QueuePrice(model, "queue-price-tuned")),
            "learned without traces": Contender(load_bundle(work / "train" / "bundle")),
            "device-only": self._best_fixed(
                [each for each in model.decisions if each.cuts[0] == self._profile.end(each)]
            ),
            "edge-only": self._best_fixed(
                [each for each in model.decisions if each.cuts == (0, self._profile.end(each))]
            ),
        }

    def _on(self, rate: TraceRate) -> Scenario:
        uplink = LinkConfig(rate=rate, delay_s=self._profile.uplink.delay_s)
        return replace(self._scenario, topology=replace(self._scenario.topology, uplink=uplink))

    def _best_fixed(self, decisions: list[Decision]) -> Contender:
        contenders = [Contender(decision=decision) for decision in decisions]
        return min(
            contenders,
            key=lambda contender: self.simulated_costs(contender, self.others, SEED, 32).mean(),
        )

    def requests(self, seed: int, num_examples: int) -> SampledRequests:
        return draw_requests(self._scenario.workload, seed, num_examples)

    def simulated_costs(
        self, contender: Contender, rate: TraceRate, first_seed: int, num_episodes: int
    ) -> np.ndarray:
        """Mean cost of a request in each episode."""
        policy: BundlePolicy | QueuePrice | Static
        if contender.decision is not None:
            policy = Static("fixed", contender.decision)
        else:
            assert contender.bundle is not None
            policy = contender.rule or BundlePolicy(contender.bundle)

        scenario = self._on(rate)
        return HeldOut(
            scenario,
            self._profile,
            policy.decisions,
            num_episodes,
            split=SPLIT,
            first_seed=first_seed,
        ).evaluate_policy(policy)

    def live_cost(self, outcomes: list[Outcome]) -> float:
        """Mean cost of a request.

        As in the simulated one, a response is wrong with the error rate of its decision.
        """
        return float(
            np.mean(
                [self._comparer.compute_cost(summarise_outcome(0, outcome)) for outcome in outcomes]
            )
        )
