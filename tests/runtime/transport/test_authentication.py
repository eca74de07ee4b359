"""Tests of connections with keys."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.keys.identity import insert_key, split_address
from drlctl.runtime.keys.keyring import Keyring, make_keys
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES
from drlctl.runtime.transport.sockets import (
    CURVE_BYTES,
    PART_BYTES,
    Context,
    Dealer,
    Poller,
    Router,
)
from tests.support.live.keys import allow, revoke
from tests.support.live.waiting import wait_until

SHORT_S = 0.3
"""Longer than a handshake on a busy host, which takes some milliseconds."""


@pytest.fixture
def folders(tmp_path: Path) -> dict[str, Path]:
    """Keys of a server and of two clients, of which it allows the first."""
    made = {name: tmp_path / name for name in ("server", "friend", "stranger")}
    for folder in made.values():
        make_keys(folder)
    allow(made["server"], "friend", Keyring(made["friend"]).own.public, ("client",))
    return made


@pytest.fixture
def router(folders: dict[str, Path]) -> Iterator[Router]:
    """A server with keys."""
    with (
        Context(str(folders["server"])) as context,
        contextlib.closing(context.open_router()) as opened,
    ):
        yield opened


@contextlib.contextmanager
def connected(keys: Path | None, address: str) -> Iterator[Dealer]:
    with (
        Context(str(keys or "")) as context,
        contextlib.closing(context.open_dealer(address)) as dealer,
    ):
        yield dealer


def arrives(dealer: Dealer, router: Router, limit_s: float) -> bool:
    """Whether a message arrives, and its reply."""
    poller = Poller([router])
    with contextlib.suppress(TimeoutError, AssertionError):
        wait_until(lambda: dealer.send([b"question"]), "the connection", limit_s)
        while (received := router.recv()) is None:
            if not poller.wait(limit_s):
                return False
        router.send(received[0], [b"answer"])
        wait_until(lambda: dealer.recv() is not None, "the reply", limit_s)
        return True
    return False


@pytest.mark.slow
def test_only_allowed_keys_connect(
    folders: dict[str, Path], router: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unknown key, no key, and a server with another key than expected give no connection."""
    with connected(folders["friend"], router.address) as friend:
        assert arrives(friend, router, 5.0)
        assert router.sender is not None
        assert (router.sender.name, router.sender.roles) == ("friend", ("client",))

    with connected(folders["stranger"], router.address) as stranger:
        assert not arrives(stranger, router, SHORT_S)
    place = split_address(router.address)[0]
    with connected(None, place) as plain:
        assert not arrives(plain, router, SHORT_S)

    with connected(
        folders["friend"], insert_key(place, Keyring(folders["stranger"]).own.public)
    ) as misled:
        assert not arrives(misled, router, SHORT_S)

    monkeypatch.setenv("DRLCTL_KEYS", str(folders["friend"]))
    with connected(None, router.address) as by_default:
        assert arrives(by_default, router, 5.0)


def test_a_key_connects_as_soon_as_it_is_allowed(
    folders: dict[str, Path],
    router: Router,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr("drlctl.runtime.keys.keyring.CHECK_S", 600.0)
    with connected(folders["friend"], router.address) as friend:
        assert arrives(friend, router, 5.0)
    allow(folders["server"], "newcomer", Keyring(folders["stranger"]).own.public, ("client",))
    with connected(folders["stranger"], router.address) as newcomer:
        assert arrives(newcomer, router, 5.0)
    assert "refused" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    "size",
    [
        PART_BYTES - CURVE_BYTES,
        PART_BYTES - 1,
        PART_BYTES,
        PART_BYTES + 1,
        2 * PART_BYTES,
        MAX_TENSOR_BYTES,
    ],
)
def test_large_frames_arrive_in_both_directions(
    folders: dict[str, Path], router: Router, size: int
) -> None:
    """Encryption makes each part longer than it is."""
    frames = [b"header", b"x" * size]
    with connected(folders["friend"], router.address) as friend:
        wait_until(lambda: friend.send(frames), "the connection")
        assert Poller([router]).wait(30.0)
        peer, received = router.recv()
        assert router.send(peer, received)
        assert Poller([friend]).wait(30.0)
        assert list(map(bytes, friend.recv())) == frames


@pytest.mark.slow
def test_revocation_ends_connections(folders: dict[str, Path], router: Router) -> None:
    """On the server, also for a client that is silent."""
    with connected(folders["friend"], router.address) as friend:
        assert arrives(friend, router, 5.0)
        revoke(folders["server"], "friend")
        wait_until(lambda: not friend.send([b"question"]), "the end of the connection")
        assert not arrives(friend, router, SHORT_S)


@pytest.mark.long
def test_a_client_that_waits_is_let_in_when_its_key_is_allowed(
    folders: dict[str, Path], router: Router
) -> None:
    """Nodes need no restart, neither before they were allowed nor after a revocation."""
    with connected(folders["stranger"], router.address) as client:
        for _ in range(2):
            assert not arrives(client, router, SHORT_S)
            allow(
                folders["server"], "stranger", Keyring(folders["stranger"]).own.public, ("client",)
            )
            assert arrives(client, router, 5.0)
            revoke(folders["server"], "stranger")
            wait_until(lambda: not client.send([b"question"]), "the end of the connection")
            assert router.recv() is None, "its last questions are dropped"


@pytest.mark.slow
def test_errors_leave_no_socket_open(folders: dict[str, Path], router: Router) -> None:
    """Otherwise the context would never close."""
    with Context(str(folders["friend"])) as context:
        with pytest.raises(InvalidConfig, match="64 hexadecimal digits"):
            context.open_dealer("tcp://abc@127.0.0.1:7000")
        with (
            contextlib.closing(context.open_router()),
            pytest.raises(InvalidConfig, match="only one server"),
        ):
            context.open_router()

    with (
        Context(str(folders["friend"])) as context,
        pytest.raises(InvalidConfig, match="choose another port"),
    ):
        context.open_router(router.address)


def test_other_hosts_need_a_key() -> None:
    """Both to connect and to listen."""
    with Context() as context, pytest.raises(InvalidConfig, match="KEY@HOST"):
        context.open_dealer("tcp://192.0.2.1:7000")
    with Context() as context, pytest.raises(InvalidConfig, match="need keys"):
        context.open_router("tcp://0.0.0.0:*")
