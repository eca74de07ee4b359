"""The action set: at most 64 of the valid decisions, chosen for low regret in sampled states.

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

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.delay_price import price_delay
from drlctl.envs.cost.model import CostModel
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
"""The number of terms whose factors are drawn before the prices per second.

Those of later terms are drawn after them. So a new term changes no other random number, and no
action set of a scenario in which it has no weight.
"""
_SYSTEMS = tuple(itertools.product((0.02, 0.1, 0.5), (2.0, 6.0, 20.0), (1.0, 4.0)))
"""The systems for which actions are chosen.

Each has the device's time in seconds, the edge's speed-up, and the deadline relative to that time.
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
    """Choose at most `limit` of the decisions, and return their cost model.

    The decisions keep their order, and always include those from `list_always_included`. The
    scenario's load, links, speeds and deadline have no influence.

    Raises:
        InvalidInput: `limit` is smaller than the number of decisions that are always included, or
            `samples` is below 1.
    """
    always = list_always_included(cost_model_all)
    min_limit = max(1, len(always))
    if limit < min_limit or samples < 1:
        raise InvalidInput(
            f"an action set for this model needs limit >= {min_limit} and samples >= 1,"
            f" got {limit} and {samples}"
        )

    # Scenarios that differ only in their load, links or deadline share a cached choice.
    general = replace(cost_model_all, link_ranges=(), shortest_gap_s=0.0, deadline_s=1.0)
    return cost_model_all.restrict(_choose_decisions(general, limit, samples))


@functools.lru_cache(maxsize=64)
def _choose_decisions(cost_model: CostModel, limit: int, samples: int) -> tuple[Decision, ...]:
    """Choose the action set's decisions.

    The result is cached, because choosing takes up to seconds, and each simulator and policy of a
    run asks again.
    """
    num_states = min(samples, _MAX_PAIRS // cost_model.num_decisions)
    per_system = max(1, num_states // len(_SYSTEMS))
    regrets = [
        _sample_regrets(_move_to_system(cost_model, *system), per_system, seed)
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
    edge_s = device_s / edge_speedup
    cloud_s = edge_s / _CLOUD_SPEEDUP
    factors = {}
    for tier, wanted_s in zip(TIERS, (device_s, edge_s, cloud_s), strict=True):
        longest_s = max(getattr(cost_model, f"{tier}_s"))
        factors[tier] = wanted_s / longest_s if longest_s else wanted_s

    deadline_s = deadline_factor * device_s
    latency_per_s = 1 / deadline_s if cost_model.objective.latency_per_s else 0.0
    objective = replace(cost_model.objective, latency_per_s=latency_per_s)
    return replace(cost_model.slowed(factors), deadline_s=deadline_s, objective=objective)


def build_general_action_set(cost_model_all: CostModel, samples: int = 100) -> CostModel:
    """Build an action set for unknown machine speeds and image sizes.

    It samples `samples` states for each of many combinations of speeds and sizes.
    """
    if cost_model_all.num_decisions <= MAX_DECISIONS:
        return cost_model_all

    regrets = []
    combinations = itertools.product(_LARGER_FILES, *_SLOWDOWNS)
    for seed, (larger_files, *slowdowns) in enumerate(combinations):
        slowed = cost_model_all.slowed(dict(zip(TIERS, slowdowns, strict=True)))
        regrets.append(_sample_regrets(slowed, samples, seed, larger_files))

    always = list_always_included(cost_model_all)
    indices = _cover(np.concatenate(regrets, axis=1), always, MAX_DECISIONS)
    return cost_model_all.restrict([cost_model_all.decisions[index] for index in indices])


def build_action_set_costs(
    scenario: Scenario,
    profile: Profile,
    split: str = "validation",
    decisions: Sequence[Decision] | None = None,
) -> CostModel:
    """Build the cost model of `decisions`, by default of the scenario's action set.

    Its accuracies are those on `split`. But the action set is always chosen with accuracies on the
    validation split, so that an action is the same decision on every split. Raises like
    `build_cost_model`.
    """
    if decisions is None:
        decisions = build_action_set(build_cost_model(profile, scenario)).decisions
    return build_cost_model(profile, scenario, decisions, split)


def list_always_included(cost_model: CostModel) -> list[int]:
    """List the indices of the decisions that every action set contains, in rising order.

    These are the full reference model on each tier, and each of its early exits on the device.
    Graceful degradation adds each of its variants on each tier. None of them has a codec or
    `early_exit`, and none is a cascade. The decisions with an offered codec are included too,
    because no sampled state offers one.
    """
    variants = {decision.variant for decision in cost_model.decisions}
    if REFERENCE_VARIANT in variants:
        reference = REFERENCE_VARIANT
    else:
        reference = cost_model.decisions[0].variant

    # A placement is a pair of an exit and partition points.
    ends = cost_model.exit_ends
    last = len(ends) - 1
    full_on_one_tier = {(last, cuts) for cuts in ((ends[-1], ends[-1]), (0, ends[-1]), (0, 0))}
    exits_on_device = {(exit, (end, end)) for exit, end in enumerate(ends)}
    degraded = {
        index for index, level in enumerate(cost_model.loss_levels) if level == LossLevel.DEGRADED
    }

    def is_included(index: int, decision: Decision) -> bool:
        if cost_model.needs_offer[index]:
            return True
        if decision.codec != "identity" or decision.early_exit or decision.first is not None:
            return False
        placement = decision.exit, decision.cuts
        if placement in full_on_one_tier:
            return decision.variant == reference or index in degraded
        return decision.variant == reference and placement in exits_on_device

    return [
        index for index, decision in enumerate(cost_model.decisions) if is_included(index, decision)
    ]


# ---------------------------------------------------------------- sampled states and prices


def sample_states(cost_model: CostModel, num: int, rng: np.random.Generator) -> RawState:
    """Draw N states. T is the workload's deadline.

    - Log-uniform: the uplink's rate in 2e4..5e7 B/s, the wan's in 1e5..1e8 B/s, delays in 1..60 ms,
      and deadlines in T/2..2T.
    - Backlogs of nodes and outstanding seconds of links: 0 with probability 1/2, and otherwise
      2T * uniform^2.
    - Ages of reports: uniform in 0..0.5 s.
    - Edge and cloud: each is unreachable with probability 1/30.
    - Sizes of image files, if inputs are files: log-uniform, a quarter to four times the mean.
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
    if cost_model.files is not None:
        raw.file_bytes = _draw_log_uniform(rng, 0.25, 4.0, num) * cost_model.files.mean_bytes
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
    multiples = _draw_log_uniform(rng, 0.3, 30.0, (3, num))
    is_priced = rng.random((3, num)) < 0.5
    later = _draw_log_uniform(rng, 0.25, 4.0, (len(TERMS) - _NUM_DRAWN_FIRST, num))
    factors = dict(zip(TERMS, np.concatenate([first, later]), strict=True))

    objective = cost_model.objective
    per_miss = objective.miss + objective.error
    delay_price = price_delay(objective, per_miss, np.array([cost_model.deadline_s]))

    # `first[0]` is the factor of the latency, which also scales the price of a delay.
    return SampledPrices(factors, delay_price * first[0] * (multiples * is_priced))


def _draw_goal_prices(rng: np.random.Generator, num: int) -> FloatArray:
    """Draw the prices that goals add to a miss, a byte and a joule, [3, N].

    Each is 0 in 70 % of the states.
    """
    highest = np.array([[MISS_RANGE], [BYTE_PRICE * BYTE_RANGE], [MISS_RANGE / _FEW_JOULES]])
    prices = highest / _draw_log_uniform(rng, 1.0, BYTE_RANGE, (3, num))
    is_priced = rng.random((3, num)) < 0.3
    return prices * is_priced


def _draw_log_uniform(
    rng: np.random.Generator, low: float, high: float, shape: int | tuple[int, int]
) -> FloatArray:
    return np.exp(rng.uniform(np.log(low), np.log(high), shape))


def _draw_backlog(rng: np.random.Generator, longest_s: float, num: int) -> FloatArray:
    backlog_s = longest_s * rng.random(num) ** 2
    is_busy = rng.random(num) < 0.5
    return backlog_s * is_busy


# ---------------------------------------------------------------- costs in these states


def sample_costs(
    cost_model: CostModel, samples: int, seed: int, larger_files: float = 1.0
) -> Iterator[FloatArray]:
    """Yield the costs of every decision in sampled states, in blocks float32 [D, n].

    Decisions that are not allowed cost 1e9. `larger_files` multiplies the sizes of image files.
    """
    rng = np.random.default_rng(seed)
    raw = sample_states(cost_model, samples, rng)
    if raw.file_bytes is not None:
        raw.file_bytes = larger_files * raw.file_bytes

    prices = sample_prices(cost_model, samples, rng)
    factors = {name: factor.astype(np.float32) for name, factor in prices.factors.items()}
    per_s = prices.per_s.astype(np.float32)
    if cost_model.has_prices:
        raw.prices = _draw_goal_prices(rng, samples)

    # The times and shares are [V, 1], for V exit paths. Those of one decision are adjacent, and
    # `firsts` [D] has the first of each.
    device_s = np.array(cost_model.device_s, np.float32)[:, None]
    edge_s = np.array(cost_model.edge_s, np.float32)[:, None]
    shares = np.array(cost_model.exit_path_share, np.float32)[:, None]
    firsts = np.unique(cost_model.exit_path_decision, return_index=True)[1]

    predictor = Predictor(cost_model, np.float32)
    step = max(8, _BLOCK // cost_model.num_exit_paths)
    for start in range(0, samples, step):
        part = slice(start, start + step)
        block = raw.part(part)
        timeline = predictor.run_exit_paths(block)

        on_device, on_uplink, on_edge = per_s[:, part]
        cost = device_s * on_device + timeline.sending * on_uplink + edge_s * on_edge
        terms = price_terms(cost_model.objective, predictor.compute_quantities(timeline))
        for name, term in terms.items():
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
    """Compute each decision's regret in at most `samples` sampled states, float32 [D, n].

    The regret is relative: cost / best cost - 1.
    """
    num = min(samples, max(1, _MAX_PAIRS // cost_model.num_decisions))
    regrets = np.empty((cost_model.num_decisions, num), np.float32)
    start = 0
    for costs in sample_costs(cost_model, num, seed, larger_files):
        best = np.maximum(costs.min(axis=0), TINY_COST)
        regrets[:, start : start + costs.shape[1]] = costs / best - 1
        start += costs.shape[1]
    return regrets


# ---------------------------------------------------------------- greedy choice


def _cover(regrets: FloatArray, always: Sequence[int], limit: int) -> list[int]:
    """Add decisions to `always` greedily, and return the indices of all in rising order.

    `regrets` has the relative regrets, [D, states].
    """
    chosen = list(always)
    if not chosen:
        chosen.append(int(regrets.mean(axis=1).argmin()))

    best = regrets[chosen].min(axis=0)
    bounds = [(-np.inf, index) for index in range(len(regrets)) if index not in chosen]
    while bounds and len(chosen) < limit:
        index, gain = _pop_best_gain(regrets, best, bounds)
        if gain < LEAST_GAIN * regrets.shape[1]:
            break
        chosen.append(index)
        np.minimum(best, regrets[index], out=best)
    return sorted(chosen)


def _pop_best_gain(
    regrets: FloatArray, best: FloatArray, bounds: list[tuple[float, int]]
) -> tuple[int, float]:
    """Pop the decision with the largest gain.

    `best` has each state's least regret among the chosen decisions. `bounds` is a heap of (-last
    computed gain, index), and gains never grow.

    Gains are rounded to four digits, and the smallest index wins among equals. So other machines
    choose the same decisions.
    """
    while True:
        _, index = heapq.heappop(bounds)
        exact_gain = np.maximum(best - regrets[index], 0).sum(dtype=np.float64)
        gain = float(f"{exact_gain:.4g}")
        if not bounds or (-gain, index) <= bounds[0]:
            return index, gain
        heapq.heappush(bounds, (-gain, index))
