"""The addresses of sockets: their parts, and who can reach them."""

from __future__ import annotations

import ipaddress

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.keys.identity import insert_key, split_address

MAX_PORT = 65535


def check_listen(address: str, keys: str = "") -> None:
    """Raise InvalidConfig for a port that does not exist.

    Also for an address that other hosts can reach, without `keys`, the folder of a keyring.
    """
    check_port(address)
    if not keys and not is_local(address):
        raise InvalidConfig(
            f"other hosts can reach {address}, so connections need keys: listen on 127.0.0.1, or"
            " use `drlctl join`"
        )


def is_local(address: str) -> bool:
    """Whether an address stays on this host: ipc:// and inproc://, 127.0.0.0/8, ::1 and localhost.

    Interface names and `*` count as reachable by others. An invalid address counts as local,
    because it reaches nobody.
    """
    scheme, separator, _ = address.partition("://")
    if not separator or scheme in {"ipc", "inproc"}:
        return True
    host = parse_host(address)
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def parse_host(address: str) -> str:
    """The HOST of `tcp://KEY@HOST:PORT` or `http://HOST:PORT`, without the brackets of IPv6."""
    return split_address(address)[0].partition("://")[2].rpartition(":")[0].strip("[]")


def parse_port(address: str) -> int:
    """The PORT of `tcp://HOST:PORT`; 0 if the system chooses it, and for other addresses."""
    port = address.rpartition(":")[2]
    if address.startswith("tcp://") and port.isdecimal():
        return int(port)
    return 0


def format_url(scheme: str, host: str, port: int | str) -> str:
    """`SCHEME://HOST:PORT`, with the brackets that IPv6 needs."""
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def format_tcp_address(host: str, port: int, key: str = "") -> str:
    """`tcp://KEY@HOST:PORT`."""
    address = format_url("tcp", host, port)
    return insert_key(address, key) if key else address


def is_wildcard(address: str) -> bool:
    """Whether an address means all interfaces of the listening host.

    Others cannot connect to such an address.
    """
    return parse_host(address) in {"0.0.0.0", "::", "*"}  # noqa: S104  # nothing is bound here


def replace_wildcard(url: str, public_host: str) -> str:
    """`SCHEME://HOST:PORT`, with `public_host` in place of a wildcard for all interfaces."""
    scheme, port = url.partition("://")[0], url.rpartition(":")[2]
    host = public_host if is_wildcard(url) else parse_host(url)
    return format_url(scheme, host, port)


def from_this_host(address: str) -> str:
    """The address at which a process of the same host reaches one that listens on `address`."""
    if not address.startswith("tcp://") or not is_wildcard(address):
        return address
    place, key = split_address(address)
    host = "::1" if ":" in parse_host(address) else "127.0.0.1"
    loopback = format_url("tcp", host, place.rpartition(":")[2])
    if key:
        return insert_key(loopback, key)
    return loopback


def check_port(address: str) -> None:
    """Raise InvalidConfig for a TCP port above 65535, which libzmq accepts."""
    if parse_port(address) > MAX_PORT:
        raise InvalidConfig(f"a port is at most {MAX_PORT}, got {address}")
