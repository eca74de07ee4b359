"""Announcements of edges on the local network, by multicast DNS over IPv4. Needs the extra `mdns`.

An announcement has the edge's key and addresses, signed with that key. Anybody can send one, so it
only says where to look: the device decides which keys it trusts, the connection proves the key, and
the edge tells its models there. An edge runs an `Announcer`, and a device a `Browser`
(runtime/node/process.py).
Sources: RFC 6762 (multicast DNS) and RFC 6763 (service discovery), 2013.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import logging
import re
import secrets
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from drlctl.runtime.host.extras import require
from drlctl.runtime.keys.identity import KEY_PATTERN, OwnKey, is_signed, split_address
from drlctl.runtime.transport.ip_version import list_own_hosts

if TYPE_CHECKING:
    from zeroconf import ServiceStateChange, Zeroconf

log = logging.getLogger(__name__)

SERVICE = "_drlctl-edge._tcp.local."
LOOPBACK = "127.0.0.1"
CHECK_S = 1.0
"""Interval between checks of this host's addresses and of the trusted keys."""
CALM_S = 0.05
"""Shortest time between two readings of the announcements, however many arrive."""
AGAIN_S = 15.0
"""The time after which a device without an edge starts its search again.

zeroconf sends four queries in this time, and then waits for an hour.
"""
MAX_HOSTS = 8
"""Most addresses in an announcement. A text record has at most 255 bytes."""
MAX_NAMES = 1024
"""Maximum number of announcements that are kept. The oldest is dropped first."""
MAX_STRANGERS = 4
"""The maximum number of reported addresses with untrusted keys.

They are reported for the operator who has forgotten to allow one.
"""
_PLACE = re.compile(r"[0-9]{1,3}(\.[0-9]{1,3}){3}:[0-9]{1,5}")
_is_signed = functools.lru_cache(MAX_NAMES)(is_signed)

Announcement = Mapping[bytes, bytes | None]
"""The text records of an edge."""


def make_announcement(own: OwnKey, hosts: Sequence[str], port: int) -> dict[bytes, bytes]:
    """The text records of an edge that listens on these IPv4 addresses."""
    places = ",".join(f"{host}:{port}" for host in hosts[:MAX_HOSTS])
    return {
        b"key": own.public.encode(),
        b"at": places.encode(),
        b"sig": own.sign(_make_signed_text(places)).encode(),
    }


def extract_addresses(
    announcements: Iterable[Announcement], trusts: Callable[[str], bool]
) -> tuple[str, ...]:
    """The addresses that trusted keys have signed, then a few with other keys.

    Forged and broken announcements are left out.
    """
    trusted = set[str]()
    strangers = set[str]()
    for records in announcements:
        key, places, signature = (
            (records.get(name) or b"").decode("ascii", "replace")
            for name in (b"key", b"at", b"sig")
        )
        if not KEY_PATTERN.fullmatch(key) or not all(
            _PLACE.fullmatch(place) for place in places.split(",")
        ):
            continue

        addresses = [f"tcp://{key}@{place}" for place in places.split(",")]
        if not trusts(addresses[0]):
            strangers.add(addresses[0])
        elif _is_signed(_make_signed_text(places), signature, key):
            trusted.update(addresses)
    return (*sorted(trusted), *sorted(strangers)[:MAX_STRANGERS])


def _make_signed_text(places: str) -> bytes:
    """The bytes that an announcement signs.

    They begin with the service name, because the same key also signs releases.
    """
    return f"{SERVICE} {places}".encode()


class _Multicast(ABC):
    """A thread with multicast sockets, which are opened again when the host's addresses change.

    Raises MissingExtra.
    """

    def __init__(self) -> None:
        require("mdns")
        self._closing = threading.Event()
        self._changed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="mdns", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop, and withdraw what was announced. Safe to call twice."""
        self._closing.set()
        self._changed.set()
        self._thread.join()

    def _run(self) -> None:
        import zeroconf

        logged = ""
        while not self._closing.is_set():
            try:
                hosts = self._hosts()
                with (
                    contextlib.closing(zeroconf.Zeroconf(interfaces=hosts)) as mdns,
                    self._active(mdns, hosts),
                ):
                    while (
                        not self._closing.wait(CALM_S)
                        and self._hosts() == hosts
                        and self._refresh(mdns)
                    ):
                        self._changed.wait(CHECK_S)
                        self._changed.clear()
            except (OSError, RuntimeError, zeroconf.Error) as exc:
                if repr(exc) != logged:
                    log.warning(
                        "multicast DNS does not work, and is tried again each second: %s",
                        logged := repr(exc),
                    )
                self._closing.wait(CHECK_S)

    def _hosts(self) -> list[str]:
        return list_own_hosts()

    @abstractmethod
    def _active(
        self, mdns: Zeroconf, hosts: list[str]
    ) -> contextlib.AbstractContextManager[object]:
        """Start to announce or to browse on newly opened sockets.

        The returned context ends before they are closed.
        """

    def _refresh(self, mdns: Zeroconf) -> bool:
        """Called after each change, and every CHECK_S. False opens the sockets again."""
        return True


class Announcer(_Multicast):
    """Announces the edge that listens on `address`, on the networks that can reach it."""

    def __init__(self, address: str, own: OwnKey) -> None:
        host, _, port = split_address(address)[0].removeprefix("tcp://").rpartition(":")
        self._host = host
        self._port = int(port)
        self._own = own
        super().__init__()

    def _hosts(self) -> list[str]:
        if not ipaddress.ip_address(self._host).is_unspecified:
            return [self._host]
        outward = [host for host in list_own_hosts() if not ipaddress.ip_address(host).is_loopback]
        return outward or [LOOPBACK]

    def _active(
        self, mdns: Zeroconf, hosts: list[str]
    ) -> contextlib.AbstractContextManager[object]:
        from zeroconf import ServiceInfo

        name = f"edge-{secrets.token_hex(8)}"  # nobody else has it, so there is no need to ask
        records = make_announcement(self._own, hosts, self._port)
        info = ServiceInfo(
            SERVICE,
            f"{name}.{SERVICE}",
            self._port,
            properties=records,
            server=f"{name}.local.",
            parsed_addresses=hosts,
        )
        mdns.register_service(info, cooperating_responders=True)
        return contextlib.nullcontext()


class Browser(_Multicast):
    """Listens for announcements, and calls `wake` when `addresses` has changed."""

    def __init__(self, trusts: Callable[[str], bool], wake: Callable[[], None]) -> None:
        self._trusts = trusts
        self._wake = wake
        self._names: dict[str, None] = {}
        """The names of the announced services, as an ordered set with the oldest first."""
        self._again_at_s = 0.0
        self.addresses: tuple[str, ...] = ()
        """The addresses that trusted keys have signed, followed by a few with other keys."""
        self.has_edge = False
        """Set by the device. Without an edge, the search starts again every AGAIN_S."""
        super().__init__()

    def _active(
        self, mdns: Zeroconf, hosts: list[str]
    ) -> contextlib.AbstractContextManager[object]:
        from zeroconf import DNSQuestionType, ServiceBrowser

        self._names = {}
        self._again_at_s = time.monotonic() + AGAIN_S
        # answers by multicast, because only one process of a host gets those that are sent to its
        # address
        return ServiceBrowser(
            mdns, SERVICE, handlers=[self._on_change], question_type=DNSQuestionType.QM
        )

    def _on_change(self, name: str, state_change: ServiceStateChange, **_: object) -> None:
        self._names.pop(name, None)
        if state_change.name != "Removed":
            self._names[name] = None
        if len(self._names) > MAX_NAMES:
            del self._names[next(iter(self._names))]
        self._changed.set()

    def _refresh(self, mdns: Zeroconf) -> bool:
        addresses = extract_addresses(
            (_read_records(mdns, name) for name in self._names.copy()), self._trusts
        )
        if addresses != self.addresses:
            self.addresses = addresses
            self._wake()
        return self.has_edge or time.monotonic() < self._again_at_s


def _read_records(mdns: Zeroconf, name: str) -> Announcement:
    """The text records that have arrived with a name; none for an invalid name."""
    from zeroconf import BadTypeInNameException, ServiceInfo

    try:
        info = ServiceInfo(SERVICE, name)
    except BadTypeInNameException:
        return {}
    info.load_from_cache(mdns)
    return info.properties
