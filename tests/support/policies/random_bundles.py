"""Bundles with random weights, and recorded observations, for tests."""

from __future__ import annotations

from functools import lru_cache

import numpy as np

from drlctl.agents.learned.bundle import Bundle, BundleManifest, Provenance
from drlctl.agents.learned.network import NetworkShape
from drlctl.envs.cost.action_set import build_action_set, hash_decisions
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import CANDIDATE_FIELDS, STATE_FIELDS, list_feature_names
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.runtime.messages import Observation
from tests.support.envs.observations import to_observation
from tests.support.envs.profiles import make_profile, make_scenario


@lru_cache(maxsize=1)
def cost_models() -> tuple[CostModel, CostModel]:
    """The cost models of all valid decisions and of the action set."""
    scenario = make_scenario()
    everything = build_cost_model(make_profile(scenario), scenario)
    return everything, build_action_set(everything, samples=2000)


def make_bundle(seed: int = 0, hidden_size: int = 32) -> Bundle:
    """A bundle with random weights, large enough that its decisions differ from greedy's.

    `save_bundle` fills in its digests.
    """
    _, cost_model = cost_models()
    shape = NetworkShape(
        state_size=len(STATE_FIELDS), candidate_size=len(CANDIDATE_FIELDS), hidden_size=hidden_size
    )
    rng = np.random.default_rng(seed)
    arrays = {
        name: rng.standard_normal(size).astype(np.float32)
        for name, size in shape.list_tensor_shapes().items()
    }
    features = list_feature_names(cost_model)
    manifest = BundleManifest(
        algorithm="ppo",
        network=shape,
        feature_schema=features.schema,
        action_set_digest=hash_decisions(cost_model.decisions),
        cost_model=cost_model,
        provenance=Provenance(
            scenario="congested",
            seed=seed,
            timesteps=0,
            profile_digest="0" * 64,
            created_at="2026-01-01T00:00:00+00:00",
            features=features,
        ),
    )
    return Bundle(manifest=manifest, arrays=arrays)


def record_observations(num: int, seed: int = 0, num_envs: int = 50) -> list[Observation]:
    """Observations of simulated devices under random decisions."""
    _, cost_model = cost_models()
    scenario = make_scenario()
    sim = VectorSim(
        scenario,
        make_profile(scenario),
        num_envs,
        decisions=cost_model.decisions,
        pool_size=num_envs,
    )
    rng = np.random.default_rng(seed)
    raw = sim.reset(np.arange(seed, seed + num_envs))
    observations: list[Observation] = []
    while len(observations) < num:
        at_s = sim.at_s.copy()
        observations += [
            to_observation(
                raw,
                index,
                request_id=len(observations) + index,
                model=cost_model.model,
                at_s=float(at_s[index]),
            )
            for index in range(num_envs)
        ]
        raw = sim.step(rng.integers(cost_model.num_decisions, size=num_envs)).raw
    return observations[:num]
