"""The models of emulated nodes, with the stage times of the profile that the simulators use.

An emulated tier takes a multiple of the times in the model's manifest, which this host has
measured. A profile from another host has other proportions: its int8 variant may be much faster,
for example. So live nodes get a copy of the model with the profile's. Under a privacy limit, that
copy also has the profile's privacy measurements, unless the model has its own. It serves only
experiments. A shipped profile allows every lossy decision. So its copy has no measured agreements,
by which nodes would refuse the simulator's actions.
"""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.envs.scenario import Scenario
from drlctl.runtime.artifacts.manifest import Manifest, VariantInfo, load_manifest, write_manifest
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.models.build import ensure_models
from drlctl.runtime.models.folders import ensure_folder, name_folder
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.storage.files import get_cache_dir


def ensure_emulated_models(scenario: Scenario, profile: Profile | None) -> tuple[Path, ...]:
    """The folders of the scenario's models. Raises like `ensure_models`.

    A copy keeps the full model's time. It keeps the version too, unless it loses its measured
    agreements.
    """
    source, *others = ensure_models(scenario.models)
    tier = next((tier for tier in TIERS if scenario.topology.tier(tier).emulated), None)
    if profile is None or tier is None:
        return source, *others

    manifest = load_manifest(source)
    changed = _adapt_variants(manifest, scenario, profile, tier)
    evidence = None if profile.evidence is None else manifest.evidence
    if not changed and evidence == manifest.evidence:
        return source, *others
    manifest = replace(manifest, variants=manifest.variants | changed, evidence=evidence)

    def write(target: Path) -> None:
        shutil.copytree(source, target, dirs_exist_ok=True)
        write_manifest(manifest, target)

    digest = hashlib.sha256(msgspec.json.encode(manifest)).hexdigest()
    copy = name_folder(get_cache_dir() / "emulated", manifest.model, digest)
    ensure_folder(copy, write)
    return copy, *others


def _adapt_variants(
    manifest: Manifest, scenario: Scenario, profile: Profile, tier: Tier
) -> dict[str, VariantInfo]:
    """Give the model's variants the proportions of the profile's times on this tier.

    Under a privacy limit, those without privacy measurements also get the profile's. Returns only
    the variants that change.
    """
    full = profile.variants[profile.full_variant]
    scale = manifest.full_reference_s / full.sum_whole_s(tier)
    changed = {}
    for name, info in profile.variants.items():
        stages_s = tuple(round(scale * time_s, 9) for time_s in info.stage_s[tier])
        heads_s = tuple(round(scale * time_s, 9) for time_s in info.head_s[tier])
        own = manifest.variants[name]
        if not np.allclose(stages_s + heads_s, own.stage_reference_s + own.head_reference_s):
            changed[name] = replace(own, stage_reference_s=stages_s, head_reference_s=heads_s)
        if scenario.workload.max_similarity < 1 and not own.reconstruction_ssim:
            changed[name] = replace(
                changed.get(name, own), reconstruction_ssim=info.reconstruction_ssim
            )
    return changed
