"""Tests of the limits for the peers of a listening socket."""

from __future__ import annotations

import contextlib
import itertools
import resource
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.keys.keyring import make_keys
from drlctl.runtime.transport import guard, sockets
from drlctl.runtime.transport.addresses import parse_port
from drlctl.runtime.transport.sockets import Context, Dealer, Poller, Router
from drlctl.runtime.transport.tcp import traffic
from tests.support.live.keys import allow
from tests.support.live.waiting import wait_until

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
READY = b"\x05READY\x0bSocket-Type" + struct.pack(">I", 6) + b"DEALER"
"""What a client sends first in ZMTP 3.0, and the command that ends the handshake."""


@contextlib.contextmanager
def stranger(address: str, host: str = "127.0.0.1") -> Iterator[socket.socket]:
    """A connected peer that can send what libzmq would never send."""
    with socket.create_connection(
        ("127.0.0.1", int(address.rpartition(":")[2])), source_address=(host, 0)
    ) as connection:
        connection.settimeout(20.0)
        connection.sendall(GREETING + b"\x04" + bytes([len(READY)]) + READY)
        connection.recv(len(GREETING), socket.MSG_WAITALL)
        connection.recv(4096)  # the other side has finished the handshake too
        yield connection


def is_closed(connection: socket.socket) -> bool:
    """Whether the other side has closed the connection."""
    try:
        while connection.recv(4096):
            continue
    except ConnectionResetError:
        return True
    return True


def asks(dealer: Dealer, router: Router) -> bytes:
    """Send a message, wait for it, and return the sender's id."""
    wait_until(lambda: dealer.send([b"question"]), "a connection")
    received: list[tuple[bytes, list[bytes | memoryview]]] = []
    wait_until(
        lambda: bool(received) or ((got := router.recv()) is not None and not received.append(got)),
        "the message",
    )
    return received[0][0]


def test_a_message_without_an_end_closes_its_connection(
    context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other connections are not affected."""
    monkeypatch.setattr(guard, "MAX_UNFINISHED_BYTES", 1_000_000)
    with (
        contextlib.closing(context.open_router()) as router,
        contextlib.closing(context.open_dealer(router.address)) as honest,
    ):
        asks(honest, router)
        with stranger(router.address) as endless:
            # flags: long, more frames follow.
            frame = b"\x03" + struct.pack(">Q", 100_000) + bytes(100_000)
            with contextlib.suppress(ConnectionError):
                for _ in range(1000):
                    endless.sendall(frame)
            assert is_closed(endless)
        asks(honest, router)


def test_small_frames_without_an_end_close_their_connection(
    context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They take much more memory than bytes."""
    sizes = itertools.count(0, 2**30)
    monkeypatch.setattr(guard, "memory_bytes", lambda: next(sizes))
    with contextlib.closing(context.open_router()) as router, stranger(router.address) as endless:
        with contextlib.suppress(ConnectionError):
            for _ in range(1000):
                endless.sendall(b"\x01\x00" * 10_000)
        assert is_closed(endless)


def test_a_message_of_many_frames_closes_its_connection(context: Context) -> None:
    """It is not delivered."""
    with (
        contextlib.closing(context.open_router()) as router,
        contextlib.closing(context.open_dealer(router.address)) as honest,
    ):
        with stranger(router.address) as talkative:
            talkative.sendall(b"\x01\x00" * 1000 + b"\x00\x00")
            assert Poller([router]).wait(20.0)
            wait_until(
                lambda: router.guard.num_connections == 2, "the guard to know the connections"
            )
            assert router.recv() is None
            assert is_closed(talkative)
        asks(honest, router)


@pytest.mark.slow
def test_a_reset_connection_with_a_full_queue_does_not_end_the_process(
    context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """libzmq would abort at its next heartbeat.

    Those of a dealer tell that this time has passed.
    """
    monkeypatch.setattr(sockets, "HEARTBEAT_MS", 20)
    with contextlib.closing(context.open_router(max_unread=16)) as router:
        with stranger(router.address) as hasty:
            hasty.sendall(b"\x00\x01x" * 100)
            assert Poller([router]).wait(20.0)
            hasty.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

        with contextlib.closing(
            context.open_dealer(router.address, is_watched=True, has_heartbeats=True)
        ) as dealer:
            wait_until(lambda: dealer.read_change() == "opened", "a connection")
            before = traffic(dealer.monitor.fd).received_bytes
            wait_until(
                lambda: traffic(dealer.monitor.fd).received_bytes > before + 30,
                "answers to some heartbeats",
            )
        assert router.recv() is not None


def test_the_most_silent_connection_is_closed_when_there_are_too_many(
    context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that asks keeps its connection, whatever number of others connect."""
    monkeypatch.setattr(guard, "_free_files", lambda: 5)
    with (
        contextlib.closing(context.open_router()) as router,
        contextlib.closing(context.open_dealer(router.address)) as honest,
    ):
        first = asks(honest, router)
        wait_until(lambda: router.guard.num_connections == 1, "the guard to know the connection")
        wait_until(
            lambda: (
                asks(honest, router) == first
                and router.guard._connections[router.guard.accounts[first].fd].is_trusted
            ),
            "a check",
        )
        with contextlib.ExitStack() as stack:
            for _ in range(20):
                stack.enter_context(stranger(router.address))
                assert asks(honest, router) == first
            wait_until(lambda: router.guard.num_connections == 5, "the others to be closed")
            assert router.guard.displaced_at_s > 0


def test_a_peer_can_be_cut_off(context: Context) -> None:
    """It connects again under another id."""
    with (
        contextlib.closing(context.open_router()) as router,
        contextlib.closing(context.open_dealer(router.address)) as dealer,
    ):
        first = asks(dealer, router)
        wait_until(lambda: router.guard.num_connections == 1, "the guard to know the connection")
        router.guard.cut_off(first)

        def has_another_id() -> bool:
            dealer.send([b"question"])  # the first ones may be lost with the old connection
            received = router.recv()
            return received is not None and received[0] != first

        wait_until(has_another_id, "another connection")


def test_the_files_of_the_process_itself_are_not_for_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With 1,024 files, fewer connections are allowed."""
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (1024, 1024))
    assert 500 < guard._free_files() < 768


UNFINISHED = b"\x03" + struct.pack(">Q", 100_000) + bytes(100_000)
WHOLE = b"\x00\x01a"


def test_strangers_share_one_budget_which_trusted_peers_do_not_need(context: Context) -> None:
    with (
        contextlib.closing(context.open_router(stranger_bytes=250_000)) as router,
        contextlib.ExitStack() as stack,
    ):
        known, *others = (stack.enter_context(stranger(router.address)) for _ in range(6))
        known.sendall(WHOLE)
        wait_until(lambda: router.recv() is not None, "the first message")
        wait_until(lambda: router.guard.num_connections == 6, "all connections")
        known.sendall(5 * UNFINISHED)
        for other in others:
            other.sendall(UNFINISHED)
        wait_until(lambda: router.guard.num_connections == 3, "three strangers to be closed")
        known.sendall(WHOLE)
        wait_until(lambda: router.recv() is not None, "the large message")


def test_a_host_with_many_strangers_displaces_only_its_own(
    context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guard, "MAX_STRANGERS", 3)
    with (
        contextlib.closing(context.open_router()) as router,
        stranger(router.address) as slow,
        contextlib.ExitStack() as stack,
    ):
        crowd = [stack.enter_context(stranger(router.address, "127.0.0.2")) for _ in range(6)]
        assert all(map(is_closed, crowd[:4]))
        slow.sendall(WHOLE)
        wait_until(lambda: router.recv() is not None, "the message")


@pytest.mark.parametrize("kind", ["unfinished", "unread", "unsent"])
def test_trusted_peers_share_one_budget(
    context: Context, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """Each of the three alone is within it."""
    monkeypatch.setattr(guard, "BUDGET_BYTES", 35_000_000 if kind == "unsent" else 150_000)
    monkeypatch.setattr(guard, "KEY_BYTES", 0)
    with contextlib.closing(context.open_router()) as router, contextlib.ExitStack() as stack:
        peers = {}
        for _ in range(3):
            connection = stack.enter_context(stranger(router.address))
            connection.sendall(WHOLE)
            assert Poller([router]).wait(20.0)
            received = router.recv()
            assert received is not None
            peers[received[0]] = connection

        wait_until(lambda: router.guard.num_connections == 3, "all connections")
        for peer, connection in peers.items():
            if kind == "unsent":
                router.send(peer, [bytes(30_000_000)])
            else:
                connection.sendall(UNFINISHED + WHOLE if kind == "unread" else UNFINISHED)
        wait_until(lambda: router.guard.num_connections == 1, "two to be closed")


def test_a_key_that_may_only_ask_to_join_is_a_stranger(
    tmp_path: Path, context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Tokens and removed machines have such keys.

    Before its removal, the machine exchanges much more than both budgets.
    """
    monkeypatch.setattr(guard, "BUDGET_BYTES", 0)
    key = OwnKey(generate_seed())
    make_keys(tmp_path)
    allow(tmp_path, "pi", key.public, ("peer",))
    with (
        Context(str(tmp_path)) as keyed,
        contextlib.closing(keyed.open_router(stranger_bytes=10_000)) as router,
        contextlib.closing(context.open_dealer(router.address, own=key)) as dealer,
    ):
        peer = asks(dealer, router)
        for _ in range(20):
            assert dealer.send([bytes(300_000)])
            wait_until(lambda: router.recv() is not None, "the question")
            assert router.send(peer, [bytes(300_000)])
            wait_until(lambda: dealer.recv() is not None, "the reply")
        allow(tmp_path, "pi", key.public, ("invited",))
        wait_until(lambda: not router.send(peer, [b""]), "the end of the connection")


def test_a_large_handshake_closes_its_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guard, "HANDSHAKE_S", 1000.0)
    make_keys(tmp_path)
    with (
        Context(str(tmp_path)) as keyed,
        contextlib.closing(keyed.open_router()) as router,
        socket.create_connection(("127.0.0.1", parse_port(router.address)), 15.0) as connection,
    ):
        connection.sendall(GREETING.replace(b"NULL\0", b"CURVE") + UNFINISHED[:10_000])
        assert is_closed(connection)


def test_a_descriptor_that_another_listener_has_taken_over_stays_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(guard, "MAX_STRANGERS", 0)
    with (
        socket.create_server(("127.0.0.1", 0)) as other,
        socket.create_connection(other.getsockname()) as client,
        other.accept()[0] as taken,
    ):
        late = guard.ConnectionGuard(1, None, 0)
        late.add_connection(taken.fileno())
        late.check()
        assert late.num_connections == 0
        taken.sendall(b"a")
        assert client.recv(1) == b"a"


def test_a_small_part_keeps_no_large_buffer(context: Context) -> None:
    """Parts that stayed in libzmq's buffer would be as far apart in memory as on the wire."""
    with contextlib.closing(context.open_router()) as router, stranger(router.address) as peer:
        peer.sendall(b"\x01\x64" + bytes(100) + b"\x00\x64" + bytes(100))
        assert Poller([router]).wait(20.0)
        received = router.recv()
        assert received is not None
        first, second = (np.frombuffer(part, np.uint8).ctypes.data for part in received[1])
        assert second - first != 102
