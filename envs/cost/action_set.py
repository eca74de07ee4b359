"""The action set: at most 64 of the valid decisions, chosen for low regret over many sampled
states.

The action set is the action space of a learned policy. A decision's regret in a state is its cost /
the least cost there - 1.

The sampled states cover many link rates, queues, ages of reports, and deadlines. Sampled factors
scale the terms of the price. Sampled prices per second of device, uplink and edge stand for the
delay of later requests, which a learned policy takes into account.

The algorithm adds the decision that reduces the mean relative regret most, again and again. This
reduction is submodular. So gains from earlier rounds are upper bounds, most of them need no new
computation (lazy evaluation), and the greedy choice reaches at least 1 - 1/e of the best possible
reduction.

Sources: Minoux, Optimization Techniques 1978 (lazy evaluation); Nemhauser, Wolsey, Fisher,
Mathematical Programming 1978 (the bound).
"""

from __future__ import annotations

import functools
import hashlib
import heapq
import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.delay_price import price_delay
from drlctl.envs.cost.model import CostModel, build_cost_model
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.objective import TERMS, price_terms
from drlctl.envs.observation_batch import FloatArray, RawState
from drlctl.envs.scenario import Scenario
from drlctl.runtime.core.accounts import BYTE_PRICE, BYTE_RANGE, MISS_RANGE
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import TIERS, Decision
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.profiling.profile import Profile

MAX_DECISIONS = 64
"""Largest number of decisions in an action space."""
REFERENCE_VARIANT = "fp32"
LEAST_GAIN = 1e-6
"""A decision is added only if it reduces the mean relative regret by at least this much."""
_BLOCK = 1 << 16
"""Number of (state, decision) pairs that are predicted at once."""
_MAX_PAIRS = 20_000_000
"""Largest number of (state, decision) pairs in the greedy choice.

With very many decisions it uses fewer states.
"""
_NUM_DRAWN_FIRST = 7
"""The factors of the first 7 terms are drawn before the prices, and those of later terms after
them.

So a new term changes no other
random number, and no action set of a scenario in which it has no weight.
"""
_SYSTEMS = tuple(itertools.product((0.02, 0.1, 0.5), (2.0, 6.0, 20.0), (1.0, 4.0)))
"""The systems for which actions are chosen: the device's time in seconds, the edge's speed-up, and
the deadline relative to that time.
"""
_CLOUD_SPEEDUP = 3.0
"""Relative to the edge."""
_SLOWDOWNS = ((0.1, 1.0, 5.0, 30.0), (0.05, 1.0, 5.0), (0.05, 1.0))
"""Slowdown factors of device, edge and cloud that an action set for unknown machines covers."""
_LARGER_FILES = (1.0, 10.0, 100.0)
"""Factors by which an application's image files may be larger than the model's examples."""
_FEW_JOULES = 0.1
"""The energy of a frugal request, which gives the highest sampled price of a joule."""
_UNREACHABLE_COST = 1e9
TINY_COST = 1e-9


def hash_decisions(decisions: Sequence[Decision]) -> str:
    """SHA-256 of decisions in their order."""
    return hashlib.sha256(msgspec.json.encode(tuple(decisions))).hexdigest()


def build_action_set(
    cost_model_all: CostModel, limit: int = MAX_DECISIONS, samples: int = 10_000
) -> CostModel:
    """The cost model of at most `limit` of the decisions, in their order.

    Load, links, speeds and deadline have no influence.

    The action set always contains the decisions from `list_always_included`. Raises InvalidInput if
    `limit` is smaller than their number.
    """
    always = list_always_included(cost_model_all)
    if limit < max(1, len(always)) or samples < 1:
        raise InvalidInput(
            f"an action set for this model needs limit >= {max(1, len(always))} and samples >= 1,"
            f" got {limit} and {samples}"
        )
    return cost_model_all.restrict(_choose_decisions(cost_model_all, limit, samples))


@functools.lru_cache(maxsize=16)
def _choose_decisions(cost_model: CostModel, limit: int, samples: int) -> tuple[Decision, ...]:
    """The action set's decisions.

    Choosing takes up to seconds, and each simulator and policy of a run asks again.
    """
    num = max(1, min(samples, _MAX_PAIRS // cost_model.num_decisions) // len(_SYSTEMS))
    regrets = [
        _sample_regrets(_move_to_system(cost_model, *system), num, seed)
        for seed, system in enumerate(_SYSTEMS)
    ]
    indices = _cover(np.hstack(regrets), list_always_included(cost_model), limit)
    return tuple(cost_model.decisions[index] for index in indices)


def _move_to_system(
    cost_model: CostModel, device_s: float, edge_speedup: float, deadline_factor: float
) -> CostModel:
    """The cost model with the speeds and the deadline of one of `_SYSTEMS`.

    Latency, unless it is free, costs 1 for each deadline.
    """
    longest_s = zip(
        TIERS,
        (device_s, device_s / edge_speedup, device_s / edge_speedup / _CLOUD_SPEEDUP),
        strict=True,
    )
    moved = cost_model.slowed(
        {tier: time_s / (max(getattr(cost_model, f"{tier}_s")) or 1) for tier, time_s in longest_s}
    )
    deadline_s = deadline_factor * device_s
    objective = replace(
        cost_model.objective, latency_per_s=bool(cost_model.objective.latency_per_s) / deadline_s
    )
    return replace(moved, deadline_s=deadline_s, objective=objective)


def build_general_action_set(cost_model_all: CostModel, samples: int = 100) -> CostModel:
    """Build an action set for unknown machine speeds and image sizes, from `samples` states for
    each of many combinations of them.
    """
    if cost_model_all.num_decisions <= MAX_DECISIONS:
        return cost_model_all
    relative = [
        _sample_regrets(
            cost_model_all.slowed(dict(zip(TIERS, slowdowns, strict=True))), samples, seed, larger
        )
        for seed, (larger, *slowdowns) in enumerate(itertools.product(_LARGER_FILES, *_SLOWDOWNS))
    ]
    indices = _cover(
        np.concatenate(relative, axis=1), list_always_included(cost_model_all), MAX_DECISIONS
    )
    return cost_model_all.restrict([cost_model_all.decisions[index] for index in indices])


def build_action_set_costs(
    scenario: Scenario,
    profile: Profile,
    split: str = "validation",
    decisions: Sequence[Decision] | None = None,
) -> CostModel:
    """The cost model of `decisions` (default: the scenario's action set), with accuracies on
    `split`.

    The action set is always chosen with accuracies on the validation split, so that an action is
    the same decision on every split. Errors as for `build_cost_model`.
    """
    if decisions is None:
        decisions = build_action_set(build_cost_model(profile, scenario)).decisions
    return build_cost_model(profile, scenario, decisions, split)


def list_always_included(cost_model: CostModel) -> list[int]:
    """Rising indices of the decisions that every action set contains, without codec and early exit.

    These are the full reference model on each tier, and each of its early exits on the device.
    Graceful degradation adds each of its variants on each tier.
    """
    variants = {decision.variant for decision in cost_model.decisions}
    if REFERENCE_VARIANT in variants:
        reference = REFERENCE_VARIANT
    else:
        reference = cost_model.decisions[0].variant
    ends = cost_model.exit_ends
    last = len(ends) - 1
    whole = {(last, cuts) for cuts in ((ends[-1], ends[-1]), (0, ends[-1]), (0, 0))}
    wanted = whole | {(exit, (end, end)) for exit, end in enumerate(ends)}
    degraded = {
        index for index, level in enumerate(cost_model.loss_levels) if level == LossLevel.DEGRADED
    }

    def is_included(index: int, decision: Decision) -> bool:
        if decision.codec != "identity" or decision.early_exit or decision.first is not None:
            return False
        place = decision.exit, decision.cuts
        return (decision.variant == reference and place in wanted) or (
            index in degraded and place in whole
        )

    return [
        index for index, decision in enumerate(cost_model.decisions) if is_included(index, decision)
    ]


# ---------------------------------------------------------------- sampled states and prices


def sample_states(cost_model: CostModel, num: int, rng: np.random.Generator) -> RawState:
    """Draw N states. T is the workload's deadline.

    uplink 2e4..5e7 B/s, wan 1e5..1e8 B/s, delays 1..60 ms, deadlines T/2..2T    log-uniform
    backlogs of nodes 0..2T, outstanding seconds of links 0..2T                  0 with probability 1/2, else 2T * uniform^2
    ages of reports 0..0.5 s                                                     uniform
    edge and cloud unreachable                                                   with probability 1/30 each
    sizes of image files, if inputs are files                                  log-uniform, a quarter to four times the mean
    """
    usual_s = cost_model.deadline_s
    raw = RawState.empty(num)
    raw.deadline_s = _draw_log_uniform(rng, usual_s / 2, usual_s * 2, num)
    raw.uplink_rate_bytes_per_s = _draw_log_uniform(rng, 2e4, 5e7, num)
    raw.wan_rate_bytes_per_s = _draw_log_uniform(rng, 1e5, 1e8, num)
    raw.uplink_delay_s = _draw_log_uniform(rng, 1e-3, 0.06, num)
    raw.wan_delay_s = _draw_log_uniform(rng, 1e-3, 0.06, num)
    raw.device_backlog_s = _draw_backlog(rng, 2 * usual_s, num)
    raw.edge_backlog_s = _draw_backlog(rng, 2 * usual_s, num)
    raw.cloud_backlog_s = _draw_backlog(rng, 2 * usual_s, num)
    raw.edge_age_s, raw.cloud_age_s = rng.uniform(0, 0.5, (2, num))
    raw.uplink_outstanding_bytes = (
        _draw_backlog(rng, 2 * usual_s, num) * raw.uplink_rate_bytes_per_s
    )
    raw.wan_outstanding_bytes = _draw_backlog(rng, 2 * usual_s, num) * raw.wan_rate_bytes_per_s
    raw.edge_reachable, raw.cloud_reachable = rng.random((2, num)) > 1 / 30
    raw.file_bytes = (
        _draw_log_uniform(rng, 0.25, 4.0, num) * cost_model.files.mean_bytes
        if cost_model.files is not None
        else None
    )
    return raw


class SampledPrices(NamedTuple):
    """The differences between N sampled objectives and the scenario's objective."""

    factors: dict[str, FloatArray]
    """Term of the price -> factor [N], log-uniform in 1/4..4."""
    per_s: FloatArray
    """[3, N] prices per second of the device's processor, the uplink, and the edge's processor.

    Half of them are 0. The others are log-uniform in 0.3..30 times the price of a second's delay
    (envs/cost/delay_price.py).
    """


def sample_prices(cost_model: CostModel, num: int, rng: np.random.Generator) -> SampledPrices:
    """Draw N objectives."""
    first = _draw_log_uniform(rng, 0.25, 4.0, (_NUM_DRAWN_FIRST, num))
    per_s = _draw_log_uniform(rng, 0.3, 30.0, (3, num)) * (rng.random((3, num)) < 0.5)
    factors = np.concatenate(
        [first, _draw_log_uniform(rng, 0.25, 4.0, (len(TERMS) - _NUM_DRAWN_FIRST, num))]
    )
    objective = cost_model.objective
    of_delay = price_delay(
        objective, objective.miss + objective.error, np.array([cost_model.deadline_s])
    )

    # `first[0]` is the factor of the latency, which also scales the price of a delay.
    return SampledPrices(dict(zip(TERMS, factors, strict=True)), of_delay * first[0] * per_s)


def _draw_log_uniform(
    rng: np.random.Generator, low: float, high: float, shape: int | tuple[int, int]
) -> FloatArray:
    return np.exp(rng.uniform(np.log(low), np.log(high), shape))


def _draw_backlog(rng: np.random.Generator, longest_s: float, num: int) -> FloatArray:
    return longest_s * rng.random(num) ** 2 * (rng.random(num) < 0.5)


# ---------------------------------------------------------------- costs in these states


def sample_costs(
    cost_model: CostModel, samples: int, seed: int, larger_files: float = 1.0
) -> Iterator[FloatArray]:
    """Yield the costs of every decision in sampled states, in blocks float32 [D, n].

    Unreachable decisions cost 1e9.
    """
    rng = np.random.default_rng(seed)
    raw = sample_states(cost_model, samples, rng)
    raw.file_bytes = larger_files * raw.file_bytes if raw.file_bytes is not None else None
    prices = sample_prices(cost_model, samples, rng)
    factors = {name: factor.astype(np.float32) for name, factor in prices.factors.items()}
    per_s = prices.per_s.astype(np.float32)
    predictor = Predictor(cost_model, np.float32)
    if cost_model.has_prices:
        # The rows are the prices that goals add to a miss, a byte and a joule. Each is 0 in 70 % of
        # the states.
        highest = np.array([[MISS_RANGE], [BYTE_PRICE * BYTE_RANGE], [MISS_RANGE / _FEW_JOULES]])
        raw.prices = (
            highest
            / _draw_log_uniform(rng, 1.0, BYTE_RANGE, (3, samples))
            * (rng.random((3, samples)) < 0.3)
        )

    # The times and shares are [V, 1], for V exit paths. Those of one decision are adjacent, and
    # `firsts` [D] has the first of each.
    device_s, edge_s = (
        np.array(getattr(cost_model, name), np.float32)[:, None] for name in ("device_s", "edge_s")
    )
    shares = np.array(cost_model.exit_path_share, np.float32)[:, None]
    firsts = np.unique(cost_model.exit_path_decision, return_index=True)[1]
    step = max(8, _BLOCK // cost_model.num_exit_paths)
    for start in range(0, samples, step):
        part = slice(start, start + step)
        block = raw.part(part)
        timeline = predictor.run_exit_paths(block)
        on_device, on_uplink, on_edge = per_s[:, part]
        cost = device_s * on_device + timeline.sending * on_uplink + edge_s * on_edge
        for name, term in price_terms(
            cost_model.objective, predictor.compute_quantities(timeline)
        ).items():
            cost += factors[name][part] * term

        if cost_model.has_prices:
            cost += predictor.price_goals(timeline)
        if cost_model.num_exit_paths > cost_model.num_decisions:
            # [V, n] -> [D, n]: the mean over each decision's exit paths.
            cost = np.add.reduceat(cost * shares, firsts, axis=0)
        yield np.where(predictor.find_allowed(block).T, cost, np.float32(_UNREACHABLE_COST))


def _sample_regrets(
    cost_model: CostModel, samples: int, seed: int, larger_files: float = 1.0
) -> FloatArray:
    """float32 [D, n]: relative regret of each decision, cost / best cost - 1, in at most `samples`
    states.
    """
    num = min(samples, max(1, _MAX_PAIRS // cost_model.num_decisions))
    relative = np.empty((cost_model.num_decisions, num), np.float32)
    start = 0
    for costs in sample_costs(cost_model, num, seed, larger_files):
        best = np.maximum(costs.min(axis=0), TINY_COST)
        relative[:, start : start + costs.shape[1]] = costs / best - 1
        start += costs.shape[1]
    return relative


# ---------------------------------------------------------------- greedy choice


def _cover(relative: FloatArray, always: Sequence[int], limit: int) -> list[int]:
    """Rising indices of `always` and of the decisions that the greedy algorithm adds.

    `relative`: the regrets, [D, states].
    """
    chosen = list(always) or [int(relative.mean(axis=1).argmin())]
    best = relative[chosen].min(axis=0)
    bounds = [(-np.inf, index) for index in range(len(relative)) if index not in chosen]
    while bounds and len(chosen) < limit:
        index, gain = _pop_best_gain(relative, best, bounds)
        if gain < LEAST_GAIN * relative.shape[1]:
            break
        chosen.append(index)
        np.minimum(best, relative[index], out=best)
    return sorted(chosen)


def _pop_best_gain(
    relative: FloatArray, best: FloatArray, bounds: list[tuple[float, int]]
) -> tuple[int, float]:
    """Pop the decision with the largest gain.

    `bounds` is a heap of (-last computed gain, index), and gains never grow.

    Gains are rounded to four digits, and the smallest index wins among equals. So other machines
    choose the same decisions.
    """
    while True:
        _, index = heapq.heappop(bounds)
        gain = float(f"{np.maximum(best - relative[index], 0).sum(dtype=np.float64):.4g}")
        if not bounds or (-gain, index) <= bounds[0]:
            return index, gain
        heapq.heappush(bounds, (-gain, index))
