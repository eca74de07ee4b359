"""Small models for the frontends, and a device that serves them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.workflows.modelling.building import add_model
from tests.support.live.http_device import device_config
from tests.support.live.node_thread import serving
from tests.support.live.own_models import add_net
from tests.support.models.detectors import write_detector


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
            "net": add_net(),
        }


@pytest.fixture(scope="module")
def device(models: dict[str, Path]) -> Iterator[str]:
    """The address of a device with both models and a frame filter."""
    with serving(device_config(models)) as running:
        yield running.address
