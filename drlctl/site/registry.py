"""The part of the controller that admits machines, and tells them their peers."""

from __future__ import annotations

import logging
import time
from pathlib import Path

from msgspec.structs import replace

from drlctl.runtime.errors import DrlctlError, NotAllowed
from drlctl.runtime.files import file_state
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.keys.keyring import Holder, Keyring
from drlctl.runtime.messages import DeviceReport, JoinQuery, Membership, MembershipQuery, Message, NodeReport, Observation, Place, Refused
from drlctl.runtime.messages.site import Member
from drlctl.site.description import read_description
from drlctl.site.members import MEMBERS_NAME, Members, changing_members, read_members, seen_from

log = logging.getLogger(__name__)

REMOVED = "this machine was removed from its site; `drlctl join` with a new token admits it again"


class Registry:
    """The members of a site, as a running controller knows them.  Raises InvalidConfig and OSError for a damaged folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._key = Keyring(folder / "keys").own.public
        self._followers: dict[str, tuple[bytes, MembershipQuery, str]] = {}
        """Key of a machine -> its latest connection, the question on it, and the host from which that came."""
        self._told: dict[str, Membership] = {}
        self._state: object = None
        self._is_failing = False
        self._has_direct_route = False
        self._read()

    @property
    def machines(self) -> list[Member]:
        """The machines that have joined."""
        return self._members.machines

    @property
    def removed(self) -> list[str]:
        """The keys of the machines that were removed."""
        return self._members.removed

    def answer(self, sender: Holder, query: JoinQuery | MembershipQuery, peer: bytes, source: str) -> Membership | Refused:
        """`source`: the host from which the question came; empty if that is the controller's own."""
        try:
            if isinstance(query, JoinQuery):
                return replace(self._admit(sender.key, query), request_id=query.request_id)
            if (machine := self._members.machine(sender.key)) is None:
                raise NotAllowed(REMOVED if sender.key in self.removed else f"{sender.name} is not a machine of this site")
            if machine in self._members.people:
                return self._answer_person(machine, query)
        except (DrlctlError, OSError) as exc:
            return Refused(request_id=query.request_id, message=str(exc))
        self._followers[machine.key] = peer, query, source
        self._told[machine.key] = self._membership(machine)
        return replace(self._told[machine.key], request_id=query.request_id)

    def refusal(self, sender: Holder, message: Message) -> str:
        """Why a key may not send another message to the controller; empty if the site has nothing against it."""
        if sender.key in self.removed:
            return REMOVED
        if not sender.is_trusted:
            return "this key may only ask to join"
        claimed = message.tier if isinstance(message, NodeReport) else "device" if isinstance(message, DeviceReport | Observation) else None
        tier = self._tiers.get(sender.key, claimed)
        return "" if claimed in (None, tier) else f"{sender.name} has joined as {tier}, not as {claimed}"

    def changes(self, *, has_direct_route: bool = False) -> list[tuple[bytes, Membership | Refused]]:
        """The memberships that have changed, each with its machine's connection.  Call it at least once a second.

        `has_direct_route`: whether the release in use lets devices send requests straight to the cloud.
        """
        if has_direct_route != self._has_direct_route:
            self._has_direct_route = has_direct_route
            self._state = None
        try:
            if self._state == self._files() and all(self._place(machine) == machine.place for machine in self.machines):
                return []
            self._read()
        except (DrlctlError, OSError) as exc:
            if not self._is_failing:
                log.error("the members of the site stay as they were: %s", exc)
            self._is_failing = True
            return []
        self._is_failing = False
        before = self._told
        self._told = {machine.key: self._membership(machine) for machine in self.machines if machine.key in before}
        gone = [(self._followers.pop(key)[0], Refused(request_id=0, message=REMOVED)) for key in before.keys() - self._told.keys()]
        return [*gone, *((self._followers[key][0], told) for key, told in self._told.items() if told != before[key])]

    def _answer_person(self, person: Member, query: MembershipQuery) -> Membership:
        if person.key in read_members(self._folder).removed:  # a person asks only once, and would not hear of it a moment later
            raise NotAllowed(REMOVED)
        membership = replace(self._membership(person), request_id=query.request_id)
        if person.tier != "trainer":
            return membership
        return replace(membership, machines=tuple(self.machines), description=read_description(self._folder))

    def _admit(self, token_key: str, query: JoinQuery) -> Membership:
        with changing_members(self._folder) as members:
            num_before = len(members.everybody)
            machine = members.admit(token_key, query, self._key, time.time())
        self._use(members)
        if len(members.everybody) > num_before:
            log_state("a machine has joined", {"name": machine.name, "tier": machine.tier})
        return self._membership(machine)

    def _read(self) -> None:
        """Read the folder, and save where the servers are."""
        state = self._files()
        with changing_members(self._folder) as members:
            for machine in members.machines:
                machine.place = self._place(machine)
        self._use(members)
        self._state = state

    def _use(self, members: Members) -> None:
        self._members = members
        self._servers = replace(members, machines=[machine for machine in members.machines if machine.tier != "device"])
        self._tiers = {machine.key: machine.tier for machine in members.machines}

    def _place(self, machine: Member) -> Place | None:
        if machine.key not in self._followers or machine.tier == "device":
            return machine.place
        _, query, source = self._followers[machine.key]
        if query.place is None or query.is_exact:
            return query.place or machine.place
        return seen_from(query.place, source) if source else Place(port=query.place.port)

    def _membership(self, machine: Member) -> Membership:
        members = self._servers if machine.tier == "device" else self._members  # a device hears of no other device
        return members.membership(machine, self._key, has_direct_route=self._has_direct_route)

    def _files(self) -> object:
        return file_state(self._folder / MEMBERS_NAME), file_state(self._folder / "keys" / "allowed.json")
