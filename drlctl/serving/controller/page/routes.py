"""The addresses of the live page.

/, /page.css, /page.js    the page
/events                   server-sent events: a Snapshot each second
/request?number=N         the Explanation of one request
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from functools import lru_cache
from importlib import resources

import msgspec
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse

from drlctl.serving.controller.page.explanation import explain
from drlctl.serving.controller.page.snapshot import snapshot
from drlctl.serving.controller.supervisor import Supervisor
from drlctl.serving.http_status import Routes

PERIOD_S = 1.0
HEADERS = {
    "Content-Security-Policy": "default-src 'self'; img-src data:; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


def page_routes(supervisor: Supervisor, is_ready: Callable[[], bool]) -> Routes:
    """The routes.  Streams end when the daemon is no longer ready, and browsers then connect again."""

    @lru_cache(maxsize=1)
    def event(_period: float) -> bytes:  # all viewers share it
        return b"retry: 1000\ndata: " + msgspec.json.encode(snapshot(supervisor)) + b"\n\n"

    async def events() -> AsyncIterator[bytes]:
        while is_ready():
            yield event(time.monotonic() // PERIOD_S)
            await asyncio.sleep(PERIOD_S)

    def explanation(request: Request) -> Response:
        number = request.query_params.get("number", "")
        found = supervisor.history.find(int(number)) if number.isdecimal() and len(number) < 20 else None
        if found is None:
            return PlainTextResponse("The controller keeps only the last requests, and has none with this number.\n", 404)
        return Response(msgspec.json.encode(explain(found, supervisor.loaded.cost_model)), headers=HEADERS, media_type="application/json")

    return {
        "/": _file("index.html", "text/html"),
        "/page.css": _file("page.css", "text/css"),
        "/page.js": _file("page.js", "text/javascript"),
        "/events": lambda _: StreamingResponse(events(), headers=HEADERS, media_type="text/event-stream"),
        "/request": explanation,
    }


def _file(name: str, media_type: str) -> Callable[[Request], Response]:
    content = resources.files(__package__).joinpath(name).read_bytes()
    return lambda _: Response(content, headers=HEADERS, media_type=media_type)
