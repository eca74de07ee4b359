"""The generalist as a bundle, for a model on machines that nobody has profiled.

The bundle has the reference times of the model.  Each device fits them to the speeds that the nodes report (envs/cost/speeds.py).
"""

from __future__ import annotations

import hashlib
import logging

import msgspec

from drlctl.agents.heuristics.generalist import generalist_start
from drlctl.agents.learned.bundle import Bundle, BundleManifest, Provenance, pack_bundle
from drlctl.envs.cost.catalogue import catalogue_for_any_machines, decisions_digest
from drlctl.envs.cost.model import CostModel, build_cost_model
from drlctl.envs.features.encoder import schema_of
from drlctl.envs.scenario import Scenario, Techniques, load_scenario
from drlctl.runtime.artifacts.losses import find_techniques
from drlctl.runtime.profiling.profile import Profile
from drlctl.serving.model_policy import ModelPolicy

log = logging.getLogger(__name__)

SCENARIO = "local"
"""The scenario that gives deadline, objective and codecs by default."""


def generalist_for(profile: Profile, scenario: Scenario | None = None, created_at: str = "") -> Bundle:
    """The generalist with a reference profile (runtime/profiling/reference.py), packed and not signed.

    Of the scenario, it uses the objective, the deadline, the energy model, the limits for privacy and losses, and the profile's codecs.
    No link and no load is drift for it.  `created_at` as in Provenance.
    """
    chosen = scenario or load_scenario(SCENARIO)
    cost_model = general_cost_model(profile, chosen)
    shape, arrays = generalist_start(cost_model)
    digest = hashlib.sha256(msgspec.json.encode(profile, order="deterministic")).hexdigest()
    manifest = BundleManifest(
        algorithm="ppo",
        network=shape,
        feature_schema=schema_of(cost_model),
        catalogue_digest=decisions_digest(cost_model.decisions),
        cost_model=cost_model,
        provenance=Provenance(scenario=chosen.name, seed=0, timesteps=0, profile_digest=digest, created_at=created_at),
    )
    return pack_bundle(Bundle(manifest=manifest, arrays=dict(arrays)))


def general_cost_model(profile: Profile, scenario: Scenario) -> CostModel:
    """The cost model of a reference profile, with a catalogue for any machines."""
    return catalogue_for_any_machines(build_all_decisions(profile, scenario))


def make_general_policy(profile: Profile, scenario: Scenario, chooser: str = "") -> ModelPolicy:
    """The generalist for a reference profile, or a chooser with the generalist's catalogue and all allowed decisions."""
    bundle = generalist_for(profile, scenario)
    if not chooser:
        return ModelPolicy(bundle)
    return ModelPolicy(bundle, chooser, build_all_decisions(profile, scenario))


def build_all_decisions(profile: Profile, scenario: Scenario) -> CostModel:
    """The cost model of a reference profile, with all decisions that the scenario allows."""
    built = build_cost_model(profile, within_profile(scenario, profile))
    every = msgspec.structs.replace(built, link_ranges=(), shortest_gap_s=0.0, relieves_overload=scenario.queue_factors is None)
    useful = [decision for decision, error in zip(every.decisions, every.mean("expected_error"), strict=True) if error < 1]
    for name in scenario.workload.allow_lossy:
        if not any(name in find_techniques(profile, decision) for decision in useful):
            log.warning("workload.allow_lossy has %r, but the policy for %s cannot use that technique", name, profile.model)
    return every.restrict(useful) if useful else every


def within_profile(scenario: Scenario, profile: Profile) -> Scenario:
    """The scenario with the model of a reference profile, and without what such a profile has no measurements for."""
    replace = msgspec.structs.replace
    full = profile.variants[profile.full_variant]
    techniques = Techniques(picture_codecs=tuple(full.codecs), early_exit=bool(full.exit_taken and profile.models))
    return replace(scenario.of_model(profile.model), techniques=techniques, job=None)
