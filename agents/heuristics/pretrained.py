"""The pretrained policy, for scenarios that have no policy of their own.

It is one network that scores each candidate decision by its features (agents/learned/network.py),
so it fits any model. This module loads its weights, and pairs them with an action set: the cost
model of the candidates. The pair is a bundle, like the result of any training.
experiments/pretraining makes the weights. A job's tau is decided by agents/learned/default_tau.py.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

from msgspec.structs import replace

from drlctl.agents.learned.bundle import Bundle, BundleManifest, Provenance
from drlctl.agents.learned.network import Weights
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.learned.weight_files import read_weights
from drlctl.envs.cost.action_set import hash_decisions
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import list_feature_names
from drlctl.envs.features.names import FeatureNames

WEIGHTS = Path(__file__).parents[1] / "pretrained.safetensors"


def build_pretrained_bundle(action_set: CostModel, provenance: Provenance) -> Bundle:
    """The pretrained policy as a bundle that chooses from this action set."""
    (shape, arrays), features = _read_shipped_weights()
    manifest = BundleManifest(
        algorithm="ppo",
        network=shape,
        feature_schema=features.schema,
        action_set_digest=hash_decisions(action_set.decisions),
        cost_model=action_set,
        provenance=replace(provenance, features=features),
    )
    return Bundle(manifest=manifest, arrays=dict(arrays))


def make_pretrained_policy(action_set: CostModel) -> BundlePolicy:
    """Make the pretrained policy for this action set."""
    provenance = Provenance(scenario="", seed=0, timesteps=0, profile_digest="", created_at="")
    return BundlePolicy(build_pretrained_bundle(action_set, provenance), "pretrained")


def load_pretrained_network(cost_model: CostModel) -> Weights:
    """Shape and weights of the scorer for all features of this cost model.

    Features that the pretrained policy does not know have no effect.
    """
    weights, trained = _read_shipped_weights()
    return weights.widen(trained.locate(list_feature_names(cost_model)))


@cache
def _read_shipped_weights() -> tuple[Weights, FeatureNames]:
    return read_weights(WEIGHTS)
