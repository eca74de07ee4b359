"""Tests of the HTTP server's thread."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import urllib.request
from collections.abc import AsyncIterator

import pytest
from starlette.responses import StreamingResponse

from drlctl.monitoring.http_server import HttpServer


def test_it_stops_without_an_error_while_a_page_follows_a_stream(caplog: pytest.LogCaptureFixture) -> None:
    async def endless() -> AsyncIterator[bytes]:
        yield b"first\n"
        await asyncio.Event().wait()

    with (
        contextlib.closing(HttpServer("127.0.0.1:0", StreamingResponse(endless()), None, (), set())) as server,
        urllib.request.urlopen(server.address, timeout=30) as stream,
    ):
        assert stream.readline() == b"first\n"
        server.close()
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []
