"""The rows of a paper's comparison and drlctl's policies, played on the same simulated requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
import numpy as np
from numpy.typing import ArrayLike

from benchmarks.policies.replay.measures import MEASURES
from benchmarks.policies.replay.settings import FILE_NAME, DecisionConfig, Experiment, Folder
from drlctl.agents.heuristics import HeuristicFactory
from drlctl.agents.policy import Policy
from drlctl.agents.rollout import run_episode
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.pairing import pair
from drlctl.envs.scenario import merge_tables
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.experiments.results.columns import Results
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.runtime.errors import InvalidConfig, InvalidDecision, describe_unknown_name
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.messages import Decision, Observation
from drlctl.runtime.profiling.profile import Profile, list_tier_stages
from drlctl.runtime.profiling.tables.assemble import build_table_profile
from drlctl.runtime.profiling.tables.cells import fill, list_columns, read_rows
from drlctl.runtime.storage.files import write_atomically, write_json
from drlctl.runtime.storage.tables import Row

PLAYED_NAME = "replay.json"
NUM_REQUESTS = 100
NO_DEADLINE_S = 3600.0
"""Deadline in the simulator, so that every request gets its prediction.

Policies see the paper's deadlines.
"""
ROUNDING = 1e-9
AT_ONCE = {"rate_per_s": 1e6, "burst_rate_per_s": 1e6, "calm_s": 1e-3, "burst_s": 1e-3}
"""A workload whose requests arrive at once.

Its periods are short, because all arrivals of a period are drawn.
"""


class PlayedRow(msgspec.Struct, frozen=True, kw_only=True):
    """One row of a comparison."""

    name: str
    published: dict[str, float]
    """Measure -> the paper's figure."""
    simulated: dict[str, float]
    """Measure -> the simulator's figure; empty if the row is only published."""
    decision: str = ""
    """What ran where, most often."""
    kind: str
    """`paper`, `policy` or `other`.

    They stand for the paper's own method, a policy of drlctl, and the rest of the paper's rows.
    """


class PlayedExperiment(msgspec.Struct, frozen=True, kw_only=True):
    """The rows of one experiment."""

    name: str
    compare: tuple[str, ...]
    rows: tuple[PlayedRow, ...]


def run_replay(
    paper: Folder,
    factories: Mapping[str, HeuristicFactory],
    more: Sequence[str],
    *,
    root: Path,
    run_name: str | None,
    progress: Progress,
) -> RunFolder:
    """`play` every experiment, and write replay.json into a run folder."""
    played = []
    for index, experiment in enumerate(paper.replay.experiments):
        progress(experiment.name, index / len(paper.replay.experiments))
        played.append(play(paper, experiment, factories, more))
    run = create_run(root, paper.name, seeds=[0], name=run_name)
    write_atomically(run.path / FILE_NAME, (paper.path / FILE_NAME).read_bytes())
    write_json(run.path / PLAYED_NAME, played)
    return run


def play(
    folder: Folder,
    experiment: Experiment,
    factories: Mapping[str, HeuristicFactory],
    more: Sequence[str] = (),
) -> PlayedExperiment:
    """Play every row on the same requests.

    `factories`: policies by name. Those of `experiment.policies` and `more` choose among all
    decisions that are accurate enough.
    Raises InvalidTable for its tables, and InvalidConfig for its settings.
    """
    tables = [
        msgspec.structs.replace(table, file=str(folder.find(table.file)))
        for table in experiment.tables
    ]
    profile = build_table_profile(tables)
    stage = _Stage(folder, experiment, profile)
    policies = tuple(dict.fromkeys((*experiment.policies, *more)))
    players = dict[str, Policy]()
    if clash := {row.name for row in experiment.rows}.intersection(policies):
        raise InvalidConfig(
            f"{experiment.name!r} has a row with the name of drlctl's policy {min(clash)!r}; rename"
            " the row"
        )
    for row in experiment.rows:
        if row.decision is not None:
            players[row.name] = Listed(row.name, stage.decisions(row.decision))
        elif row.policy:
            players[row.name] = stage.policy(row.policy, factories, stage.cost_model)
    accurate = stage.accurate(players)
    for name in policies:
        players[name] = stage.policy(name, factories, accurate)
    baseline = experiment.rows[0].name
    if baseline not in players:
        raise InvalidConfig(
            f"the first row of {experiment.name!r}, {baseline!r}, is the baseline: give it a"
            " decision or a policy"
        )
    played = {name: stage.run(policy) for name, policy in players.items()}
    saturated = played
    if any(MEASURES[key].is_saturated for key in experiment.compare):
        full = _Stage(folder, experiment, profile, is_saturated=True)
        saturated = {name: full.run(policy) for name, policy in players.items()}

    def figure(name: str, key: str) -> float:
        runs = saturated if MEASURES[key].is_saturated else played
        return MEASURES[key].compute(runs[name][0], runs[baseline][0])

    def row_of(name: str, published: dict[str, float], kind: str) -> PlayedRow:
        decision = played[name][1] if name in played else ""
        simulated = {key: figure(name, key) for key in experiment.compare if name in played}
        return PlayedRow(
            name=name, published=published, simulated=simulated, decision=decision, kind=kind
        )

    rows = [
        row_of(row.name, row.published, "paper" if row.own else "other") for row in experiment.rows
    ]
    rows += [row_of(name, {}, "policy") for name in policies]
    return PlayedExperiment(name=experiment.name, compare=experiment.compare, rows=tuple(rows))


class Listed:
    """Takes the decisions of a list in turn."""

    def __init__(self, name: str, decisions: Sequence[Decision]) -> None:
        self.name = name
        self.decisions = decisions
        self._first = 0

    def reset(self, seed: int) -> None:
        """Begin with the decision of request `seed`."""
        self._first = seed

    def decide(self, observation: Observation) -> Decision:
        """The decision of this request."""
        return self.decisions[(self._first + observation.request_id) % len(self.decisions)]


class _WithDeadlines:
    """Shows a policy the paper's deadlines in place of the simulator's.

    If no decision can meet a deadline, the policy sees the earliest one that can be met. So it
    hurries, and does not give up.
    """

    def __init__(self, policy: Policy, deadlines_s: Sequence[float], decisions: CostModel) -> None:
        self.name = policy.name
        self._policy = policy
        self._deadlines_s = deadlines_s
        self._first = 0
        self._predictor = Predictor(decisions)

    def reset(self, seed: int) -> None:
        self._first = seed
        self._policy.reset(seed)

    def decide(self, observation: Observation) -> Decision:
        passed_s = NO_DEADLINE_S - observation.deadline_s
        deadline_s = self._deadlines_s[
            (self._first + observation.request_id) % len(self._deadlines_s)
        ]
        fastest_s = float(self._predictor.predict_one(observation).latency_s.min()) + ROUNDING
        return self._policy.decide(
            msgspec.structs.replace(observation, deadline_s=max(deadline_s - passed_s, fastest_s))
        )


class _Stage:
    """The simulator of one experiment."""

    def __init__(
        self,
        folder: Folder,
        experiment: Experiment,
        profile: Profile,
        *,
        is_saturated: bool = False,
    ) -> None:
        self._folder = folder
        self._experiment = experiment
        settings = folder.settings(experiment)
        if is_saturated:
            settings = merge_tables(settings, {"workload": AT_ONCE})

        workload = settings.get("workload", {})
        listed = (
            experiment.deadlines_s
            if isinstance(experiment.deadlines_s, tuple)
            else tuple(folder.numbers(experiment.deadlines_s))
        )
        self.deadlines_s = listed or ((workload["deadline_s"],) if "deadline_s" in workload else ())
        has_thresholds = any(info.exit_taken for info in profile.variants.values())
        exits = {"lossy": {"always": ["all", "confident-exits"]}} if has_thresholds else {}
        self._num_requests = workload.get("num_requests", len(listed) or NUM_REQUESTS)
        if is_saturated and self._num_requests < 2:
            raise InvalidConfig(
                f"{experiment.name!r}: a throughput needs two requests or more; raise"
                " workload.num_requests"
            )

        self._num_episodes = 1 if "rate_per_s" in workload else self._num_requests
        """Without a load, every request has an episode of its own, so that none waits for another.
        """
        requests = {
            "num_requests": self._num_requests // self._num_episodes,
            "deadline_s": NO_DEADLINE_S,
        }
        objective = dict.fromkeys(("latency_per_s", "miss", "error", "energy_per_joule"), 0.0)
        objective |= settings.get("objective", {"latency_per_s": 1.0})
        settings = merge_tables(
            merge_tables(exits, settings),
            {"objective": objective, "model": profile.model, "workload": requests},
        )
        self._system = EventSystem(*pair(folder.scenario(experiment, settings), profile))
        shown = {"deadline_s": float(np.median(self.deadlines_s))} if self.deadlines_s else {}
        self.cost_model = msgspec.structs.replace(self._system.cost_model, **shown)
        """Of all decisions."""

    def decisions(self, config: DecisionConfig) -> list[Decision]:
        """The decision of a row, or one for each row of its table.

        Raises InvalidConfig for one that the measurements do not have.
        """
        if not config.file:
            return [self._decision(config, None)]
        columns = list_columns(map(str, (config.variant, *config.cuts, config.exit)))
        return [
            self._decision(config, row)
            for row in read_rows(self._folder.find(config.file), config.where, columns)
        ]

    def _decision(self, config: DecisionConfig, row: Row | None) -> Decision:
        profile = self._system.profile
        blocks = profile.table_cuts
        last = blocks[-1] if config.exit is None else config.exit
        variant, *numbers = (
            fill(str(value), row) if row else str(value)
            for value in (config.variant, *config.cuts, last)
        )
        variant = variant or next(iter(profile.variants))
        try:
            p, q, end = (blocks.index(int(number)) for number in numbers)
            exit = profile.exit_ends.index(end)
            decision = Decision(
                model=profile.model,
                variant=variant,
                cuts=(p, q),
                exit=exit,
                early_exit=config.early_exit,
            )
            self.cost_model.find(decision)
        except (ValueError, InvalidDecision) as exc:
            place = row.place if row else self._experiment.name
            exits = ", ".join(str(blocks[end]) for end in profile.exit_ends)
            raise InvalidConfig(
                f"{place}: the tables do not have the decision with"
                f" cuts {', '.join(numbers[:2])}, a prediction after block {numbers[2]}, and"
                f" variant {variant!r}. They have cuts up to {blocks[-1]}, answers after {exits},"
                f" and the variants {', '.join(profile.variants)}; not every variant has every cut"
            ) from exc
        return decision

    def policy(
        self, name: str, factories: Mapping[str, HeuristicFactory], decisions: CostModel
    ) -> Policy:
        """One of drlctl's policies, which chooses among `decisions`."""
        if name not in factories:
            raise InvalidConfig(
                f"{self._experiment.name!r}: {describe_unknown_name('policy', name, factories)}"
            )
        policy = factories[name](decisions, decisions)
        return _WithDeadlines(policy, self.deadlines_s, decisions) if self.deadlines_s else policy

    def accurate(self, players: Mapping[str, Policy]) -> CostModel:
        """The decisions that are as accurate as the experiment demands of drlctl's policies."""
        error = self.cost_model.mean("expected_error")
        most = 1 - self._experiment.min_accuracy
        reference = players.get(self._experiment.as_accurate_as)
        if reference is not None and not isinstance(reference, Listed):
            raise InvalidConfig(
                f"{self._experiment.name!r}: as_accurate_as needs a row with a decision; use"
                " min_accuracy"
            )
        if reference is not None:
            most = min(
                most, max(error[self.cost_model.find(decision)] for decision in reference.decisions)
            )
        if most >= 1:
            return self.cost_model

        kept = [
            decision
            for decision, wrong in zip(self.cost_model.decisions, error, strict=True)
            if wrong <= most + ROUNDING
        ]
        if not kept:
            raise InvalidConfig(
                f"{self._experiment.name!r}: no decision has an accuracy of {1 - most:.1%}; the"
                f" best is {1 - error.min():.1%}"
            )
        return self.cost_model.restrict(kept)

    def run(self, policy: Policy) -> tuple[Results, str]:
        """The results of a policy, and its most frequent decision in words."""
        outcomes = [
            outcome
            for seed in range(self._num_episodes)
            for outcome in sorted(
                run_episode(self._system, policy, seed).outcomes,
                key=lambda outcome: outcome.request_id,
            )
        ]
        chosen = [outcome.decision for outcome in outcomes if outcome.decision is not None]
        actions = np.array([self.cost_model.find(decision) for decision in chosen])
        latency_s = np.array([outcome.latency_s for outcome in outcomes])
        columns = {
            "weight": self._weights(actions, np.array([outcome.exit for outcome in outcomes])),
            "latency_s": latency_s,
            "miss": latency_s > np.resize(np.array(self.deadlines_s or (np.inf,)), len(outcomes)),
            "energy_joules": np.array([outcome.energy_joules for outcome in outcomes]),
            "right": 1 - self.cost_model.mean("expected_error")[actions],
            "uplink_bytes": np.array([outcome.link_bytes[0] for outcome in outcomes]),
        }
        [(decision, count)] = Counter(chosen).most_common(1)
        share = "" if count == len(chosen) else f" ({count / len(chosen):.0%} of the requests)"
        return one_episode(columns), self._in_words(decision) + share

    def _weights(self, actions: np.ndarray, exits: np.ndarray) -> np.ndarray:
        """Weights of the requests that give each decision's exits their shares among all inputs."""
        model = self.cost_model
        weights = np.ones(len(actions))
        owners, path_exits, shares = (
            np.array(getattr(model, f"exit_path_{name}")) for name in ("decision", "exit", "share")
        )
        for action in np.unique(actions):
            mine = actions == action
            for exit in np.unique(exits[mine]):
                here = mine & (exits == exit)
                weights[here] = (
                    shares[(owners == action) & (path_exits == exit)].sum()
                    * mine.sum()
                    / here.sum()
                )
        return weights

    def _in_words(self, decision: Decision) -> str:
        profile = self._system.profile
        parts = [
            (tier, profile.table_cuts[start] + 1, profile.table_cuts[stop])
            for tier, start, stop in list_tier_stages(decision.cuts, profile.end(decision))
        ]
        blocks = [f"{tier} {first}-{last}" for tier, first, last in parts if first <= last]
        variant = [f"variant {decision.variant}"] if len(profile.variants) > 1 else []
        return ", ".join([*blocks, *variant, *(["early exits"] if decision.early_exit else [])])


def one_episode(columns: Mapping[str, ArrayLike]) -> Results:
    """The results of a study that has no records: each column has a value for each request, [R].

    All costs are 0.
    """
    arrays = {
        name: np.asarray(values, dtype=np.float64)[None, None] for name, values in columns.items()
    }
    return Results(
        seeds=(0,), columns={"cost": np.zeros_like(next(iter(arrays.values()))), **arrays}
    )
