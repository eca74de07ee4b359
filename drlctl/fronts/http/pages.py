"""The web page of a device, on which a user drops a picture to see the model's answer.  try.js implements that.

If the device is given the address of a controller's pages, as under `drlctl up`, it serves the controller's live page with try.js added.
It then forwards the paths in OF_CONTROLLER to the controller, so that one address serves both.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import ExitStack
from functools import partial
from urllib.parse import urlsplit

from drlctl.monitoring.http_connection import HttpRequest, HttpResponse
from drlctl.monitoring.http_status import PAGE_HEADERS, Routes, make_file_route, read_packaged

LIVE_PAGE = "drlctl.controller.page"
"""The package with the files of the live page."""
OF_CONTROLLER = ("/events", "/request", "/metrics", "/status")
ANSWER_S = 5.0
"""Longest silence of the controller.  It sends an event each second."""


def make_page_routes(controller: str = "") -> Routes:
    """The routes.  `controller`: the address of its pages, http://HOST:PORT, which this process passes on; empty for none."""
    page = read_packaged(LIVE_PAGE if controller else __package__, "index.html")
    return {
        "/": make_file_route(page.replace(b"</head>", b'  <script type="module" src="try.js"></script>\n</head>'), "text/html"),
        "/page.css": make_file_route(read_packaged(LIVE_PAGE, "page.css"), "text/css"),
        "/page.js": make_file_route(read_packaged(LIVE_PAGE, "page.js"), "text/javascript"),
        "/elements.js": make_file_route(read_packaged(LIVE_PAGE, "elements.js"), "text/javascript"),
        "/try.js": make_file_route(read_packaged(__package__, "try.js"), "text/javascript"),
        **{path: partial(_forward, controller, path) for path in (OF_CONTROLLER if controller else ())},
    }


async def _forward(controller: str, path: str, request: HttpRequest) -> HttpResponse:
    """The controller's response.  In HTTP/1.0, its body is all that follows the headers."""
    place = urlsplit(controller)
    target = f"{path}?{request.query}".encode("latin-1")
    with ExitStack() as undo:
        try:
            async with asyncio.timeout(ANSWER_S):
                reader, writer = await asyncio.open_connection(place.hostname, place.port)
                undo.callback(writer.close)
                writer.write(b"GET %b HTTP/1.0\r\nHost: localhost\r\n\r\n" % target)
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").splitlines()
        except (OSError, EOFError):
            return HttpResponse(b"The controller does not respond.\n", 502)
        undo.pop_all()
    kinds = [value.strip() for name, _, value in (line.partition(":") for line in lines) if name.lower() == "content-type"]
    return HttpResponse(_stream_body(reader, writer), int(first.split()[1]), next(iter(kinds), "text/plain"), PAGE_HEADERS)


async def _stream_body(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> AsyncGenerator[bytes]:
    try:
        while part := await asyncio.wait_for(reader.read(1 << 16), ANSWER_S):
            yield part
    except OSError:  # the controller has ended or hangs; browsers ask for the events again
        return
    finally:
        writer.close()
