"""A live device that serves HTTP, and requests for it."""

from __future__ import annotations

import contextlib
import http.client
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from msgspec.structs import replace

from drlctl.frontends.http import api
from drlctl.frontends.http.frontend import HttpFrontend
from drlctl.monitoring.http_status import PagesConfig
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.process import NodeLoop
from tests.support.live.node_thread import serving
from tests.support.live.own_models import node_config
from tests.support.live.raw_http import Healthy
from tests.support.models.tomato_images import LIMIT_S

IMAGES_PATH = "/v2/models/tomatoes/infer"
NUMBERS_PATH = "/v2/models/net/infer"
NET_INPUT = {"name": "x", "shape": [1, 3], "datatype": "FP32"}
"""The input of the model `net`, without its data."""
VALID_BODY = {"inputs": [NET_INPUT | {"data": [1, 2, 3]}]}
"""A valid request for the model `net`."""


def device_config(models: dict[str, Path]) -> NodeConfig:
    """A device with these models and a frame filter."""
    topology = Topology(device=TierConfig(filter=FilterConfig(threshold=2.0, max_age_s=600.0)))
    return replace(
        node_config("device", models["tomatoes"]),
        model_dirs=tuple(map(str, models.values())),
        topology=topology,
    )


@contextlib.contextmanager
def serving_http(config: NodeConfig) -> Iterator[tuple[str, NodeLoop]]:
    """HOST:PORT of a device's HTTP API, and the device."""
    with (
        contextlib.closing(HttpFrontend(PagesConfig(address="127.0.0.1:0"), Healthy())) as frontend,
        serving(config, frontend=frontend) as running,
    ):
        yield urlsplit(frontend.address).netloc, running


def call_api(
    place: str, path: str, body: Any = None, headers: dict[str, str] | None = None
) -> tuple[int, Any]:
    """The status and the JSON of the response. A dict is sent as JSON, and no body by GET."""
    with contextlib.closing(http.client.HTTPConnection(place, timeout=LIMIT_S)) as connection:
        connection.request(
            "GET" if body is None else "POST",
            path,
            json.dumps(body) if isinstance(body, dict) else body,
            headers or {},
        )
        response = connection.getresponse()
        text = response.read()
        json_length = int(response.getheader(api.JSON_LENGTH, len(text)))
        return response.status, json.loads(text[:json_length])
