"""Tests of the addresses at which a node may listen."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec
import pytest

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.node.config import NodeConfig, load_node_config
from drlctl.runtime.transport.sockets import Context, check_listen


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
    check_listen(address, insecure=False)


def test_a_port_above_65535_is_refused() -> None:
    """To listen on and to connect to, where libzmq takes it."""
    with pytest.raises(InvalidConfig, match="at most 65535"):
        check_listen("tcp://127.0.0.1:65536", insecure=True)
    with Context() as context, pytest.raises(InvalidConfig, match="at most 65535"):
        context.dealer("tcp://127.0.0.1:80000")


def test_a_port_in_use_is_refused_with_the_option_for_another() -> None:
    """The message does not explain the form of the address, because it is right."""
    with Context() as context, contextlib.closing(context.router("tcp://127.0.0.1:*")) as first:
        with pytest.raises(InvalidConfig, match="another port with --listen"):
            context.router(first.address)
        with pytest.raises(InvalidConfig, match="expected an address like"):
            context.router("7000")


@pytest.mark.parametrize(
    "address",
    ["tcp://*:*", "tcp://0.0.0.0:7000", "tcp://[::]:7000", "tcp://192.168.0.7:7000", "tcp://eth0:*", "tcp://edge.example:7000",
     "tcp://127.0.0.1.example:7000", "ws://*:80", "tcp://7000"],
)  # fmt: skip
def test_any_other_address_needs_it(address: str) -> None:
    """Other addresses need `--insecure`, also in a node's configuration."""
    with pytest.raises(InvalidConfig, match="--insecure"):
        check_listen(address, insecure=False)
    check_listen(address, insecure=True)
    with pytest.raises(InvalidConfig, match="--insecure"):
        NodeConfig(name="x", tier="cloud", listen=address)


def test_a_configuration_file_says_it_itself(tmp_path: Path) -> None:
    """A configuration file can set `insecure` itself."""
    open_to_all = NodeConfig(name="x", tier="cloud", listen="tcp://0.0.0.0:7000", insecure=True)
    path = tmp_path / "node.json"
    path.write_bytes(msgspec.json.encode(open_to_all))
    assert load_node_config(path) == open_to_all
    path.write_bytes(path.read_bytes().replace(b'"insecure":true', b'"insecure":false'))
    with pytest.raises(InvalidConfig, match="--insecure"):
        load_node_config(path)
