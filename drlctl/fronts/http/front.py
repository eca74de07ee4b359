"""The HTTP server of a device: status pages, the addresses below /v2, and the page."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from drlctl.fronts.http.api import InferenceApi
from drlctl.fronts.http.device import LocalDevice
from drlctl.fronts.http.pages import make_page_routes
from drlctl.monitoring.http_status import Health, PagesConfig
from drlctl.runtime.node.process import NodeLoop


class HttpFront:
    """Serves until it is closed.  `controller` as in `make_page_routes`.  Raises what `PagesConfig.serve` raises."""

    def __init__(self, config: PagesConfig, health: Health, controller: str = "") -> None:
        self._api = InferenceApi()
        self._server = config.serve(health, make_page_routes(controller), self._api.respond)
        self.address = self._server.address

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
