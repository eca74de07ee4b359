"""What strangers, eavesdroppers and other peers get from a node."""

from __future__ import annotations

import ctypes
import socket
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq
from msgspec.structs import replace

from drlctl.runtime.core.permissions import Permissions
from drlctl.runtime.keys.identity import OwnKey, generate_seed, insert_key
from drlctl.runtime.keys.keyring import Keyring, Role, make_keys
from drlctl.runtime.messages import Refused, Result, Span
from drlctl.runtime.node.sockets import NodeSockets
from drlctl.runtime.transport.discovery import Announcer
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.sockets import Context, Poller
from tests.support.core.devices import answered_clients
from tests.support.core.machines import LOGITS, computed, make_node, runs, work
from tests.support.live.forwarder import Forwarder, delivered
from tests.support.live.keys import allow
from tests.support.live.waiting import wait_until

PEER = OwnKey(generate_seed())


@pytest.fixture
def keys(tmp_path: Path) -> Path:
    """Of a node that allows PEER."""
    make_keys(tmp_path)
    allow(tmp_path, "pi", PEER.public, ("peer",))
    return tmp_path


class Wiretap(Forwarder):
    """Keeps all that passes, and changes one bit if it is told to."""

    def __init__(self, address: str) -> None:
        self.seen = bytearray()
        self.changes_next = False
        super().__init__(address, 0.0)

    def _pump(self, source: socket.socket, sink: socket.socket, number: int) -> None:
        with suppress(OSError):
            while data := bytearray(source.recv(16384)):
                self.seen.extend(data)
                data[-1] ^= self.changes_next
                self.changes_next = False
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_WR)


@pytest.mark.slow
def test_a_message_can_be_neither_read_nor_changed_on_its_way(keys: Path) -> None:
    with (
        Context(str(keys)) as context,
        closing(context.open_router()) as router,
        closing(Wiretap(router.address)) as tap,
        closing(
            context.open_dealer(insert_key(tap.address, context.keyring.own.public), own=PEER)
        ) as dealer,
    ):
        assert delivered(dealer, router, [b"a secret"])[1] == [b"a secret"]
        assert b"CURVE" in tap.seen
        assert b"a secret" not in tap.seen
        num_before = tap.num_connections
        tap.changes_next = True
        assert dealer.send([b"a secret"])
        wait_until(lambda: tap.num_connections > num_before, "a new connection")
        assert router.recv() is None


def test_a_missing_list_allows_nobody(keys: Path) -> None:
    keyring = Keyring(keys)
    assert keyring.find_holder(PEER.curve_public)
    (keys / "allowed.json").unlink()
    keyring.refresh()
    assert keyring.find_holder(PEER.curve_public) is None


def test_a_devices_answer_is_refused_counted_and_logged(
    keys: Path, caplog: pytest.LogCaptureFixture
) -> None:
    edge = make_node("edge")
    with (
        Context(str(keys)) as context,
        closing(
            NodeSockets(context, "tcp://127.0.0.1:*", Permissions("edge", context.keyring), 30.0)
        ) as sockets,
        closing(context.open_dealer(sockets.router.address, own=PEER)) as thief,
    ):
        wait_until(
            lambda: thief.send(to_frames(Result(request_id=1, exit=1, spans=(Span(),)), [LOGITS])),
            "a connection",
        )
        assert sockets.poller.wait(30.0)
        (event,) = sockets.read(sockets.router)
        assert Poller([thief]).wait(30.0)
        assert isinstance(from_frames(thief.recv())[0], Refused)

    edge.handle(event)
    assert edge.node.counters["malformed"] == 1
    assert "refused a message: pi is peer" in caplog.text


@pytest.mark.parametrize(("roles", "believed"), [(("peer",), ""), (("peer", "edge"), "camera")])
def test_a_cloud_believes_only_an_edge_that_names_a_device(
    tmp_path: Path, roles: tuple[Role, ...], believed: str
) -> None:
    make_keys(tmp_path)
    allow(tmp_path, "sender", PEER.public, roles)
    claim = replace(work(1, 1.0, (0, 0), 0).message, member="camera")
    with (
        Context(str(tmp_path)) as context,
        closing(
            NodeSockets(context, "tcp://127.0.0.1:*", Permissions("cloud", context.keyring), 30.0)
        ) as sockets,
        closing(context.open_dealer(sockets.router.address, own=PEER)) as sender,
    ):
        wait_until(lambda: sender.send(to_frames(claim, [LOGITS])), "a connection")
        assert sockets.poller.wait(30.0)
        (event,) = sockets.read(sockets.router)
    assert (event.member, event.message.member) == ("sender", believed)


def test_a_device_gets_no_reply_of_another_by_using_its_request_id() -> None:
    edge = make_node("edge")
    (run,) = runs(edge.handle(work(1, 1.0, (0, 3), 0, peer=b"honest")))
    edge.handle(work(1, 1.0, (0, 3), 0, peer=b"thief"))
    assert answered_clients(edge.handle(computed(run.request_id, 1.0, 1.1, [LOGITS]))) == [
        b"honest"
    ]


def test_a_node_sends_no_heartbeats_that_could_abort_libzmq() -> None:
    with (
        Context() as context,
        closing(
            NodeSockets(context, "tcp://127.0.0.1:*", Permissions("edge", None), 30.0)
        ) as sockets,
    ):
        for source in ("up", "controller"):
            sockets.add(source, sockets.router.address.encode())
        assert [
            one.handle.getsockopt(zmq.HEARTBEAT_IVL)
            for one in (sockets.router, *sockets._dealers.values())
        ] == [0, 0, 0]


def test_an_announcement_has_only_addresses_a_key_and_a_random_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pytest.importorskip("zeroconf", reason="needs the extra mdns")
    monkeypatch.setattr(Announcer, "_run", lambda _: None)
    monkeypatch.setattr("secrets.token_hex", lambda _: "random")
    mdns = Mock()
    with closing(Announcer("tcp://10.0.0.1:7000", PEER)) as announcer:
        announcer._active(mdns, ["10.0.0.1"])

    (info,) = mdns.register_service.call_args.args
    assert (info.get_name(), info.server, set(info.properties)) == (
        "edge-random",
        "edge-random.local.",
        {b"key", b"at", b"sig"},
    )


@pytest.mark.slow
def test_nobody_can_guess_the_id_of_another_peer(keys: Path) -> None:
    """A peer can choose its id, and would get the replies for an ended connection of that id."""
    ids = []
    for _ in range(2):
        ctypes.CDLL(None).srand(1)  # as in a new process
        with (
            Context(str(keys)) as context,
            closing(context.open_router()) as router,
            closing(context.open_dealer(router.address, own=PEER)) as peer,
        ):
            ids.append(delivered(peer, router, [b"request"])[0])
    assert ids[0] != ids[1]
