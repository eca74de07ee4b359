"""Tests of the addresses at which a node may listen."""

from __future__ import annotations

import contextlib

import pytest

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.transport.addresses import check_listen
from drlctl.runtime.transport.sockets import Context


@pytest.mark.parametrize(
    "address",
    [
        "tcp://127.0.0.1:*",
        "tcp://127.8.9.1:7000",
        "tcp://localhost:7000",
        "tcp://[::1]:7000",
        "http://::1:80",
        "ipc:///tmp/a:b",
        "inproc://a",
    ],
)
def test_a_local_address_needs_no_consent(address: str) -> None:
    """Local addresses are always allowed."""
    check_listen(address)


def test_a_port_above_65535_is_refused() -> None:
    """To listen on and to connect to, where libzmq takes it."""
    with pytest.raises(InvalidConfig, match="at most 65535"):
        check_listen("tcp://127.0.0.1:65536", keys="keys")
    with Context() as context, pytest.raises(InvalidConfig, match="at most 65535"):
        context.open_dealer("tcp://127.0.0.1:80000")


def test_a_port_in_use_is_refused_with_the_option_for_another() -> None:
    """The message does not explain the form of the address, because it is right."""
    with (
        Context() as context,
        contextlib.closing(context.open_router("tcp://127.0.0.1:*")) as first,
    ):
        with pytest.raises(InvalidConfig, match="another port with --listen"):
            context.open_router(first.address)
        with pytest.raises(InvalidConfig, match="expected an address like"):
            context.open_router("7000")


@pytest.mark.parametrize(
    "address",
    [
        "tcp://*:*",
        "tcp://0.0.0.0:7000",
        "tcp://[::]:7000",
        "tcp://192.168.0.7:7000",
        "tcp://eth0:*",
        "tcp://edge.example:7000",
        "tcp://127.0.0.1.example:7000",
        "ws://*:80",
        "tcp://7000",
    ],
)
def test_any_other_address_needs_it(address: str) -> None:
    """Other addresses need keys, also in a node's configuration."""
    with pytest.raises(InvalidConfig, match="need keys"):
        check_listen(address)
    check_listen(address, keys="keys")
    with pytest.raises(InvalidConfig, match="need keys"):
        NodeConfig(name="x", tier="cloud", listen=address)
