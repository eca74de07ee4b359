"""The controller daemon: sockets, signals and HTTP around `Supervisor`.

The Supervisor reads the nodes' reports and chooses their release.

The daemon answers each report with a Rollout: the releases that the node should hold. It also lets
machines join the site (`Registry`), and passes calls from this host on to devices (`Relay`).

    one thread    poll > up to BATCH messages, each: decode, read, answer > tell the nodes of a
                  change > poll
    each second   look whether the operator has ordered a release; save the state of the rollout
    two threads   load and verify releases, which the loop takes between two messages; read files
                  for the nodes
    SIGTERM       save the state and stop; the devices go on deciding

Signal handlers only set a flag and wake the loop.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.controller.dashboard.routes import make_page_routes
from drlctl.controller.metrics import Metrics
from drlctl.controller.recorder import Recorder
from drlctl.controller.release_keeper import ReleaseKeeper
from drlctl.controller.roster import Sender
from drlctl.controller.shares import TimeShares
from drlctl.controller.summary import add_devices
from drlctl.controller.supervisor import SILENT_S, Supervisor
from drlctl.monitoring.health import blame
from drlctl.monitoring.http_status import PagesConfig
from drlctl.monitoring.systemd import notify_systemd
from drlctl.releases.file_server import FileServer
from drlctl.releases.release_source import ReleaseSource
from drlctl.runtime.core.reports.other_versions import OtherVersions
from drlctl.runtime.errors import MalformedMessage, OtherVersion
from drlctl.runtime.host.limits import allow_open_files
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.host.signals import stop_on_signals
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import (
    ChunkQuery,
    ControllerReport,
    DeviceCall,
    DeviceReply,
    DeviceReport,
    JoinQuery,
    Membership,
    MembershipQuery,
    Message,
    NodeReport,
    Ping,
    Pong,
    Refused,
    Rollout,
    StatusQuery,
)
from drlctl.runtime.messages.health import Problem
from drlctl.runtime.transport.addresses import replace_wildcard
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.compatibility import NOTICE
from drlctl.runtime.transport.compressed_reports import expand_requests
from drlctl.runtime.transport.frames import to_frames, unseal
from drlctl.runtime.transport.sockets import Context, Descriptor, Poller, Router, Waker
from drlctl.site.folder import get_measured_dir
from drlctl.site.members import read_members
from drlctl.site.registry import REMOVED, Registry, SiteFacts
from drlctl.site.relay import Relay
from drlctl.site.safeguards import tighten_limits

log = logging.getLogger(__name__)

BATCH = 64
"""Messages that are answered before the loop checks signals."""
IDLE_S = 0.5
"""Longest time between two iterations of the loop."""
LIVE_S = 5.0
"""Time without an iteration after which the loop counts as hung: ten idle periods."""
CHECK_S = 1.0
"""Time between two looks for silent nodes and for new releases."""
CLOUD_SILENT_S = 2.0
"""After a cloud is silent this long, the site prefers another.

That is before an edge switches by itself, so edges and jobs agree.
"""
MAX_KEPT_BYTES = 4096
"""Most bytes of a report for each of its requests; 1,000 is usual.

The observations of a larger report are dropped, so that they cannot fill the memory.
"""
MAX_UNREAD = 16
"""Messages of a connection that wait in memory.

Further ones wait in TCP's buffers, and then at their sender.
"""
STRANGER_BYTES = 24 << 20
"""The budget of all peers that are not yet trusted.

1,000 devices that connect at once to a busy controller need half of it.
"""


class Daemon:
    """The controller of the site in a folder."""

    def __init__(self, site: Path) -> None:
        """Read the site's folder, without binding any address yet.

        Raises InvalidConfig, InvalidBundle, InvalidProfile or InvalidRelease.
        """
        members = read_members(site)
        self._site = site
        self._listen = members.listen
        self._public_host = members.public_hosts[0]
        self._keys = site / "keys"
        self._pages = PagesConfig(address=members.http, keys=self._keys, hosts=members.public_hosts)
        if members.has_open_pages:
            self._pages = PagesConfig(address=members.http)

        self._page = ""
        self.metrics = Metrics(self.ready)
        self._registry = Registry(site)
        self._recorder = Recorder(get_measured_dir(site))
        self._source = ReleaseSource(site)
        self._supervisor = Supervisor(
            self._source.first, self.metrics, self._recorder, self._source.read_limits()
        )
        self._other_versions = OtherVersions("the controller")
        self._shares = TimeShares()
        self._relay = Relay()
        self._waker = Waker()
        self._releases = ReleaseKeeper(self._source, self._supervisor, self._waker.wake)
        self._rollout = self._supervisor.make_rollout()
        """The rollout that was last sent to the nodes."""
        self._files = FileServer(self._source.folder.store, self._waker.wake)
        self._is_stopping = False
        self._started_at_s = time.monotonic()
        self._ticked_at_s = self._started_at_s
        """The time of the loop's last iteration."""
        self._checked_at_s = self._started_at_s
        """The time of the last `_check`."""
        self._caught_up_at_s = self._started_at_s
        """The time of the last iteration that left no message unread."""

    def run(
        self, announce: Callable[[dict[str, object]], None], *, exit_with_parent: bool = False
    ) -> None:
        """Serve until SIGTERM, or with `exit_with_parent` until stdin closes.

        `announce` is called once, with the addresses.
        """
        allow_open_files()
        with contextlib.ExitStack() as stack:
            # First, so that no signal interrupts the closing.
            stack.enter_context(stop_on_signals(self._stop))
            stack.callback(self._waker.close)
            stack.callback(self._source.close)
            stack.callback(self._releases.close)
            stack.callback(self._files.close)
            stack.callback(self._recorder.close)
            page = make_page_routes(self._supervisor, self.ready, self._site)
            context = stack.enter_context(Context(str(self._keys)))
            router = context.open_router(
                self._listen, max_unread=MAX_UNREAD, stranger_bytes=STRANGER_BYTES
            )
            stack.enter_context(contextlib.closing(router))
            http = stack.enter_context(contextlib.closing(self._pages.serve(self, page)))
            self._page = replace_wildcard(http.address, self._public_host)
            parent = Descriptor(0) if exit_with_parent else None
            poller = Poller([router, self._waker, *([parent] if parent else [])])
            self._releases.save()
            self._follow_members(router)
            announce(
                {
                    "ready": True,
                    "address": router.address,
                    "http": http.address,
                    "policies": self._list_policies(),
                }
            )
            stack.enter_context(notify_systemd(self))
            gc.collect()

            # These objects live until the end; frozen, they do not lengthen the collector's pauses.
            gc.freeze()
            self._loop(router, poller, parent)

    # ------------------------------------------------------------ status pages

    def live(self) -> bool:
        """Whether the loop runs."""
        return time.monotonic() - self._ticked_at_s < LIVE_S

    def ready(self) -> bool:
        """Whether the loop runs and the daemon is not stopping."""
        return not self._is_stopping and self.live()

    def status(self) -> dict[str, object]:
        """The content of /status."""
        return {
            "ready": self.ready(),
            "live": self.live(),
            "pid": os.getpid(),
            "policies": self._list_policies(),
            "decisions": self.metrics.count_decisions(),
            "problems": msgspec.to_builtins(
                list(dict.fromkeys(self._supervisor.find_problems(time.monotonic())))
            ),
            "drift": msgspec.to_builtins(self._supervisor.drift),
            "software": SOFTWARE_VERSION,
            "rollout": msgspec.to_builtins(self._supervisor.view),
        }

    def exposition(self) -> bytes:
        """The content of /metrics."""
        self.metrics.set_policies(self._list_policies())
        self.metrics.set_drift(self._supervisor.drift.values())
        self.metrics.set_goals(self._supervisor.goals)
        self.metrics.set_edges(self._supervisor.holdings.reports)
        self.metrics.set_problems(self._supervisor.find_problems(time.monotonic()))
        return self.metrics.exposition()

    # ------------------------------------------------------------ the loop

    def _loop(self, router: Router, poller: Poller, parent: Descriptor | None) -> None:
        while not self._is_stopping:
            ready = poller.wait(IDLE_S)
            self._ticked_at_s = time.monotonic()
            if parent is not None and parent in ready and not os.read(0, 4096):
                return
            if self._waker in ready:
                self._waker.clear()
                self._releases.take_loaded()
                for reply in self._files.answers():
                    self._send(router, *reply)
                self._roll_out(router)

            self._serve(router)
            if self._ticked_at_s - self._checked_at_s >= CHECK_S:
                self._check(router)
                self._roll_out(router)

    def _check(self, router: Router) -> None:
        self._checked_at_s = self._ticked_at_s
        self._supervisor.tick(self._ticked_at_s, self._ticked_at_s - self._caught_up_at_s)
        # When it last closed a connection for lack of descriptors.
        self._supervisor.limited_at_s["files"] = router.guard.displaced_at_s
        self._follow_members(router)
        self._supervisor.tell_problems(self._ticked_at_s)
        self._releases.check()
        self._releases.save()

    def _follow_members(self, router: Router) -> None:
        """Tell the machines of a site what has changed for them.

        Also forget the removed machines, and find the problems of the others.
        """
        at_s = self._ticked_at_s
        loaded = self._supervisor.loaded
        holdings = self._supervisor.holdings  # the nodes that report, and their releases
        for connection in self._registry.expire(holdings.list_heard(), at_s):
            router.guard.cut_off(connection)

        facts = SiteFacts(
            release=loaded.file.sha256 + self._supervisor.limits.decode(),
            has_direct_route=loaded.scenario.topology.has_direct_route,
            silent_servers=self._find_silent_servers(at_s),
        )
        self._registry.follow(facts)
        for change in self._registry.take_changes():
            self._send(router, *change)

        members = self._registry.members
        self._supervisor.forget({*members.removed, *(one.key for one in members.departed)})
        holdings.ahead = members.ahead
        problems = [
            *self._registry.find_problems(holdings.list_heard()),
            *(
                Problem("upgrade", "controller", text)
                for text in self._other_versions.list_sentences(at_s)
            ),
        ]
        assert router.gatekeeper is not None, "the router has keys"
        host, refused_at_s = router.gatekeeper.last_refusal
        if at_s - refused_at_s < SILENT_S:
            problems.append(
                blame(
                    "key",
                    host,
                    "connects with an unknown key; if it joined after a restored backup, give it"
                    " a new token",
                )
            )
        self._supervisor.outer_problems = problems

    def _find_silent_servers(self, at_s: float) -> frozenset[str]:
        if at_s - self._started_at_s <= SILENT_S:  # the nodes have not had time to connect
            return frozenset()

        holdings = self._supervisor.holdings
        heard = {"edge": holdings.list_heard(), "cloud": holdings.list_heard(at_s - CLOUD_SILENT_S)}
        servers = [one for one in self._registry.members.machines if one.tier in heard]
        return frozenset(one.name for one in servers if one.name not in heard[one.tier])

    def _serve(self, router: Router) -> None:
        """Answer the waiting messages.

        Until none waits, each key has a limited share of the time, and its further ones are
        dropped.
        """
        for _ in range(BATCH):
            received = router.recv()
            if received is None:
                self._shares.clear()
                self._caught_up_at_s = self._ticked_at_s
                return
            name = Sender(received[0], router.sender).bound_name
            if not name:  # the operator's own commands have no limit
                self._answer(router, *received)
            elif not self._shares.is_used_up(name, began_at_s := time.monotonic()):
                self._answer(router, *received)
                self._shares.spend(name, time.monotonic() - began_at_s)

    def _answer(self, router: Router, peer: bytes, frames: list[Frame]) -> None:
        """Answer one message.

        The order of the branches is the access control: each refusal guards all branches below it.
        """
        sender = Sender(peer, router.sender)
        try:
            # Tensors stay encoded, because decoding them may take long.
            message, payload = unseal(frames)
        except OtherVersion as exc:
            self._refuse_version(router, sender, exc)
            return
        except MalformedMessage:
            self.metrics.malformed.inc()
            return  # without a request id there is no reply

        holder = router.sender
        assert holder is not None, "the router has keys"
        if isinstance(message, JoinQuery | MembershipQuery):
            self._answer_member(router, holder, peer, message)
        elif refusal := self._registry.explain_refusal(holder, message):
            self._refuse(router, peer, message, refusal)
        elif isinstance(message, DeviceCall | DeviceReply):
            self._relay.forward(router, holder, peer, message, frames)
        elif isinstance(message, StatusQuery) and not payload.specs:  # every other role may ask
            self._follow_members(router)
            self._send(router, peer, self._report(message.request_id))
        elif "peer" not in holder.roles:
            text = f"{holder.name} is no machine of this site, and may only ask for its status"
            self._refuse(router, peer, message, text)
        else:
            self._answer_machine(router, sender, message, len(payload.specs), len(frames[0]))

    def _answer_machine(
        self, router: Router, sender: Sender, message: Message, num_tensors: int, num_bytes: int
    ) -> None:
        """Answer a report or a query that has passed the access control of `_answer`.

        Args:
            router: The socket for the reply.
            sender: The machine that has sent the message.
            message: The decoded message.
            num_tensors: The number of tensors that came with it. A message with any is refused.
            num_bytes: The size of the message's first frame.
        """
        peer = sender.connection
        if num_tensors:
            self._refuse_unexpected(router, peer, message, num_tensors)
        elif isinstance(message, DeviceReport):
            self._read(sender, message, num_bytes)
            self._answer_report(router, sender, message)
        elif isinstance(message, NodeReport):
            self._supervisor.read_node(sender, message, self._ticked_at_s)
            self._answer_report(router, sender, message)
        elif isinstance(message, ChunkQuery):
            self._registry.postpone_expiry(sender.device_id)  # a first download may take minutes
            self._supervisor.read_chunk_query(sender.bound_name, message, self._ticked_at_s)
            self._files.ask(sender.device_id, peer, message)
        elif isinstance(message, Ping):
            self._send(router, peer, Pong(sequence=message.sequence, nodes=()))
        else:
            self._refuse_unexpected(router, peer, message, num_tensors)

    def _answer_member(
        self, router: Router, holder: Holder, peer: bytes, query: JoinQuery | MembershipQuery
    ) -> None:
        if (reply := self._registry.answer(holder, query, peer, router.sender_host)) is not None:
            self._send(router, peer, reply)
        concerns_devices = isinstance(reply, Membership) and reply.tier != "device"
        # So that its peers know a member before it connects.
        for change in self._registry.take_changes(only_servers=not concerns_devices):
            self._send(router, *change)
        # A running node asks, not a command.
        if isinstance(query, MembershipQuery) and query.number is not None:
            self._relay.connect(router, holder.name, peer)

    def _answer_report(
        self, router: Router, sender: Sender, report: DeviceReport | NodeReport
    ) -> None:
        """Reply to a report with the rollout."""
        self._registry.confirm(sender.device_id, report.condition.membership)
        rollout = self._supervisor.make_rollout(sender)
        self._send_rollout(
            router,
            sender.device_id,
            sender.connection,
            rollout,
            has_release=report.release.present > 0,
        )
        self._roll_out(router)

    def _send_rollout(
        self,
        router: Router,
        key: str,
        connection: bytes,
        rollout: Rollout,
        *,
        has_release: bool = True,
    ) -> None:
        """Send a rollout. A machine that is ahead keeps its limits, and its release if it has one.

        A machine is ahead if it knows a change of the site that the controller has lost, as after
        restoring a backup. The others get the lost limits too, where those are stricter.
        """
        if self._registry.is_ahead(key):
            rollout = Rollout(present=None if has_release else rollout.present)
        elif lost := self._registry.members.lost_limits:
            rollout = replace(rollout, limits=tighten_limits(rollout.limits, tuple(lost)))
        self._send(router, connection, replace(rollout, reads_compressed=True))

    def _read(self, sender: Sender, report: DeviceReport, num_bytes: int) -> None:
        try:
            report, expanded_bytes = expand_requests(report)
            if num_bytes + expanded_bytes > MAX_KEPT_BYTES * (1 + len(report.ended)):
                report = replace(report, origins=())
            self._supervisor.read(sender, report, self._ticked_at_s)
        except MalformedMessage:
            self.metrics.malformed.inc()
        except Exception:  # whatever a report causes, the controller goes on
            self.metrics.malformed.inc()
            log.exception(
                "a report of %r caused an error in the controller; please report it",
                sender.bound_name or report.name,
            )

    def _roll_out(self, router: Router) -> None:
        """Tell the nodes at once if the releases or the canary's turn have changed.

        A change of releases is saved first.
        """
        if (rollout := self._supervisor.make_rollout()) == self._rollout:
            return
        if (rollout.present, rollout.candidate) != (self._rollout.present, self._rollout.candidate):
            self._releases.save()
            self._follow_members(router)
            for key, connection in self._supervisor.holdings.list_servers():
                self._send_rollout(router, key, connection, rollout)

        self._rollout = rollout
        for key, device in self._supervisor.devices.items():
            self._send_rollout(
                router, key, device.sender.connection, self._supervisor.make_rollout(device.sender)
            )

    def _report(self, request_id: int) -> ControllerReport:
        own = ControllerReport(
            request_id=request_id,
            pid=os.getpid(),
            stopping=self._is_stopping,
            decisions=self.metrics.count_decisions(),
            page=self._page,
            software=SOFTWARE_VERSION,
            unconfirmed=self._registry.list_unconfirmed(),
        )
        return add_devices(own, self._supervisor, self._ticked_at_s)

    def _refuse(self, router: Router, peer: bytes, message: Message, text: str) -> None:
        """Refuse a valid message that is not for a controller, if it has a request id."""
        self.metrics.malformed.inc()
        if text != REMOVED:  # a removed machine may go on reporting for ever
            log.warning("refused a message: %s", text)
        request_id = getattr(message, "request_id", None)
        if request_id is not None:
            self._send(router, peer, Refused(request_id=request_id, message=text))

    def _refuse_unexpected(
        self, router: Router, peer: bytes, message: Message, num_tensors: int
    ) -> None:
        """Refuse a machine's message that has tensors, or is neither a report nor a query."""
        text = (
            "a controller takes reports and queries without tensors, got"
            f" {type(message).__name__} with {num_tensors}"
        )
        self._refuse(router, peer, message, text)

    def _refuse_version(self, router: Router, sender: Sender, error: OtherVersion) -> None:
        self.metrics.malformed.inc()
        router.send(sender.connection, [NOTICE])
        for note in self._other_versions.add(
            sender.bound_name, sender.bound_name or "a node or command", error, self._ticked_at_s
        ):
            log_state(note.text, note.details, note.level)

    def _send(
        self, router: Router, peer: bytes, message: Message, tensors: Sequence[np.ndarray] = ()
    ) -> None:
        if not router.send(peer, to_frames(message, tensors)):
            self.metrics.undeliverable.inc()

    def _stop(self) -> None:
        self._is_stopping = True
        self._waker.wake()

    def _list_policies(self) -> dict[str, str]:
        policies = self._supervisor.loaded.policies
        return {model: policy.shown_digest for model, policy in policies.items()}
