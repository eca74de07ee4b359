"""The addresses of the live page.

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
from urllib.parse import parse_qsl

import msgspec

from drlctl.controller.page.explanation import explain
from drlctl.controller.page.snapshot import take_snapshot
from drlctl.controller.page.training import read_latest_job
from drlctl.controller.supervisor import Supervisor
from drlctl.monitoring.http_connection import HttpRequest, HttpResponse
from drlctl.monitoring.http_status import PAGE_HEADERS, Routes, make_file_route, read_packaged

PERIOD_S = 1.0


def make_page_routes(supervisor: Supervisor, is_ready: Callable[[], bool], site: Path) -> Routes:
    """The routes.  Streams end when the daemon is no longer ready, and browsers then connect again."""

    @lru_cache(maxsize=1)
    def encode_event(_period: float) -> bytes:  # all viewers share it
        snapshot = msgspec.structs.replace(take_snapshot(supervisor), training=read_latest_job(site))
        return b"retry: 1000\ndata: " + msgspec.json.encode(snapshot) + b"\n\n"

    async def stream_events() -> AsyncGenerator[bytes]:
        while is_ready():
            yield encode_event(time.monotonic() // PERIOD_S)
            await asyncio.sleep(PERIOD_S)

    def serve_explanation(request: HttpRequest) -> HttpResponse:
        number = dict(parse_qsl(request.query)).get("number", "")
        if number.isdecimal() and len(number) < 20:
            found = supervisor.history.find(int(number))
        else:
            found = None
        if found is None:
            return HttpResponse(b"The controller keeps only the last requests, and has none with this number.\n", 404)
        return HttpResponse(
            msgspec.json.encode(explain(found, supervisor.loaded.policies)), headers=PAGE_HEADERS, media_type="application/json"
        )

    return {
        "/": make_file_route(read_packaged(__package__, "index.html"), "text/html"),
        "/page.css": make_file_route(read_packaged(__package__, "page.css"), "text/css"),
        "/page.js": make_file_route(read_packaged(__package__, "page.js"), "text/javascript"),
        "/elements.js": make_file_route(read_packaged(__package__, "elements.js"), "text/javascript"),
        "/events": lambda _: HttpResponse(stream_events(), headers=PAGE_HEADERS, media_type="text/event-stream"),
        "/request": serve_explanation,
    }
