"""Tests of training and learning for a site, from the requests that its controller has recorded."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.agents.learned.bundle import load_bundle
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.keys.keyring import make_keys
from drlctl.serving.controller.recorder import Recorder, read_by_device
from drlctl.serving.model_policy import ModelPolicy
from drlctl.serving.site.folder import measured_dir
from drlctl.workflows.publishing import publish
from tests.drlctl.bundles import generalist_bundle
from tests.drlctl.conftest import RunHere
from tests.drlctl.processes import until
from tests.drlctl.workflows.profiles.test_as_measured import requests_at


@pytest.fixture
def site(digits_model: Path, tmp_path: Path) -> Path:
    """With the generalist, and 120 requests in 3 s of a device that is 40 times slower than the reference."""
    folder = tmp_path / "site"
    make_keys(folder / "keys")
    publish(folder, [digits_model], [ModelPolicy(generalist_bundle(digits_model))])
    manifest = load_manifest(digits_model)
    requests = requests_at((number / 40 for number in range(120)), 40.0)
    seen = replace(requests[0].observation, model=manifest.model, version=manifest.version)
    with closing(Recorder(measured_dir(folder))) as recorder:
        recorder.add([replace(request, observation=seen) for request in requests])
        until(lambda: sum(map(len, read_by_device(measured_dir(folder), manifest.model, 200))) == 120)
    return folder


def test_a_policy_is_trained_for_the_site(site: Path, tmp_path: Path, run_here: RunHere) -> None:
    small = ("--n-timesteps", "1024", "--set", "workload.num_requests=20", "--set", "queue_factors=[1,1,1]")
    done = run_here("train", "--site", str(site), *small, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "load: 40 requests/s; deadline 0.5 s" in done.stderr
    assert "cloud" not in done.stderr
    assert done.stdout.splitlines()[-1] == f"next: drlctl release --site {site} --bundle runs/train/bundle"
    trained = load_bundle(tmp_path / "runs/train/bundle")
    assert trained.manifest.cost_model.speeds is not None
    assert trained.manifest.cost_model.speeds[0].slowdown == 40.0


@pytest.mark.slow
@pytest.mark.parametrize("line", ["train --site a=b", "train --site=a=b"])
def test_a_folder_that_is_no_site_is_named(tmp_path: Path, run_here: RunHere, line: str) -> None:
    done = run_here(*line.split(), cwd=tmp_path)
    assert (done.returncode, "error: a=b is no site" in done.stderr) == (65, True), done.stderr
