"""Runs of a comparison of policies."""

from __future__ import annotations

from pathlib import Path

import msgspec

from drlctl.agents.rollout import OnDevice
from drlctl.experiments.compare.make_records import RecordSources
from drlctl.experiments.compare.matchup import Matchup
from drlctl.experiments.results.runs import RunFolder, create_run
from tests.support.experiments.toy_system import (
    EXIT_ENDS,
    NUM_EXAMPLES,
    QueueSystem,
    ShortestQueue,
    toy_policies,
    toy_scenario,
)

SCENARIO = toy_scenario()


def make_matchup(**changes: object) -> Matchup:
    """The learned policy behind an endpoint, local heuristics, and a simulator."""
    matchup = Matchup(
        scenario=SCENARIO,
        policies={**toy_policies(), "learned": OnDevice(name="bundle")},
        rules=None,
        make_system=lambda: QueueSystem(SCENARIO, released=ShortestQueue()),
        simulated_policies=toy_policies(),
        make_simulator=lambda: QueueSystem(SCENARIO, 1.1),
        sources=RecordSources(
            exit_ends=EXIT_ENDS, num_examples=NUM_EXAMPLES, replayer=QueueSystem(SCENARIO, 1.1)
        ),
    )
    return msgspec.structs.replace(matchup, **changes)


def make_run(root: Path) -> RunFolder:
    """A run folder for the toy scenario."""
    return create_run(
        root,
        SCENARIO,
        command=["drlctl", "evaluate", "toy"],
        seeds=SCENARIO.evaluation.seeds,
        learned="learned",
        name="run",
    )
