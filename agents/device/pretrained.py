"""Makes the policies of releases from the pretrained policy.

That policy is for models and machines that nobody has profiled.

`publish` (operate/publishing.py) calls `make_general_policy` for a model without a policy. It calls
`follow_site_config` to adapt a released policy to a new configuration or version, and
`follow_prices` to give a supplied policy the site's weights. The pretrained policy's bundle has the
model's reference times. Each device fits them to the speeds that the nodes report
(envs/cost/speeds.py).

A reference profile has those times, which the host that built the model has measured. A bundle is a
network with the cost model of its candidate decisions, the action set. So this module trains
nothing: it combines the shipped weights with an action set for the model. A named policy is a
heuristic, class or agent that decides in place of the network.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.heuristics.pretrained import build_pretrained_bundle
from drlctl.agents.learned.bundle import Bundle, Provenance, pack_bundle
from drlctl.agents.own_policies import find_heuristic
from drlctl.envs.cost.action_set import build_general_action_set
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.scenario import NO_TECHNIQUES, Scenario, load_scenario
from drlctl.runtime.artifacts.losses import (
    ALL_TECHNIQUES,
    CONFIDENT_EXITS,
    EXITS,
    find_techniques,
    select_image_codecs,
)
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.host.advice import quote
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.profiling.reference import build_reference_profile
from drlctl.runtime.storage.measurements import measure_once
from drlctl.runtime.transport.codecs import is_for_images
from drlctl.runtime.transport.codecs.video import QUANTISERS

log = logging.getLogger(__name__)

SCENARIO = "local"
"""The scenario that gives deadline, objective and codecs by default."""
NOTHING_TO_DEGRADE = (
    "graceful degradation has no effect on %s, which has no usable smaller variant; give about 100"
    " typical inputs with --samples FOLDER, or if you have, see `drlctl models show MODEL`"
)
LEARNED_FIELDS = (
    "job",
    "queue_factors",
    "fleet_factors",
    "load_factors",
    "link_ranges",
    "shortest_gap_s",
)
"""The fields of a cost model that training has tuned, or that say what it was trained on."""


def measure_reference(model_dir: Path, scenario: Scenario, policy_spec: str = "") -> Profile:
    """The reference profile of a built model, with the codecs that the scenario names or allows.

    It is measured once for each build of the model. Raises UnknownModel.

    If the scenario names no codecs for images, the profile has those that the model's build chose.
    For a `policy_spec` that is a class or an agent, it also has the default ones of the Gymnasium
    environments, which may be among its actions.
    """
    manifest = load_manifest(model_dir)
    codecs = scenario.techniques.image_codecs
    if codecs == NO_TECHNIQUES.image_codecs:
        codecs = select_image_codecs(manifest.evidence)
        if policy_spec and not find_heuristic(policy_spec):
            codecs += NO_TECHNIQUES.image_codecs
    named = filter(is_for_images, scenario.lossy.named)
    measured = sorted({*codecs, *scenario.techniques.codecs, *named})
    key = ("reference", SOFTWARE_VERSION, manifest, measured)
    return measure_once(key, Profile, lambda: build_reference_profile(model_dir, measured))


def pack_pretrained_bundle(
    profile: Profile, scenario: Scenario | None = None, created_at: str = ""
) -> Bundle:
    """The pretrained policy with a reference profile (runtime/profiling/reference.py), packed.

    From the scenario it takes the objective, the deadline, the energy model, the limits for privacy
    and losses, and the profile's codecs. Links and load never count as drift for it. `created_at`
    is stored in its Provenance.
    """
    chosen = scenario or load_scenario(SCENARIO)
    cost_model = build_general_action_set(build_all_decisions(profile, chosen))
    digest = hashlib.sha256(msgspec.json.encode(profile, order="deterministic")).hexdigest()
    provenance = Provenance(
        scenario=chosen.name, seed=0, timesteps=0, profile_digest=digest, created_at=created_at
    )
    return pack_bundle(build_pretrained_bundle(cost_model, provenance))


def make_general_policy(profile: Profile, scenario: Scenario, policy_spec: str = "") -> ModelPolicy:
    """The pretrained policy for a reference profile, or the named policy `policy_spec`.

    A named policy gets the pretrained policy's action set, and all allowed decisions.
    """
    bundle = pack_pretrained_bundle(profile, scenario)
    if not policy_spec:
        return ModelPolicy(bundle)
    return ModelPolicy(bundle, policy_spec, build_all_decisions(profile, scenario))


def follow_site_config(
    policy: ModelPolicy, profile: Profile, scenario: Scenario, tell: Callable[[str], None]
) -> ModelPolicy:
    """Adapt a policy to another scenario, or to the reference profile of another version.

    `tell` gets a line if the policy was trained.

    Trained networks stay. They score each candidate by its predicted costs, so they fit any action
    set.
    """
    general = make_general_policy(profile, scenario, policy.policy_spec)
    trained = policy.bundle.manifest
    if policy.is_substitute:
        tell(
            "warning: the pretrained policy replaces the one that an older drlctl has trained for"
            f" {profile.model}"
        )

    # Nobody has trained it for this model, so there is nothing to keep.
    if not trained.provenance.timesteps:
        return general

    tell(
        f"the trained policy for {profile.model} follows this change;"
        f" `drlctl train {quote(profile.model)} --site` may find a better one now"
    )
    fresh = general.bundle.manifest
    manifest = replace(
        trained,
        cost_model=keep_learned(trained.cost_model, fresh.cost_model),
        action_set_digest=fresh.action_set_digest,
        scores={},
    )
    return follow_prices(
        general._replace(bundle=Bundle(manifest=manifest, arrays=policy.bundle.arrays)),
        scenario,
        tell,
    )


def keep_learned(trained: CostModel, fresh: CostModel) -> CostModel:
    """The fresh cost model, with the LEARNED_FIELDS of the trained one."""
    return replace(fresh, **{name: getattr(trained, name) for name in LEARNED_FIELDS})


def follow_prices(
    policy: ModelPolicy, scenario: Scenario, tell: Callable[[str], None]
) -> ModelPolicy:
    """A policy with the scenario's weights, powers and factors.

    `tell` gets a line if it had others.
    """
    own = policy.cost_model
    priced = policy.change_costs(
        objective=scenario.objective,
        compute_power=scenario.topology.compute_power,
        radio_power=scenario.topology.radio_power,
        queue_factors=scenario.queue_factors or own.queue_factors,
        fleet_factors=scenario.fleet_factors or own.fleet_factors,
        load_factors=scenario.load_factors or own.load_factors,
    )
    if priced.cost_model == own:
        return policy

    tell(
        f"the policy for {own.model} was made for other weights or powers, and now decides with"
        " those of the site's configuration"
    )
    return priced


def build_all_decisions(profile: Profile, scenario: Scenario) -> CostModel:
    """The cost model of a reference profile, with all decisions that the scenario allows."""
    built = build_cost_model(profile, restrict_to_profile(scenario, profile))
    # Without ranges of a training, no link or load counts as drift.
    every = replace(built, link_ranges=(), shortest_gap_s=0.0)

    # A decision is useful unless its responses are always wrong.
    errors = zip(every.decisions, every.mean("expected_error"), strict=True)
    useful = [decision for decision, error in errors if error < 1]
    _warn_of_unused_settings(profile, scenario, useful)
    if every.escalations and min(every.exit_path_share[path] for path in every.escalations) == 1:
        log.warning(
            "every cascade of %s would always escalate; add it again with more examples, or lower"
            " lossy.agreement",
            profile.model,
        )
    if useful:
        return every.restrict(useful)
    return every


def _warn_of_unused_settings(
    profile: Profile, scenario: Scenario, useful: Sequence[Decision]
) -> None:
    lossy = scenario.lossy
    model = profile.model
    used = {name for decision in useful for name in find_techniques(profile, decision)}
    used.update(QUANTISERS.keys() & (profile.evidence or {}).keys())  # devices add these decisions
    if any(decision.early_exit for decision in useful):
        used.add(CONFIDENT_EXITS)

    if lossy.under_pressure and not used:
        log.warning(NOTHING_TO_DEGRADE, model)
    for name in dict.fromkeys(lossy.named):
        if name != ALL_TECHNIQUES and name not in used:
            log.warning(
                "[lossy] has %r, but the policy for %s cannot use that technique", name, model
            )
    if lossy.agreement and not any(decision.first for decision in useful):
        log.warning(
            "lossy.agreement gives %s no cascade; that needs a classifier that this version has"
            " added with examples",
            model,
        )

    techniques = scenario.techniques
    named = set(techniques.codecs)
    defaults = set(NO_TECHNIQUES.image_codecs), set(select_image_codecs(profile.evidence))
    if set(techniques.image_codecs) not in defaults:
        named.update(techniques.image_codecs)
    if unused := named - {decision.codec for decision in useful} - (used & QUANTISERS.keys()):
        log.warning(
            "codecs has %s, which the policy for %s cannot use within [lossy] and the privacy"
            " limit",
            min(unused),
            model,
        )


def restrict_to_profile(scenario: Scenario, profile: Profile) -> Scenario:
    """Fit a scenario to a reference profile.

    The result has the profile's model, and the codecs and confidence-based exits that the profile
    has measured.
    """
    full = profile.variants[profile.full_variant]
    lossy = scenario.lossy

    def complete(names: tuple[str, ...]) -> tuple[str, ...]:
        others = tuple(name for name in names if name != CONFIDENT_EXITS)
        wants_exits = not {ALL_TECHNIQUES, EXITS, CONFIDENT_EXITS}.isdisjoint(names)
        return (*others, CONFIDENT_EXITS) if wants_exits and full.exit_taken else others

    under_pressure = lossy.under_pressure and complete(lossy.under_pressure)
    if lossy.always and not complete(lossy.always):
        # Two unset lists would allow a built-in model everything.
        under_pressure = under_pressure or ()
    lossy = replace(lossy, always=complete(lossy.always), under_pressure=under_pressure)
    return replace(
        scenario.replace_model(profile.model), codecs=tuple(full.codecs), lossy=lossy, job=None
    )
