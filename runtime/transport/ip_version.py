"""This host's IP addresses, and the choice between IPv4 and IPv6 for a connection."""

from __future__ import annotations

import contextlib
import ipaddress
import socket

import psutil

_EXAMPLE_HOSTS = ("192.0.2.1", "2001:db8::1")
"""Addresses to which only a default route leads. Source: RFC 5737 and RFC 3849."""
_ANY_PORT = 9


def needs_ipv6(host: str) -> bool:
    """Whether a connection to this host, given by number or name, must use IPv6.

    libzmq tries only one of the two protocols.

    IPv4 comes first, because a node that listens on 0.0.0.0 has no other. If a name is not known
    yet, this host's routes decide.
    """
    with contextlib.suppress(ValueError):  # it is a name
        return ipaddress.ip_address(host).version == 6
    return not _has_route(host, socket.AF_INET) and (
        _has_route(host, socket.AF_INET6) or has_only_ipv6()
    )


def has_only_ipv6() -> bool:
    """Whether this host has a default route for IPv6, and none for IPv4. It asks no name server."""
    return not _has_route(_EXAMPLE_HOSTS[0], socket.AF_INET) and _has_route(
        _EXAMPLE_HOSTS[1], socket.AF_INET6
    )


def list_own_hosts(family: socket.AddressFamily = socket.AF_INET) -> list[str]:
    """The addresses of this host's interfaces that are up."""
    with contextlib.suppress(OSError):  # too many files may be open
        up = {name for name, state in psutil.net_if_stats().items() if state.isup}
        return sorted(
            one.address
            for name, all_ in psutil.net_if_addrs().items()
            for one in all_
            if name in up and one.family == family
        )
    return []


def hosts_for_others() -> list[str]:
    """List the addresses at which other hosts may reach this one, the default route's first.

    IPv6 is listed only if there is no IPv4.
    """
    for example, family in zip(_EXAMPLE_HOSTS, (socket.AF_INET, socket.AF_INET6), strict=True):
        addresses = map(
            ipaddress.ip_address,
            filter(None, [_find_source(example, family), *list_own_hosts(family)]),
        )
        if hosts := [
            str(address)
            for address in addresses
            if not address.is_loopback and not address.is_link_local
        ]:
            return list(dict.fromkeys(hosts))
    return []


def _has_route(host: str, family: socket.AddressFamily) -> bool:
    return bool(_find_source(host, family))


def _find_source(host: str, family: socket.AddressFamily) -> str:
    """Find the local address from which packets to the host would be sent.

    The result is empty if there is no route.
    Sends no packet.
    """
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, _ANY_PORT))
            return str(probe.getsockname()[0])
    except OSError, ValueError, TypeError:
        return ""
