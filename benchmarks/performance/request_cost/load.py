"""An HTTP load generator that needs little CPU time, so that it can share cores with its server."""

from __future__ import annotations

import asyncio
import math
import random
import time
from contextlib import suppress
from typing import Any, NamedTuple

import httptools
import uvloop

LAST_WAIT_S = 15.0
"""The longest wait for the responses after the last request."""


class Load(NamedTuple):
    """Poisson arrivals at a rate, or else callers that each send again as soon as they can."""

    rate_per_s: float = 0.0
    num_callers: int = 0

    def __str__(self) -> str:
        return f"{self.num_callers} callers" if self.num_callers else f"{self.rate_per_s:.0f}/s"


def encode_request(path: str, body: bytes, media_type: str) -> bytes:
    head = f"POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: {media_type}\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


class _Connection(asyncio.Protocol):
    def __init__(self, run: _Run) -> None:
        self._run = run
        self._parser = httptools.HttpResponseParser(self)
        self._began_at_s: float | None = None

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        with suppress(ValueError):
            self._run.idle.remove(self)
        if self._began_at_s is not None:
            self._run.latencies_s.append(math.inf)

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def send(self, began_at_s: float) -> None:
        self._began_at_s = began_at_s
        self._run.num_sent += 1
        self.transport.write(self._run.request)

    def on_message_complete(self) -> None:
        assert self._began_at_s is not None
        run = self._run
        now_s = time.perf_counter()
        is_answered = self._parser.get_status_code() == 200
        run.latencies_s.append(now_s - self._began_at_s if is_answered else math.inf)

        self._began_at_s = None
        if now_s < run.repeats_until_s:
            self.send(now_s)
        else:
            run.idle.append(self)


class _Run:
    def __init__(self, port: int, request: bytes) -> None:
        self.request = request
        self.latencies_s: list[float] = []
        self.idle: list[_Connection] = []
        self.num_sent = 0
        self.repeats_until_s = 0.0
        self._port = port
        self._connections: list[_Connection] = []

    async def _send(self) -> None:
        began_at_s = time.perf_counter()
        if self.idle:
            connection = self.idle.pop()
        else:
            loop = asyncio.get_running_loop()
            opening = loop.create_connection(lambda: _Connection(self), "127.0.0.1", self._port)
            _, connection = await opening
            self._connections.append(connection)
        connection.send(began_at_s)

    async def play(self, load: Load, duration_s: float) -> list[float]:
        at_s = time.perf_counter()
        end_at_s = at_s + duration_s
        if load.num_callers:
            self.repeats_until_s = end_at_s
            await asyncio.gather(*(self._send() for _ in range(load.num_callers)))
        else:
            draw_gap_s = random.Random(1).expovariate
            while (at_s := at_s + draw_gap_s(load.rate_per_s)) < end_at_s:
                await asyncio.sleep(at_s - time.perf_counter())
                await self._send()

        await asyncio.sleep(end_at_s - time.perf_counter())
        while len(self.latencies_s) < self.num_sent:
            if time.perf_counter() > end_at_s + LAST_WAIT_S:
                break
            await asyncio.sleep(0.01)

        unanswered = [math.inf] * (self.num_sent - len(self.latencies_s))
        for connection in self._connections:
            connection.transport.close()
        return self.latencies_s + unanswered


def play(port: int, request: bytes, load: Load, duration_s: float) -> list[float]:
    """Send requests, and return their latencies. That of a failed one is infinite."""
    return uvloop.run(_Run(port, request).play(load, duration_s))
