"""The choice between IPv4 and IPv6 for a connection."""

from __future__ import annotations

import contextlib
import ipaddress
import socket

_EXAMPLE_HOSTS = ("192.0.2.1", "2001:db8::1")
"""Addresses to which only a default route leads. Source: RFC 5737 and RFC 3849."""
_ANY_PORT = 9


def needs_ipv6(host: str) -> bool:
    """Whether a connection to this host, given by number or name, must use IPv6. libzmq tries only one of the two protocols.

    IPv4 comes first, because a node that listens on 0.0.0.0 has no other. If a name is not known yet, this host's routes decide.
    """
    with contextlib.suppress(ValueError):  # it is a name
        return ipaddress.ip_address(host).version == 6
    return not _has_route(host, socket.AF_INET) and (_has_route(host, socket.AF_INET6) or has_only_ipv6())


def has_only_ipv6() -> bool:
    """Whether this host has a default route for IPv6, and none for IPv4. It asks no name server."""
    return not _has_route(_EXAMPLE_HOSTS[0], socket.AF_INET) and _has_route(_EXAMPLE_HOSTS[1], socket.AF_INET6)


def _has_route(host: str, family: socket.AddressFamily) -> bool:
    """Whether the host has an address of this family to which packets can be sent. None is sent."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, _ANY_PORT))
    except (OSError, ValueError, TypeError):
        return False
    return True
