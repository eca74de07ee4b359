"""Raw outputs come with the scale and offset that lead back to the pixels of the image."""

from __future__ import annotations

import base64
from pathlib import Path

import numpy as np
import pytest

from drlctl.client.client import Client
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from tests.support.live.http_device import NUMBERS_PATH, call_api, serving_http
from tests.support.live.node_thread import serving
from tests.support.live.own_models import node_config
from tests.support.models.detectors import write_detector
from tests.support.models.tomato_images import LIMIT_S, as_png

pytestmark = pytest.mark.timed

CENTRE = (176, 48)


def draw_spot() -> np.ndarray:
    """An image of 256 x 128 pixels with a red square around CENTRE."""
    pixels = np.zeros((128, 256, 3), np.uint8)
    pixels[40:56, 168:184, 0] = 255
    return pixels


def build_locator(folder: Path, fit: str) -> Path:
    """A model whose raw output begins with the centre of the red pixels in its input of 64 x 64."""
    write_detector(folder)
    settings = Settings(prediction_type="tensors", fit=fit, resize=80 if fit == "squash" else None)
    options = ModelOptions(variants=("fp32",), settings=settings)
    return build_spec(add_spec(str(folder / "net.onnx"), options), folder)


@pytest.mark.parametrize("fit", ["letterbox", "crop", "stretch", "squash"])
def test_the_client_maps_points_back_to_the_image(fit: str, tmp_path: Path) -> None:
    config = node_config("device", build_locator(tmp_path, fit))
    with serving(config) as device, Client(device.address) as client:
        for image in (draw_spot(), as_png(draw_spot())):
            response = client.infer(image, deadline_s=LIMIT_S)
            assert response.placement is not None
            point = response.placement.to_image(response.tensors["y"][0, :2, 0])
            np.testing.assert_allclose(point, CENTRE, atol=0.5)
        tensor = np.zeros((1, 3, 64, 64), np.float32)
        assert client.infer(tensor, deadline_s=LIMIT_S).placement is None


def test_http_gives_the_scale_and_offset(tmp_path: Path) -> None:
    expected = {"scale_x": 0.25, "scale_y": 0.25, "offset_x": 0, "offset_y": 16}
    file = as_png(draw_spot())
    data = [base64.b64encode(file).decode()]
    asked = {"inputs": [{"name": "x", "shape": [1], "datatype": "BYTES", "data": data}]}
    path = f"{NUMBERS_PATH}?deadline_s={LIMIT_S}"
    with serving_http(node_config("device", build_locator(tmp_path, "letterbox"))) as (place, _):
        plain, protocol = (call_api(place, path, body)[1] for body in (file, asked))
    assert plain["outputs"][0]["data"][:2] == [44, 28]
    assert plain["placement"] == expected
    assert protocol["parameters"].items() >= expected.items()
