"""Bundles with a cost model of hand-made profiles and random weights, for tests."""

from __future__ import annotations

import hashlib
from functools import lru_cache
from pathlib import Path

import msgspec
import numpy as np

from drlctl.agents.device.pretrained import measure_reference, pack_pretrained_bundle
from drlctl.agents.learned.bundle import TAU_PREFIX, Bundle, BundleManifest, Provenance
from drlctl.agents.learned.network import NetworkShape
from drlctl.envs.cost.action_set import hash_decisions
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import CANDIDATE_FIELDS, list_feature_names, list_state_fields
from drlctl.envs.features.job import TAU_FIELDS
from drlctl.envs.scenario import Scenario, load_scenario
from tests.support.envs.profiles import make_profile, make_scenario

HIDDEN_SIZE = 32
NUM_DECISIONS = 64


@lru_cache
def make_cost_model(model: str = "digits-cnn") -> CostModel:
    """A cost model with 64 of the valid decisions, device-only of the full model among them."""
    scenario = msgspec.structs.replace(make_scenario(), model=model)
    every = build_cost_model(make_profile(scenario), scenario)
    stays = [
        decision
        for decision, num_bytes in zip(every.decisions, every.uplink_bytes, strict=True)
        if num_bytes == 0
    ]
    leaves = [decision for decision in every.decisions if decision not in stays]
    picked = np.linspace(0, len(leaves) - 1, NUM_DECISIONS - len(stays)).astype(int)
    return every.restrict([*stays, *(leaves[index] for index in picked)])


def make_bundle(seed: int = 0, cost_model: CostModel | None = None, scale: float = 0.1) -> Bundle:
    """A bundle with random weights of size `scale`. `save_bundle` fills in its digests."""
    cost_model = cost_model or make_cost_model()
    shape = NetworkShape(
        state_size=len(list_state_fields(cost_model)),
        candidate_size=len(CANDIDATE_FIELDS),
        hidden_size=HIDDEN_SIZE,
    )
    of_taus = None
    if cost_model.job is not None:
        of_taus = msgspec.structs.replace(shape, candidate_size=len(TAU_FIELDS))

    sizes = shape.list_tensor_shapes()
    if of_taus is not None:
        sizes |= {TAU_PREFIX + name: size for name, size in of_taus.list_tensor_shapes().items()}

    rng = np.random.default_rng(seed)
    arrays = {
        name: (scale * rng.standard_normal(size)).astype(np.float32) for name, size in sizes.items()
    }
    for name in sizes:
        if name.endswith("output_bias"):
            arrays[name][0] += 5  # mostly the cheapest decision, and the first tau

    features = list_feature_names(cost_model)
    manifest = BundleManifest(
        algorithm="ppo",
        network=shape,
        tau_network=of_taus,
        feature_schema=features.schema,
        action_set_digest=hash_decisions(cost_model.decisions),
        cost_model=cost_model,
        weights_sha256=hashlib.sha256(b"").hexdigest(),
        provenance=Provenance(
            scenario="congested",
            seed=seed,
            timesteps=0,
            profile_digest="",
            created_at="2026-01-01T00:00:00+00:00",
            features=features,
        ),
    )
    return Bundle(manifest=manifest, arrays=arrays)


def pretrained_bundle(model_dir: Path, scenario: Scenario | None = None) -> Bundle:
    """The pretrained policy for a built model, as a site with this configuration makes it."""
    scenario = scenario or load_scenario("local")
    return pack_pretrained_bundle(measure_reference(model_dir, scenario), scenario)
