"""Releases with a policy, a model or a setting that this version of drlctl can no longer use."""

from __future__ import annotations

import contextlib
import hashlib
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from drlctl.agents.device.device_policy import PolicyLoader
from drlctl.agents.device.model_policy import ModelPolicy, open_policy
from drlctl.agents.heuristics.pretrained import make_pretrained_policy
from drlctl.agents.learned import bundle as bundles
from drlctl.agents.learned.bundle import (
    BundleFiles,
    load_bundle,
    pack_bundle,
    read_bundle,
    save_bundle,
)
from drlctl.envs.features.names import FeatureNames
from drlctl.operate.founding import prepare_controller, prepare_site
from drlctl.releases.publishing import publish
from drlctl.releases.release_source import ReleaseSource
from drlctl.runtime.artifacts.manifest import StoredFile
from drlctl.runtime.artifacts.release import Release, ReleasedModel, ReleasedPolicy
from drlctl.runtime.errors import DrlctlError, InvalidBundle
from drlctl.site.releases import ReleaseFolder, RolloutState, read_site_key
from drlctl.site.site_config import read_site_scenario
from tests.kept.contents import KEPT, PRESENT
from tests.support.envs.profiles import make_observation
from tests.support.policies.bundles import make_bundle, make_cost_model, pretrained_bundle
from tests.support.policies.device_traits import DEVICE, MANIFEST, TRAITS

MODEL = PRESENT / "model"


def mark_as_trained(bundle: bundles.Bundle) -> bundles.Bundle:
    provenance = replace(bundle.manifest.provenance, timesteps=1000)
    return pack_bundle(replace(bundle, manifest=replace(bundle.manifest, provenance=provenance)))


def upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    """Become a later version, whose format of bundles has changed."""
    later = bundles.BUNDLE_SCHEMA + 1
    monkeypatch.setattr(bundles, "BUNDLE_SCHEMA", later)
    monkeypatch.setattr("drlctl.agents.learned.migrations.BUNDLE_SCHEMA", later)


def replace_features(
    bundle: bundles.Bundle, schema: str, names: FeatureNames | None
) -> bundles.Bundle:
    provenance = replace(bundle.manifest.provenance, features=names)
    manifest = replace(bundle.manifest, feature_schema=schema, provenance=provenance)
    return pack_bundle(replace(bundle, manifest=manifest))


@pytest.mark.parametrize("changed", ["features", "format"])
@pytest.mark.parametrize("decides_tau", [False, True])
def test_a_device_decides_with_the_pretrained_policy_and_warns(
    changed: str,
    *,
    decides_tau: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    cost_model = replace(make_cost_model(), job=TRAITS if decides_tau else None)
    trained = mark_as_trained(make_bundle(cost_model=cost_model, scale=1.0))
    if changed == "format":
        upgrade(monkeypatch)
    else:
        trained = replace_features(trained, "7", None)
    policy = PolicyLoader(DEVICE).load("", trained.files, MANIFEST, 2.0)

    assert "pretrained policy decides in its place" in caplog.text
    assert policy.digest == trained.manifest.digest
    for rate in (1e3, 1e5, 1e7):
        seen = make_observation(uplink__rate_bytes_per_s=rate)
        assert policy.decide(seen)[:2] == (
            make_pretrained_policy(make_cost_model()).decide(seen),
            "policy",
        )


def test_only_a_trained_network_gets_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    pretrained = pack_bundle(make_bundle()).files
    trained = mark_as_trained(make_bundle()).files
    upgrade(monkeypatch)
    assert open_policy("", trained).warning
    assert not open_policy("", pretrained).warning
    assert not open_policy("greedy", [*trained, msgspec.json.encode(make_cost_model())]).warning


def test_a_newer_policy_is_refused_because_its_canary_would_test_another_one() -> None:
    trained = mark_as_trained(make_bundle())
    names = replace(trained.manifest.features, state=("new", *trained.manifest.features.state[1:]))
    newer = replace_features(trained, names.schema, names).files
    with pytest.raises(InvalidBundle, match="upgrade drlctl on this host"):
        open_policy("", newer)


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A site with a trained policy, whose bundle is in `tmp_path/bundle`."""
    prepare_site(tmp_path / "site")
    trained = save_bundle(mark_as_trained(pretrained_bundle(MODEL)), tmp_path / "bundle")
    publish(
        tmp_path / "site", [MODEL], [ModelPolicy(trained)], settings=["workload.deadline_s=0.4"]
    )
    return tmp_path / "site"


def start_controller(site: Path) -> dict[str, ModelPolicy]:
    with contextlib.closing(ReleaseSource(site)) as source:
        return source.first.policies


@pytest.mark.slow
def test_an_outdated_policy_stays_in_releases_until_it_must_be_made_anew(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = ReleaseFolder(site).read(1).release.policies
    upgrade(monkeypatch)
    told: list[str] = []
    release, _ = publish(site, settings=["topology.edge.cores=3"], tell=told.append)
    assert release.policies == released, "so machines of the old version can still follow"

    publish(site, settings=["objective.error=3"], tell=told.append)
    assert [line for line in told if "pretrained policy replaces" in line]
    assert not start_controller(site)["net"].warning


@pytest.mark.slow
def test_a_service_can_repeat_its_first_command_but_no_outdated_bundle_is_released(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = site.with_name("other")
    save_bundle(make_bundle(), other)
    upgrade(monkeypatch)
    prepare_controller(site, site.with_name("bundle"), "", "", ())
    assert start_controller(site)["net"].warning
    with pytest.raises(InvalidBundle, match="train the bundle again"):
        prepare_controller(site, other, "", "", ())


def put_into_use(site: Path, **changes: object) -> None:
    """Sign a release as another version would have done, without the checks of `publish`."""
    releases = ReleaseFolder(site)
    release: Release = replace(releases.read(1).release, **changes)
    number = releases.add(release, read_site_key(site)).release.number
    order = releases.order(number, "direct")
    state = RolloutState(order_id=order.id)
    releases.save(replace(state, view=replace(state.view, present=number)))


def store(site: Path, content: bytes) -> StoredFile:
    file = StoredFile(
        path="file", sha256=hashlib.sha256(content).hexdigest(), num_bytes=len(content)
    )
    ReleaseFolder(site).store.keep(file.sha256, content)
    return file


def store_policy(site: Path, files: BundleFiles) -> dict[str, ReleasedPolicy]:
    return {
        "net": ReleasedPolicy(
            digest="0" * 64, files=tuple(store(site, content) for content in files)
        )
    }


@pytest.mark.slow
def test_the_advice_for_a_site_of_version_0_2_0_works(site: Path) -> None:
    old = KEPT / "0.2.0"
    model = ReleasedModel(
        model="net",
        version="0" * 16,
        manifest=store(site, (old / "model/manifest.json").read_bytes()),
    )
    site_config = (
        ReleaseFolder(site).read(1).release.site_config + "[goals]\nchanged_answers = 0.01\n"
    )
    put_into_use(
        site,
        models=(model,),
        policies=store_policy(site, read_bundle(old / "bundle")),
        site_config=site_config,
    )

    with pytest.raises(
        DrlctlError, match=r"`drlctl models add`, and then .* one `drlctl release --no-canary`"
    ):
        start_controller(site)
    with pytest.raises(DrlctlError, match="unknown field `changed_answers`"):
        publish(site, [MODEL])
    publish(site, [MODEL], mode="direct", settings=["goals.changed_answers="])
    assert start_controller(site)["net"].name == "pretrained"
    assert read_site_scenario(site).workload.deadline_s == 0.4


@pytest.mark.slow
def test_the_advice_for_an_unreadable_policy_works(site: Path) -> None:
    files = load_bundle(site.with_name("bundle")).files
    put_into_use(site, policies=store_policy(site, files._replace(manifest=b"{}")))
    with pytest.raises(DrlctlError, match="`drlctl release --policy pretrained` replaces it"):
        start_controller(site)
    publish(site, policy_specs={"net": ""})
    assert start_controller(site)["net"].name == "pretrained"
