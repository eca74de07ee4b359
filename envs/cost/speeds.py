"""A cost model, fitted to the speeds that the nodes report.

The fit depends only on the cost model and on the reports.  So a device and its controller get the same result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.model import CostModel
from drlctl.runtime.messages import TIERS, NodeTelemetry, Speed, Tier
from drlctl.runtime.profiling.profile import Cores, Profile, slowed_times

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


def reported_speeds(nodes: Sequence[NodeTelemetry], version: str) -> dict[Tier, TierSpeed]:
    """The speeds of the nodes for this version of a model.  Until a node has measured it, its speed for another one stands in."""
    return {node.tier: TierSpeed(node.speeds.get(version) or next(iter(node.speeds.values())), node.cores) for node in nodes if node.speeds}


def profile_at_speeds(reference: Profile, speeds: dict[Tier, TierSpeed]) -> Profile:
    """A reference profile (runtime/profiling/reference.py) with these speeds.  Other tiers keep the reference times."""
    every = {tier: speeds.get(tier, TierSpeed(Speed())) for tier in TIERS}
    decoding: dict[str, float] = {tier: one.speed.decoding for tier, one in every.items()}
    variants = {}
    for name, info in reference.variants.items():
        stages: dict[str, float] = {tier: one.speed.of(name) for tier, one in every.items()}
        variants[name] = replace(
            info.slowed(decoding), stage_s=slowed_times(info.stage_s, stages), head_s=slowed_times(info.head_s, stages)
        )
    full = variants[reference.full_variant]
    return replace(
        reference,
        variants=variants,
        files=reference.files and reference.files.slowed(decoding),
        machines={tier: replace(reference.machines[tier], full_model_s=full.whole_s(tier), cores=one.cores) for tier, one in every.items()},
        speeds=tuple(one.speed for one in every.values()),
    )


def at_speeds(cost_model: CostModel, speeds: dict[Tier, TierSpeed]) -> CostModel:
    """The cost model with these speeds.  Other tiers stay as they are, and so does a cost model that names no speeds of its own."""
    for tier, speed in speeds.items():
        cost_model = _at_speed(cost_model, tier, speed)
    return cost_model


def _at_speed(model: CostModel, tier: Tier, reported: TierSpeed) -> CostModel:
    """A tier without stages only encodes a picture, which is work of the same kind as decoding it."""
    if model.speeds is None:
        return model
    index = TIERS.index(tier)
    before, now = model.speeds[index], reported.speed
    decoding = now.decoding / before.decoding
    variants = [model.decisions[owner].variant for owner in model.exit_path_decision]
    bounds = np.minimum([0 * model.exit_path_ends, *model.exit_path_cuts, model.exit_path_ends], model.exit_path_ends)
    factors = np.where(bounds[index] < bounds[index + 1], [now.of(name) / before.of(name) for name in variants], decoding)
    decoding_s = model.decoding_s[f"{tier}_s"]
    times_s = decoding * decoding_s + factors * np.maximum(0.0, getattr(model, f"{tier}_s") - decoding_s)
    return replace(
        model,
        **{f"{tier}_s": tuple(times_s.tolist())},
        files=model.files and model.files.slowed([decoding if each == tier else 1.0 for each in TIERS]),
        speeds=tuple(now if each == tier else speed for each, speed in zip(TIERS, model.speeds, strict=True)),
        tier_cores=tuple(reported.cores if each == tier else model.cores(each) for each in TIERS),
    )
