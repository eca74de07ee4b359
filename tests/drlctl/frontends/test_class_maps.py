"""A segmenter answers an image with a class for each pixel, through every interface."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import pytest
from msgspec.structs import replace

from drlctl.client.client import Client
from drlctl.client.request_inputs import to_input
from drlctl.client.responses import InputRefused, read_response
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from tests.support.live.http_device import NUMBERS_PATH, call_api, serving_http
from tests.support.live.node_thread import serving
from tests.support.live.own_models import node_config
from tests.support.live.waiting import wait_until
from tests.support.models.segmenters import write_segmenter
from tests.support.models.tomato_images import LIMIT_S, as_png

pytestmark = pytest.mark.timed

PATH = f"{NUMBERS_PATH}?deadline_s={LIMIT_S}"
PIXELS = np.random.default_rng(0).integers(0, 256, (64, 64, 3), np.uint8)
TENSOR = PIXELS.transpose(2, 0, 1)[None] * np.float32(1 / 255)


def draw_flag() -> np.ndarray:
    """256 x 128 pixels, of which the left quarter is green and the rest blue."""
    pixels = np.zeros((128, 256, 3), np.uint8)
    pixels[:, :64, 1] = pixels[:, 64:, 2] = 255
    return pixels


class Served:
    """A device with a cache and HTTP, and its edge."""

    def __init__(self, place: str, client: Client, file: Path) -> None:
        self.place = place
        self.client = client
        self.logits = onnxruntime.InferenceSession(file).run(None, {"x": TENSOR})[0]
        self.class_map = self.logits.argmax(1).astype(np.uint8)
        self.on_edge = f"fp32 x0 d0-e{client.describe().num_stages}"

    def infer(self, data: Any, **options: Any) -> Any:
        return self.client.infer(data, deadline_s=LIMIT_S, **options)


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    folder = tmp_path_factory.mktemp("segmenter")
    file = write_segmenter(folder)
    settings = Settings(
        prediction_type="map", preprocess="0-1", fit="letterbox", classes=("red", "green", "blue")
    )
    options = ModelOptions(variants=("fp32",), settings=settings)
    model = build_spec(add_spec(str(file), options), folder)

    topology = Topology(device=TierConfig(cache=CacheConfig()))
    with serving(node_config("edge", model)) as edge:
        config = replace(node_config("device", model, edge.address), topology=topology)
        with serving_http(config) as (place, device), Client(device.address) as client:
            wait_until(lambda: len(device.machine.node.speeds) > 1, "the edge")
            yield Served(place, client, file)


@pytest.mark.parametrize("codec", ["", " compact"])
def test_the_edge_sends_the_classes_of_the_untouched_model(codec: str, served: Served) -> None:
    options = {"decision": served.on_edge + codec, "fresh": True}
    for data, wanted in ((PIXELS, []), (as_png(PIXELS), []), (TENSOR, ["class_map"])):
        response = served.infer(data, outputs=wanted, **options)
        assert list(response.tensors) == ["class_map"]
        np.testing.assert_array_equal(response.tensors["class_map"], served.class_map, strict=True)
        assert response.outcome.down_bytes[0] < 2 * served.class_map.size
        assert response.outcome.decision.label() == options["decision"]

    for data, more in (
        (TENSOR, {}),
        (PIXELS, {"tensors": True}),
        (PIXELS, {"outputs": ["logits"]}),
    ):
        logits = served.infer(data, **options, **more).tensors["logits"]
        assert logits.tobytes() == served.logits.tobytes()


def test_the_cache_keeps_maps_and_logits_apart(served: Served) -> None:
    responses = [served.infer(PIXELS, tensors=tensors) for tensors in (False, True) * 2]
    assert [list(each.tensors) for each in responses] == [["class_map"], ["logits"]] * 2
    assert [each.outcome.reused for each in responses[2:]] == ["cache-exact"] * 2
    np.testing.assert_array_equal(responses[2].tensors["class_map"], served.class_map)


def test_the_logits_of_an_older_node_give_the_same_response(served: Served) -> None:
    outcome = served.infer(PIXELS).outcome
    manifest = served.client.describe()
    sent = to_input(PIXELS, manifest)
    response = read_response(outcome, [served.logits], manifest, sent, emulated=False, has_map=True)
    np.testing.assert_array_equal(response.tensors["class_map"], served.class_map, strict=True)


def test_nan_and_further_outputs_are_refused(served: Served) -> None:
    with pytest.raises(InputRefused, match="not finite"):
        served.infer(TENSOR * np.nan, outputs=["class_map"])
    with pytest.raises(InvalidInput, match="class_map comes alone"):
        served.infer(PIXELS, outputs=["class_map", "logits"])


def test_http_gives_the_map_with_its_areas_and_placement(served: Served) -> None:
    _, found = call_api(served.place, PATH, as_png(draw_flag()))
    (output,) = found["outputs"]
    assert (output["name"], output["datatype"]) == ("class_map", "UINT8")
    assert found["placement"] == {"scale_x": 0.125, "scale_y": 0.125, "offset_x": 0, "offset_y": 8}
    assert np.reshape(output["data"], output["shape"])[0, 16].tolist() == [1] * 8 + [2] * 24
    areas = [(area["name"], area["share"]) for area in found["areas"]]
    assert areas == [("red", 0.5), ("blue", 0.375), ("green", 0.125)], "grey padding is a tie"


def test_http_gives_the_logits_on_request_and_to_triton_clients(served: Served) -> None:
    file = as_png(PIXELS)
    data = [base64.b64encode(file).decode()]
    asked = {"inputs": [{"name": "x", "shape": [1], "datatype": "BYTES", "data": data}]}
    for query, body, expected in (
        ("&tensors=true", file, served.logits),
        ("", asked, served.logits),
        ("", asked | {"parameters": {"tensors": False}}, served.logits),
        ("", asked | {"outputs": [{"name": "class_map"}]}, served.class_map),
    ):
        (output,) = call_api(served.place, PATH + query, body)[1]["outputs"]
        assert output["data"] == expected.reshape(-1).tolist()
