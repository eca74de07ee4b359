"""The generalist: a learned policy that decides where nobody has trained one.

It was trained in random worlds by `python -m benchmarks.train_generalist`, and its weights are installed
with drlctl.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

import msgspec
import numpy as np
from safetensors.numpy import load_file

from drlctl.agents.heuristics.queue_price import untuned
from drlctl.agents.learned.bundle import Bundle, BundleManifest, Provenance
from drlctl.agents.learned.network import Float32, NetworkShape, Weights
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.envs.cost.catalogue import decisions_digest
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import (
    CANDIDATE_FIELDS,
    PRIOR_INDEX,
    STATE_FIELDS,
    schema_of,
    state_fields,
)
from drlctl.envs.objective import Objective

WEIGHTS = Path(__file__).parents[1] / "generalist.safetensors"
COST_OF_MISS = 3.8
"""Cost of a missed request in the units of the generalist, without its energy: that of the scenario `congested`."""
SHRINKAGE = 0.3
"""Factor on the learned corrections.  They were learned for a rule that ignored risk, and in 32 simulated worlds more of them cost more."""


def build_generalist(catalogue: CostModel, provenance: Provenance) -> Bundle:
    """The generalist as a bundle that chooses from this catalogue.  It decides no tau."""
    shape, arrays = generalist_start(catalogue)
    manifest = BundleManifest(
        algorithm="ppo",
        network=shape,
        feature_schema=schema_of(catalogue),
        catalogue_digest=decisions_digest(catalogue.decisions),
        cost_model=catalogue,
        provenance=provenance,
    )
    return Bundle(manifest=manifest, arrays=dict(arrays))


def make_generalist(catalogue: CostModel) -> BundlePolicy:
    """The policy of that bundle, without the factors that were tuned for a scenario."""
    common = msgspec.structs.replace(untuned(catalogue), objective=common_objective(catalogue.objective, catalogue.deadline_s))
    provenance = Provenance(scenario="", seed=0, timesteps=0, profile_digest="", created_at="")
    return BundlePolicy(build_generalist(common, provenance), "generalist")


def generalist_network(cost_model: CostModel) -> Weights:
    """Shape and weights of the scorer for this cost model.  Features that the generalist does not know have the weight 0."""
    arrays = dict(_weights())
    arrays["state_weight"] = _widened(arrays["state_weight"], len(state_fields(cost_model)))
    hidden_size, candidate_size = arrays["candidate_weight"].shape
    shape = NetworkShape(
        state_size=arrays["state_weight"].shape[1], candidate_size=candidate_size, hidden_size=hidden_size, prior_index=PRIOR_INDEX
    )
    return Weights(shape, arrays)


def generalist_start(cost_model: CostModel) -> Weights:
    """The generalist's weights for costs in the units of this cost model, from which a training can start."""
    shape, arrays = generalist_network(cost_model)
    factor = np.float32(np.sqrt(_to_common(cost_model.objective, cost_model.deadline_s)))  # the network takes roots of costs
    scales = np.array([factor if field.unit == "cost" else 1 for field in CANDIDATE_FIELDS], np.float32)
    kappa = np.asarray(arrays["kappa"] * factor)
    return Weights(shape, {**arrays, "candidate_weight": arrays["candidate_weight"] * scales, "kappa": kappa})


def common_objective(objective: Objective, deadline_s: float) -> Objective:
    """The objective with all weights multiplied by the same factor, so that a missed request costs COST_OF_MISS without its energy.

    This changes no best decision, and makes the costs of different scenarios alike.
    """
    factor = _to_common(objective, deadline_s)
    return msgspec.structs.replace(objective, **{name: factor * getattr(objective, name) for name in objective.__struct_fields__})


def _to_common(objective: Objective, deadline_s: float) -> float:
    of_miss = objective.latency_per_s * deadline_s + objective.miss + objective.error
    return COST_OF_MISS / of_miss if of_miss > 0 else 1.0


def _widened(weight: Float32, num_features: int) -> Float32:
    """A copy with columns of zeros for further features."""
    return np.pad(weight, ((0, 0), (0, num_features - weight.shape[1])))


@cache
def _weights() -> dict[str, Float32]:
    arrays: dict[str, Float32] = load_file(WEIGHTS)
    found = arrays["state_weight"].shape[1], arrays["candidate_weight"].shape[1]
    if found != (len(STATE_FIELDS), len(CANDIDATE_FIELDS)):
        raise RuntimeError(f"{WEIGHTS} is for other features; train it again with python -m benchmarks.train_generalist")
    return arrays | {"output_weight": np.float32(SHRINKAGE) * arrays["output_weight"]}
