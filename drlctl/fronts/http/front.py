"""The HTTP server of a device: status pages, the addresses below /v2, and the page."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from pathlib import Path

from drlctl.client.client import AsyncClient, send_through
from drlctl.fronts.http.api import InferenceApi
from drlctl.fronts.http.pages import make_page_routes
from drlctl.monitoring.http_status import Health, PagesConfig
from drlctl.runtime.transport.local_link import LocalLink
from drlctl.runtime.transport.sockets import from_this_host


class HttpFront:
    """Serves until it is closed.  `controller` as in `make_page_routes`.  Raises what `PagesConfig.serve` raises."""

    def __init__(self, config: PagesConfig, health: Health, controller: str = "") -> None:
        self._api = InferenceApi()
        self._client: AsyncClient | None = None
        self._server = config.serve(health, make_page_routes(controller), self._api)
        self.address = self._server.address

    def open(self, device: str, models: Collection[str], local: LocalLink | None = None, keys: Path | None = None) -> None:
        """Pass requests for these models to a device of this host.

        `device`: the address on which it listens.  `keys`: the folder of its keys.  `local`: its link, if it runs in this process.
        """
        self._client = AsyncClient(from_this_host(device), keys=keys)
        if local is not None:
            send_through(self._client, local)
        self._api.open(self._client, models)

    def close(self) -> None:
        """Stop serving; safe to call twice."""
        self._server.close()
        if self._client is not None:
            asyncio.run(self._client.aclose())
