"""Inference for `drlctl levels`: the same pictures through the network and the placement of every level, on live nodes.

The levels take turns, and a different one begins each time, so that disturbances of the host affect all levels alike.  Requests are sent
one at a time, so there are no queues.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path

import msgspec
import numpy as np

from drlctl.experiments.studies.levels.measures import Served
from drlctl.experiments.studies.levels.scale import LEVELS, Level, Place, placement
from drlctl.runtime.artifacts.examples import Examples, load_sample
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import TIERS, Decision, Outcome
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.profiling.profiler import cut_leakage
from drlctl.runtime.progress import Progress
from drlctl.runtime.topology import Topology
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context

SPLIT = "test"
VARIANT = "fp32"
DEADLINE_S = 10.0
"""Deadline of a request; so long that no latency is cut off."""
MEET_S = 20.0
"""Time in which every tier must report to the device."""
MEET_POLL_S = 0.1


class _Way(msgspec.Struct, frozen=True, kw_only=True):
    """The network of a level and its placement."""

    decision: Decision
    leakage: float


def serve_levels(
    topology: Topology, networks: Mapping[Place, tuple[Path, ...]], num_requests: int, seed: int, records: Path, progress: Progress
) -> dict[str, tuple[Served, ...]]:
    """Answer `num_requests` pictures of the test split at every level, and write a line for each request to `records`.

    At level 6, where each device has its own network, the networks take turns.  Raises SystemFailure if a node does not start or a tier
    does not report, PeerLost if the device does not answer, InvalidModel for a network that cannot be cut, OSError.
    """
    progress("starting nodes to serve", 0.0)
    examples = load_sample(networks["cloud"][0], SPLIT)
    chosen = np.random.default_rng(seed).permutation(np.resize(np.arange(len(examples.labels)), num_requests))
    exit_paths = {level.key: _exit_paths(level, networks, topology) for level in LEVELS}
    served: dict[str, list[Served]] = {level.key: [] for level in LEVELS}
    directories = dict.fromkeys(directory for group in networks.values() for directory in group)
    with launch_nodes(topology, *directories) as nodes, Context() as context, Session(context, nodes.device_address) as session:
        _meet(session, nodes)
        for level in LEVELS:
            for exit_path in exit_paths[level.key]:
                _ask(session, examples, 0, exit_path.decision)  # warm-up
        with records.open("wb") as file:
            for request, example in enumerate(chosen.tolist()):
                progress(f"request {request + 1} of {num_requests} at every level", request / num_requests)
                for level in _in_turn(request):
                    exit_path = exit_paths[level.key][request % len(exit_paths[level.key])]
                    one = _serve(session, examples, example, level.key, request, exit_path)
                    served[level.key].append(one)
                    file.write(msgspec.json.encode(one) + b"\n")
                    file.flush()
    return {key: tuple(ones) for key, ones in served.items()}


def _in_turn(request: int) -> tuple[Level, ...]:
    first = request % len(LEVELS)
    return (*LEVELS[first:], *LEVELS[:first])


def _exit_paths(level: Level, networks: Mapping[Place, tuple[Path, ...]], topology: Topology) -> list[_Way]:
    """One for each network that the level's training has produced."""
    exit_paths = []
    for directory in networks[level.training]:
        decision = placement(level.inference, load_manifest(directory), VARIANT, topology)
        exit_paths.append(_Way(decision=decision, leakage=_leakage(directory, decision)))
    return exit_paths


def _leakage(directory: Path, decision: Decision) -> float:
    """Distance correlation of the data that leave the device with the input."""
    cut, engine = decision.cuts[0], Engine(directory)
    if cut >= engine.manifest.end(decision):
        return 0.0
    return 1.0 if cut == 0 else cut_leakage(engine, directory, decision.variant)[cut]


def _meet(session: Session, nodes: RunningNodes) -> None:
    """Wait until the device has status reports of all tiers."""
    until_s = time.perf_counter() + MEET_S
    while len(session.status().telemetry) < len(TIERS):
        nodes.check()
        if time.perf_counter() > until_s:
            raise SystemFailure(f"the device had no status reports of edge and cloud within {MEET_S:g} s")
        session.receive(MEET_POLL_S)


def _ask(session: Session, examples: Examples, example: int, decision: Decision) -> Outcome:
    return session.infer(decision.model, examples.images[example], DEADLINE_S, decision, fresh=True)


def _serve(session: Session, examples: Examples, example: int, level: str, request: int, exit_path: _Way) -> Served:
    outcome = _ask(session, examples, example, exit_path.decision)
    correct = outcome.prediction is not None and outcome.prediction == int(examples.labels[example])
    outcome = msgspec.structs.replace(outcome, correct=correct, leakage=exit_path.leakage)
    return Served(level=level, request=request, example=example, correct=correct, leakage=exit_path.leakage, outcome=outcome)
