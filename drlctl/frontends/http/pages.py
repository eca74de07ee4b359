"""The web page of a device, on which a user drops an image to see the response (try.js).

If the device is given the address of a controller's pages, as under `drlctl up`, it serves the
controller's dashboard with try.js added. It then forwards the paths in OF_CONTROLLER to the
controller, so that one address serves both.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import ExitStack
from email import message_from_bytes
from functools import partial
from urllib.parse import urlsplit

from drlctl.http_server.connection import HttpRequest, HttpResponse
from drlctl.monitoring.http_status import PAGE_HEADERS, Routes, make_asset_routes, make_file_route

DASHBOARD_PACKAGE = "drlctl.controller.dashboard"
"""The package with the files of the dashboard."""
OF_CONTROLLER = ("/events", "/request", "/metrics", "/status")
REPLY_TIMEOUT_S = 5.0
"""Longest silence of the controller. It sends an event each second."""


def make_page_routes(controller: str, script: str) -> Routes:
    """The routes.

    `controller`: the address of its pages, http://HOST:PORT, which this process passes on; empty
    for none.

    `script`: the file of this package that the page loads.
    """
    head = f'<script type="module" src="{script}"></script>'
    return {
        "/": make_file_route(DASHBOARD_PACKAGE if controller else __package__, "index.html", head),
        **make_asset_routes(DASHBOARD_PACKAGE, "page.css", "page.js", "elements.js"),
        **make_asset_routes(__package__, "try.js", script),
        **{
            path: partial(forward, controller + path)
            for path in (OF_CONTROLLER if controller else ())
        },
    }


async def forward(
    url: str, request: HttpRequest, timeout_s: float = REPLY_TIMEOUT_S
) -> HttpResponse:
    """The response of `url` to the request's query.

    In HTTP/1.0, its body is all that follows the headers.
    """
    place = urlsplit(url)
    target = f"{place.path}?{request.query}".encode("latin-1")
    with ExitStack() as undo:
        try:
            async with asyncio.timeout(timeout_s):
                reader, writer = await asyncio.open_connection(place.hostname, place.port)
                undo.callback(writer.close)
                writer.write(b"GET %b HTTP/1.0\r\nHost: localhost\r\n\r\n" % target)
                first = await reader.readline()
                headers = await reader.readuntil(b"\r\n\r\n")
        except OSError, EOFError:
            return HttpResponse(b"The controller does not respond.\n", 502)
        undo.pop_all()

    media_type = message_from_bytes(headers)["content-type"]
    return HttpResponse(
        _stream_body(reader, writer), int(first.split()[1]), media_type, PAGE_HEADERS
    )


async def _stream_body(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> AsyncGenerator[bytes]:
    try:
        while part := await asyncio.wait_for(reader.read(1 << 16), REPLY_TIMEOUT_S):
            yield part
    except OSError:  # the controller has ended or hangs; browsers ask for the events again
        return
    finally:
        writer.close()
