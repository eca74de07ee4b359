"""Tests of a live site in which one machine cannot compute, through HTTP and `drlctl status`."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from benchmarks.serving.poison import POISONED_PATH, write_model
from benchmarks.serving.poison.sitecustomize import BROKEN
from drlctl.operate.founding import prepare_site
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.store import list_stored_files
from drlctl.runtime.host.child import Process
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from tests.support.live.processes import daemon, page, run_cli, run_joined, until

pytestmark = [pytest.mark.timed, pytest.mark.long]

LIMIT_S = 100.0
BODY = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [3, 1]}]}


class SickSite(NamedTuple):
    folder: Path
    model: Path
    nodes: dict[str, Process]

    def infer(self) -> str:
        """The tier that has computed a good request, which must not fail."""
        url = self.nodes["device"].ready["http"] + "/v2/models/double/infer?deadline_s=60"
        status, text = page(urllib.request.Request(url, json.dumps(BODY).encode()))
        assert status == 200, text
        response = json.loads(text)
        assert response["outputs"][0]["data"] == [6, 2]
        return response["parameters"]["computed_on"]

    def probe(self, tier: str, path: str = "/readyz") -> int:
        return page(self.nodes[tier].ready["http"] + path)[0]

    def list_blamed(self) -> list[str]:
        done = run_cli("status", "--json", env={"DRLCTL_SITE": str(self.folder / "site")})
        assert done.stdout, done.stderr
        problems = json.loads(done.stdout)["problems"]
        return [problem.split()[0] for problem in problems if "cannot compute" in problem]

    def kill_worker(self, tier: str) -> None:
        psutil.Process(self.nodes[tier].ready["pid"]).children(recursive=True)[-1].kill()


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SickSite]:
    """A device and an edge. The file `folder / TIER` injects faults into that node."""
    file, examples = write_model(tmp_path)
    options = ModelOptions(variants=("fp32",), samples=examples)
    model = build_spec(add_spec(file, options), tmp_path)
    prepare_site(tmp_path / "site")
    publish(tmp_path / "site", [model])

    with ExitStack() as stack:
        controller = stack.enter_context(daemon(tmp_path / "site"))
        monkeypatch.setenv("PYTHONPATH", POISONED_PATH)
        nodes = {}
        for tier in ("edge", "device"):
            monkeypatch.setenv(BROKEN, str(tmp_path / tier))
            own = ["--http", "127.0.0.1:0", "--folder", str(tmp_path / f"{tier}-machine")]
            nodes[tier] = stack.enter_context(run_joined(controller, tier, *own))
        yield SickSite(tmp_path, model, nodes)


def test_sick_machines_are_avoided_and_named_until_they_recover(site: SickSite) -> None:
    """While the device is sick, the edge gets all requests, and so shows its own fault."""
    until(lambda: "edge" in page(site.nodes["device"].ready["http"] + "/status")[1], LIMIT_S)
    (site.folder / "device").write_text("crash 1")
    site.kill_worker("device")
    until(lambda: site.probe("device") == 503, LIMIT_S)
    assert site.probe("device", "/v2/health/ready") == 503
    until(lambda: site.list_blamed() == ["device"], LIMIT_S)
    assert site.probe("device", "/livez") == 200

    (site.folder / "edge").write_text("crash 3")
    assert [site.infer() for _ in range(3)] == 3 * ["edge"]  # the third is retried

    (site.folder / "device").unlink()
    until(lambda: site.probe("device") == 200, LIMIT_S)
    site.kill_worker("edge")
    until(lambda: site.infer() and site.probe("edge") == 503, LIMIT_S)
    until(lambda: site.list_blamed() == ["edge"], LIMIT_S)
    assert {site.infer() for _ in range(10)} == {"device"}

    (site.folder / "edge").unlink()
    until(lambda: site.probe("edge") == 200, LIMIT_S)
    until(lambda: not site.list_blamed(), LIMIT_S)


def test_a_node_fetches_its_damaged_files_again(site: SickSite) -> None:
    hashes = {file.sha256 for file in list_stored_files(load_manifest(site.model))}
    files = [path for path in (site.folder / "edge-machine").rglob("*") if path.name in hashes]
    assert files
    for path in files:
        path.write_bytes(b"damaged")

    site.kill_worker("edge")
    until(lambda: site.probe("edge") == 503, LIMIT_S)
    until(lambda: site.probe("edge") == 200, LIMIT_S)
    assert all(path.read_bytes() != b"damaged" for path in files)
