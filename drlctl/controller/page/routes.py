"""The addresses of the live page.

/, /page.css, /*.js       the page
/events                   server-sent events: a Snapshot each second
/request?number=N         the Explanation of one request
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from functools import lru_cache

import msgspec
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse

from drlctl.controller.page.explanation import explain
from drlctl.controller.page.snapshot import take_snapshot
from drlctl.controller.supervisor import Supervisor
from drlctl.monitoring.http_status import PAGE_HEADERS, Routes, make_file_route, read_packaged

PERIOD_S = 1.0


def make_page_routes(supervisor: Supervisor, is_ready: Callable[[], bool]) -> Routes:
    """The routes.  Streams end when the daemon is no longer ready, and browsers then connect again."""

    @lru_cache(maxsize=1)
    def encode_event(_period: float) -> bytes:  # all viewers share it
        return b"retry: 1000\ndata: " + msgspec.json.encode(take_snapshot(supervisor)) + b"\n\n"

    async def stream_events() -> AsyncIterator[bytes]:
        while is_ready():
            yield encode_event(time.monotonic() // PERIOD_S)
            await asyncio.sleep(PERIOD_S)

    def serve_explanation(request: Request) -> Response:
        number = request.query_params.get("number", "")
        if number.isdecimal() and len(number) < 20:
            found = supervisor.history.find(int(number))
        else:
            found = None
        if found is None:
            return PlainTextResponse("The controller keeps only the last requests, and has none with this number.\n", 404)
        return Response(
            msgspec.json.encode(explain(found, supervisor.loaded.policies)), headers=PAGE_HEADERS, media_type="application/json"
        )

    return {
        "/": make_file_route(read_packaged(__package__, "index.html"), "text/html"),
        "/page.css": make_file_route(read_packaged(__package__, "page.css"), "text/css"),
        "/page.js": make_file_route(read_packaged(__package__, "page.js"), "text/javascript"),
        "/elements.js": make_file_route(read_packaged(__package__, "elements.js"), "text/javascript"),
        "/events": lambda _: StreamingResponse(stream_events(), headers=PAGE_HEADERS, media_type="text/event-stream"),
        "/request": serve_explanation,
    }
