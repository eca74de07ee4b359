"""Tests of connections over slow or unreliable networks."""

from __future__ import annotations

import contextlib
import itertools
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.transport import sockets
from drlctl.runtime.transport.sockets import PART_BYTES, Context, Dealer, Poller, Router
from tests.support.live.forwarder import Forwarder, delivered
from tests.support.live.waiting import wait_until


@contextlib.contextmanager
def forwarded(
    context: Context, bytes_per_s: float = 0.0, *, has_heartbeats: bool = False
) -> Iterator[tuple[Router, Forwarder, Dealer]]:
    """A router, and a dealer that is connected to it through a proxy."""
    with contextlib.ExitStack() as stack:
        router = stack.enter_context(contextlib.closing(context.open_router()))
        forwarder = stack.enter_context(contextlib.closing(Forwarder(router.address, bytes_per_s)))
        yield (
            router,
            forwarder,
            stack.enter_context(
                contextlib.closing(
                    context.open_dealer(
                        forwarder.address, is_watched=True, has_heartbeats=has_heartbeats
                    )
                )
            ),
        )


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Heartbeats that detect a lost connection after a fraction of a second."""
    monkeypatch.setattr(sockets, "HEARTBEAT_MS", 50)
    monkeypatch.setattr(sockets, "HEARTBEAT_TIMEOUT_MS", 800)


@pytest.mark.slow
@pytest.mark.usefixtures("impatient")
def test_a_forgotten_connection_is_replaced(context: Context) -> None:
    """If a network drops a connection silently, a new one replaces it."""
    with forwarded(context, has_heartbeats=True) as (router, forwarder, dealer):
        delivered(dealer, router, [b"before"])
        forwarder.forget()
        wait_until(lambda: forwarder.num_connections > 1, "a second connection")
        assert delivered(dealer, router, [b"after"])[1] == [b"after"]


@pytest.mark.long
@pytest.mark.usefixtures("impatient")
def test_a_large_frame_on_a_slow_link_is_no_silence(
    context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A long transfer does not count as a lost connection, in either direction."""
    monkeypatch.setattr(sockets, "PART_BYTES", 16384)
    frame = bytes(range(256)) * 4096
    with forwarded(context, bytes_per_s=5e5) as (router, forwarder, dealer):
        peer, frames = delivered(dealer, router, [frame])
        assert frames == [frame]
        assert dealer.monitor is not None
        while dealer.monitor.wait(0.0):
            dealer.read_change()
        assert router.send(peer, [frame])
        wait_until(lambda: dealer.look(60.0, 0.0), "a part of the frame")
        assert Poller([dealer]).wait(30.0)
        assert dealer.recv() == [frame]
        assert forwarder.num_connections == 1


@pytest.mark.slow
def test_frames_of_every_size_arrive_as_they_were_sent(context: Context) -> None:
    """Frames of any size arrive unchanged."""
    sizes = [
        0,
        1,
        PART_BYTES - 1,
        PART_BYTES,
        0,
        PART_BYTES + 1,
        2 * PART_BYTES,
        3 * PART_BYTES - 1,
        0,
        2 * PART_BYTES,
    ]
    sent = [bytes([index]) * size for index, size in enumerate(sizes)]
    with forwarded(context) as (router, _, dealer):
        for frames in (sent, sent[::-1], sent[3:4], sent[:1]):
            peer, received = delivered(dealer, router, frames)
            assert received == frames
            assert router.send(peer, frames)
            assert Poller([dealer]).wait(30.0)
            assert dealer.recv() == frames


def test_a_watched_connection_without_answers_is_replaced(context: Context) -> None:
    """The proxy's system acknowledges all data, so only the missing reply tells."""
    with forwarded(context) as (router, forwarder, dealer):
        peer, _ = delivered(dealer, router, [b"before"])
        while dealer.monitor.wait(0.0):
            dealer.read_change()

        assert router.send(peer, [b"answer"])
        wait_until(lambda: dealer.recv() is not None, "the reply")
        for at_s in (0.0, 1000.0):
            dealer.look(10.0, at_s)

        assert not dealer.monitor.wait(0.05), "nothing was asked"
        forwarder.forget()
        assert dealer.send([b"question"])
        clock_s = itertools.count(2000)
        wait_until(
            lambda: not dealer.look(10.0, next(clock_s)) and forwarder.num_connections > 1,
            "a second connection",
        )
        assert delivered(dealer, router, [b"after"])[1] == [b"after"]


def skip_without_ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("needs IPv6 on the loopback interface")


@pytest.mark.parametrize(("listen", "host"), [("[::1]", "[::1]"), ("127.0.0.1", "localhost")])
def test_both_versions_of_ip_work(context: Context, listen: str, host: str) -> None:
    skip_without_ipv6()
    with contextlib.closing(context.open_router(f"tcp://{listen}:*")) as router:
        assert router.address.startswith(f"tcp://{listen}:")
        with contextlib.closing(
            context.open_dealer(router.address.replace(listen, host))
        ) as dealer:
            assert delivered(dealer, router, [b"hello"])[1] == [b"hello"]


def test_a_socket_changes_to_ipv6_when_the_network_comes_up_with_it(
    context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At first, nothing tells it that the host needs IPv6."""
    skip_without_ipv6()
    with contextlib.closing(context.open_router("tcp://[::1]:*")) as router:
        monkeypatch.setattr(sockets, "needs_ipv6", lambda _: False)
        monkeypatch.setattr(sockets, "is_local", lambda _: False)
        monkeypatch.setattr(sockets, "has_only_ipv6", lambda: True)
        with contextlib.closing(
            Dealer(context._context, router.address, is_watched=True)
        ) as dealer:
            assert not dealer.monitor.wait(0.1)
            dealer.look(10.0, 0.0)
            assert delivered(dealer, router, [b"hello"])[1] == [b"hello"]


def test_an_address_in_the_file_system_has_one_owner(context: Context, tmp_path: Path) -> None:
    """A second process cannot use the same ipc:// address."""
    address = f"ipc://{tmp_path / 'node'}"
    with contextlib.closing(context.open_router(address)) as first:
        with pytest.raises(InvalidConfig, match="another process"):
            context.open_router(address)
        with contextlib.closing(context.open_dealer(address)) as dealer:
            assert delivered(dealer, first, [b"hello"])[1] == [b"hello"]


def test_an_address_that_a_dead_process_left_is_taken_over(
    context: Context, tmp_path: Path
) -> None:
    """The ipc:// address of a dead process can be used again."""
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(tmp_path / "node"))
    address = f"ipc://{tmp_path / 'node'}"
    with (
        contextlib.closing(context.open_router(address)) as router,
        contextlib.closing(context.open_dealer(address)) as dealer,
    ):
        assert delivered(dealer, router, [b"hello"])[1] == [b"hello"]


@pytest.mark.parametrize("name", ["notes.txt", "nowhere/node"])
def test_other_files_are_not_taken_for_addresses(
    context: Context, tmp_path: Path, name: str
) -> None:
    """An ipc:// address at an existing file is refused, because libzmq would remove the file."""
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(InvalidConfig, match="cannot listen on"):
        context.open_router(f"ipc://{tmp_path / name}")
    assert (tmp_path / "notes.txt").read_text() == "mine"
