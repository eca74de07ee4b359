"""Tests that connections without the token get little of an HTTP server's time."""

from __future__ import annotations

import asyncio
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from drlctl.http_server import connection as http_connection
from drlctl.http_server import stranger_budget
from drlctl.http_server.connection import OVERHEAD_S, HttpConnection
from drlctl.http_server.stranger_budget import BURST_S, StrangerBudget
from drlctl.monitoring.http_status import HttpStatus
from tests.support.live.raw_http import (
    TOKEN,
    Healthy,
    connect,
    echo,
    from_file,
    make_request,
    read_all,
)
from tests.support.live.waiting import wait_until

AUTHORIZATION = f"Authorization: Bearer {TOKEN}"
CHUNKED = make_request("/status", "Transfer-Encoding: chunked")
TINY_CHUNKS = 10_000 * b"1\r\nx\r\n"


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Stops the budget's clock, and lets parsing take no time. Only OVERHEAD_S is charged."""
    stopped = SimpleNamespace(now_s=0.0)
    budget_time = SimpleNamespace(perf_counter=lambda: stopped.now_s)
    connection_time = SimpleNamespace(perf_counter=time.perf_counter, thread_time=float)
    monkeypatch.setattr(stranger_budget, "time", budget_time)
    monkeypatch.setattr(http_connection, "time", connection_time)
    return stopped


@pytest.mark.parametrize("has_tls", [False, True])
def test_tiny_chunks_after_a_refusal_are_not_parsed_and_the_connection_ends(
    certificate: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    has_tls: bool,
) -> None:
    parsed: list[bytes] = []
    monkeypatch.setattr(HttpConnection, "on_body", lambda _, part: parsed.append(part))
    monkeypatch.setattr(http_connection, "LINGER_S", 0.2)
    used = certificate if has_tls else None
    pages = HttpStatus("127.0.0.1:0", Healthy(), TOKEN, from_file(used))

    def has_ended() -> bool:
        try:
            stranger.sendall(TINY_CHUNKS)
        except OSError:
            return True
        return False

    with closing(pages), connect(pages, used) as stranger:
        stranger.sendall(CHUNKED)
        assert stranger.recv(1000).startswith(b"HTTP/1.1 401")
        wait_until(has_ended, "the end of the connection")
    assert not parsed


def test_strangers_get_their_share_and_the_holder_of_the_token_does_not_wait(
    clock: SimpleNamespace,
) -> None:
    """Each stranger pipelines ten probes. While the clock stands still, one burst is answered."""
    probes: list[None] = []
    health = Healthy()
    health.live = lambda: not probes.append(None)
    pipelined = 9 * make_request("/livez") + make_request("/livez", "Connection: close")

    with closing(HttpStatus("127.0.0.1:0", health, TOKEN)) as pages, ExitStack() as stack:
        holder = stack.enter_context(connect(pages))

        def ask_as_holder() -> None:
            holder.sendall(make_request("/metrics", AUTHORIZATION))
            assert holder.recv(1000).startswith(b"HTTP/1.1 200")

        ask_as_holder()
        strangers = []
        for _ in range(40):
            strangers.append(stack.enter_context(connect(pages)))
            strangers[-1].sendall(pipelined)
            ask_as_holder()
        assert 0 < len(probes) < 2 * BURST_S / OVERHEAD_S

        def has_answered_all() -> bool:
            clock.now_s += 1
            return len(probes) == 400

        wait_until(has_answered_all, "the strangers' turns")
        assert read_all(strangers[-1]).count(b"HTTP/1.1 200") == 10


@pytest.mark.usefixtures("clock")
def test_new_connections_with_the_token_cost_the_strangers_nothing() -> None:
    with closing(HttpStatus("127.0.0.1:0", Healthy(), TOKEN)) as pages:
        for _ in range(round(1.5 * BURST_S / OVERHEAD_S)):
            with connect(pages) as client:
                client.sendall(make_request("/metrics", AUTHORIZATION, "Connection: close"))
                assert read_all(client).startswith(b"HTTP/1.1 200")


@pytest.mark.usefixtures("clock")
def test_a_body_that_has_waited_for_the_budget_arrives_whole(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The budget covers one slice, which has the headers."""
    monkeypatch.setattr(stranger_budget, "BURST_S", OVERHEAD_S)
    body = 1000 * bytes(range(256))
    head = make_request("/v2", AUTHORIZATION, f"Content-Length: {len(body)}", "Connection: close")
    with (
        closing(HttpStatus("127.0.0.1:0", Healthy(), TOKEN, api=echo)) as pages,
        connect(pages) as client,
    ):
        client.sendall(head + body)
        assert read_all(client).endswith(body)


def test_hosts_take_turns() -> None:
    async def serve(*hosts: str) -> list[str]:
        budget = StrangerBudget()
        served: asyncio.Queue[str] = asyncio.Queue()
        for host in hosts:
            budget.enqueue(host, partial(served.put_nowait, host))
        return [await served.get() for _ in hosts]

    assert asyncio.run(serve("a", "a", "a", "b")) == ["a", "b", "a", "a"]
