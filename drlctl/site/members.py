"""The members and tokens of a site, and the rules for who may join and who trusts whom.

Times are seconds since 1970.

Commands and the controller change members.json with `edit_members`. Each change gets a number, and
a machine reports the last number that it has heard. If the site does not know that number, it was
restored from an older backup and has "lost" the change. The machine is then "ahead" (registry.py).
"People" are the members that run no node: clients and trainers.

A machine that joins with an ephemeral token is a member only while it runs. When it stops or
falls silent it "departs": no peer trusts it any more, and its use of the token is free again.
The site remembers its key and name, so that it can return for as long as the token is valid.
"""

from __future__ import annotations

import contextlib
import itertools
import secrets
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidConfig, InvalidInput, NotAllowed, describe_unknown_name
from drlctl.runtime.keys.identity import derive_curve_key, is_signed
from drlctl.runtime.keys.keyring import Holder, Role, write_allowed
from drlctl.runtime.messages import TIERS, JoinQuery, Membership, Place, ServerPlace
from drlctl.runtime.messages.site import Member, MemberKind
from drlctl.runtime.storage.files import (
    check_format_with_spare,
    encode_json,
    get_spare_path,
    hold_lock,
    read_with_spare,
    write_json,
    write_with_spare,
)
from drlctl.runtime.transport.addresses import from_this_host, is_wildcard, parse_host
from drlctl.runtime.transport.ip_version import hosts_for_others
from drlctl.site.folder import describe_disk
from drlctl.site.tokens import MAX_HOSTS, to_sign

MEMBERS_NAME = "members.json"
MEMBERS_FORMAT = 1
SHA256_DIGITS = 64
MAX_CHANGES = 10_000
MAX_DEPARTED = 256
"""The site remembers this many departed machines. An earlier one needs the token to join again."""
REMEMBERED_S = 7 * 86400.0
"""Time after a token's expiry during which its holder is still told why it does not work."""
CONTROLLER_ROLES: tuple[Role, ...] = ("client", "trainer", "operator")
"""The roles of the controller's key on every machine."""
ROLES_OF_PEERS: dict[tuple[str, str], tuple[Role, ...]] = {
    ("device", "edge"): ("edge",),
    ("edge", "device"): ("peer",),
    ("cloud", "edge"): ("peer", "edge"),
}
"""(Tier of a machine, tier of a peer) -> the roles that the peer has on that machine."""
ROLES_ON_DIRECT_ROUTE: dict[tuple[str, str], tuple[Role, ...]] = {
    ("device", "cloud"): ("edge",),
    ("cloud", "device"): ("peer",),
}
"""The further roles if devices may send requests straight to the cloud, as to an edge."""
ROLES_OF_PEOPLE: dict[str, tuple[Role, ...]] = {
    "client": ("client",),
    "trainer": ("client", "trainer"),
}
"""Kind of a person -> the roles of its key on every machine."""
HOW_TO_INVITE = "`drlctl token new` on the controller's host makes another"


class Invitation(msgspec.Struct, kw_only=True):
    """The controller's record of a token. It has no secret."""

    key: str
    tier: MemberKind
    expires_at_s: float
    max_uses: int = 1
    used_by: list[str] = []
    is_revoked: bool = False
    is_ephemeral: bool = False
    """Whether its machines are ephemeral. `used_by` then has only the present members."""

    @property
    def id(self) -> str:
        """The name by which operators know it."""
        return get_token_id(self.key)

    @property
    def is_closed(self) -> bool:
        """Whether it is revoked, or used up for good."""
        is_used_up = len(self.used_by) >= self.max_uses and not self.is_ephemeral
        return self.is_revoked or is_used_up

    def explain_refusal(self, now_s: float) -> str:
        """Why no further machine can join with it, as the rest of a sentence; empty if one can."""
        if self.is_revoked:
            return "was revoked"
        if len(self.used_by) >= self.max_uses:
            verb = "is in use" if self.is_ephemeral else "was used"
            others = " and others" if len(self.used_by) > 3 else ""
            return f"{verb} by {', '.join(self.used_by[:3])}{others}"
        if now_s >= self.expires_at_s:
            return f"expired at {format_utc_minute(self.expires_at_s)}"
        return ""


class Members(msgspec.Struct, kw_only=True):
    """The content of MEMBERS_NAME."""

    format: int = MEMBERS_FORMAT
    listen: str
    """Address of the controller."""
    http: str
    """HOST:PORT of the controller's pages."""
    hosts: tuple[str, ...] = ()
    """Names of the controller's host, for tokens; empty: the addresses of that host."""
    has_open_pages: bool = False
    """Whether the pages have neither HTTPS nor a password, as in `drlctl up`.

    Only this host may then reach them.
    """
    machines: list[Member] = []
    people: list[Member] = []
    invitations: list[Invitation] = []
    removed: list[str] = []
    """Keys that never join again."""
    release: str = ""
    """The hash of the release in use and the owner's limits, so that each new one is a change."""
    changes: list[int] = []
    """The numbers of the last changes.

    They rise in random steps, so a restored site repeats none of those that it has lost.

    All are even. A removed machine reports an odd number (`RunningMember.leave`).
    """
    removed_after: int = -1
    """The number of the last change before the last removal.

    A machine that reports a later change has heard of that removal.
    """
    ahead: dict[str, int] = {}
    """Name of a machine that knows a change which the site has lost -> the number of that change.
    """
    given_up: list[int] = []
    """The numbers of the lost changes that the owner has given up."""
    departed: list[Member] = []
    """The ephemeral machines that have left or expired, the latest last."""
    lost_limits: list[str] = []
    """The owner's limits in the lost changes. They hold until the owner gives those up."""

    @property
    def limits(self) -> str:
        """The owner's limits, as in a Rollout."""
        return self.release[SHA256_DIGITS:]

    @property
    def number(self) -> int:
        """The number of the last change; 0 if there was none."""
        return self.changes[-1] if self.changes else 0

    @property
    def public_hosts(self) -> tuple[str, ...]:
        """The names under which other machines may reach the controller, the most likely first."""
        if self.hosts or not is_wildcard(self.listen):
            return self.hosts[:MAX_HOSTS] or (parse_host(self.listen),)
        return tuple(hosts_for_others()[:MAX_HOSTS]) or (parse_host(from_this_host(self.listen)),)

    @property
    def everybody(self) -> list[Member]:
        """Machines and people."""
        return [*self.machines, *self.people]

    @property
    def _known(self) -> list[Member]:
        """Everybody, and the departed machines, whose names and keys stay reserved."""
        return [*self.everybody, *self.departed]

    def find_member(self, key: str) -> Member | None:
        """The machine or person with this key."""
        return next((member for member in self.everybody if member.key == key), None)

    def find_departed(self, key: str) -> Member | None:
        """The departed machine with this key."""
        return next((machine for machine in self.departed if machine.key == key), None)

    def admit(self, token_key: str, query: JoinQuery, controller_key: str, now_s: float) -> Member:
        """Add the machine that has connected with a token's key.

        Raises NotAllowed and InvalidConfig.
        """
        invitation = next((one for one in self.invitations if one.key == token_key), None)
        if invitation is None:
            raise NotAllowed(f"the controller does not know this token; {HOW_TO_INVITE}")

        curve = derive_curve_key(query.key)
        if not is_signed(to_sign(token_key), query.proof, query.key):
            raise NotAllowed("the machine has not proved that the key is its own")

        known = self.find_member(query.key) or self.find_departed(query.key)
        if known is not None and known.token == invitation.id:
            self.readmit(known.key, now_s)
            return known  # it repeats an attempt that was interrupted
        if refusal := invitation.explain_refusal(now_s):
            raise NotAllowed(f"the token {invitation.id} {refusal}; {HOW_TO_INVITE}")

        # Connections know a peer by its CURVE key, so it is that form of the key which must be new.
        if curve in {derive_curve_key(key) for key in (*self.keys, controller_key)}:
            raise NotAllowed("the controller knows this key already, and a machine needs a new one")

        machine = self.add(query.name, query.key, invitation.tier)
        machine.token = invitation.id
        machine.is_ephemeral = invitation.is_ephemeral
        invitation.used_by.append(machine.name)
        return machine

    def depart(self, key: str) -> None:
        """End the membership of the machine with this key, if it is an ephemeral member."""
        machine = self.find_member(key)
        if machine is None or not machine.is_ephemeral:
            return

        self.machines.remove(machine)
        self.departed = [*self.departed, machine][-MAX_DEPARTED:]
        if invitation := self._find_invitation(machine.token):
            invitation.used_by.remove(machine.name)

    def readmit(self, key: str, now_s: float) -> None:
        """Make the machine with this key a member again, if it has departed. Raises NotAllowed."""
        machine = self.find_departed(key)
        if machine is None:
            return

        invitation = self._find_invitation(machine.token)
        refusal = invitation.explain_refusal(now_s) if invitation else "has expired"
        if invitation is None or refusal:
            reason = f"the token {machine.token} {refusal}"
            raise NotAllowed(f"{machine.name} cannot rejoin, because {reason}; {HOW_TO_INVITE}")

        self.departed.remove(machine)
        self.machines.append(machine)
        invitation.used_by.append(machine.name)

    def _find_invitation(self, token_id: str) -> Invitation | None:
        return next((one for one in self.invitations if one.id == token_id), None)

    def add(self, name: str, key: str, tier: MemberKind) -> Member:
        """Add a machine or a person. Its name gets a number if it is in use."""
        taken = {"controller", *(member.name for member in self._known)}
        names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
        member = Member(name=next(free for free in names if free not in taken), key=key, tier=tier)
        self._get_list(tier).append(member)
        return member

    def _get_list(self, tier: MemberKind) -> list[Member]:
        if tier in TIERS:
            return self.machines
        return self.people

    def remove(self, name: str) -> Member:
        """Remove a machine or a person, and ban its key. Raises InvalidInput.

        Its token is as exposed as its key, and is revoked. That includes an ephemeral token, with
        which the machine would otherwise restart and join again.
        """
        machine = next((machine for machine in self._known if machine.name == name), None)
        if machine is None:
            raise InvalidInput(
                describe_unknown_name("machine", name, [member.name for member in self.everybody])
            )

        if machine.is_ephemeral:
            self.depart(machine.key)
            self.departed.remove(machine)
        else:
            self._get_list(machine.tier).remove(machine)

        if invitation := self._find_invitation(machine.token):
            invitation.is_revoked = True
        self.removed.append(machine.key)
        self.removed_after = self.number
        self.ahead.pop(name, None)
        return machine

    def revoke(self, name: str) -> Invitation:
        """Let no further machine join with a token. Raises InvalidInput."""
        invitation = self._find_invitation(name)
        if invitation is None:
            raise InvalidInput(
                describe_unknown_name("token", name[:20], [one.id for one in self.invitations])
            )
        invitation.is_revoked = True
        return invitation

    def invite(self, invitation: Invitation, now_s: float) -> None:
        """Add a token, and forget long-expired ones.

        The tokens of people stay, so that the owner sees who has a key.
        """
        of_people = {person.token for person in self.people}
        kept = [
            one
            for one in self.invitations
            if now_s < one.expires_at_s + REMEMBERED_S or one.id in of_people
        ]
        self.invitations = [*kept, invitation]

    def has_made(self, number: int) -> bool:
        """Whether one of the site's last changes has this number."""
        return bisect_left(self.changes, number) < bisect_right(self.changes, number)

    def has_lost(self, number: int) -> bool:
        """Whether a machine with this number knows a change that the site does not."""
        # A number up to the oldest one that the site remembers cannot be checked, and counts as
        # known.
        is_older = number <= next(iter(self.changes), 0)
        return not (is_older or self.has_made(number) or number in self.given_up)

    def give_up_lost_changes(self) -> list[str]:
        """Let the machines ahead of a restored controller follow it, and return their names."""
        names = list(self.ahead)
        self.given_up += set(self.ahead.values())
        self.ahead = {}
        self.lost_limits = []
        return names

    # ------------------------------------------------------------ keyrings

    @property
    def keys(self) -> set[str]:
        """The keys of tokens and machines, also of removed ones."""
        return {
            *self.removed,
            *(member.key for member in self._known),
            *(one.key for one in self.invitations),
        }

    def _list_keys_of_people(self) -> list[Holder]:
        return [
            Holder(name=person.name, key=person.key, roles=ROLES_OF_PEOPLE[person.tier])
            for person in self.people
        ]

    def list_holders(self) -> list[Holder]:
        """The controller's keyring.

        A removed machine may still connect, to hear that it was removed.

        A departed machine may connect to return.
        """
        return [
            *self._list_keys_of_people(),
            *(
                Holder(name=machine.name, key=machine.key, roles=("peer",))
                for machine in self.machines
            ),
            *(
                Holder(name=f"token {one.id}", key=one.key, roles=("invited",))
                for one in self.invitations
            ),
            *(
                Holder(name=f"removed machine {key[:8]}", key=key, roles=("invited",))
                for key in self.removed
            ),
            *(Holder(name=one.name, key=one.key, roles=("invited",)) for one in self.departed),
        ]

    def make_membership(
        self, machine: Member, controller_key: str, *, has_direct_route: bool = False
    ) -> Membership:
        """The membership of a machine: the part of the site that it may know."""
        if machine.tier not in TIERS:
            return Membership(name=machine.name, tier=machine.tier)
        roles_of_peers = ROLES_OF_PEERS | (ROLES_ON_DIRECT_ROUTE if has_direct_route else {})
        peers = [
            Holder(name=other.name, key=other.key, roles=roles)
            for other in self.machines
            if other is not machine and (roles := roles_of_peers.get((machine.tier, other.tier)))
        ]
        upstream_tiers = TIERS[TIERS.index(machine.tier) + 1 :][: 2 if has_direct_route else 1]
        upstreams = [
            ServerPlace(key=other.key, place=other.place)
            for other in self.machines
            if other.tier in upstream_tiers and other.place
        ]
        controller = Holder(name="controller", key=controller_key, roles=CONTROLLER_ROLES)
        return Membership(
            name=machine.name,
            tier=machine.tier,
            allowed=(controller, *self._list_keys_of_people(), *peers),
            upstreams=tuple(upstreams),
            number=self.number,
            is_ephemeral=machine.is_ephemeral,
        )


def add_source_host(place: Place, source: str) -> Place:
    """The place with the host from which the server's connection came.

    Behind NAT, that is the server's public host.
    """
    return replace(place, hosts=tuple(dict.fromkeys((source, *place.hosts[:3]))))


def get_token_id(key: str) -> str:
    """The id of the token with this public key."""
    return key[:8]


def format_utc_minute(at_s: float) -> str:
    """A time in UTC, to the minute."""
    return datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%d %H:%M UTC")


def has_members(folder: Path) -> bool:
    """Whether `drlctl init` has made this folder."""
    return (folder / MEMBERS_NAME).exists() or get_spare_path(folder / MEMBERS_NAME).exists()


def read_members(folder: Path) -> Members:
    """The members of a site. Raises InvalidConfig."""
    check_format_with_spare(folder / MEMBERS_NAME, MEMBERS_FORMAT)
    members = read_with_spare(
        folder / MEMBERS_NAME,
        Members,
        "the members of a site",
        InvalidConfig,
        "restore it from a backup",
    )
    if members is None:
        raise InvalidConfig(
            f"{folder} has no site: run this on the controller's host, as the user who ran `drlctl"
            " init`"
        )
    return members


@contextlib.contextmanager
def edit_members(folder: Path) -> Iterator[Members]:
    """Yield the members under a lock.

    Unless the block fails, save changes and update the keyring. Raises InvalidConfig and OSError.
    """
    read_members(folder)  # a folder without a site gets no lock file
    path = folder / MEMBERS_NAME
    with hold_lock(folder / ".members.lock"):
        before = read_members(folder)
        # A second copy for the caller to edit, so that a comparison shows the changes.
        members = read_members(folder)
        yield members

        # A change of `ahead` alone gets no number. Otherwise any device could make all others write
        # a new membership to their disks.
        if replace(members, ahead=before.ahead) != before:
            # The step is random and even, for the reasons that `Members.changes` gives.
            members.changes = [
                *members.changes[-MAX_CHANGES:],
                members.number + 2 * (1 + secrets.randbelow(1 << 24)),
            ]
        if members != before:
            # `describe_disk` is empty for a healthy disk. The spare copy may go only if the main
            # file is intact.
            if (
                members.removed != before.removed
                and describe_disk(folder, "")
                and path.read_bytes() == encode_json(before)
            ):
                # On a full disk, this makes room to save a removal.
                get_spare_path(path).unlink(missing_ok=True)
            write_json(path, members)

        with contextlib.suppress(OSError):  # the controller works without these copies
            write_with_spare(path, encode_json(members))
            write_allowed(folder / "keys", members.list_holders())
