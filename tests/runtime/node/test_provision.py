"""Tests of how a node loads the models of a release."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.store import list_stored_files
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.workers.provision import Provision
from drlctl.runtime.node.workers.supervisor import WorkerSupervisor


def test_a_loaded_version_gets_later_measurements_of_privacy(digits_model: Path, tmp_path: Path) -> None:
    """Without them, a device under a privacy limit could not offload at any cut."""
    manifest = load_manifest(digits_model)
    variants = {name: replace(info, reconstruction_ssim=(0.25,) * len(info.cuts)) for name, info in manifest.variants.items()}
    config = NodeConfig(name="device", tier="device", store_dir=str(tmp_path), preload=False)
    with closing(WorkerSupervisor(config)) as workers:
        provision = Provision(config, workers)
        for file in list_stored_files(manifest):
            provision.store.keep(file.sha256, (digits_model / file.path).read_bytes())
        key = provision.prepare(None, manifest).key
        assert provision.prepare(None, replace(manifest, variants=variants)).manifest.variants == variants
        assert workers.models[key].manifest is manifest, "it is loaded once"
