"""Tests of the sources of a device's policies: what it accepts from its controller."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.agents.learned.bundle import Bundle, pack_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.keys.keyring import Keyring, allow, keys_dir, make_keys, revoke
from drlctl.runtime.node.config import NodeConfig
from drlctl.serving.device_policy import BundleOnDevice, DeviceBundles
from tests.drlctl.bundles import make_bundle, make_cost_model
from tests.envs.profiles import make_observation
from tests.runtime.protocol_helpers import tiny_manifest

MODELS = [replace(tiny_manifest(), model="digits-cnn", num_stages=7, exit_ends=make_cost_model().exit_ends)]
CONTROLLER = f"tcp://{'a' * 64}@edge:7003"


def load(bundles: DeviceBundles, bundle: Bundle, *, is_trusted: bool = False) -> BundleOnDevice:
    return bundles.load(bundle.files, MODELS, 3.0, is_trusted=is_trusted)


def test_the_device_decides_as_the_bundle_does_with_the_controllers_limits() -> None:
    bundle = pack_bundle(make_bundle(scale=1.0))
    policy = load(DeviceBundles(), bundle)
    for rate in (1e3, 1e5, 1e7):
        seen = make_observation(uplink__rate_bytes_per_s=rate)
        assert policy.decide(seen)[:2] == (BundlePolicy(bundle).decide(seen), "policy")
    assert policy.fallback._limit == 3.0


def test_damaged_bundles_and_those_of_other_models_are_refused() -> None:
    good = pack_bundle(make_bundle())
    for bundle, reason in (
        (replace(good, files=good.files[:2]), "3 files"),
        (replace(good, files=good.files._replace(weights=good.files.weights[:-1])), "corrupt"),
        (pack_bundle(make_bundle(cost_model=make_cost_model("other"))), "for model 'other'"),
        (pack_bundle(make_bundle(cost_model=replace(make_cost_model(), model_version="old"))), "for version old"),
    ):
        with pytest.raises(InvalidBundle, match=reason):
            load(DeviceBundles(), bundle)


def test_with_keys_a_bundle_needs_a_trainer_or_a_learner_of_its_scenario(tmp_path: Path) -> None:
    for name in ("device", "signer"):
        make_keys(tmp_path / name)
    key = Keyring(tmp_path / "signer").own
    bundles, signed = DeviceBundles(keys=tmp_path / "device"), pack_bundle(make_bundle(), key)
    with pytest.raises(InvalidBundle, match="not signed"):
        load(bundles, pack_bundle(make_bundle()))
    for roles, scenario in ((("client", "controller"), ""), (("learner",), "other")):
        allow(bundles.keys, "signer", key.public, roles, scenario)
        with pytest.raises(InvalidBundle, match="not trusted"):
            load(bundles, signed)
    for roles, scenario in ((("trainer",), ""), (("learner",), "congested")):
        allow(bundles.keys, "signer", key.public, roles, scenario)
        load(bundles, signed)
    revoke(bundles.keys, "signer")
    with pytest.raises(InvalidBundle, match="not trusted"):
        load(bundles, signed)
    assert load(bundles, signed, is_trusted=True).digest == signed.manifest.digest, "the signature of its release is enough"


def test_a_device_on_loopback_checks_signatures_if_it_has_keys_towards_its_controller() -> None:
    keys = [NodeConfig(name="d", tier="device", controller=address).signers_dir for address in (CONTROLLER, "tcp://127.0.0.1:7003")]
    assert keys == [keys_dir(), None]
