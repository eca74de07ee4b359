"""Profiles and recorded requests of a site."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from drlctl.controller.recorder import Recorded
from drlctl.envs.cost.speeds import TierSpeed
from drlctl.envs.scenario import Scenario
from drlctl.runtime.artifacts.manifest import ImageInput
from drlctl.runtime.messages import Outcome, Speed, Tier
from drlctl.runtime.node.features.reports import summarise_outcome
from tests.support.core.machines import tiny_manifest
from tests.support.envs.profiles import make_observation

OWN_SCENARIO = Scenario(name="mine")
"""A scenario with real links, which the shipped profile does not fit."""

MANIFEST = replace(tiny_manifest(), images=ImageInput(decode_s=0.002))
"""It takes 31 ms on the host that built it."""


def requests_at(
    times_s: Iterable[float], slowdown: float = 20.0, *, has_edge: bool = True, **seen: object
) -> list[Recorded]:
    """Recorded requests of a device, by default with an edge that has four cores."""
    speeds: dict[Tier, TierSpeed] = {
        "device": TierSpeed(Speed((("fp32", slowdown),), decoding=5.0))
    }
    if has_edge:
        speeds["edge"] = TierSpeed(Speed((("fp32", 0.5),), speedup=2.0), num_cores=4)

    observation = make_observation(edge__reachable=has_edge, cloud__reachable=False, **seen)
    one = Recorded(
        at_s=0.0,
        device=f"{slowdown:g} times slower",
        observation=replace(observation, model=MANIFEST.model, version=MANIFEST.version),
        speeds=speeds,
        reason="policy",
        digest="",
        ended=summarise_outcome(
            1, Outcome(request_id=1, status="ok", latency_s=0.004, deadline_s=0.5)
        ),
        cost=0.0,
    )
    return [replace(one, at_s=float(at_s)) for at_s in times_s]
