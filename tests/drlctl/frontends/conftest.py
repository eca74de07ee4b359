"""Small models for the frontends, and a device that serves them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from msgspec.structs import replace

from drlctl.frontends.http.frontend import HttpFrontend
from drlctl.monitoring.http_status import PagesConfig
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.process import NodeLoop
from drlctl.workflows.modelling.building import add_model
from tests.drlctl.client.test_correct_responses import write_detector
from tests.drlctl.monitoring.test_http_status import Healthy
from tests.drlctl.operate.test_own_models import add, node
from tests.runtime.node.test_process import serving


@pytest.fixture(scope="package")
def models(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """The folders of `tomatoes`, which finds red pixels, and of `net`, whose class is the largest
    of three numbers.
    """
    folder = tmp_path_factory.mktemp("frontends")
    with pytest.MonkeyPatch.context() as patch, contextlib.chdir(folder):
        patch.setenv("DRLCTL_MODELS", str(folder / "models"))
        write_detector(folder)
        (folder / "net.onnx").rename("tomatoes.onnx")
        return {
            "tomatoes": Path(add_model("tomatoes.onnx", ModelOptions(), ignore_progress).directory),
            "net": add(),
        }


def device_config(models: dict[str, Path]) -> NodeConfig:
    topology = Topology(device=TierConfig(filter=FilterConfig(threshold=2.0, max_age_s=600.0)))
    return replace(
        node("device", models["tomatoes"]),
        model_dirs=tuple(map(str, models.values())),
        topology=topology,
    )


@pytest.fixture(scope="module")
def device(models: dict[str, Path]) -> Iterator[str]:
    """The address of a device with both models and a frame filter."""
    with serving(device_config(models)) as running:
        yield running.address


@contextlib.contextmanager
def serving_http(config: NodeConfig) -> Iterator[tuple[str, NodeLoop]]:
    """HOST:PORT of a device's HTTP API, and the device."""
    with (
        contextlib.closing(HttpFrontend(PagesConfig(address="127.0.0.1:0"), Healthy())) as frontend,
        serving(config, frontend=frontend) as running,
    ):
        yield urlsplit(frontend.address).netloc, running
