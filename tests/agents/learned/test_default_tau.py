"""The pretrained network for tau."""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.envs.cost.building import build_cost_model
from drlctl.runtime.messages import Decision
from tests.support.envs.job_views import VIEW
from tests.support.envs.profiles import make_fixed_scenario, make_observation, make_profile

POLICY = make_pretrained_policy(build_cost_model(make_profile(), make_fixed_scenario()))


def decide(overhead_steps: float, *, tau_due: bool = True) -> Decision:
    job = replace(VIEW, overhead_steps=overhead_steps, tau_due=tau_due)
    return POLICY.decide(replace(make_observation(), job=job))


def test_dearer_rounds_get_more_local_steps() -> None:
    taus = [decide(overhead).tau for overhead in np.geomspace(0.1, 1e6, 30).tolist()]
    assert taus == sorted(taus)
    assert taus[0] <= 2
    assert taus[-1] >= 200


def test_it_decides_only_when_a_tau_is_due_and_a_round_is_measured() -> None:
    assert decide(30.0).tau
    assert not decide(30.0, tau_due=False).tau
    assert not decide(0.0).tau
