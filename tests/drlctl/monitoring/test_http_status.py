"""Tests of the status pages: who may read them, and clients that are slow or many."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Iterator
from http.client import HTTPSConnection
from pathlib import Path
from unittest.mock import Mock

import pytest

from drlctl.http_server import connection as http_connection
from drlctl.http_server import tls
from drlctl.http_server.connection import HttpResponse
from drlctl.monitoring.http_status import HttpStatus, PagesConfig
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.keys.keyring import make_keys
from tests.support.live.raw_http import (
    LIMIT_S,
    TOKEN,
    Healthy,
    code_of,
    connect,
    from_file,
    make_request,
    read_all,
)


@contextlib.contextmanager
def serving(token: str = "", certificate: Path | None = None) -> Iterator[HttpStatus]:
    with contextlib.closing(
        HttpStatus("127.0.0.1:0", Healthy(), token, from_file(certificate))
    ) as pages:
        yield pages


def test_the_token_protects_what_the_pages_tell() -> None:
    """Health checks need none, because they tell nothing else."""
    with serving(TOKEN) as pages:
        codes = {
            path: [code_of(pages.address + path, token) for token in ("", "wrong", TOKEN)]
            for path in ("/livez", "/metrics", "/status")
        }
    assert codes == {
        "/livez": [200, 200, 200],
        "/metrics": [401, 401, 200],
        "/status": [401, 401, 200],
    }


def test_the_token_for_metrics_opens_nothing_else(tmp_path: Path) -> None:
    """Not even on a connection that has just shown it."""
    make_keys(tmp_path)
    config = PagesConfig(address="127.0.0.1:0", keys=tmp_path)
    config.serve(Healthy()).close()
    tokens = {name: (tmp_path / f"{name}.token").read_text() for name in ("metrics", "http")}

    codes = {}
    with contextlib.closing(config.serve(Healthy(), api=lambda _: HttpResponse(b"ok"))) as pages:
        for name, token in tokens.items():
            context = ssl.create_default_context(cafile=tmp_path / "http.crt")
            client = HTTPSConnection(pages.address.removeprefix("https://"), context=context)
            with contextlib.closing(client):
                for path in ("/metrics", "/v2/models/net/infer", "/status"):
                    client.request("GET", path, headers={"Authorization": f"Bearer {token}"})
                    with client.getresponse() as response:
                        response.read()
                        codes.setdefault(name, []).append(response.status)
    assert codes == {"metrics": [200, 401, 401], "http": [200, 200, 200]}


@pytest.mark.parametrize("content", [b"", b" \t\r\n", b"\xff", b"ab", bytes(32), None])
def test_a_lost_token_is_replaced_and_opens_no_page(tmp_path: Path, content: bytes | None) -> None:
    make_keys(tmp_path)
    (tmp_path / "http.token").unlink()
    if content is not None:
        (tmp_path / "http.token").write_bytes(content)

    with contextlib.closing(
        PagesConfig(address="127.0.0.1:0", keys=tmp_path).serve(Healthy())
    ) as pages:
        for token, code in (
            ("", b"401"),
            ("ab", b"401"),
            ((tmp_path / "http.token").read_text(), b"200"),
        ):
            with connect(pages, tmp_path / "http.crt") as connection:
                connection.sendall(make_request("/status", f"Authorization: bearer {token}"))
                assert connection.recv(100).split()[1] == code


@pytest.mark.slow
def test_pages_without_a_token_refuse_foreign_host_names() -> None:
    """A stranger's name may resolve to this host.

    Health checks, and pages with a token, answer under every name.
    """
    own = (
        "localhost:80",
        "LOCALHOST",
        "127.0.0.1:80",
        "[::1]:80",
        "192.0.2.1",
        socket.gethostname(),
    )
    foreign = (
        "stranger.example:80",
        "localhost.stranger.example",
        "127.0.0.1.stranger.example",
        "[",
        "x/livez?",
    )
    with serving() as pages:
        assert {code_of(pages.address + "/status", host=host) for host in own} == {200}
        assert {code_of(pages.address + "/status", host=host) for host in foreign} == {421}
        assert code_of(pages.address + "/readyz", host="edge.example") == 200

    with serving(TOKEN) as pages:
        assert code_of(pages.address + "/metrics", TOKEN, host="edge.example") == 200


def test_https(certificate: Path, tmp_path: Path) -> None:
    """With a certificate, there is no page without encryption."""
    with serving(certificate=certificate) as pages:
        assert pages.address.startswith("https://")
        url = pages.address.replace("127.0.0.1", "localhost") + "/status"
        assert code_of(url, context=ssl.create_default_context(cafile=certificate)) == 200
        with pytest.raises(OSError, match=r"."):
            code_of(url.replace("https", "http"))
    (tmp_path / "other.pem").write_text("nothing")
    with pytest.raises(InvalidConfig, match="PEM"), serving(certificate=tmp_path / "other.pem"):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("with_certificate", [False, True])
def test_silent_clients_lock_nobody_out(
    certificate: Path, monkeypatch: pytest.MonkeyPatch, *, with_certificate: bool
) -> None:
    """However many there are.

    Each new connection ends the oldest, also one that has not finished its TLS handshake.
    """
    with (
        contextlib.ExitStack() as stack,
        serving(certificate=certificate if with_certificate else None) as pages,
    ):
        # Only now, so that the kernel's queue still holds all of them.
        monkeypatch.setattr(http_connection, "MAX_CONNECTIONS", 10)
        host, port = pages.address.rpartition("/")[2].split(":")
        silent = [
            stack.enter_context(socket.create_connection((host, int(port)), LIMIT_S))
            for _ in range(30)
        ]
        silent[-1].sendall(b"GET /sta")
        url, context = (
            pages.address.replace("127.0.0.1", "localhost"),
            ssl.create_default_context(cafile=certificate),
        )
        assert code_of(url + "/livez", context=context) == 200
        assert silent[0].recv(1) == b"", "the oldest connection has ended"


def test_other_hosts_need_keys() -> None:
    with pytest.raises(InvalidConfig, match="a token and a certificate"):
        PagesConfig(address="0.0.0.0:0")


def shake_hands(pages: HttpStatus, trusted: str, name: str) -> None:
    context = ssl.create_default_context(cadata=trusted)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    with connect(pages) as plain:
        context.wrap_socket(plain, server_hostname=name).close()


@pytest.mark.parametrize("can_write", [True, False])
def test_a_client_keeps_its_trust_when_the_address_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, can_write: bool
) -> None:
    make_keys(tmp_path)
    monkeypatch.setattr(tls, "RENEW_S", 1e-6)
    with contextlib.closing(
        PagesConfig(address="127.0.0.1:0", keys=tmp_path, hosts=("hub",)).serve(Healthy())
    ) as pages:
        trusted = (tmp_path / "http.crt").read_text()
        assert "PRIVATE" not in trusted
        first = (tmp_path / "http.pem").read_text()
        with pytest.raises(ssl.SSLCertVerificationError):
            shake_hands(pages, trusted, "10.9.8.7")

        assert (tmp_path / "http.pem").read_text() == first, (
            "a browser's exception is for this certificate"
        )
        monkeypatch.setattr("drlctl.http_server.certificate.hosts_for_others", lambda: ["10.9.8.7"])
        if not can_write:
            monkeypatch.setattr(
                "drlctl.http_server.certificate.write_atomically", Mock(side_effect=OSError)
            )

        for name in ("10.9.8.7", "hub"):
            shake_hands(pages, trusted, name)


def test_the_owners_certificate_is_used_as_it_is(certificate: Path) -> None:
    make_keys(certificate.parent)
    trusted = certificate.read_text()
    with contextlib.closing(
        PagesConfig(address="127.0.0.1:0", keys=certificate.parent).serve(Healthy())
    ) as pages:
        shake_hands(pages, trusted, "localhost")


def test_a_host_without_ipv6_gets_a_message(monkeypatch: pytest.MonkeyPatch) -> None:
    """There, the socket cannot even be created."""

    def refuse(*_: object) -> None:
        raise OSError("Address family not supported by protocol")

    monkeypatch.setattr("socket.socket.__init__", refuse)
    with pytest.raises(InvalidConfig, match="not supported by protocol; choose another --http"):
        HttpStatus("[::1]:0", Healthy())


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize(("num_sent", "num_answered"), [(16, 16), (300, 0)])
def test_only_few_requests_may_wait_on_a_connection(
    certificate: Path, *, has_tls: bool, num_sent: int, num_answered: int
) -> None:
    used = certificate if has_tls else None
    with (
        contextlib.closing(HttpStatus("127.0.0.1:0", Healthy(), TOKEN, from_file(used))) as pages,
        connect(pages, used) as connection,
    ):
        connection.sendall(
            (num_sent - 1) * make_request("/status") + make_request("/status", "Connection: close")
        )
        assert read_all(connection).count(b"HTTP/1.1 401") == num_answered


def test_many_short_headers_are_refused() -> None:
    with serving() as pages, connect(pages) as connection:
        connection.sendall(make_request("/livez", *["a:"] * 1000))
        assert read_all(connection).startswith(b"HTTP/1.1 400")


@pytest.mark.slow
@pytest.mark.parametrize("has_tls", [False, True])
def test_unread_responses_share_one_budget(
    certificate: Path, monkeypatch: pytest.MonkeyPatch, *, has_tls: bool
) -> None:
    monkeypatch.setattr(http_connection, "MAX_UNSENT_BYTES", 1_000_000)
    used = certificate if has_tls else None
    body = bytes(20_000_000)
    with (
        contextlib.closing(
            HttpStatus(
                "127.0.0.1:0",
                Healthy(),
                "",
                from_file(used),
                more={"/large": lambda _: HttpResponse(body)},
            )
        ) as pages,
        connect(pages, used) as deaf,
        connect(pages, used) as honest,
    ):
        for connection in (deaf, honest):
            connection.sendall(make_request("/large", "Connection: close"))
            connection.recv(1)
        assert read_all(honest).endswith(body)
        assert len(read_all(deaf)) < len(body)


def test_a_stream_ends_with_its_connection_although_a_request_waits_behind_it() -> None:
    ended = threading.Event()

    async def stream() -> AsyncIterator[bytes]:
        try:
            yield b"first"
            await asyncio.Event().wait()
        finally:
            ended.set()

    with contextlib.closing(
        HttpStatus("127.0.0.1:0", Healthy(), more={"/events": lambda _: HttpResponse(stream())})
    ) as pages:
        with connect(pages) as connection:
            connection.sendall(2 * make_request("/events"))
            connection.recv(1)
        assert ended.wait(LIMIT_S)


def test_strangers_displace_neither_a_holder_of_the_token_nor_another_host(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with (
        contextlib.closing(HttpStatus("127.0.0.1:0", Healthy(), TOKEN)) as pages,
        contextlib.ExitStack() as stack,
    ):
        holder = stack.enter_context(connect(pages))
        holder.sendall(make_request("/status", f"Authorization: Bearer {TOKEN}"))
        holder.recv(1)
        monkeypatch.setattr(http_connection, "MAX_CONNECTIONS", 10)
        newcomer = stack.enter_context(connect(pages, source="127.0.0.2"))
        crowd = [stack.enter_context(connect(pages)) for _ in range(20)]
        assert read_all(crowd[10]) == b""
        for connection in (holder, newcomer):
            connection.sendall(make_request("/livez", "Connection: close"))
            assert read_all(connection).endswith(b"ok\n")
