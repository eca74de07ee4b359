"""Simulator-to-live error: the difference between simulated and live results of the same requests.

*Same decisions*: the simulator replays each live decision, and latencies are compared request by
request. *Same policies*: each policy also decides in the simulator, on the same seeds, and mean
costs and their order are compared.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec
import numpy as np

from drlctl.agents.rollout import PlayedEpisode
from drlctl.experiments.results.columns import Results, pair_arms, tabulate_arms
from drlctl.experiments.results.records import Record
from drlctl.experiments.results.stats import correlate_ranks
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.messages import Decision, Outcome, TauSpec

logger = logging.getLogger(__name__)


class Replayer(Protocol):
    """A simulator that replays given decisions."""

    def replay(
        self, seed: int, decisions: Mapping[int, Decision], tau: TauSpec | None = None
    ) -> Sequence[Outcome]:
        """The outcomes of the episode `seed`, in which request `i` gets `decisions[i]`.

        `tau` is the rule of the training job, if there is one.
        """


class SimToLive(msgspec.Struct, frozen=True, kw_only=True):
    """Errors of the simulator, in percent of the live value."""

    latency_median_abs_pct_error: float | None
    """Median absolute latency error over all requests answered both live and in the replay.

    It is None if none were.
    """
    latency_median_pct_error: float | None
    """Median signed latency error, simulator minus live. Above 0, the simulator is too slow."""
    latency_median_abs_pct_error_by_policy: dict[str, float | None]
    num_compared: int
    """Number of requests that were answered both live and in the simulator."""
    status_agreement: float | None
    """Share of replayed requests that ended with the same status."""
    cost_pct_error_by_policy: dict[str, float]
    """Error of the mean cost when the policy decides in the simulator."""
    cost_live: dict[str, float]
    cost_simulated: dict[str, float]
    rank_spearman: float | None
    """Rank correlation of the policies' mean costs: 1 same order, -1 reversed."""
    rank_kendall: float | None
    same_winner: bool | None
    """Whether the same policy is the cheapest live and in the simulator."""


def replay_episode(replayer: Replayer, episode: PlayedEpisode) -> dict[int, Outcome]:
    """Replay the decisions of an episode in the simulator; returns outcomes by request id.

    Empty, with a warning, if the simulator cannot replay them.
    """
    decisions = {
        one.request_id: one.first_decision or one.decision
        for one in episode.outcomes
        if one.decision is not None
    }
    try:
        return {
            outcome.request_id: outcome
            for outcome in replayer.replay(episode.seed, decisions, episode.tau)
        }
    except DrlctlError as exc:
        logger.warning(
            "%s, seed %d: not replayed in the simulator: %s", episode.policy, episode.seed, exc
        )
        return {}


def compare_sim_to_live(
    live: Sequence[Record], simulated: Mapping[str, Results]
) -> SimToLive | None:
    """Compare live records, including their replays, with the same policies in a simulator.

    The result is None without either.
    """
    replayed = [
        record.simulated_status == record.status
        for record in live
        if record.simulated_status is not None
    ]
    if not replayed and not simulated:
        return None

    arms = tabulate_arms(live)
    errors = {name: arm.get_known("simulator_error_percent") for name, arm in arms.items()}
    everything = np.concatenate([*errors.values(), np.empty(0)])
    pairs = {name: pair_arms(arms[name], arm) for name, arm in simulated.items() if name in arms}
    live_cost = {
        name: cost for name, (arm, _) in pairs.items() if (cost := arm.mean("cost")) is not None
    }
    simulated_cost = {
        name: cost for name, (_, arm) in pairs.items() if (cost := arm.mean("cost")) is not None
    }
    names = list(live_cost)
    correlations = correlate_ranks([*live_cost.values()], [*simulated_cost.values()])
    spearman, kendall = (None, None) if correlations is None else correlations

    same_winner = None
    if names:
        live_winner = min(names, key=live_cost.__getitem__)
        same_winner = live_winner == min(names, key=simulated_cost.__getitem__)
    return SimToLive(
        latency_median_abs_pct_error=_median(np.abs(everything)),
        latency_median_pct_error=_median(everything),
        latency_median_abs_pct_error_by_policy={
            policy: _median(np.abs(values)) for policy, values in errors.items()
        },
        num_compared=len(everything),
        status_agreement=float(np.mean(replayed)) if replayed else None,
        cost_pct_error_by_policy={
            name: 100 * (simulated_cost[name] / live_cost[name] - 1)
            for name in names
            if live_cost[name] > 0
        },
        cost_live=live_cost,
        cost_simulated=simulated_cost,
        rank_spearman=spearman,
        rank_kendall=kendall,
        same_winner=same_winner,
    )


def _median(values: np.ndarray) -> float | None:
    if len(values):
        return float(np.median(values))
    return None
