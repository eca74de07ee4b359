"""The HTTP server of a device: status pages, the addresses below /v2, and the page."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from drlctl.frontends.http.api import InferenceApi
from drlctl.frontends.http.device import LocalDevice
from drlctl.frontends.http.pages import forward, make_page_routes
from drlctl.http_server.connection import HttpRequest, HttpResponse
from drlctl.monitoring.http_status import CONTROLS, Health, PagesConfig
from drlctl.runtime.node.process import NodeLoop

RELEASE_S = 60.0
"""Longest wait for the controls, which may make a release."""


class HttpFrontend:
    """Serves until it is closed. Raises what `PagesConfig.serve` raises.

    `controller` as in `make_page_routes`. `controls`: the URL of a Playground
    (drlctl/workflows/playground.py); empty for no controls.
    """

    def __init__(
        self, config: PagesConfig, health: Health, controller: str = "", controls: str = ""
    ) -> None:
        self._api = InferenceApi()
        routes = dict(make_page_routes(controller, "controls.js" if controls else "try.js"))
        if controls:
            routes[CONTROLS] = partial(self._control, controls)
        self._server = config.serve(health, routes, self._api.respond)
        self.address = self._server.address

    async def _control(self, url: str, request: HttpRequest) -> HttpResponse:
        """Let the playground validate and apply a change, and throttle the uplink as it says."""
        response = await forward(url, request, RELEASE_S)
        if response.status != 200 or isinstance(response.body, bytes):
            return response
        settings = b"".join([part async for part in response.body])
        if self._api.device:
            self._api.device.throttle(json.loads(settings)["uplink_bytes_per_s"])
        return HttpResponse(settings, 200, "application/json")

    @contextmanager
    def attach(self, node: NodeLoop) -> Iterator[asyncio.AbstractEventLoop]:
        """Lend the server's event loop to a device, and pass requests to it during the block."""
        with self._server.attach(node) as loop:
            self._api.device = LocalDevice(node)
            try:
                yield loop
            finally:
                self._api.device = None

    def close(self) -> None:
        """Stop serving; safe to call twice."""
        self._server.close()
