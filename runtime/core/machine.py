"""The state machine that every node has: its parts, and which of them handles an event.

Requests pass through the pipeline (pipeline.py). Heartbeats, telemetry and episodes are here, and
features plug in (plugins.py). The owner of the machine, a device (device/machine.py) or a server
(server.py), accepts requests, answers them, and empties `out`.

`peers` are the upstream nodes. `peers.upstream` is the home edge of a device, or the cloud of an
edge, and `peers.up` is the connection to it. `peers.further` are a device's other edges in use.
`peers.active` are all of these, its neighbours, and former edges that still hold requests. `down`
keeps track of the downstream nodes. In a message from downstream, `event.peer` is the id of the
sender's connection.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from drlctl.runtime import messages
from drlctl.runtime.core import events
from drlctl.runtime.core.clients import Clients, KnownClient
from drlctl.runtime.core.episode_start import EpisodeStarts
from drlctl.runtime.core.events import Event, Instruction, Received
from drlctl.runtime.core.node_spec import HostedModels, NodeSpec
from drlctl.runtime.core.peers.connection import PROBE
from drlctl.runtime.core.peers.contention import compute_mean_jobs
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.peers.table import Peer, Peers
from drlctl.runtime.core.pipeline import Pipeline
from drlctl.runtime.core.plugins import EpisodeBegan, Extension, Faulted, Hooks, Notice, RequestHook
from drlctl.runtime.core.policy import DEFAULT_LIMITS
from drlctl.runtime.core.queue.scheduler import Scheduler
from drlctl.runtime.core.reports.other_versions import OtherVersions
from drlctl.runtime.core.reports.recent_faults import RecentFaults
from drlctl.runtime.core.reports.state_notes import StateNotes
from drlctl.runtime.core.request import Failed
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.messages import NOBODY, Receipt, StartEpisode, StatusReport, extract_client
from drlctl.runtime.messages.health import MAX_ERROR_CHARS, UNREACHED, Condition


class NodeMachine:
    """The parts that every node has. It passes each event to the part that handles it."""

    def __init__(
        self,
        spec: NodeSpec,
        models: HostedModels,
        peers: Peers,
        downstream: Downstream,
        *,
        scheduler: Scheduler | None = None,
    ) -> None:
        """`scheduler`: that of another machine, if the two have one queue."""
        self.spec = spec
        self.throttle_bytes_per_s: int | None = None
        """The bandwidth that the dashboard has set for the uplink.

        Used only for the node's status.
        """
        self.models = models
        self.peers = peers
        self.down = downstream
        self.limits = DEFAULT_LIMITS
        self.is_on_site = False
        """Whether it runs a site's release."""
        self.release_number = 0
        """The number of that release."""
        self.out: list[Instruction] = []
        """The instructions that follow from the present event."""
        self.clients = Clients()
        self.counters: Counter[str] = Counter()
        self.is_stopping = False
        self.is_sick = False
        """Whether the machine has failed its self-test, and computes nothing."""
        self.pipeline = Pipeline(
            spec,
            models,
            peers,
            downstream.bytes_of,
            counters=self.counters,
            out=self.out,
            scheduler=scheduler,
        )
        self.scheduler = self.pipeline.scheduler
        self.memory_bytes = 0
        """Peak resident set size at the latest Tick."""
        self._own_speeds = messages.NodeTelemetry(
            tier=spec.tier, cores=spec.cores, time_factor=spec.time_factor
        )
        """The node's latest speeds and number of workers, in the form of telemetry."""
        self._providers: dict[str, tuple[str, ...]] = {}
        self.episodes = EpisodeStarts(peers, downstream)
        self.condition = Condition()
        self._recent_faults = RecentFaults(spec.tier)
        self._notes = StateNotes()
        self._other_versions = OtherVersions(spec.name)
        self._features: list[Extension | RequestHook[Any]] = []
        self._extensions: list[Extension] = []

    def configure(self, spec: NodeSpec) -> None:
        """Use these settings from now on. The unfinished requests stay."""
        self.spec = spec
        self.pipeline.configure(spec)
        self._own_speeds = replace(self._own_speeds, cores=spec.cores, time_factor=spec.time_factor)

    def plug(self, *features: Extension | RequestHook[Any]) -> None:
        """Add features. They are called in this order."""
        self._features += features
        self._index_features()

    def unplug[Feature](self, kind: type[Feature]) -> Feature | None:
        """Remove the feature of this class, and return it; None if the node has none."""
        feature = next((each for each in self._features if isinstance(each, kind)), None)
        self._features = [each for each in self._features if each is not feature]
        self._index_features()
        return feature

    def _index_features(self) -> None:
        self._extensions = [each for each in self._features if isinstance(each, Extension)]
        self.pipeline.hooks = Hooks(
            [each for each in self._features if isinstance(each, RequestHook)]
        )

    def get_feature[Feature](self, kind: type[Feature]) -> Feature:
        """The feature of this class."""
        return next(each for each in self._features if isinstance(each, kind))

    def notify(self, notice: Notice) -> bool:
        """Pass a notice to the extensions that handle it. Returns whether there are any."""
        kind = type(notice.message if isinstance(notice, Received) else notice)
        is_handled = False
        for extension in self._extensions:
            if kind in extension.handles:
                self.out += extension.handle(notice)
                is_handled = True
        return is_handled

    def _pass_to_extensions(self, notice: Notice) -> None:
        """Pass on an event that the core does not handle, and count it if no extension does."""
        if not self.notify(notice):
            self.counters["unexpected"] += 1

    def handle(self, event: Event) -> None:
        """Process an event that the owning device or server does not handle itself."""
        match event:
            case Received(source="up"):
                self._handle_from_peer(event)
            case Received(source="down"):
                self._handle_from_downstream(event)
            case events.Tick():
                self._on_tick(event)
            case events.Computed():
                self.pipeline.on_computed((event,), event.at_s)
            case events.ComputedBatch():
                self.pipeline.on_computed(event.rows, event.at_s)
            case events.ConnectionChanged():
                self._on_connection(event)
            case events.Undelivered():
                self._on_undelivered(event)
            case events.NotUnderstood() | events.Rejected():
                self._on_malformed(event)
            case events.Stop():
                self.is_stopping = True
                self.out += self.down.leave()
            case _:
                self._pass_to_extensions(event)

    def _on_malformed(self, event: events.NotUnderstood | events.Rejected) -> None:
        """Count an unusable message, and report its sender if that runs another drlctl version."""
        self.counters["malformed"] += 1
        if isinstance(event, events.NotUnderstood):
            name = self._name_sender(event)
            self.out += self._other_versions.add(event.sender, name, event.error, event.at_s)

    def _name_sender(self, event: events.NotUnderstood) -> str:
        """The words for a message's sender in the log and the status."""
        if event.source == "down":
            return event.sender or "a client or a downstream node"

        if event.source == "controller":
            role = "controller"
        elif self.spec.tier == "device":
            role = "edge"
        else:
            role = "cloud"
        return f"the {role} at {split_address(event.sender)[0]}"

    def _handle_from_downstream(self, event: Received) -> None:
        match message := event.message:
            case messages.Ping():
                self._answer_ping(event, message)
            case messages.Leaving():
                if self.is_stopping:  # the sender confirms that this node may stop
                    self.down.release(event.peer)
                else:  # the sender has left for another node
                    self.down.forget(event.peer)
                self.notify(event)
            case StartEpisode():
                client = self.clients.find(event.peer, message.client)
                self.start_episode(client, message, event.at_s)
            case messages.ResumeEpisode():
                client = self.clients.find(event.peer, message.client)
                self.out += self.episodes.resume(client, message, event.at_s)
            case _:
                self._pass_to_extensions(event)

    def _answer_ping(self, event: Received, ping: messages.Ping) -> None:
        """Send a downstream node this node's telemetry, and tell it how others use this node."""
        sender = event.peer
        at_s = event.at_s
        self.down.register(sender, at_s)

        is_probe = bool(event.payload.frames)
        pong = self.make_pong(
            ping.sequence,
            at_s,
            others_load=self.down.measure_others_load(sender, at_s, is_probe=is_probe),
            others_share=self.down.compute_others_share(sender, at_s),
            num_others=self.down.count_others(sender, at_s),
        )
        receipt = self.make_receipt(sender, event.member, at_s)
        pong = replace(pong, receipt=receipt, serves_others=self.down.serves_others(sender, at_s))
        if is_probe and ping.echo:
            self.out.append(self.down.send_payload(sender, -1, pong, PROBE))
        else:
            self.out.append(self.down.send_control(sender, pong))

    # ------------------------------------------------------------ peers

    def _handle_from_peer(self, event: Received) -> None:
        peer = self.peers.get_known(event.peer)
        if peer is None or peer not in self.peers.active:
            # A known edge that is not in use may send messages too.
            self.counters["unexpected"] += 1 if peer is None else 0
            return

        peer.connection.note_message(event.at_s)
        match message := event.message:
            case messages.Result() | messages.Failure():
                self.pipeline.on_reply(peer, message, event)
            case messages.Pong():
                echo_bytes = event.num_bytes if event.payload.frames else 0
                answers_probe = peer.on_pong(message, event.at_s, echo_bytes)
                if answers_probe:  # the start of an episode may be waiting for this measurement
                    self.out += self.episodes.answer()
            case messages.Ack():
                peer.connection.on_ack(message.request_id, event.at_s)
            case messages.Leaving():
                peer.connection.on_leaving()
            case messages.EpisodeStarted():
                self.episodes.note_started(peer.name, message)
                self.out += self.episodes.answer()
            case _ if peer is self.peers.upstream:
                self._pass_to_extensions(event)
            case _:
                self.counters["unexpected"] += 1

        # A peer that wants to stop may do so now.
        if not peer.attempts and not peer.connection.takes_work:
            self.out += peer.connection.release()

    def _on_connection(self, event: events.ConnectionChanged) -> None:
        """Use what the socket knows about a connection, before a heartbeat is missed."""
        if event.change == "closed":
            self._other_versions.forget(event.peer.decode(errors="replace"))
        self.notify(event)
        peer = self.peers.get_known(event.peer)
        if peer is not None and peer in self.peers.active:
            peer.connection.note_change(event)
            if not peer.connection.is_reachable:
                self.give_up(peer, event.at_s)

    def give_up(self, peer: Peer, at_s: float) -> None:
        """Stop waiting for a lost peer, and fail the attempts that it has."""
        peer.connection.forget_transfers()
        peer.num_losses += 1
        if peer is not self.peers.upstream:  # for that one, the start of an episode keeps waiting
            self.episodes.note_lost(peer.name)
            self.out += self.episodes.answer()

        sent = [each for each in peer.attempts.values() if each.state == "upstream"]
        for attempt in sent:
            failed = Failed("peer_lost", f"the {self.spec.tier} lost its upstream node")
            self.pipeline.end(attempt, failed, at_s)

    def _on_undelivered(self, event: events.Undelivered) -> None:
        """Count a message that a socket has refused, and fail the attempt that it carried."""
        if event.target != "controller":
            self.counters[f"undelivered_{event.target}"] += 1
        if event.target != "up":
            return

        # An id includes the number of its client. A message without a request has the id -1.
        belongs_to_extension = event.request_id >= 0 and extract_client(event.request_id) == NOBODY
        if belongs_to_extension:
            self.notify(event)

        for peer in self.peers.active:  # the event names no peer
            peer.connection.forget(event.request_id)
            attempt = peer.attempts.get(event.request_id)
            if attempt is not None and attempt.state == "upstream":
                text = f"the {self.spec.tier}'s upstream node did not accept the work"
                self.pipeline.end(attempt, Failed("peer_lost", text), event.at_s)

    # ------------------------------------------------------------ time

    @property
    def next_tick_at_s(self) -> float:
        """When a Tick is due: for a timeout, the scheduler, an extension or a heartbeat."""
        due_s = min(self.pipeline.next_timeout_at_s, self.scheduler.next_start_at_s)
        for extension in self._extensions:
            due_s = min(due_s, extension.next_tick_at_s)
        for peer in self.peers.active:
            beat = peer.connection.heartbeat
            due_s = min(due_s, beat.next_ping_at_s, beat.lost_at_s)
        return due_s

    def _on_tick(self, tick: events.Tick) -> None:
        """Store the process's new readings, and let extensions and connections do what is due."""
        self._store_readings(tick)

        # Only one Tick every second or two has the memory, so it also triggers the slow chores.
        has_chores = tick.memory_bytes != 0
        for extension in self._extensions:
            is_due = tick.at_s >= extension.next_tick_at_s
            if is_due or (has_chores and events.Tick in extension.handles):
                self.out += extension.handle(tick)

        for peer in self.peers.active:
            self.out += peer.connection.tick(tick.at_s)
            if not peer.connection.heartbeat.is_reachable:
                self.give_up(peer, tick.at_s)
            elif not peer.attempts:
                self.out += peer.connection.release()
            self.out += peer.connection.take_notes()

        if has_chores:
            self.out += self._notes.check(self.counters, tick.at_s)

    def _store_readings(self, tick: events.Tick) -> None:
        if tick.memory_bytes:
            self.memory_bytes = tick.memory_bytes
        if tick.is_sick is not None:
            self.is_sick = tick.is_sick
        if tick.condition is not None:
            self.update_condition(tick.condition, tick.at_s)
        if tick.speeds is not None or tick.providers is not None:
            self._follow_workers(tick)

    def _follow_workers(self, tick: events.Tick) -> None:
        """Update the capacities with the speeds or execution providers that a Tick reports."""
        speeds = self._own_speeds.speeds if tick.speeds is None else tick.speeds
        if tick.providers is not None:
            self._providers = tick.providers
        capacities = self.scheduler.capacities
        capacities.follow(speeds, self._providers)
        self._own_speeds = replace(
            self._own_speeds, speeds=speeds, cores=capacities.find_first().parallelism
        )

    # ------------------------------------------------------------ reports

    def update_condition(self, of_process: Condition, at_s: float) -> None:
        """Add the faults of requests and peers to those that the process knows."""
        self._recent_faults.follow_slo(self.limits.deadline_s, self.counters)
        of_requests = self._recent_faults.find(self.counters, self.limits.goals.in_time, at_s)
        faults = of_process.faults | of_requests
        if self.spec.tier == "edge" and self.peers.up is not None and not self.peers.up.takes_work:
            faults["link"] = UNREACHED.format("cloud")
        if conflict := self._find_privacy_conflict():
            faults["goal"] = conflict

        found = {kind: text[:MAX_ERROR_CHARS] for kind, text in faults.items() if text}
        self.condition = Condition(self.spec.instance, of_process.membership, found)

    def _find_privacy_conflict(self) -> str:
        """Why a device must refuse the requests for a model; empty if it need not."""
        strictest = min([self.limits.max_similarity, *self.limits.tenant_similarities.values()])
        if strictest == 1:  # there is no privacy limit
            return ""

        for name, hosted in self.models.in_use.items():
            too_large = self.scheduler.capacities.find(hosted).speed.absent
            allowed = hosted.manifest.list_allowed_variants(self.limits.allowance)
            if set(allowed) <= set(too_large):
                return (
                    f"refuses requests for {name}, which does not fit its memory, and the privacy"
                    " limit forbids sending inputs; give it more memory, or allow a smaller"
                    " variant with --degrade"
                )
        return ""

    @property
    def is_emulated(self) -> bool:
        """Whether the node's speed or link is emulated."""
        return (
            self.spec.slowdown > 1
            or self.spec.has_emulated_link
            or self.throttle_bytes_per_s is not None
        )

    def collect_telemetry(self, at_s: float) -> tuple[messages.NodeTelemetry, ...]:
        """The node's own telemetry, then that of the reachable upstream nodes."""
        own = self.make_own_telemetry(at_s)
        if self.peers.up is None:
            return (own,)
        return (own, *self.peers.up.get_telemetry(at_s))

    def make_own_telemetry(self, at_s: float) -> messages.NodeTelemetry:
        """The node's report about itself. Its `slowdown` is the measured one."""
        capacity = self.scheduler.capacities.find_first()
        queue = self.scheduler.queue
        has_several_tenants = len(self.spec.tenancy.tenants) > 1
        return messages.NodeTelemetry(
            tier=self.spec.tier,
            backlog_s=queue.backlog_s(at_s),
            num_waiting=queue.num_waiting,
            memory_bytes=self.memory_bytes,
            num_overruns=self.counters.get("overruns", 0),
            tenants=queue.list_backlogs() if has_several_tenants else (),
            slowdown=capacity.slowdown.estimate_least(at_s),
            versions=self.models.versions,
            other_versions=self.models.other_versions,
            cores=capacity.parallelism,
            speeds=self._own_speeds.speeds,
            mean_jobs=compute_mean_jobs(self.down.jobs, at_s),
            batch_gain=capacity.batch_gain,
            max_batch=capacity.max_batch,
            capacities=self.scheduler.capacities.report(at_s),
            time_factor=self.spec.time_factor,
            is_sick=True if self.is_sick else UNSET,
            has_video=True if self.spec.has_video else UNSET,
            has_compact=True if self.spec.has_compact else UNSET,
        )

    def make_receipt(self, peer: bytes, member: str, at_s: float) -> Receipt | None:
        """The receipt for the next message to a downstream node; None for a client.

        It acknowledges that node's Work, and has the backlog that its next request would meet.
        """
        arrivals = self.down.take_arrivals(peer, at_s)
        if arrivals is None:
            return None
        queue = self.scheduler.queue
        capacities = self.scheduler.capacities
        return Receipt(
            at_s=at_s,
            # A cloud's receipt goes to an edge, which passes it on to all its devices.
            backlog_s=queue.backlog_s(at_s, member if self.spec.tier == "edge" else None),
            num_waiting=queue.num_waiting,
            slowdown=capacities.find_first().slowdown.estimate_least(at_s),
            arrivals=arrivals,
            capacities=capacities.report(at_s),
        )

    @property
    def speeds(self) -> tuple[messages.NodeTelemetry, ...]:
        """Telemetry of this node and the upstream ones, in which only speeds and cores are current.

        It is quick enough for each request.
        """
        if self.peers.up is None:
            return (self._own_speeds,)
        return (self._own_speeds, *self.peers.up.last_telemetry)

    def make_pong(
        self,
        sequence: int,
        at_s: float,
        others_load: float = 0.0,
        others_share: float = 0.0,
        num_others: int = 0,
    ) -> messages.Pong:
        """The reply to the ping with this number.

        The last three arguments describe how others than the ping's sender use this node.
        """
        up = self.peers.up
        links = tuple(up.list_link_views(at_s)) if up is not None else ()
        # The share on this node, then the one that the upstream node has reported about itself.
        shares = (others_share, *up.others_shares[:1]) if up is not None else (others_share,)
        return messages.Pong(
            sequence=sequence,
            nodes=self.collect_telemetry(at_s),
            links=links,
            others_load=others_load,
            others_shares=shares,
            num_others=num_others,
        )

    def status(self, request_id: int, at_s: float) -> StatusReport:
        """The node's status, as the reply to the status query with this id."""
        status = StatusReport(
            request_id=request_id,
            name=self.spec.name,
            tier=self.spec.tier,
            pid=self.spec.pid,
            host=self.spec.host,
            processor=self.spec.processor,
            deadline_s=self.limits.deadline_s,
            timeout_s=self.limits.timeout_s,
            emulated=self.is_emulated,
            telemetry=self.collect_telemetry(at_s),
            links=tuple(self.peers.up.list_link_views(at_s)) if self.peers.up is not None else (),
            counters=dict(self.counters),
            models=self.models.names,
            providers=self._providers,
            stopping=self.is_stopping,
            software=SOFTWARE_VERSION,
            upgrades=self._other_versions.list_sentences(at_s),
            condition=self.condition,
        )
        for extension in self._extensions:
            status = extension.describe(status, at_s)
        return status

    # ------------------------------------------------------------ episodes, the end, and errors

    def start_episode(self, client: KnownClient, start: StartEpisode, at_s: float) -> bool:
        """Drop the client's requests, and start its episode here and on the other nodes.

        If no other client is present, the state that clients share is reset too. Returns whether it
        was.
        """
        # It is not present until the first request of its new episode.
        client.asked_at_s = -math.inf
        own_requests = [
            each
            for each in self.pipeline.requests.values()
            if extract_client(each.request_id) == client.number
        ]
        for request in own_requests:
            self.pipeline.finish(request, None, at_s)

        is_reset = (
            not self.pipeline.requests
            and not start.is_guest
            and self.clients.is_alone(client, at_s)
        )
        if is_reset:
            self.scheduler.queue.clear_waiting()
            self.pipeline.estimator.sizes.forget()

        self.notify(EpisodeBegan(client.number, is_reset))
        self.out += [*self.episodes.begin(client, start, at_s), *self.episodes.answer()]
        return is_reset

    def may_stop(self, at_s: float) -> bool:
        """Whether the node may end after a Stop.

        It may once all accepted requests have ended, and no downstream node may still send one.
        """
        return not self.pipeline.requests and not self.down.is_needed(at_s)

    def on_fault(self, event: Event, exc: Exception) -> None:
        """Report a programming error that an event revealed.

        A downstream sender gets a failure, or is cut off if no reply is possible.
        """
        self.pipeline.note_fault(event, exc)
        self.notify(Faulted(event))
        if not isinstance(event, Received) or event.source != "down":
            return

        reply = _make_fault_reply(event.message)
        if reply is None:
            self.out.append(events.CutOff(peer=event.peer))
        else:
            self.out.append(self.down.send_control(event.peer, reply))


def _make_fault_reply(message: messages.Message) -> messages.Message | None:
    """The reply to a message that caused an error; None if its sender expects none."""
    request_id = getattr(message, "request_id", None)
    if not isinstance(request_id, int):
        return None
    if isinstance(message, messages.Submit):
        text = "the request caused an error in the device"
        return messages.Outcome(
            request_id=request_id,
            status="internal",
            message=text,
            deadline_s=message.deadline_s,
            tenant=message.tenant,
        )

    client = message.client if isinstance(message, messages.Work) else 0
    attempt = message.attempt if isinstance(message, messages.Work) else 0
    text = "the message caused an error in this node"
    return messages.Failure(
        request_id=request_id, status="internal", message=text, client=client, attempt=attempt
    )
