"""The pretrained policy, for scenarios that have no policy of their own.

It is one network that scores each candidate decision by its features (agents/learned/network.py),
so it fits any model. This module loads its weights, and pairs them with an action set: the cost
model of the candidates. The pair is a bundle, like the result of any training.
`python -m drlctl.experiments.pretraining` has trained the weights by imitation and PPO in many
random scenarios.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from drlctl.agents.learned.bundle import Bundle, BundleManifest, Provenance
from drlctl.agents.learned.network import Float32, NetworkShape, Weights
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.envs.cost.action_set import hash_decisions
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import (
    CANDIDATE_FIELDS,
    STATE_FIELDS,
    get_schema,
    list_state_fields,
)

WEIGHTS = Path(__file__).parents[1] / "pretrained.safetensors"


def build_pretrained_bundle(action_set: CostModel, provenance: Provenance) -> Bundle:
    """The pretrained policy as a bundle that chooses from this action set. It decides no tau."""
    shape, arrays = load_pretrained_network(action_set)
    manifest = BundleManifest(
        algorithm="ppo",
        network=shape,
        feature_schema=get_schema(action_set),
        action_set_digest=hash_decisions(action_set.decisions),
        cost_model=action_set,
        provenance=provenance,
    )
    return Bundle(manifest=manifest, arrays=dict(arrays))


def make_pretrained_policy(action_set: CostModel) -> BundlePolicy:
    """Make the pretrained policy for this action set."""
    provenance = Provenance(scenario="", seed=0, timesteps=0, profile_digest="", created_at="")
    return BundlePolicy(build_pretrained_bundle(action_set, provenance), "pretrained")


def load_pretrained_network(cost_model: CostModel) -> Weights:
    """Shape and weights of the scorer for this cost model.

    Features that the pretrained policy does not know have the weight 0.
    """
    arrays = dict(_load_weights())
    # A scenario can add state features after the usual ones, as a training job does.
    arrays["state_weight"] = _widen(arrays["state_weight"], len(list_state_fields(cost_model)))
    hidden_size, candidate_size = arrays["candidate_weight"].shape
    shape = NetworkShape(
        state_size=arrays["state_weight"].shape[1],
        candidate_size=candidate_size,
        hidden_size=hidden_size,
    )
    return Weights(shape, arrays)


def _widen(weight: Float32, num_features: int) -> Float32:
    """A copy with columns of zeros for further features."""
    return np.pad(weight, ((0, 0), (0, num_features - weight.shape[1])))


@cache
def _load_weights() -> dict[str, Float32]:
    arrays: dict[str, Float32] = load_file(WEIGHTS)
    found = arrays["state_weight"].shape[1], arrays["candidate_weight"].shape[1]
    if found != (len(STATE_FIELDS), len(CANDIDATE_FIELDS)):
        raise RuntimeError(
            f"{WEIGHTS} is for other features; train it again with python -m"
            " drlctl.experiments.pretraining"
        )
    return arrays
