"""A machine of a site: its folder, and how it joins.

keys/           its own key
machine.json    its controller, its options, and its last membership; machine.spare is a second copy
files/          its releases

A site is a group of machines with one controller. A membership is what the controller tells a
machine: its name, its tier, the keys that it trusts, and the upstream servers, which are those
towards the cloud. `join` connects with the secret key in a token (tokens.py), presents a new key of
the machine, and saves the membership that it gets. Later queries use the machine's own key. `_ask`
tries all hosts at which the controller may be at once, and takes the first reply.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
import shutil
import socket
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidConfig, MalformedMessage, NotAllowed, PeerLost
from drlctl.runtime.host.advice import quote
from drlctl.runtime.inference.providers import BackendConfig
from drlctl.runtime.keys.identity import OwnKey
from drlctl.runtime.keys.keyring import METRICS_TOKEN, Keyring, has_key, make_keys
from drlctl.runtime.messages import (
    TIERS,
    DeviceCall,
    JoinQuery,
    Membership,
    MembershipQuery,
    Refused,
    ServerPlace,
)
from drlctl.runtime.messages.site import Host, MachineName
from drlctl.runtime.storage.files import (
    check_format_with_spare,
    encode_json,
    hold_lock,
    read_with_spare,
    write_atomically,
    write_with_spare,
)
from drlctl.runtime.training.data.allowed import DATASET
from drlctl.runtime.transport.addresses import format_tcp_address, is_local
from drlctl.runtime.transport.frames import MAX_LIST_BYTES, from_frames, to_frames
from drlctl.runtime.transport.ip_version import has_only_ipv6, hosts_for_others
from drlctl.runtime.transport.sockets import Context, Dealer, Poller
from drlctl.site.members import HOW_TO_INVITE
from drlctl.site.tokens import Token, to_sign

MACHINE_NAME = "machine.json"
MACHINE_FORMAT = 1
SERVER_PORT = 7002
"""Not 7000, on which AirPlay listens on a Mac."""
DEVICE_LISTEN = "tcp://127.0.0.1:7001"
REPLY_TIMEOUT_S = 20.0
"""Longest wait for the controller while a machine joins.

A handshake takes 12 s behind the full buffer of a modem.
"""
GLANCE_S = 4.0
"""Longest wait for the controller if the machine has joined before, and so can start without it.

Also the shortest wait for the other addresses if one has refused the machine.
"""
MAX_REFUSALS = 2
"""A key counts as refused after this many closed connections.

A controller refuses that way, but one close may have another cause.
"""


class NodeOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `drlctl join` that hold until others are given.

    None: the default of the tier.
    """

    listen: str | None = None
    http: str | None = None
    address: str | None = None
    providers: tuple[str, ...] | None = None
    backend: BackendConfig | None = None
    data: dict[str, str] | None = None
    networks: tuple[str, ...] | None = None
    train_on: str | None = None
    """Like `data` and `networks`, it sets the field of that name in the node's TrainingAccess."""
    allowed_policies: tuple[str, ...] | None = None
    """The classes and agents that the operator allows to decide on this device."""
    code_dir: str | None = None
    """The folder in which the operator has allowed code. A service imports it from there too."""
    servers: tuple[str, ...] | None = None
    """Set by `drlctl up`: the addresses of this device's servers, its home edge first."""
    live_page: str | None = None
    """Set by `drlctl up`: the address of the controller's dashboard, which this device shows.

    It replaces the device's own page.
    """
    controls: str | None = None
    """Set by `drlctl up`: the secret URL to which this device forwards the dashboard's controls."""

    @property
    def allowed_code(self) -> list[str]:
        """The policies, networks and data loaders of its operator that the node may import."""
        loaders = [
            path.removeprefix(DATASET)
            for path in (self.data or {}).values()
            if path.startswith(DATASET)
        ]
        return [*(self.allowed_policies or ()), *(self.networks or ()), *loaders]

    @property
    def names_code(self) -> bool:
        """Whether the node imports any code of its operator."""
        return bool(self.allowed_code)

    def override(self, given: NodeOptions) -> NodeOptions:
        """A copy of these options, with each option of `given` that is not None."""
        values = msgspec.structs.asdict(given)
        changes = {name: value for name, value in values.items() if value is not None}
        merged = replace(self, **changes)
        return merged if merged.names_code else replace(merged, code_dir=None)


class Machine(msgspec.Struct, frozen=True, kw_only=True):
    """The content of MACHINE_NAME."""

    format: int = MACHINE_FORMAT
    controller_key: str
    controller_host: str
    """The host at which the machine last reached the controller."""
    controller_port: int
    membership: Membership
    options: NodeOptions = NodeOptions()
    earlier_hosts: tuple[str, ...] = ()
    lending_port: int = 0
    """The port at which a device has last listened for its neighbours; 0 if it never has."""

    @property
    def controller_hosts(self) -> list[str]:
        """All hosts at which the controller may be, the present one first."""
        return list(
            dict.fromkeys(
                [self.controller_host, *self.membership.controller_hosts, *self.earlier_hosts]
            )
        )

    @property
    def upstreams(self) -> tuple[str, ...]:
        """The addresses of all upstream servers, the preferred first."""
        return tuple(
            address
            for server in self.membership.upstreams
            for address in self.list_addresses(server)
        )

    @property
    def controller(self) -> str:
        """The address of the controller."""
        return format_tcp_address(self.controller_host, self.controller_port, self.controller_key)

    @property
    def is_person(self) -> bool:
        """Whether it has joined as a client or a trainer, and so runs no node."""
        return self.membership.tier not in TIERS

    @property
    def listen(self) -> str:
        """The address on which its node listens."""
        if self.membership.tier == "device":
            return self.options.listen or DEVICE_LISTEN
        return self.options.listen or make_wildcard_address(SERVER_PORT)

    @property
    def needs_keys(self) -> bool:
        """Whether connections to its node need keys.

        Only a device that other hosts cannot reach takes them without.
        """
        return self.membership.tier != "device" or not is_local(self.listen)

    def list_addresses(self, server: ServerPlace) -> tuple[str, ...]:
        """The addresses of an upstream server, the most likely first."""
        return tuple(
            format_tcp_address(host, server.place.port, server.key)
            for host in server.place.hosts or (self.controller_host,)
        )


def make_wildcard_address(port: int) -> str:
    """The address for this port on all interfaces, with IPv6 if other machines need that."""
    has_ipv6 = has_only_ipv6() or any(":" in host for host in hosts_for_others())
    return format_tcp_address("::" if has_ipv6 else "0.0.0.0", port)  # noqa: S104  # it has keys


def read_machine(folder: Path) -> Machine | None:
    """Read a machine's file; None if the machine has not joined. Raises InvalidConfig."""
    check_format_with_spare(folder / MACHINE_NAME, MACHINE_FORMAT)
    return read_with_spare(
        folder / MACHINE_NAME,
        Machine,
        "a machine of a site",
        InvalidConfig,
        f"remove {folder}, and join with a new token",
    )


def save_machine(folder: Path, machine: Machine) -> None:
    """Write the machine's file and its spare copy.

    Raises OSError, and NewerFormat if a command of a later version has written it meanwhile.
    """
    check_format_with_spare(folder / MACHINE_NAME, MACHINE_FORMAT)
    write_with_spare(folder / MACHINE_NAME, encode_json(machine))


def choose_machine_name(given: str = "") -> str:
    """The given name, or else that of this host with the characters that a site allows.

    Raises InvalidConfig.
    """
    name = (
        given
        or re.sub(r"[^0-9A-Za-z_-]", "", socket.gethostname().partition(".")[0]).lstrip("_-")[:63]
        or "machine"
    )
    try:
        msgspec.convert(name, MachineName)
    except ValueError as exc:
        raise InvalidConfig(
            f"a machine's name has up to 63 letters, digits, dots and dashes; got {given!r}"
        ) from exc
    return name


def check_host(host: str) -> None:
    """Raise InvalidConfig unless the text is the name or the IP address of a host."""
    try:
        msgspec.convert(host, Host)
        if ":" in host:
            ipaddress.IPv6Address(host)
    except ValueError as exc:
        raise InvalidConfig(
            f"expected the name or the IP address of a host, without a port; got {host!r}"
        ) from exc


def ensure_own_key(folder: Path) -> OwnKey:
    """The machine's key, which is made if it has none."""
    if not has_key(folder / "keys"):
        make_keys(folder / "keys")
    return Keyring(folder / "keys").own


def join(folder: Path, token: Token, name: str, host: str = "") -> Machine:
    """Join the token's site with a new key, unless the machine is a member.

    `host` overrides the controller's hosts in the token.

    A machine that joins again keeps its options, and its name unless one is given.
    Raises NotAllowed for a token that does not work, PeerLost, and InvalidConfig if the machine
    belongs to another site.
    """
    with hold_lock(folder / ".joining.lock"):
        return _join_unless_member(folder, token, name, host)


def ask_membership(folder: Path, machine: Machine) -> Membership:
    """The membership as the controller tells it now.

    Raises NotAllowed for a member that was removed, and PeerLost.
    """
    query = MembershipQuery(request_id=0)
    return _ask(
        ensure_own_key(folder),
        machine.controller_key,
        machine.controller_hosts,
        machine.controller_port,
        query,
        limit_s=REPLY_TIMEOUT_S,
    )[1]


def leave_site(folder: Path, machine: Machine) -> None:
    """Tell the controller that this ephemeral machine has stopped. Raises NotAllowed, PeerLost."""
    own = Keyring(folder / "keys").own
    query = MembershipQuery(request_id=0, is_leaving=True)
    _ask(own, machine.controller_key, machine.controller_hosts, machine.controller_port, query)


def _join_unless_member(folder: Path, token: Token, name: str, host: str) -> Machine:
    hosts = [host] if host else token.hosts
    known = read_machine(folder)
    if known is None:
        return _join(folder, token, name, hosts, REPLY_TIMEOUT_S)
    if known.controller_key != token.controller.hex():
        raise InvalidConfig(
            f"this machine belongs to another site, at {known.controller_host}: to leave it, remove"
            f" {folder}"
        )

    hosts = [host] if host else list(dict.fromkeys([*known.controller_hosts, *hosts]))
    try:
        # The machine has joined before, so ask with its own key whether it is still a member.
        found, _ = _ask(
            Keyring(folder / "keys").own,
            known.controller_key,
            hosts,
            known.controller_port,
            MembershipQuery(request_id=0),
        )
        if found not in known.controller_hosts:
            known = replace(known, controller_host=found)
    except NotAllowed, InvalidConfig:  # it was removed, or has lost its key
        return _join(folder, token, name, hosts, REPLY_TIMEOUT_S)
    except PeerLost:  # the controller is away, or was restored from a copy without this machine
        with contextlib.suppress(NotAllowed, PeerLost, InvalidConfig, OSError):
            return _join(folder, token, name, hosts, GLANCE_S)

    if token.tier != known.membership.tier:
        raise InvalidConfig(
            f"{folder} has joined as {known.membership.tier}, and the token is for a new"
            f" {token.tier}: run `drlctl token revoke --member {quote(known.membership.name)}`"
            " on the"
            " controller's host first, or give another --folder"
        )
    return known


def _join(folder: Path, token: Token, name: str, hosts: Sequence[str], limit_s: float) -> Machine:
    """Join with a new key.

    The key is saved before the controller sees it, so that an interrupted attempt can reuse the
    token.
    """
    attempt = folder / "joining"
    own = ensure_own_key(attempt)
    known = read_machine(folder)
    name = choose_machine_name(name or (known.membership.name[:63] if known is not None else ""))
    query = JoinQuery(
        request_id=0, name=name, key=own.public, proof=own.sign(to_sign(token.key.public))
    )
    host, membership = _ask(
        token.key, token.controller.hex(), hosts, token.port, query, limit_s=limit_s
    )
    for file in ("http.token", "own.key"):
        write_atomically(folder / "keys" / file, (attempt / "keys" / file).read_bytes())
    (folder / "keys" / METRICS_TOKEN).unlink(missing_ok=True)  # the node makes a new one

    machine = Machine(
        controller_key=token.controller.hex(),
        controller_host=host,
        controller_port=token.port,
        membership=membership,
    )
    if known is not None and known.membership.tier == membership.tier:
        machine = replace(machine, options=known.options)

    save_machine(folder, machine)
    shutil.rmtree(attempt)
    return machine


def _ask(
    own: OwnKey,
    controller_key: str,
    hosts: Sequence[str],
    port: int,
    query: JoinQuery | MembershipQuery,
    *,
    limit_s: float = GLANCE_S,
) -> tuple[str, Membership]:
    """The first of the hosts at which the controller answers, and its reply.

    Raises NotAllowed and PeerLost.
    """
    began_at_s = time.monotonic()
    reached = ""
    with Context() as context, contextlib.ExitStack() as stack:
        dealers = {}
        for host in hosts:
            address = format_tcp_address(host, port, controller_key)
            dealer = context.open_dealer(address, is_watched=True, own=own)
            dealers[host] = stack.enter_context(contextlib.closing(dealer))
        poller = Poller([endpoint for dealer in dealers.values() for endpoint in dealer.endpoints])

        while (rest_s := _compute_rest_s(began_at_s, limit_s, dealers.values())) > 0:
            poller.wait(rest_s)
            for host, dealer in dealers.items():
                if (membership := exchange(dealer, lambda: query)) is not None:
                    return host, membership
                if dealer.num_refusals or _is_connected(dealer):
                    reached = host

    if reached:  # a controller tells a stranger nothing
        raise PeerLost(
            f"port {port} of {reached} is open, but no controller there knows this token. It"
            f" expired long ago, or is of another site; {HOW_TO_INVITE}"
        )

    raise PeerLost(
        f"the controller was not reached within {limit_s:g} s at port {port} of {', '.join(hosts)}:"
        " is `drlctl init` running there, and is the port open? If it has another address from"
        " here, give --controller HOST"
    )


def _compute_rest_s(began_at_s: float, limit_s: float, dealers: Collection[Dealer]) -> float:
    """The time that is left to wait for the controller. A refusal shortens the wait to GLANCE_S."""
    wait_s = GLANCE_S if _is_refused(dealers) else limit_s
    return began_at_s + wait_s - time.monotonic()


def _is_refused(dealers: Collection[Dealer]) -> bool:
    """Whether an address has refused the key, and no other one is still in its handshake."""
    others = [dealer for dealer in dealers if dealer.num_refusals < MAX_REFUSALS]
    return len(others) < len(dealers) and not any(map(_is_connected, others))


def _is_connected(dealer: Dealer) -> bool:
    return dealer.monitor is not None and dealer.monitor.fd >= 0


def exchange(
    dealer: Dealer,
    make_query: Callable[[], JoinQuery | MembershipQuery],
    on_call: Callable[..., None] | None = None,
) -> Membership | None:
    """Send the query if the connection is new, and return the newest membership received.

    It does not wait.

    `on_call` gets each DeviceCall and its tensors. Raises NotAllowed with the controller's reason,
    and MalformedMessage.
    """
    while dealer.monitor is not None and dealer.monitor.wait(0.0):
        if dealer.read_change() == "opened":
            dealer.send(to_frames(make_query()))

    newest = None
    while (frames := dealer.recv()) is not None:
        reply, tensors = from_frames(frames, MAX_LIST_BYTES)
        if isinstance(reply, DeviceCall) and on_call is not None:
            on_call(reply, tensors)
            continue
        if isinstance(reply, Refused):
            raise NotAllowed(reply.message)
        if not isinstance(reply, Membership):
            raise MalformedMessage(
                f"expected a Membership from the controller, got {type(reply).__name__}"
            )
        newest = reply
    return newest
