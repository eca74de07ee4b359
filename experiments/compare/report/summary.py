"""The summary of a live or simulated comparison of policies: the content of summary.json."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Literal

import msgspec

from drlctl.experiments.compare.evaluate import EpisodeFailure
from drlctl.experiments.compare.report.goals import GoalRow
from drlctl.experiments.compare.sim_to_live import SimToLive
from drlctl.experiments.results.difference import Difference
from drlctl.experiments.results.metrics import Figures
from drlctl.experiments.results.records import SystemKind
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.advice import quote
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.reproduction import Reproduction, forbids_verdict
from drlctl.runtime.storage.files import read_json

SCHEMA = 3
CLAIRVOYANT = "clairvoyant"
"""Name of the bound that knows the future (agents/tuning/clairvoyant.py).

As the reference, it makes the differences regrets.
"""
Simulator = Literal["compiled", "event-driven", "vectorised"]
"""The kinds of simulator. `vectorised` occurs only in older runs."""


class DecisionShare(msgspec.Struct, frozen=True, kw_only=True):
    """The share of one kind of decision."""

    placement: str
    choice: str
    """What the device sends, and where to (runtime/core/placement.py)."""
    variant: str
    exit: int
    fraction: float
    """The share of this kind among the policy's requests that have a decision."""


class JobSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The training jobs beside one policy.

    The objective of an episode is minus the summed cost of its requests.
    """

    loss_drop_mean: float
    """First loss minus last loss of an episode."""
    final_loss_mean: float
    rounds_mean: float
    """Aggregations in an episode."""
    steps_per_round: float
    """Mean number of local steps per round (tau)."""


class PolicySummary(Figures, frozen=True, kw_only=True):
    """One policy over all its requests.

    The fields with defaults come from records, which only live runs have.
    """

    episodes: int
    trainings: int
    """Number of training seeds; 1 for a heuristic."""
    cost_ci95: tuple[float, float]
    difference: Difference | None
    """This policy's cost against that of `Summary.reference`; None for the reference."""
    cost_terms: dict[str, float]
    """Mean cost by term; they sum to cost_mean."""
    memory_bytes: dict[str, int] = msgspec.field(default_factory=dict)
    """Tier -> peak resident set size of its node."""
    exits: dict[str, float] = msgspec.field(default_factory=dict)
    """Exit -> share of the predictions."""
    seeds: tuple[int, ...] = ()
    statuses: dict[str, int] = msgspec.field(default_factory=dict)
    decided_by: dict[str, int] = msgspec.field(default_factory=dict)
    cost_by_seed: dict[str, float] = msgspec.field(default_factory=dict)
    latency_parts_s: dict[str, float] = msgspec.field(default_factory=dict)
    """Mean of each part of the breakdown over answered requests."""
    decisions: tuple[DecisionShare, ...] = ()
    """The share of each kind of decision, most frequent first."""
    host_steal_max: float | None = None
    """Largest steal time of an episode, as a share of this machine's processor time."""
    episodes_repeated: int = 0
    """Episodes that were repeated because of steal time."""
    job: JobSummary | None = None
    """The training jobs beside the episodes.

    Costs include their value, spread over the requests.
    """


class HeadToHead(msgspec.Struct, frozen=True, kw_only=True):
    """The learned policy against the best heuristic, request by request."""

    policy: str
    """The learned policy."""
    reference: str
    """The heuristic with the lowest mean cost in the simulator, on other seeds.

    Otherwise it is the cheapest in this run, among those that ran on most seeds.
    """
    chosen_before: bool
    """Whether that heuristic was chosen on other seeds."""
    difference: Difference
    alike_fraction: float | None
    """Share of the requests for which both took the same decision; None without records."""


class ServingResult(msgspec.Struct, frozen=True, kw_only=True):
    """One way to serve the model, with or without drlctl (gains.py)."""

    name: str
    policy: str
    """The key of `Summary.policies` that stands for it."""
    on_time_fraction: float
    correct_on_time_fraction: float | None
    """Share of all requests that are both on time and correct; None if that is not known."""
    pinned: Decision | None
    """A decision of a rival, which shows the results of its tuning; None for drlctl."""


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """All results of a run."""

    schema: int = SCHEMA
    with_and_without: tuple[ServingResult, ...] = ()
    """drlctl and its rivals; empty unless the run has both."""
    run: str
    scenario: str
    description: str
    command: str
    seed: int
    seeds: tuple[int, ...]
    requests_per_episode: int
    """Requests in an episode, summed over all devices."""
    num_devices: int = 1
    created_at: str
    versions: dict[str, str]
    system: SystemKind
    simulator: Simulator | None
    """The simulator in which all policies ran; None for a live run."""
    emulation: tuple[str, ...]
    """One sentence for each emulated part of the topology."""
    nodes: tuple[str, ...]
    """Sentences about the site whose policy is evaluated; empty without one."""
    modelled: tuple[str, ...]
    """One sentence for each figure that is modelled, not measured."""
    is_unlabelled: bool = False
    """Whether each accuracy is only the agreement with the full model."""
    kept_awake: bool
    """Whether the processors of this machine were kept busy (runtime/host/keep_awake.py)."""
    not_modelled: tuple[str, ...]
    """Features of the scenario that the simulator does not model (envs/simulation/supported.py)."""
    method: str
    learned: str | None
    reference: str | None
    """The policy against which the differences of the others are taken.

    It is None if it has no results.
    """
    policies: dict[str, PolicySummary]
    """Policy name -> its results, cheapest first."""
    comparison: HeadToHead | None
    hindsight: HeadToHead | None = None
    """The comparison with this run's cheapest heuristic, if another one was chosen beforehand."""
    sim_to_live: SimToLive | None
    failures: tuple[EpisodeFailure, ...]
    goals: tuple[GoalRow, ...] = ()
    """The results of the check of goals. Only a simulated run with goals has them."""
    reproduction: Reproduction | None = None
    """For a site, its simulation against its recording.

    If that check has failed, there is no `comparison`. A simulated run then also has no
    `with_and_without`, `reference` or differences.
    """
    own_price: str = ""
    """The name of the user's function that prices requests; empty for the scenario's objective."""

    @property
    def is_refuted(self) -> bool:
        """Whether the figures come from a simulation that the site's recording contradicts."""
        return self.system == "simulated" and forbids_verdict(self.reproduction)

    def __repr__(self) -> str:
        costs = ", ".join(
            f"{name} {policy.cost_mean:.3f}" for name, policy in self.policies.items()
        )
        return f"<Summary of {self.scenario}, mean costs: {costs}>"


def select_heuristics(names: Iterable[str], learned: str | None) -> list[str]:
    """Select the heuristics among these names.

    That leaves out the clairvoyant bound, the learned policy, and its variants like `learned, tau
    5`.
    """
    return [name for name in names if name.partition(", ")[0] not in (learned, CLAIRVOYANT)]


def load_summary(path: Path) -> Summary:
    """Read summary.json. Raises InvalidInput if it is missing, corrupt or of another schema."""
    fix = f"write it again with `drlctl evaluate --report {quote(path.parent)}`"
    summary = read_json(path, Summary, "a summary of `drlctl evaluate` or `drlctl demo`", fix=fix)
    if summary.schema != SCHEMA:
        raise InvalidInput(f"{path} has schema {summary.schema}, expected {SCHEMA}; {fix}")
    return summary


class _Failures(msgspec.Struct, frozen=True, kw_only=True):
    """The field of a summary that its records do not have; it is the same in every schema."""

    failures: tuple[EpisodeFailure, ...]


def load_failures(path: Path) -> tuple[EpisodeFailure, ...]:
    """The failed episodes in a summary.json of any version.

    Raises InvalidInput for a file without that field.
    """
    fix = (
        "it does not list failed episodes; remove it to summarise the records as if none had failed"
    )
    return read_json(path, _Failures, "a summary", fix=fix).failures
