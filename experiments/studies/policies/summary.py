"""The summary of a run: the content of summary.json, which `drlctl.experiments.studies.policies.summarise` computes from records."""

from __future__ import annotations

from pathlib import Path

import msgspec

from drlctl.experiments.results.difference import Difference
from drlctl.experiments.results.metrics import Figures
from drlctl.experiments.results.records import SystemKind
from drlctl.experiments.running.evaluate import EpisodeFailure
from drlctl.experiments.running.sim_to_live import SimToLive
from drlctl.experiments.studies.policies.job_summary import JobSummary
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.files import read_json

SCHEMA = 2


class DecisionShare(msgspec.Struct, frozen=True, kw_only=True):
    """The share of one kind of decision."""

    placement: str
    choice: str = ""
    """What the device sends, and where to (experiments/running/placement.py)."""
    variant: str
    exit: int
    fraction: float
    """Of the requests that the policy decided."""


class PolicySummary(Figures, frozen=True, kw_only=True):
    """One policy over all its requests."""

    cost_ci95: tuple[float, float]
    memory_bytes: dict[str, int]
    """Tier -> peak resident set size of its node."""
    exits: dict[str, float]
    """Exit -> share of the answers."""
    seeds: tuple[int, ...]
    statuses: dict[str, int]
    decided_by: dict[str, int]
    cost_terms: dict[str, float]
    """Mean cost by term; they sum to cost_mean."""
    cost_by_seed: dict[str, float]
    latency_parts_s: dict[str, float]
    """Mean of each part of the breakdown over answered requests."""
    decisions: tuple[DecisionShare, ...]
    """Most frequent first."""
    host_steal_max: float | None = None
    """Largest steal time of an episode, as a share of this machine's processor time."""
    episodes_repeated: int = 0
    """Episodes that were repeated because of steal time."""
    of_learned: Difference | None = None
    """The learned policy's cost minus this one's; None for the learned policy."""
    to_reference: Difference | None = None
    """This policy's cost minus that of `Summary.reference`; None for the reference."""
    job: JobSummary | None = None
    """The training jobs beside the episodes.  Costs include their value, spread over the requests."""


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The learned policy against the best heuristic of the same run, request by request."""

    learned: str
    best_heuristic: str
    """The heuristic with the lowest mean cost in the simulator, on other seeds, or else in this run among those that ran on most seeds."""
    difference: Difference
    """The learned policy's cost minus the heuristic's."""
    alike_fraction: float
    """Share of the requests for which both took the same decision."""
    chosen_before: bool = False
    """Whether the best heuristic was chosen on other seeds."""


class LoadRow(msgspec.Struct, frozen=True, kw_only=True):
    """The comparison at one level of load."""

    load: str
    arrivals_low_per_s: int
    """Fewest arrivals in the second before a request of this row."""
    arrivals_high_per_s: int
    requests: int
    learned_cost: float
    heuristic_cost: float
    difference: Difference
    """The learned policy's cost minus the heuristic's."""


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """All results of a run."""

    schema: int = SCHEMA
    run: str
    scenario: str
    description: str
    command: str
    seed: int
    seeds: tuple[int, ...]
    requests_per_episode: int
    created_at: str
    versions: dict[str, str]
    system: SystemKind
    emulation: tuple[str, ...]
    """One sentence for each emulated part of the topology."""
    nodes: tuple[str, ...] = ()
    """Sentences about the nodes, if they were running before."""
    modelled: tuple[str, ...]
    """One sentence for each figure that is modelled, not measured."""
    kept_awake: bool = False
    """Whether the processors of this machine were kept busy (runtime/host/keep_awake.py)."""
    not_modelled: tuple[str, ...] = ()
    """Features of the scenario that the simulator does not model (envs/simulation/supported.py)."""
    method: str
    learned: str | None
    reference: str | None = None
    """The policy with which the others are compared; None if that is the learned one."""
    policies: dict[str, PolicySummary]
    """Cheapest first."""
    comparison: Comparison | None
    by_load: tuple[LoadRow, ...]
    sim_to_live: SimToLive | None
    failures: tuple[EpisodeFailure, ...]


def load_summary(path: Path) -> Summary:
    """Read summary.json.  Raises InvalidInput if it is missing, corrupt or of another schema."""
    summary = read_json(path, Summary, "a summary of `drlctl evaluate` or `drlctl demo`")
    if summary.schema != SCHEMA:
        raise InvalidInput(f"{path} has schema {summary.schema}, expected {SCHEMA}; write it again with `drlctl report {path.parent}`")
    return summary


class _Failures(msgspec.Struct, frozen=True, kw_only=True):
    """The field of a summary that its records do not have; it is the same in every schema."""

    failures: tuple[EpisodeFailure, ...]


def load_failures(path: Path) -> tuple[EpisodeFailure, ...]:
    """The failed episodes in a summary.json of any version.  Raises InvalidInput for a file without that field."""
    fix = "it does not list failed episodes; remove it to summarise the records as if none had failed"
    return read_json(path, _Failures, "a summary", fix=fix).failures
