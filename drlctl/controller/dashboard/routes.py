"""The addresses of the dashboard.

/, /page.css, /*.js       the page
/events                   server-sent events: a Snapshot each second
/request?number=N         the Explanation of one request
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from functools import lru_cache
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.controller.dashboard.explanation import explain
from drlctl.controller.dashboard.snapshot import take_snapshot
from drlctl.controller.dashboard.training import read_latest_job
from drlctl.controller.supervisor import Supervisor
from drlctl.http_server.connection import HttpRequest, HttpResponse
from drlctl.monitoring.http_status import PAGE_HEADERS, Routes, make_asset_routes, make_file_route

PERIOD_S = 1.0


def make_page_routes(supervisor: Supervisor, is_ready: Callable[[], bool], site: Path) -> Routes:
    """The routes.

    Streams end when the daemon is no longer ready, and the page then connects again.
    """

    @lru_cache(maxsize=1)
    def encode_event(_period: float) -> bytes:  # all viewers share it
        snapshot = replace(take_snapshot(supervisor), training=read_latest_job(site))
        return b"data: " + msgspec.json.encode(snapshot) + b"\n\n"

    async def stream_events() -> AsyncGenerator[bytes]:
        while is_ready():
            yield encode_event(time.monotonic() // PERIOD_S)
            await asyncio.sleep(PERIOD_S)

    def serve_explanation(request: HttpRequest) -> HttpResponse:
        found = supervisor.history.find(request.query.removeprefix("number="))
        if found is None:
            return HttpResponse(
                b"The controller keeps only the last requests, and has none with this number.\n",
                404,
            )

        return HttpResponse(
            msgspec.json.encode(explain(found, supervisor.loaded.policies)),
            headers=PAGE_HEADERS,
            media_type="application/json",
        )

    return {
        "/": make_file_route(__package__, "index.html"),
        **make_asset_routes(__package__, "page.css", "page.js", "elements.js"),
        "/events": lambda _: HttpResponse(
            stream_events(), headers=PAGE_HEADERS, media_type="text/event-stream"
        ),
        "/request": serve_explanation,
    }
