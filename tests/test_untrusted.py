"""Nothing that comes from elsewhere makes drlctl import a module: no scenario, training job, model
folder or bundle.
"""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import tomli_w

from drlctl.agents.learned.bundle import load_bundle, save_bundle
from drlctl.envs.live.training_job import build_job_access
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, load_manifest
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import FitJob, NetworkSpec
from drlctl.runtime.models.networks.factories import find_factory
from drlctl.runtime.training.access import TrainingAccess
from drlctl.runtime.training.model import build_model_job
from tests.support.policies.random_bundles import make_bundle

TRAP = "trap:network"


@pytest.fixture(autouse=True)
def trap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A module that must not be imported."""
    (tmp_path / "trap.py").write_text("network = print")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    assert "trap" not in sys.modules


def with_trap(value: Any) -> Iterator[Any]:
    """Copies of JSON data, each with another string replaced by the name of the trap.

    Of a list only the first element is changed.
    """
    if isinstance(value, str):
        yield TRAP
    elif isinstance(value, dict):
        for key, part in value.items():
            yield from ({**value, key: changed} for changed in with_trap(part))
    elif isinstance(value, list) and value:
        yield from ([changed, *value[1:]] for changed in with_trap(value[0]))


JOB = FitJob(name="j", folder="state")


@pytest.mark.slow
def test_a_scenario(tmp_path: Path) -> None:
    """Whichever of its strings names the module."""
    path, job = (
        tmp_path / "mine.toml",
        {key: value for key, value in msgspec.to_builtins(JOB).items() if value is not None},
    )
    job = {key: value for key, value in job.items() if key != "privacy"}
    path.write_text(tomli_w.dumps({"name": "mine", "fit": job}))
    load_scenario(path, [str(tmp_path)])
    for changed in with_trap({"name": "mine", "model": "digits-cnn", "fit": job}):
        path.write_text(tomli_w.dumps(changed))
        with contextlib.suppress(DrlctlError):
            find_factory(build_model_job(load_scenario(path).fit)[0].network.factory)


@pytest.mark.slow
def test_a_scenario_whose_job_claims_to_be_resolved() -> None:
    """The model names the network, and nodes get no permission for another."""
    resolved, _ = build_model_job(JOB)
    for model in ("", JOB.model_name):
        job = msgspec.structs.replace(resolved, model=model, network=NetworkSpec(factory=TRAP))
        assert build_model_job(job)[0].network == resolved.network
        assert TRAP not in build_job_access(load_scenario("local").replace_fit(job)).networks


def test_a_training_job(tmp_path: Path) -> None:
    """On a node whose operator has allowed nothing."""
    for changed in with_trap(msgspec.to_builtins(JOB)):
        with contextlib.suppress(DrlctlError, msgspec.ValidationError):
            find_factory(
                TrainingAccess(state_dir=str(tmp_path))
                .resolve(msgspec.convert(changed, FitJob))
                .network.factory
            )


def test_a_model_folder(digits_model: Path, tmp_path: Path) -> None:
    """Its manifest is all that names anything."""
    manifest = json.loads((digits_model / MANIFEST_NAME).read_bytes())
    variant = manifest["variants"]["fp32"]
    manifest["variants"] = {"fp32": {**variant, "segments": {"0-1": variant["segments"]["0-1"]}}}
    for changed in with_trap(manifest):
        (tmp_path / MANIFEST_NAME).write_text(json.dumps(changed))
        with contextlib.suppress(DrlctlError):
            load_manifest(tmp_path)
            Engine(tmp_path).preload()


def test_a_bundle(tmp_path: Path) -> None:
    """Also one whose digests are right."""
    bundle = make_bundle()
    for changed in with_trap(msgspec.to_builtins(bundle.manifest)):
        with contextlib.suppress(DrlctlError, msgspec.ValidationError):
            manifest = msgspec.convert(changed, type(bundle.manifest))
            save_bundle(msgspec.structs.replace(bundle, manifest=manifest), tmp_path / "bundle")
            load_bundle(tmp_path / "bundle")
