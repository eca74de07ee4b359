"""The membership of a machine whose node runs, and the thread that follows it.

`run_machine` (operate/joined_node.py) starts a Follower beside the node. Its thread keeps a
connection to the controller, and repeats:
    1. answer calls, and take new ones: with a call, a command on the controller's host asks a
       device to play an episode, or for its status
    2. put a new membership into effect, which changes the keys that the node trusts and its
       upstream servers
    3. if the controller is lost, look for it at its other hosts
    4. save what has changed in machine.json
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from drlctl.runtime.errors import DrlctlError, InvalidConfig, NewerFormat, NotAllowed
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.keys.keyring import hold_allowed
from drlctl.runtime.messages import Membership, MembershipQuery, Place
from drlctl.runtime.messages.health import Condition
from drlctl.runtime.transport.addresses import is_wildcard, parse_host, parse_port
from drlctl.runtime.transport.frames import to_frames
from drlctl.runtime.transport.ip_version import hosts_for_others
from drlctl.runtime.transport.sockets import Context, Dealer, Poller, Waker
from drlctl.site.calls import CallAnswerer
from drlctl.site.folder import describe_disk
from drlctl.site.local_nodes import format_node_address
from drlctl.site.machine import (
    GLANCE_S,
    REPLY_TIMEOUT_S,
    Machine,
    NodeOptions,
    exchange,
    read_machine,
    save_machine,
)
from drlctl.site.members import has_members
from drlctl.site.neighbourhood import find_lending_place
from drlctl.site.tokens import MAX_HOSTS

AGAIN_S = 2.0
"""Time between two looks at the disk and the connection."""
LONGEST_PAUSE_S = 60.0
"""Longest pause between two searches for a lost controller at its other hosts."""


class RunningMember:
    """The state of a machine in memory.

    A change takes effect at once, and is saved when the disk allows that.
    """

    def __init__(self, folder: Path, machine: Machine) -> None:
        self.folder = folder
        self.refusal = ""
        """The controller's reason, if it has refused the machine."""
        self.disk_fault = ""
        self.is_saved = False
        self.lending_port = machine.lending_port
        """The port for neighbours. The node's thread sets it, and the follower's takes it up."""
        self._use(machine)

    @property
    def condition(self) -> Condition:
        """The machine's membership number and faults, which its node reports."""
        refused = self.refusal and f"is refused by its controller: {self.refusal}"
        return Condition(
            membership=self.machine.membership.number,
            faults={"disk": self.disk_fault, "membership": refused},
        )

    @property
    def is_dismissed(self) -> bool:
        """Whether the machine is ephemeral and refused. It then exits, so that it is replaced."""
        return self.machine.membership.is_ephemeral and bool(self.refusal)

    def follow(self, membership: Membership) -> None:
        """Use a new membership from the controller."""
        self.refusal = ""
        self._use(replace(self.machine, membership=membership))

    def leave(self, reason: str) -> None:
        """Record the machine's removal, and make the number of its membership odd.

        A controller gives only even numbers. So one that is restored from a backup before the
        removal repeats it. An ephemeral machine keeps its number, because a refusal
        to return need not be final.
        """
        membership = self.machine.membership
        if not membership.is_ephemeral:
            self.follow(replace(membership, number=membership.number | 1))
        self.follow(replace(self.machine.membership, neighbours=None))
        self.refusal = reason
        log_state("the controller refuses this machine", {"reason": reason}, "error")

    def move(self, host: str) -> None:
        """Record that the controller now answers at another host."""
        hosts = dict.fromkeys([self.machine.controller_host, *self.machine.earlier_hosts])
        earlier = tuple(hosts)[:MAX_HOSTS]
        self._use(replace(self.machine, controller_host=host, earlier_hosts=earlier))
        log_state("the controller has another address", {"host": host})

    def keep_lending_port(self) -> None:
        """Make `lending_port` a part of the machine, which is saved and told to the controller."""
        if self.lending_port != self.machine.lending_port:
            self._use(replace(self.machine, lending_port=self.lending_port))

    def save(self) -> None:
        """Write what is unsaved, and look at the disk.

        Options that a command has saved for the next start stay.
        """
        error = ""
        try:
            if not self.is_saved:
                save_machine(self.folder, replace(self.machine, options=self._read_options()))
                self.is_saved = True
        except OSError as exc:
            error = exc.strerror or str(exc)
        except NewerFormat as exc:
            error = str(exc)

        fault = describe_disk(self.folder, error)
        if fault and not self.disk_fault:
            log_state("the disk fails", {"reason": fault}, "error")
        self.disk_fault = fault

    def _read_options(self) -> NodeOptions:
        with contextlib.suppress(InvalidConfig):
            return (read_machine(self.folder) or self.machine).options
        return self.machine.options

    def _use(self, machine: Machine) -> None:
        upstreams = {
            server.key: machine.list_addresses(server) for server in machine.membership.upstreams
        }
        hold_allowed(
            self.folder / "keys",
            tuple(
                replace(one, addresses=upstreams.get(one.key, ()))
                for one in machine.membership.allowed
            ),
        )
        self.machine = machine
        self.is_saved = False


class Follower:
    """Fetches a member's memberships from the controller, and takes calls over the same connection.

    Call `close` at the end.

    `on_saved` is called repeatedly for as long as the member's state is saved on the disk.
    """

    def __init__(self, member: RunningMember, on_saved: Callable[[], None]) -> None:
        self._member = member
        self._on_saved = on_saved
        self._is_closing = False
        self._lending_place = find_lending_place(member.machine)
        """The place that the controller has last been told."""
        self._dealers: dict[str, Dealer] = {}
        """Host -> connection to the controller. There are several only during a search."""

        # The node beside the controller keeps the address of `init`.
        self._may_search = not has_members(member.folder.parent)
        self._pause_s = AGAIN_S
        self._search_at_s = time.monotonic() + GLANCE_S
        machine = member.machine
        with contextlib.ExitStack() as stack:
            self._context = stack.enter_context(Context(str(member.folder / "keys")))
            self._waker = stack.enter_context(contextlib.closing(Waker()))
            stack.callback(self._connect, [])
            self._connect([machine.controller_host])
            self._calls = CallAnswerer(
                format_node_address(member.folder, machine),
                machine.options.allowed_policies or (),
                self._waker.wake,
            )
            stack.callback(self._calls.close)
            self._resources = stack.pop_all()

        self._thread = threading.Thread(target=self._run, name="membership", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop following."""
        self._is_closing = True
        self._waker.wake()
        self._thread.join()

    def _run(self) -> None:
        with self._resources:
            while not self._is_closing:
                try:
                    self._step()
                except NotAllowed as exc:
                    self._member.leave(str(exc))
                except (DrlctlError, OSError) as exc:
                    log_state("this machine keeps its peers", {"reason": str(exc)}, "error")
                self._member.save()
                if self._member.is_saved:
                    self._on_saved()

    def _step(self) -> None:
        dealer = self._dealers[self._member.machine.controller_host]
        Poller([self._waker, *dealer.endpoints]).wait(AGAIN_S)
        self._waker.clear()
        while self._calls.replies:
            dealer.send(self._calls.replies.popleft())

        # Counts the traffic and fits TCP's time limit; silence never ends the connection.
        dealer.look(math.inf, time.perf_counter())
        # `exchange` also hands the calls that have arrived to `_calls`.
        membership = exchange(dealer, partial(make_query, self._member.machine), self._calls.take)
        if membership is not None:
            self._member.follow(membership)
        self._tell_lending_place(dealer)
        if self._may_search:
            self._search(is_connected=dealer.is_open, at_s=time.monotonic())

    def _tell_lending_place(self, dealer: Dealer) -> None:
        """Repeat a device's query if it has begun or ended to share, or has another address."""
        self._member.keep_lending_port()
        machine = self._member.machine
        place = find_lending_place(machine)
        if place != self._lending_place and dealer.send(to_frames(make_query(machine))):
            self._lending_place = place

    def _search(self, *, is_connected: bool, at_s: float) -> None:
        """While the controller is lost, try all its hosts for a moment, with growing pauses.

        One call opens the connections, and a later one looks which has succeeded. `_search_at_s` is
        the time of whichever comes next.
        """
        if not is_connected and at_s < self._search_at_s:
            return
        # The pause is over: open connections to all hosts.
        if not is_connected and len(self._dealers) == 1:
            self._search_at_s = at_s + min(self._pause_s, REPLY_TIMEOUT_S)
            self._connect(self._member.machine.controller_hosts)
            return
        if is_connected:
            self._pause_s = AGAIN_S
        elif found := [host for host, dealer in self._dealers.items() if dealer.can_send]:
            self._member.move(found[0])
        else:
            self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S)

        self._search_at_s = at_s + self._pause_s
        self._connect([self._member.machine.controller_host])  # ends the search

    def _connect(self, hosts: list[str]) -> None:
        """Have connections to exactly these hosts: close all others, and open the missing ones."""
        for host in self._dealers.keys() - hosts:
            self._dealers.pop(host).close()
        for host in hosts - self._dealers.keys():
            address = replace(self._member.machine, controller_host=host).controller
            self._dealers[host] = self._context.open_dealer(
                address, is_watched=True, has_heartbeats=True, counts_attempts=True
            )


def make_query(machine: Machine) -> MembershipQuery:
    """The membership query of a running node. A server, and a device that shares, add a place."""
    membership = machine.membership
    query = MembershipQuery(
        request_id=0, number=membership.number, safeguards=membership.safeguards
    )
    if membership.tier == "device":
        return replace(query, place=find_lending_place(machine))
    exact = machine.options.address or (
        "" if is_wildcard(machine.listen) else parse_host(machine.listen)
    )
    hosts = (exact,) if exact else tuple(hosts_for_others()[:1])
    return replace(
        query, place=Place(hosts=hosts, port=parse_port(machine.listen)), is_exact=bool(exact)
    )
