"""Tests of how a node loads the models of a release."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.store import list_stored_files
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.provision import Provision


def test_a_loaded_version_gets_later_measurements_of_privacy(digits_model: Path, tmp_path: Path) -> None:
    """Without them, a device under a privacy limit could not offload at any cut."""
    manifest = load_manifest(digits_model)
    provision = Provision(NodeConfig(name="device", tier="device", store_dir=str(tmp_path), preload=False))
    for file in list_stored_files(manifest):
        provision.store.keep(file.sha256, (digits_model / file.path).read_bytes())
    copied, engine = provision.prepare(None, manifest)
    provision.engines[copied.key] = engine

    variants = {name: replace(info, reconstruction_ssim=(0.25,) * len(info.cuts)) for name, info in manifest.variants.items()}
    again, same_engine = provision.prepare(None, replace(manifest, variants=variants))
    assert same_engine is engine
    assert again.manifest.variants == variants
