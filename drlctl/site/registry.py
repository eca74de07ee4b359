"""The part of the controller that admits machines and tells them their peers.

It also knows which change each machine has confirmed.

The daemon passes each query to `answer`. Once a second it calls `follow`, and sends the memberships
that `take_changes` returns. Commands such as `drlctl token` only edit members.json, and the
registry notices that the file has changed.

Each change of the site has a number, and a machine confirms a change by reporting that number. A
machine whose membership has a number that the site does not know is "ahead": the controller was
restored from a backup. Such a machine gets neither peers nor releases until the owner gives up the
lost changes. The removals and limits among them return at once (safeguards.py).

An ephemeral machine departs when it says that it leaves, or when `expire` finds it silent.
Its next query makes it a member again.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.monitoring.health import blame
from drlctl.runtime.errors import DrlctlError, NotAllowed
from drlctl.runtime.host.advice import quote
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.keys.keyring import Holder, Keyring, hold_allowed
from drlctl.runtime.messages import (
    TIERS,
    DeviceReport,
    JoinQuery,
    Membership,
    MembershipQuery,
    Message,
    Place,
    Refused,
    Tier,
)
from drlctl.runtime.messages.health import Problem
from drlctl.runtime.messages.site import Member
from drlctl.runtime.storage.files import encode_json, read_file_state
from drlctl.site.folder import describe_disk
from drlctl.site.members import MEMBERS_NAME, Members, add_source_host, edit_members, read_members
from drlctl.site.neighbourhood import Neighbourhood
from drlctl.site.safeguards import Safeguards, read_safeguards, recover, sign_safeguards
from drlctl.site.site_config import read_site_config, redact_site_config

log = logging.getLogger(__name__)

REMOVED = "this machine was removed from its site; `drlctl join` with a new token admits it again"
RESTORED = (
    "knows changes that the controller has lost, and keeps its peers and its release; restore a"
    " newer backup, or repeat the releases (--no-canary) since this one, and then run `drlctl"
    " rollback --to-backup`"
)
LOST_LIMITS = (
    "was restored from a backup, and keeps the stricter limits of its lost releases; repeat these"
    " releases (--no-canary), and then run `drlctl rollback --to-backup`"
)
CONFIRM_S = 10.0
EXPIRY_S = 50.0
"""An ephemeral machine departs after it has been down for this long: a minute of silence."""
MAX_NAMED = 8


class SiteFacts(NamedTuple):
    """The facts from the running controller that change memberships, as the owner's commands do."""

    release: str = ""
    """The hash of the release in use, and the owner's limits."""
    has_direct_route: bool = False
    """Whether that release lets devices send requests straight to the cloud."""
    silent_servers: frozenset[str] = frozenset()
    """The names of the servers that have stopped reporting.

    They go to the end of the list of machines.
    """


class Registry:
    """The members of a site, as a running controller knows them.

    Raises InvalidConfig for a damaged folder.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._own_key = Keyring(folder / "keys").own
        self._key = self._own_key.public
        self._followers: dict[str, tuple[bytes, MembershipQuery, str]] = {}
        """The running nodes, which are sent each change.

        Each key maps to its latest connection, the query on it, and the host that sent it.
        """
        self._due: set[str] = set()
        """The keys of the machines that have yet to be sent their new membership."""
        self._confirmed: dict[str, int] = {}
        """Key of a machine -> the number of the membership that it has confirmed."""
        self._shown: dict[str, Safeguards] = {}
        """Key of a machine that is ahead -> the safeguards that it has shown."""
        self._down_since_s: dict[str, float] = {}
        """Key of an ephemeral machine that does not report -> when `expire` first noticed that."""
        self._state: object = None
        """The state of the files when they were last read.

        It is None if `refresh` must read them again.
        """
        self._has_new_ahead = False
        """Whether a machine is newly ahead.

        The next `follow` then has the files read again, which records that in `Members.ahead`.
        """
        self._facts = SiteFacts()
        self.members = Members(listen="", http="")
        self._hosts: tuple[str, ...] = ()
        self._changed_at_s = 0.0
        self._error = ""
        self._read()

    def answer(
        self, sender: Holder, query: JoinQuery | MembershipQuery, peer: bytes, source: str
    ) -> Membership | Refused | None:
        """Answer a query; None for a machine that is ahead.

        `source`: the sender's host; empty if that is the controller's own.
        """
        self.refresh()
        try:
            if isinstance(query, JoinQuery):
                return replace(self._admit(sender.key, query), request_id=query.request_id)
            if not query.is_leaving:
                self._readmit(sender.key)
            if (machine := self._by_key.get(sender.key)) is None:
                raise NotAllowed(
                    REMOVED
                    if sender.key in self.members.removed
                    else f"{sender.name} is not a machine of this site"
                )
            membership = replace(self._make_membership(machine), request_id=query.request_id)
            if query.is_leaving and machine.is_ephemeral:
                self._depart([machine], "it has stopped")
                return membership
            if machine.tier == "trainer":
                return replace(
                    membership,
                    machines=tuple(self.members.machines),
                    site_config=redact_site_config(read_site_config(self._folder)),
                )
        except (DrlctlError, OSError) as exc:
            return Refused(request_id=query.request_id, message=str(exc))

        # A command or a person asks, and wants only this one reply.
        if query.number is None or machine.tier not in TIERS:
            return membership

        self._add_follower(machine, query, peer, source)
        return None if self.is_ahead(machine.key) else membership

    def _add_follower(
        self, machine: Member, query: MembershipQuery, peer: bytes, source: str
    ) -> None:
        self._followers[machine.key] = peer, query, source
        if self._find_place(machine) != machine.place:
            self._state = None  # the next `refresh` saves the server's new address

        self.confirm(machine.key, query.number or 0)
        if self.is_ahead(machine.key):
            self._state = None  # the next `refresh` recovers what the machine knows
            if safeguards := read_safeguards(query.safeguards, self._key):
                self._shown[machine.key] = safeguards

    def confirm(self, key: str, number: int) -> None:
        """Record that a machine has the membership with this number."""
        if number and number != self._confirmed.get(key):
            self._confirmed[key] = number
            self._has_new_ahead |= self.is_ahead(key)

    def postpone_expiry(self, key: str) -> None:
        """Record that a machine is alive, although it may not report yet."""
        self._down_since_s.pop(key, None)

    def expire(self, heard: Collection[str], at_s: float) -> list[bytes]:
        """Let the ephemeral machines depart that have been down for EXPIRY_S.

        `heard`: the names of the machines that report. Returns the connections to close, so that
        a machine that has only been paused connects again, and so returns.
        """
        down = [one for one in self.members.machines if one.is_ephemeral and one.name not in heard]
        self._down_since_s = {one.key: self._down_since_s.get(one.key, at_s) for one in down}
        expired = [one for one in down if at_s - self._down_since_s[one.key] >= EXPIRY_S]
        if not expired:
            return []

        connections = [self._followers[one.key][0] for one in expired if one.key in self._followers]
        try:
            self._depart(expired, "it does not report")
        except DrlctlError, OSError:  # health names the disk, and the next call tries again
            return []
        return connections

    def is_ahead(self, key: str) -> bool:
        """Whether this machine knows a change that the controller has lost."""
        return self.members.has_lost(self._confirmed.get(key, 0))

    def list_unconfirmed(self) -> dict[Tier, list[str]]:
        """Tier -> the names of its first few machines that have not confirmed the last removal."""
        done = {
            key
            for key, number in self._confirmed.items()
            if self.members.has_made(number) and number > self.members.removed_after
        }
        missing = [one for one in self.members.machines if one.key not in done]
        return {
            tier: [one.name for one in missing if one.tier == tier][:MAX_NAMED] for tier in TIERS
        }

    def find_problems(self, heard: Collection[str]) -> Iterator[Problem]:
        """The problems of the members and of the controller's disk.

        `heard`: the names of the machines that report.
        """
        is_overdue = time.monotonic() - self._changed_at_s > CONFIRM_S
        for machine in self.members.machines:
            name = machine.name
            if name not in heard and machine.is_ephemeral:
                yield blame(
                    "down", name, "has joined, but does not report; if that lasts, it expires"
                )
            elif name not in heard:
                advice = (
                    "if that lasts, check its power and network, or run `drlctl token revoke"
                    f" --member {quote(name)}`"
                )
                yield blame("down", name, f"has joined, but does not report; {advice}")
            if self.is_ahead(machine.key):
                yield blame("backup", name, RESTORED)
            elif (
                name in heard
                and is_overdue
                and self._confirmed.get(machine.key, self.members.number) != self.members.number
            ):
                yield blame(
                    "membership",
                    name,
                    "has not confirmed the site's last change; see its log, and restart it",
                )

        yield from (blame("backup", name, RESTORED) for name in self.members.ahead)
        if self.members.lost_limits and not self.members.ahead:
            yield blame("backup", "controller", LOST_LIMITS)
        if fault := describe_disk(self._folder, self._error):
            yield blame("disk", "controller", fault)

    def explain_refusal(self, sender: Holder, message: Message) -> str:
        """Why this sender may not send this message to the controller; empty if it may."""
        if sender.key not in self._by_key and sender.key in self.members.removed:
            return REMOVED
        if not sender.is_trusted:
            return "this key may only ask to join"
        if isinstance(message, DeviceReport):
            claimed = "device"
        else:
            claimed = getattr(message, "tier", "")

        # Only a member has a tier with which its claim can be compared.
        tier = self._by_key[sender.key].tier if sender.key in self._by_key else claimed
        if claimed in ("", tier):
            return ""
        return f"{sender.name} has joined as {tier}, not as {claimed}"

    def follow(self, facts: SiteFacts) -> None:
        """Take in the facts and the addresses of this host. Call it once a second."""
        hosts = self.members.public_hosts
        if (facts.has_direct_route, hosts) != (self._facts.has_direct_route, self._hosts):
            self._due.update(self._followers)
        if facts != self._facts or self._has_new_ahead or self._error:
            self._state = None
        self._facts = facts
        self._hosts = hosts

    def refresh(self) -> None:
        """Read the members again if they have changed."""
        try:
            if self._state != self._stat_files():
                self._read()
        except DrlctlError as exc:
            if not self._error:
                log.error("the members of the site stay as they were: %s", exc)
            self._error = str(exc)

    def take_changes(
        self, *, only_servers: bool = False
    ) -> list[tuple[bytes, Membership | Refused]]:
        """The memberships that have changed, each with its machine's connection."""
        self.refresh()
        if only_servers:
            due = self._due & {server.key for server in self._servers.machines}
        else:
            due = self._due.copy()

        self._due -= due
        changes: list[tuple[bytes, Membership | Refused]] = []
        for key in due:
            if key not in self._by_key:
                changes.append(
                    (self._followers.pop(key)[0], Refused(request_id=0, message=REMOVED))
                )
            elif not self.is_ahead(key):
                changes.append((self._followers[key][0], self._make_membership(self._by_key[key])))
        return changes

    def _admit(self, token_key: str, query: JoinQuery) -> Membership:
        with edit_members(self._folder) as members:
            num_before = len(members.everybody)
            machine = members.admit(token_key, query, self._key, time.time())
        self._use(members)
        if len(members.everybody) > num_before:
            log_state("a machine has joined", {"name": machine.name, "tier": machine.tier})
        return self._make_membership(machine)

    def _readmit(self, key: str) -> None:
        if key in self._by_key or (machine := self.members.find_departed(key)) is None:
            return

        with edit_members(self._folder) as members:
            members.readmit(key, time.time())
        self._use(members)
        log_state("a machine has returned", {"name": machine.name, "tier": machine.tier})

    def _depart(self, machines: list[Member], reason: str) -> None:
        with edit_members(self._folder) as members:
            for machine in machines:
                members.depart(machine.key)

        for machine in machines:
            self._followers.pop(machine.key, None)
            self._confirmed.pop(machine.key, None)
            self._down_since_s.pop(machine.key, None)
            self._due.discard(machine.key)
            log_state("a machine has left", {"name": machine.name, "reason": reason})
        self._use(members)

    def _read(self) -> None:
        """Read the members, and add what only the controller knows.

        That takes effect even if it cannot be saved.
        """
        self._state = self._stat_files()
        self._has_new_ahead = False
        try:
            with edit_members(self._folder) as members:
                self._add_live_facts(members)
            self._error = ""
        except OSError as exc:
            members = read_members(self._folder)
            self._add_live_facts(members)
            self._error = str(exc)
        self._use(members)

    def _add_live_facts(self, members: Members) -> None:
        members.release = self._facts.release or members.release
        self._recover(members)
        # Edges and jobs use the first cloud, and a device tries only its first MAX_EDGES addresses.
        members.machines.sort(key=lambda machine: machine.name in self._facts.silent_servers)
        for machine in members.machines:
            machine.place = self._find_place(machine)
            if members.has_lost(self._confirmed.get(machine.key, 0)):
                members.ahead[machine.name] = self._confirmed[machine.key]

    def _recover(self, members: Members) -> None:
        """Repeat the removals that a restore has undone, and note the limits that it has lost."""
        for machine in list(members.machines):
            number = self._confirmed.get(machine.key, 0)
            if not members.has_lost(number):
                continue
            if (shown := self._shown.get(machine.key)) and members.has_lost(shown.number):
                recover(members, shown)

            has_heard_of_its_removal = number % 2 == 1
            if has_heard_of_its_removal and machine in members.machines:
                members.remove(machine.name)

    def _use(self, members: Members) -> None:
        """Put these members into effect.

        If they have changed, each following machine is due for its new membership.
        """
        if replace(members, ahead=self.members.ahead) != self.members:
            self._due.update(self._followers)
            self._changed_at_s = time.monotonic()

        self.members = members
        self._safeguards = sign_safeguards(members, self._own_key)
        self._servers = replace(
            members, machines=[machine for machine in members.machines if machine.tier != "device"]
        )
        """`members` without the devices."""
        self._neighbourhood = Neighbourhood(members)
        self._by_key = {member.key: member for member in members.everybody}
        self._hosts = members.public_hosts

        # The keys that may connect are in allowed.json. If that file differs, as when it could not
        # be saved, a list in memory replaces it. Otherwise the list is empty, and the file applies.
        # So the key of a new token works as soon as a command writes it there.
        holders = members.list_holders()
        with suppress(OSError):
            if (self._folder / "keys" / "allowed.json").read_bytes() == encode_json(holders):
                holders = []
        hold_allowed(self._folder / "keys", tuple(holders))

    def _find_place(self, machine: Member) -> Place | None:
        """Where others reach a machine, by its latest query.

        Without such a query, the saved place stays.
        """
        if machine.key not in self._followers:
            return machine.place
        _, query, source = self._followers[machine.key]
        if machine.tier == "device":  # its neighbours are on its side of any NAT
            return query.place
        if query.place is None or query.is_exact:  # exact: the server's operator has named its host
            return query.place or machine.place
        if source:
            return add_source_host(query.place, source)
        return Place(port=query.place.port)  # a place without hosts means the controller's host

    def _make_membership(self, machine: Member) -> Membership:
        # A device hears of no other device, except its neighbours.
        members = self._servers if machine.tier == "device" else self.members
        return replace(
            members.make_membership(
                machine, self._key, has_direct_route=self._facts.has_direct_route
            ),
            controller_hosts=self._hosts,
            neighbours=self._neighbourhood.list_neighbours(machine),
            safeguards=self._safeguards if machine.tier in TIERS else None,
        )

    def _stat_files(self) -> object:
        members = read_file_state(self._folder / MEMBERS_NAME)
        allowed = read_file_state(self._folder / "keys" / "allowed.json")
        return members, allowed
