"""Inference for `drlctl study levels`, on live nodes.

The same images go through the network and the placement of every level.

A level says on which tiers a network is trained and on which it answers, from all in the cloud to
all on the device (scale.py). Its network is the one that was trained there. Its placement is the
one decision that all requests to that network get.

The levels take turns, and a different one begins each time, so that disturbances of the host affect
all levels alike. Requests are sent one at a time, so there are no queues.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.envs.objective import compute_cost_terms
from drlctl.envs.scenario import Scenario
from drlctl.experiments.compare.make_records import build_record
from drlctl.experiments.results.records import Record, RecordWriter
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.device_session import open_device_session
from drlctl.experiments.studies.levels.scale import LEVELS, VARIANT, Level, Place, choose_placement
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import Decision, Outcome
from drlctl.runtime.profiling.profiler import measure_leakage
from drlctl.runtime.transport.session import Session

DEADLINE_S = 10.0
"""Deadline of a request; so long that no latency is cut off."""


class _Placement(NamedTuple):
    """One network of a level, and where it runs."""

    decision: Decision
    leakage: float
    """Distance correlation of the data that leave the device with the input."""


def serve_levels(
    scenario: Scenario,
    networks: Mapping[Place, Sequence[Path]],
    num_requests: int,
    folder: RunFolder,
    progress: Progress,
) -> list[Record]:
    """Answer `num_requests` images of the test split at every level, and write the records.

    The policy of a record is the key of its level.

    At level 6, where each device has its own network, the networks take turns. Raises SystemFailure
    if a node does not start or a tier does not report, PeerLost if the device does not answer,
    InvalidModel for a network that cannot be cut, OSError.
    """
    progress("starting nodes to serve", 0.0)
    examples = load_sample(networks["cloud"][0], "test")
    chosen = np.random.default_rng(scenario.fit.seed).permutation(
        np.resize(np.arange(len(examples.labels)), num_requests)
    )
    placements = {
        level: [_place(level, network, scenario.topology) for network in networks[level.training]]
        for level in LEVELS
    }
    directories = dict.fromkeys(directory for group in networks.values() for directory in group)
    common = {
        "run": folder.path.name,
        "scenario": scenario.name,
        "system": "live",
        "seed": scenario.fit.seed,
    }
    records = []
    with (
        open_device_session(scenario.topology, directories) as session,
        RecordWriter(folder.records) as writer,
    ):
        for placed in (each for group in placements.values() for each in group):
            _infer(session, placed, examples.images[0], examples.labels[0])  # warm-up
        start_s = time.perf_counter()
        for request, example in enumerate(chosen.tolist()):
            progress(
                f"request {request + 1} of {num_requests} at every level", request / num_requests
            )
            first = request % len(LEVELS)
            for level in (*LEVELS[first:], *LEVELS[:first]):
                placed = placements[level][request % len(placements[level])]
                own = {
                    "policy": level.key,
                    "request_id": request,
                    "example": example,
                    "arrival_s": time.perf_counter() - start_s,
                }
                outcome = _infer(
                    session, placed, examples.images[example], examples.labels[example]
                )
                records.append(
                    build_record(
                        outcome, compute_cost_terms(scenario.objective, outcome), **common, **own
                    )
                )
                writer.write(records[-1:])
    return records


def _place(level: Level, network: Path, topology: Topology) -> _Placement:
    engine = Engine(network)
    decision = choose_placement(level.inference, engine.manifest, VARIANT, topology)
    cut = decision.cuts[0]
    if cut >= engine.manifest.end(decision):
        return _Placement(decision, 0.0)
    return _Placement(decision, 1.0 if cut == 0 else measure_leakage(engine, network, VARIANT)[cut])


def _infer(session: Session, placed: _Placement, image: np.ndarray, label: int) -> Outcome:
    outcome = session.infer(placed.decision.model, image, DEADLINE_S, placed.decision, fresh=True)
    return replace(outcome, correct=outcome.prediction == int(label), leakage=placed.leakage)
