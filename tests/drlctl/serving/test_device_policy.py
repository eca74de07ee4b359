"""Tests of the sources of a device's policies: what it accepts from its controller, and what it keeps for the next start."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.agents.learned.bundle import Bundle, pack_bundle, save_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.keys.keyring import Keyring, allow, keys_dir, make_keys, revoke
from drlctl.runtime.messages import PolicyRef
from drlctl.runtime.node.config import NodeConfig
from drlctl.serving.device_policy import BundleOnDevice, DeviceBundles
from drlctl.serving.node import _bundles
from tests.drlctl.bundles import make_bundle, make_cost_model
from tests.envs.profiles import make_observation
from tests.runtime.protocol_helpers import tiny_manifest

MODELS = [replace(tiny_manifest(), model="digits-cnn", num_stages=7, exit_ends=make_cost_model().exit_ends)]
CONTROLLER = f"tcp://{'a' * 64}@edge:7003"


def load(bundles: DeviceBundles, bundle: Bundle, digest: str = "") -> BundleOnDevice:
    return bundles.load(PolicyRef(digest=digest or bundle.manifest.digest, max_drift=3.0), bundle.files, MODELS)


def test_the_device_decides_as_the_bundle_does_with_the_controllers_limits() -> None:
    bundle = pack_bundle(make_bundle(scale=1.0))
    policy = load(DeviceBundles(), bundle)
    for rate in (1e3, 1e5, 1e7):
        seen = make_observation(uplink__rate_bytes_per_s=rate)
        assert policy.decide(seen)[:2] == (BundlePolicy(bundle).decide(seen), "policy")
    assert policy.ref.max_drift == 3.0


def test_other_bundles_than_the_named_one_for_the_devices_model_are_refused() -> None:
    good = pack_bundle(make_bundle())
    for bundle, digest, reason in (
        (good, "b" * 64, "expected the bundle bbbb"),
        (replace(good, files=good.files[:2]), "", "3 files"),
        (replace(good, files=good.files._replace(weights=good.files.weights[:-1])), "", "corrupt"),
        (pack_bundle(make_bundle(cost_model=make_cost_model("other"))), "", "for model 'other'"),
        (pack_bundle(make_bundle(cost_model=replace(make_cost_model(), model_version="old"))), "", "for version old"),
    ):
        with pytest.raises(InvalidBundle, match=reason):
            load(DeviceBundles(), bundle, digest)


def test_with_keys_a_bundle_needs_a_trainer_or_a_learner_of_its_scenario(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for name in ("device", "signer"):
        make_keys(tmp_path / name)
    key = Keyring(tmp_path / "signer").own
    bundles, signed = DeviceBundles(CONTROLLER, tmp_path / "kept", keys=tmp_path / "device"), pack_bundle(make_bundle(), key)
    with pytest.raises(InvalidBundle, match="not signed"):
        load(bundles, pack_bundle(make_bundle()))
    for roles, scenario in ((("client", "controller"), ""), (("learner",), "other")):
        allow(bundles.keys, "signer", key.public, roles, scenario)
        with pytest.raises(InvalidBundle, match="not trusted"):
            load(bundles, signed)
    for roles, scenario in ((("trainer",), ""), (("learner",), "congested")):
        allow(bundles.keys, "signer", key.public, roles, scenario)
        bundles.save(load(bundles, signed))
    assert bundles.first(MODELS) is not None
    revoke(bundles.keys, "signer")
    assert bundles.first(MODELS) is None
    assert "not trusted" in caplog.text


def test_a_device_starts_with_the_last_policy_of_its_controller_or_else_with_its_own(tmp_path: Path) -> None:
    own = save_bundle(make_bundle(seed=1), tmp_path / "own").manifest.digest
    bundles = DeviceBundles(CONTROLLER, tmp_path / "kept", tmp_path / "own")

    def first(controller: str = CONTROLLER) -> PolicyRef:
        return DeviceBundles(controller, bundles.folder, bundles.bundle).first(MODELS).ref

    assert first().digest == own
    bundles.save(given := load(bundles, pack_bundle(make_bundle(seed=2))))
    assert first() == first(CONTROLLER.replace("edge", "moved")) == given.ref
    assert first(CONTROLLER.replace("a", "b")).digest == own
    (bundles.folder / "weights.safetensors").write_bytes(b"torn")
    assert first().digest == own
    bundles.save(None)
    assert not bundles.folder.exists()


def test_a_device_on_loopback_checks_signatures_if_it_has_keys_towards_its_controller() -> None:
    keys = [_bundles(NodeConfig(name="d", tier="device", controller=address)).keys for address in (CONTROLLER, "tcp://127.0.0.1:7003")]
    assert keys == [keys_dir(), None]
