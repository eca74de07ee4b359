"""Messages with which a machine joins a site, and learns its peers.

machine                                  controller
  JoinQuery, with a token's key     ──►
                                    ◄──  Membership, or Refused
  MembershipQuery, with its own key ──►  on each new connection
                                    ◄──  Membership; also sent when it changes
                                    ◄──  DeviceCall, on the same connection
  DeviceReply                       ──►

A node confirms a membership with its number, in the Condition of each report.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages.common import Count, Name, Tagged, Tier

PublicKey = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
Host = Annotated[str, msgspec.Meta(pattern=r"\A[0-9A-Za-z:][0-9A-Za-z:._-]{0,252}\Z")]
"""A name or an IP address."""
MachineName = Annotated[str, msgspec.Meta(pattern=r"\A[0-9A-Za-z][0-9A-Za-z._-]{0,62}\Z")]
MemberKind = Literal[Tier, "client", "trainer"]
"""The tier of a machine, or the role of a person, who has a key and runs no node."""


class Place(msgspec.Struct, frozen=True, kw_only=True):
    """The hosts under which others may reach a server, the most likely first, and its port."""

    hosts: Annotated[tuple[Host, ...], msgspec.Meta(max_length=4)] = ()
    """Empty if it runs on the controller's host.

    Each machine then uses the name by which it reaches the controller.
    """
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]


class JoinQuery(Tagged, kw_only=True):
    """Asks to admit a machine's own key. The same question again gets the same reply."""

    request_id: int
    name: MachineName
    """The requested name. A number is appended if another machine already has it."""
    key: PublicKey
    proof: Annotated[str, msgspec.Meta(max_length=128)]
    """The token's public key, signed with `key`. So nobody can claim the key of another."""


class SignedSafeguards(msgspec.Struct, frozen=True, kw_only=True):
    """Removals and limits, which a machine keeps for its controller (site/safeguards.py)."""

    content: bytes
    signature: Annotated[str, msgspec.Meta(max_length=128)]


class MembershipQuery(Tagged, kw_only=True):
    """Asks for the machine's membership, now and after each change."""

    request_id: int
    place: Place | None = None
    """For a server, and a device that shares: the hosts and the port at which it is reached."""
    is_exact: bool = False
    """Whether the server's operator has named its host.

    If not, the controller lists the query's source address first.
    """
    number: Count | None = None
    """The number of the membership that a running node has.

    None: a command asks, and wants only one reply.
    """
    is_leaving: bool = False
    """Whether the sender, an ephemeral member, has stopped and gives up its membership."""
    safeguards: SignedSafeguards | None = None
    """Those of the membership that a running node has."""


class ServerPlace(msgspec.Struct, frozen=True, kw_only=True):
    """A server of an upstream tier."""

    key: PublicKey
    place: Place


class Neighbour(msgspec.Struct, frozen=True, kw_only=True):
    """A device with which another one shares its spare capacity."""

    name: Name
    key: PublicKey
    place: Place


class Member(msgspec.Struct, kw_only=True):
    """A machine or a person that has joined."""

    name: str
    key: str
    tier: MemberKind
    place: Place | None = None
    """The place in its last MembershipQuery."""
    token: str = ""
    """The id of the token with which it joined."""
    is_ephemeral: bool = False
    """Whether it is a member only while it runs."""


class Membership(Tagged, kw_only=True):
    """All that a machine needs to run its node, except the release."""

    request_id: int = 0
    name: Name
    tier: MemberKind
    allowed: tuple[Holder, ...] = ()
    """The content of its keyring."""
    upstreams: tuple[ServerPlace, ...] = msgspec.field(name="above", default=())
    machines: tuple[Member, ...] = ()
    """Only for a trainer: all machines of the site."""
    site_config: str = msgspec.field(name="description", default="")
    """Only for a trainer: the site's configuration."""
    number: Count = 0
    """The number of the site's last change."""
    controller_hosts: Annotated[tuple[Host, ...], msgspec.Meta(max_length=4)] = ()
    is_ephemeral: bool = False
    """Whether the machine should leave the site when it stops."""
    safeguards: SignedSafeguards | None = None
    neighbours: tuple[Neighbour, ...] | None = None
    """For a device that the owner lets share, those with which it does; None for any other."""


class DeviceCall(Tagged, kw_only=True):
    """An order from a command on the controller's host to a device, such as to play an episode.

    The controller passes it on.

    A part of the encoded order follows, as a tensor of bytes (drlctl/site/devices.py).
    """

    request_id: int
    device: Name
    caller: int
    """A random number that all calls of one command have."""
    has_more: bool = False
    """Whether the next call has a further part of this order."""


class DeviceReply(Tagged, kw_only=True, tag="DeviceAnswer"):
    """The reply to a DeviceCall. Without an error, the result follows as a tensor of bytes."""

    request_id: int
    error: str = ""


SiteMessage = JoinQuery | MembershipQuery | Membership | DeviceCall | DeviceReply
