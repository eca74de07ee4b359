"""Tests of how a node loads the models of a release."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.store import list_stored_files
from drlctl.runtime.messages import Tier
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.workers.channel import StartSlots
from drlctl.runtime.node.workers.provision import Provision
from drlctl.runtime.node.workers.supervisor import WorkerSupervisor


def test_a_loaded_version_gets_later_measurements_of_privacy(
    digits_model: Path, tmp_path: Path
) -> None:
    """Without them, a device under a privacy limit could not offload at any cut."""
    manifest = load_manifest(digits_model)
    variants = {
        name: replace(info, reconstruction_ssim=(0.25,) * len(info.cuts))
        for name, info in manifest.variants.items()
    }
    config = NodeConfig(name="device", tier="device", store_dir=str(tmp_path), preload=False)
    with closing(WorkerSupervisor(config)) as workers:
        provision = Provision(config, workers)
        for file in list_stored_files(manifest):
            provision.store.keep(file.sha256, (digits_model / file.path).read_bytes())
        (plan,) = provision.plan([manifest], Allowance(), can_fetch=False)
        key = provision.prepare(None, manifest, plan).key
        assert (
            provision.prepare(None, replace(manifest, variants=variants), plan).manifest.variants
            == variants
        )
        assert workers.models[key].manifest is manifest, "it is loaded once"


@pytest.mark.parametrize("tier", ["device", "edge"])
@pytest.mark.parametrize(
    ("switches", "variants"),
    [([False], {"fp32"}), ([True], {"fp32", "int8"}), ([False, True], {"fp32", "int8"})],
)
def test_a_node_loads_the_allowed_variants_in_advance_and_no_others(
    digits_model: Path, tmp_path: Path, tier: Tier, switches: list[bool], variants: set[str]
) -> None:
    manifest = load_manifest(digits_model)
    config = NodeConfig(name=tier, tier=tier, store_dir=str(tmp_path))
    with closing(WorkerSupervisor(config)) as workers:
        provision = Provision(config, workers)
        for file in list_stored_files(manifest):
            provision.store.keep(file.sha256, (digits_model / file.path).read_bytes())
        for degrades in switches:
            (plan,) = provision.plan([manifest], Allowance(degrades=degrades), can_fetch=False)
            key = provision.prepare(None, manifest, plan).key
        status = workers.call(StartSlots(emulated=None, is_hurried=tier == "edge")).status
        assert set(status.engines[key].providers) == variants
