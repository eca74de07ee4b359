"""Fits cost models and profiles to the speeds that the nodes report.

The fit depends only on the cost model and on the reports. So a device and its controller get the
same result.

A `Speed` holds slowdowns: times on a node, divided by the reference times on the host that built
the model. It has them for the stages of each variant, and one for decoding image files. The fit
multiplies each time by the reported slowdown over the one assumed so far.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.building import list_slowdowns
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.messages import TIERS, NodeTelemetry, Speed, Tier
from drlctl.runtime.profiling.profile import Cores, Profile

MAX_CORES = 1024


class TierSpeed(NamedTuple):
    """The speed of a tier for one version of a model, and its cores."""

    speed: Speed
    num_cores: int = 1

    @property
    def cores(self) -> Cores:
        """The cores, within the limits of a profile, whatever a node has reported."""
        number = min(self.num_cores, MAX_CORES)
        return Cores(number, min(self.speed.speedup, number))


def read_reported_speeds(nodes: Sequence[NodeTelemetry], version: str) -> dict[Tier, TierSpeed]:
    """The nodes' speeds for this model version.

    A node that has not measured it yet is given its mean speed for another version.
    """
    speeds = {}
    for node in nodes:
        if not node.speeds:
            continue
        speed = node.speeds.get(version)
        if speed is None:
            other = next(iter(node.speeds.values()))
            speed = replace(other, stage_percents=(), parts_factor=1.0, absent=())
        speeds[node.tier] = TierSpeed(speed, node.cores)
    return speeds


def fit_profile_to_speeds(profile: Profile, speeds: dict[Tier, TierSpeed]) -> Profile:
    """Rescale a profile to these speeds; other tiers stay as they are.

    The profile must record its speeds, as reference profiles do.
    """
    for tier, speed in speeds.items():
        profile = _change_speed(profile, tier, speed)
    return profile


def _change_speed(profile: Profile, tier: Tier, reported: TierSpeed) -> Profile:
    """Rescale one tier of a profile to its reported speed.

    Codecs and look-ups follow the speed of decoding. Decoding has one thread, so a request gains
    less from threads than its stages.
    """
    assert profile.speeds is not None, "it stems from a reference profile"
    speeds = dict(zip(TIERS, profile.speeds, strict=True))
    before = speeds[tier]
    now = speeds[tier] = reported.speed
    slowed = profile.scale_times({tier: now.decoding / before.decoding})

    variants = {}
    for name, info in profile.variants.items():
        # These all have the stages, and then the heads.
        old_slowdowns = list_slowdowns(before, name, profile.exit_ends)
        new_slowdowns = list_slowdowns(now, name, profile.exit_ends)
        old_times_s = (*info.stage_s[tier], *info.head_s[tier])
        times_s = tuple((new_slowdowns / old_slowdowns * old_times_s).tolist())

        stage_s = {**info.stage_s, tier: times_s[: profile.num_stages]}
        head_s = {**info.head_s, tier: times_s[profile.num_stages :]}
        variants[name] = replace(slowed.variants[name], stage_s=stage_s, head_s=head_s)

    whole_s = variants[profile.full_variant].sum_whole_s(tier)
    cores = reported.cores
    if slowed.files is not None and cores.speedup > 1:
        fixed_s, per_byte_s = slowed.files.decode_s[tier]
        threaded_share = whole_s / (whole_s + fixed_s + per_byte_s * slowed.input_bytes)
        cores = Cores(cores.number, 1 + threaded_share * (cores.speedup - 1))

    machine = replace(profile.machines[tier], full_model_s=whole_s, cores=cores)
    return replace(
        slowed,
        variants=variants,
        machines={**profile.machines, tier: machine},
        speeds=tuple(speeds.values()),
    )


def fit_to_speeds(cost_model: CostModel, speeds: dict[Tier, TierSpeed]) -> CostModel:
    """The cost model with these speeds.

    Other tiers stay as they are, and so does a cost model that names no speeds of its own.
    """
    if cost_model.speeds is None or not speeds:
        return cost_model
    before = dict(zip(TIERS, cost_model.speeds, strict=True))
    now = before | {tier: reported.speed for tier, reported in speeds.items()}
    times = {f"{tier}_s": _fit_times(cost_model, tier, before[tier], now[tier]) for tier in speeds}

    files = cost_model.files
    if files is not None:
        files = files.slowed([now[tier].decoding / before[tier].decoding for tier in TIERS])

    cores = tuple(
        speeds[tier].cores if tier in speeds else cost_model.cores(tier) for tier in TIERS
    )
    return replace(cost_model, **times, files=files, speeds=tuple(now.values()), tier_cores=cores)


def _fit_times(model: CostModel, tier: Tier, before: Speed, now: Speed) -> tuple[float, ...]:
    """Compute a tier's time for each of the V exit paths at its new speed.

    A tier without stages only encodes an image, so it follows the speed of decoding.
    """
    # `bounds` is [4, V]: 0, the cuts p and q, and the end. Tier i runs the stages from row i to row
    # i + 1, and none past the end.
    ends = model.exit_path_ends
    bounds = np.minimum([np.zeros_like(ends), *model.exit_path_cuts, ends], ends)
    index = TIERS.index(tier)
    starts, stops = bounds[index : index + 2]

    decoding = now.decoding / before.decoding
    new_slowdowns = _average_slowdowns(model, now, starts, stops)
    old_slowdowns = _average_slowdowns(model, before, starts, stops)
    factors = np.where(starts < stops, new_slowdowns / old_slowdowns, decoding)

    # The part of the tier's time that decodes the image file.
    decoding_s = model.decoding_s[f"{tier}_s"]
    computing_s = np.maximum(0.0, getattr(model, f"{tier}_s") - decoding_s)

    # An escalation includes the time of its first step, which has another variant.
    escalations = np.array(model.escalations, int)
    first_steps = escalations - 1
    computing_s[escalations] = np.maximum(0.0, computing_s[escalations] - computing_s[first_steps])
    computing_s *= factors
    computing_s[escalations] += computing_s[first_steps]

    times_s = decoding * decoding_s + computing_s
    return tuple(times_s.tolist())


def _average_slowdowns(
    model: CostModel, speed: Speed, starts: np.ndarray, stops: np.ndarray
) -> np.ndarray:
    """Compute the mean slowdown of what a tier runs on each exit path, float64 [V].

    That is the stages [start, stop), and the heads that it runs after them.
    """
    decisions = model.exit_path_steps
    variants = np.array([decision.variant for decision in decisions])
    is_early = np.array([decision.early_exit for decision in decisions])
    exits = np.array([decision.exit for decision in decisions])
    num_stages = model.exit_ends[-1]

    # The cut after each stage, and then the cut at each exit's head.
    ends = np.array([*range(1, num_stages + 1), *model.exit_ends])
    is_run = (starts[:, None] < ends) & (ends <= stops[:, None])  # [V, stages + exits]

    # With early exit a request runs every head that it passes, and otherwise only that of its own
    # exit.
    is_own_exit = exits[:, None] == np.arange(len(model.exit_ends))
    is_run[:, num_stages:] &= is_early[:, None] | is_own_exit

    is_part = is_early | (stops - starts < num_stages)
    slowdowns = np.empty(len(decisions))
    for variant in set(variants.tolist()):
        has_variant = variants == variant
        slowdowns[has_variant] = speed.get_slowdown(variant)

        # Where the reference times are known, a mean weighted by them replaces the slowdown of the
        # whole variant.
        weights_s = is_run * dict(model.reference_s).get(variant, 0.0)
        is_known = weights_s.any(axis=1) & has_variant
        known_s = weights_s[is_known]
        weighted_s = known_s @ list_slowdowns(speed, variant, model.exit_ends)
        slowdowns[is_known] = weighted_s / known_s.sum(axis=1)

        # A backend computes only the whole model, so parts of it have a further slowdown.
        slowdowns[has_variant & is_part] *= speed.find_parts_factor(variant, is_whole=False)
    return slowdowns
