"""The machines and tokens of a site, and the rules for who may join and who trusts whom.  Times are seconds since 1970."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidConfig, InvalidInput, NotAllowed, unknown_name
from drlctl.runtime.files import locked, read_json, write_json
from drlctl.runtime.keys.identity import curve_key, is_signed
from drlctl.runtime.keys.keyring import Holder, Role, change_allowed, read_allowed
from drlctl.runtime.messages import TIERS, JoinQuery, Membership, Place, ServerPlace, Tier
from drlctl.serving.site.tokens import to_sign

MEMBERS_NAME = "members.json"
REMEMBERED_S = 7 * 86400.0
"""Time after its expiry in which the holder of a token still hears why it does not work."""
CONTROLLER_ROLES: tuple[Role, ...] = ("client", "trainer", "operator")
"""Of the controller's key on every machine."""
ROLES_OF_PEERS: dict[tuple[Tier, Tier], tuple[Role, ...]] = {
    ("device", "edge"): ("edge",),
    ("edge", "device"): ("peer",),
    ("edge", "edge"): ("edge",),
    ("cloud", "edge"): ("peer",),
}
"""(Tier of a machine, tier of another) -> the roles of the other one there."""
ROLES_ON_DIRECT_ROUTE: dict[tuple[Tier, Tier], tuple[Role, ...]] = {("device", "cloud"): ("edge",), ("cloud", "device"): ("peer",)}
HOW_TO_INVITE = "`drlctl token new` on the controller's host makes another"


class Member(msgspec.Struct, kw_only=True):
    """A machine that has joined."""

    name: str
    key: str
    tier: Tier
    place: Place | None = None
    """Of a server, once it has started."""
    token: str = ""
    """The id of the token with which it joined."""


class Invitation(msgspec.Struct, kw_only=True):
    """The controller's record of a token.  It has no secret."""

    key: str
    tier: Tier
    expires_at_s: float
    max_uses: int = 1
    used_by: list[str] = []
    is_revoked: bool = False

    @property
    def id(self) -> str:
        """The name by which operators know it."""
        return token_id(self.key)

    def trouble(self, now_s: float) -> str:
        """Why no further machine can join with it, as the rest of a sentence; empty if one can."""
        if self.is_revoked:
            return "was revoked"
        if len(self.used_by) >= self.max_uses:
            return f"was used by {', '.join(self.used_by[:3])}" + (" and others" if len(self.used_by) > 3 else "")
        return f"expired at {time_text(self.expires_at_s)}" if now_s >= self.expires_at_s else ""


class Members(msgspec.Struct, kw_only=True):
    """The content of MEMBERS_NAME."""

    listen: str
    """Address of the controller."""
    http: str
    """HOST:PORT of its pages."""
    hosts: tuple[str, ...] = ()
    """Names of its host for tokens; empty: the addresses of that host."""
    has_open_pages: bool = False
    """Whether the pages have neither HTTPS nor a password, as in `drlctl up`.  Only this host may then reach them."""
    machines: list[Member] = []
    invitations: list[Invitation] = []
    removed: list[str] = []
    """Keys that never join again."""

    def machine(self, key: str) -> Member | None:
        """The machine with this key."""
        return next((machine for machine in self.machines if machine.key == key), None)

    def admit(self, token_key: str, query: JoinQuery, others: Sequence[Holder], now_s: float) -> Member:
        """Add the machine that has connected with a token's key.  `others` as in `by_hand`.  Raises NotAllowed and InvalidConfig."""
        invitation = next((one for one in self.invitations if one.key == token_key), None)
        if invitation is None:
            raise NotAllowed(f"the controller does not know this token; {HOW_TO_INVITE}")
        curve = curve_key(query.key)
        if not is_signed(to_sign(token_key), query.proof, query.key):
            raise NotAllowed("the machine has not proved that the key is its own")
        if (known := self.machine(query.key)) is not None and known.token == invitation.id:
            return known
        if trouble := invitation.trouble(now_s):
            raise NotAllowed(f"the token {invitation.id} {trouble}; {HOW_TO_INVITE}")
        if curve in {curve_key(key) for key in (*self.keys, *(other.key for other in others))}:
            raise NotAllowed("the controller knows this key already, and a machine needs a new one")
        machine = self.add(query.name, query.key, invitation.tier, [other.name for other in others])
        machine.token = invitation.id
        invitation.used_by.append(machine.name)
        return machine

    def add(self, name: str, key: str, tier: Tier, taken: Iterable[str] = ()) -> Member:
        """Add a machine.  Its name gets a number if it is in use or `taken`."""
        taken = {"controller", *taken, *(machine.name for machine in self.machines)}
        names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
        self.machines.append(Member(name=next(free for free in names if free not in taken), key=key, tier=tier))
        return self.machines[-1]

    def remove(self, name: str) -> Member:
        """Remove a machine, and revoke its token, which is as exposed as its key.  Raises InvalidInput."""
        machine = next((machine for machine in self.machines if machine.name == name), None)
        if machine is None:
            raise InvalidInput(unknown_name("machine", name, [machine.name for machine in self.machines]))
        self.machines.remove(machine)
        self.removed.append(machine.key)
        for invitation in self.invitations:
            invitation.is_revoked |= invitation.id == machine.token
        return machine

    def revoke(self, name: str) -> Invitation:
        """Let no further machine join with a token.  Raises InvalidInput."""
        invitation = next((one for one in self.invitations if one.id == name), None)
        if invitation is None:
            raise InvalidInput(unknown_name("token", name[:20], [one.id for one in self.invitations]))
        invitation.is_revoked = True
        return invitation

    def invite(self, invitation: Invitation, now_s: float) -> None:
        """Add a token, and forget those that expired long ago."""
        self.invitations = [*(one for one in self.invitations if now_s < one.expires_at_s + REMEMBERED_S), invitation]

    # ------------------------------------------------------------ keyrings

    @property
    def keys(self) -> set[str]:
        """The keys of tokens and machines, also of removed ones."""
        return {*self.removed, *(machine.key for machine in self.machines), *(one.key for one in self.invitations)}

    def by_hand(self, allowed: Iterable[Holder]) -> list[Holder]:
        """The entries of the controller's keyring that `drlctl keys allow` has made.  They hold on every machine."""
        own = self.keys
        return [holder for holder in allowed if holder.key not in own and holder.roles != ("invited",)]

    def follow_revocations(self, allowed: Iterable[Holder]) -> None:
        """Remove the machines whose keys `drlctl keys revoke` has revoked, and revoke such tokens."""
        revoked = {holder.key for holder in allowed if not holder.roles}
        for name in [machine.name for machine in self.machines if machine.key in revoked]:
            self.remove(name)
        for invitation in self.invitations:
            invitation.is_revoked |= invitation.key in revoked

    def keyring(self, allowed: Iterable[Holder]) -> list[Holder]:
        """The controller's keyring, given its former content.  A removed machine may still connect, to hear that it was removed."""
        return [
            *self.by_hand(allowed),
            *(Holder(name=machine.name, key=machine.key, roles=("peer",)) for machine in self.machines),
            *(Holder(name=f"token {one.id}", key=one.key, roles=("invited",)) for one in self.invitations),
            *(Holder(name=f"removed machine {key[:8]}", key=key, roles=("invited",)) for key in self.removed),
        ]

    def membership(self, machine: Member, controller_key: str, others: Sequence[Holder], *, has_direct_route: bool = False) -> Membership:
        """What a machine may know of the site.  `others` as in `by_hand`."""
        roles_of_peers = ROLES_OF_PEERS | (ROLES_ON_DIRECT_ROUTE if has_direct_route else {})
        peers = [
            Holder(name=other.name, key=other.key, roles=roles)
            for other in self.machines
            if other is not machine and (roles := roles_of_peers.get((machine.tier, other.tier)))
        ]
        tiers_above = TIERS[TIERS.index(machine.tier) + 1 :][: 2 if has_direct_route else 1]
        above = [ServerPlace(key=other.key, place=other.place) for other in self.machines if other.tier in tiers_above and other.place]
        controller = Holder(name="controller", key=controller_key, roles=CONTROLLER_ROLES)
        return Membership(name=machine.name, tier=machine.tier, allowed=(controller, *others, *peers), above=tuple(above))


def seen_from(place: Place, source: str) -> Place:
    """The place with the host from which the server's connection came, which is its public one behind NAT."""
    return replace(place, hosts=tuple(dict.fromkeys((source, *place.hosts[:3]))))


def token_id(key: str) -> str:
    """The id of the token with this public key."""
    return key[:8]


def time_text(at_s: float) -> str:
    """The minute in UTC."""
    return datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%d %H:%M UTC")


def has_members(folder: Path) -> bool:
    """Whether `drlctl init` has made this folder."""
    return (folder / MEMBERS_NAME).exists()


def read_members(folder: Path) -> Members:
    """The members of a site.  Raises InvalidConfig."""
    if not has_members(folder):
        raise InvalidConfig(f"{folder} has no site: run this on the controller's host, as the user who ran `drlctl init`")
    return read_json(folder / MEMBERS_NAME, Members, "the members of a site", error=InvalidConfig, fix="restore it from a backup")


@contextlib.contextmanager
def changing_members(folder: Path) -> Iterator[Members]:
    """The members under a lock.  Unless the block fails, changes are saved, and the keyring follows.  Raises InvalidConfig and OSError."""
    read_members(folder)  # a folder without a site gets no lock file
    with locked(folder / ".members.lock"):
        members = read_members(folder)
        before = msgspec.json.encode(members)
        members.follow_revocations(read_allowed(folder / "keys"))
        yield members
        if msgspec.json.encode(members) != before:
            write_json(folder / MEMBERS_NAME, members)
        change_allowed(folder / "keys", members.keyring)
