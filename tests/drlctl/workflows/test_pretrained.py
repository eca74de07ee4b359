"""Tests of the pretrained policy's bundle for a built model, and of its fit to the speeds of
machines.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.agents.device.pretrained import pack_pretrained_bundle, restrict_to_profile
from drlctl.agents.learned.bundle import Bundle, load_bundle, save_bundle
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.speeds import TierSpeed, fit_to_speeds
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.messages import Speed
from drlctl.runtime.profiling.profile import Cores
from drlctl.runtime.profiling.reference import build_manifest_profile
from tests.support.models.cache import built_model
from tests.support.policies.bundles import pretrained_bundle


@pytest.fixture(scope="module")
def bundle() -> Bundle:
    return pretrained_bundle(built_model())


def test_the_bundle_is_valid_for_the_built_model(
    digits_model: Path, bundle: Bundle, tmp_path: Path
) -> None:
    save_bundle(bundle, tmp_path / "bundle")
    loaded = load_bundle(tmp_path / "bundle")
    loaded.check_built(load_manifest(digits_model))
    assert loaded.manifest.cost_model.deadline_s == 2.0


def test_a_lossy_codec_never_counts_as_harmless(digits_model: Path, bundle: Bundle) -> None:
    model = bundle.manifest.cost_model
    variants = load_manifest(digits_model).variants
    lossy = [
        (each, error)
        for each, error in zip(model.decisions, model.expected_error, strict=True)
        if each.codec != "identity"
    ]
    assert lossy
    assert all(
        error > 1 - variants[each.variant].accuracy["validation"][each.exit]
        for each, error in lossy
    )


def test_without_accuracies_only_the_full_model_answers(digits_model: Path) -> None:
    manifest = load_manifest(digits_model)
    unknown = replace(
        manifest,
        variants={name: replace(info, accuracy={}) for name, info in manifest.variants.items()},
    )
    model = pack_pretrained_bundle(build_manifest_profile(unknown)).manifest.cost_model
    assert {(each.variant, each.exit) for each in model.decisions} == {
        ("fp32", len(manifest.exit_ends) - 1)
    }


def test_a_fitted_cost_model_has_the_times_of_a_profile_at_these_speeds(digits_model: Path) -> None:
    """The edge has a GPU, which computes fp32 twenty times as fast, int8 no faster, and decodes no
    file.
    """
    profile = build_manifest_profile(load_manifest(digits_model))
    assert profile.files is not None
    profile = replace(
        profile,
        files=replace(profile.files, decode_s=dict.fromkeys(profile.files.decode_s, (1e-3, 1e-8))),
    )
    scenario = restrict_to_profile(load_scenario("local"), profile)
    gpu = TierSpeed(Speed((("fp32", 0.05), ("int8", 1.0)), decoding=2.0, speedup=3.0), num_cores=2)
    detour = fit_to_speeds(
        build_cost_model(profile, scenario), {"edge": TierSpeed(Speed((("fp32", 7.0),), 9.0))}
    )
    fitted = fit_to_speeds(detour, {"edge": gpu})
    variants = {
        name: info.scale_times({"edge": gpu.speed.get_slowdown(name)})
        for name, info in profile.variants.items()
    }
    assert profile.files is not None
    expected = build_cost_model(
        replace(profile, variants=variants, files=profile.files.scale_times({"edge": 2.0})),
        scenario,
    )
    assert fitted.edge_s == pytest.approx(expected.edge_s)
    assert (fitted.device_s, fitted.cloud_s) == (expected.device_s, expected.cloud_s)
    assert fitted.cores("edge") == Cores(2, 2.0)
