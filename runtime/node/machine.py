"""The state machine that every node has: its parts, and which of them handles an event.

Requests pass through the pipeline (pipeline.py). Everything else is here: heartbeats, training and episodes.
The owner of the machine, a device (device/machine.py) or a server (server.py), accepts requests and answers them.
An event results in effects: instructions for the process, and news of requests for the owner, such as `Lost`.

`peers` are the nodes above. `peers.above` is the home edge of a device, or the cloud of an edge, and `peers.up` is the connection to it.
`peers.further` are a device's other edges in use. `peers.active` are all of these, and former edges that still hold requests.
`down` keeps track of the nodes below. In a message from below, `event.peer` is the id of the sender's connection.
"""

from __future__ import annotations

import math
from collections import Counter

from msgspec.structs import replace

from drlctl.runtime import messages
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.messages import NOBODY, ServiceQuery, StartEpisode, StatusReport, TrainingMessage, extract_client
from drlctl.runtime.messages.health import MAX_ERROR_CHARS, UNREACHED, Condition
from drlctl.runtime.node.pipeline import Pipeline
from drlctl.runtime.node.releases import HeldRelease, Releases
from drlctl.runtime.protocol import events
from drlctl.runtime.protocol.clients import Clients, KnownClient
from drlctl.runtime.protocol.episode_start import EpisodeStarts
from drlctl.runtime.protocol.events import Event, Instruction, Received, Send
from drlctl.runtime.protocol.identity import HostedModel, HostedModels, Identity
from drlctl.runtime.protocol.peers.contention import compute_mean_jobs
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.peers.table import Peer, Peers
from drlctl.runtime.protocol.policy import RequestLimits
from drlctl.runtime.protocol.queue.scheduler import Scheduler
from drlctl.runtime.protocol.reports.other_versions import OtherVersions
from drlctl.runtime.protocol.reports.recent_faults import RecentFaults
from drlctl.runtime.protocol.reports.state_notes import StateNotes, make_fault_note
from drlctl.runtime.protocol.reuse.result_cache import RequestCache
from drlctl.runtime.protocol.task import Effect, Lost
from drlctl.runtime.training.common.invitations import ReadInvitation, trust_nobody
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.participant import Participant

LINGER_S = 10.0
"""Time for which a model version that no release names is kept after its last use, so that a late device is still served."""


class NodeMachine:
    """The parts that every node has. It passes each event to the part that handles it."""

    def __init__(
        self,
        identity: Identity,
        models: HostedModels,
        peers: Peers,
        downstream: Downstream,
        *,
        cache: CacheConfig | None = None,
        power: tuple[ComputePower, RadioPower] | None = None,
        release: HeldRelease | None = None,
        read_invitation: ReadInvitation = trust_nobody,
    ) -> None:
        """`release`: the release with which the node starts; None: it has only `models`."""
        self.identity = identity
        self.models = models
        self.peers = peers
        self.down = downstream
        self.clients = Clients()
        self.counters: Counter[str] = Counter()
        self.is_stopping = False
        self.cache = RequestCache(cache, models)
        self.scheduler = Scheduler(identity, peers)
        self.pipeline = Pipeline(identity, self.cache, self.scheduler, peers, self.counters)
        self.training = Participant(Ports(identity, peers, downstream, power), identity.slowdown, read_invitation)
        self.releases = Releases(release or HeldRelease(None, models.in_use), models.use)
        self.memory_bytes = 0
        """Peak resident set size at the latest Tick."""
        self._own_speeds = messages.NodeTelemetry(tier=identity.tier, cores=identity.cores, time_factor=identity.time_factor)
        """The node's latest speeds and number of workers, in the form of telemetry."""
        self._providers: dict[str, tuple[str, ...]] = {}
        self.episodes = EpisodeStarts(peers, downstream)
        self.condition = Condition()
        self._recent_faults = RecentFaults(identity.tier)
        self._notes = StateNotes()
        self._other_versions = OtherVersions(identity.name)

    def handle(self, event: Event) -> list[Effect]:
        """Process an event that the owning device or server does not handle itself, and return its effects."""
        match event:
            case Received(source="down"):
                return [*self._handle_from_below(event)]
            case Received():
                return self._handle_from_peer(event)
            case events.Tick():
                return self._on_tick(event)
            case events.Computed():
                self.scheduler.finished(event.worker, event.at_s)
                return self.pipeline.on_computed(event, event.at_s)
            case events.ComputedBatch():
                self.scheduler.finished(event.rows[0].worker, event.at_s)
                return [effect for row in event.rows for effect in self.pipeline.on_computed(row, event.at_s)]
            case events.ReleaseLoaded():
                # A node with models of its own copies none, and keeps those that it has.
                copied = {one.manifest.model: self._host(one, event.at_s) for one in event.models}
                return [*self.releases.on_loaded(event, copied or self.releases.present.models)]
            case events.TrainerDone():
                return [*self.training.on_done(event.result, event.at_s)]
            case events.ConnectionChanged():
                return self._on_connection(event)
            case events.Undelivered():
                return self._on_undelivered(event)
            case events.NotUnderstood():
                self.counters["malformed"] += 1
                return [*self._other_versions.add(event.sender, self._name_sender(event), event.error, event.at_s)]
            case events.Stop():
                self.is_stopping = True
                return [*self.down.leave()]
        self.counters["malformed" if isinstance(event, events.Rejected) else "unexpected"] += 1
        return []

    def _name_sender(self, event: events.NotUnderstood) -> str:
        if event.source == "down":
            return event.sender or "a client or a node below"
        above = "edge" if self.identity.tier == "device" else "cloud"
        return f"the {above if event.source == 'up' else event.source} at {split_address(event.sender)[0]}"

    def _handle_from_below(self, event: Received) -> list[Instruction]:
        match message := event.message:
            case messages.Ping():
                self.down.register(event.peer, event.at_s)
                load = self.down.measure_others_load(event.peer, event.at_s, is_probe=bool(event.payload.frames))
                share = self.down.compute_others_share(event.peer, event.at_s)
                pong = self.make_pong(message.sequence, event.at_s, load, share, self.down.count_others(event.peer, event.at_s))
                return [self.down.send_control(event.peer, pong)]
            case messages.Leaving():
                # While this node stops, the message confirms that it may. Otherwise the sender has left for another node.
                (self.down.release if self.is_stopping else self.down.forget)(event.peer)
                return []
            case StartEpisode():
                return self.start_episode(self.clients.find(event.peer, message.client), message, event.at_s)[0]
            case messages.ResumeEpisode():
                return self.episodes.resume(self.clients.find(event.peer, message.client), message, event.at_s)
            case _ if isinstance(message, TrainingMessage):
                return self.training.on_message(event)
            case _ if isinstance(message, ServiceQuery):
                text = f"expected an edge, but this node is a {self.identity.tier}"
                return [Send(target="down", peer=event.peer, message=messages.Refused(request_id=message.request_id, message=text))]
        self.counters["unexpected"] += 1
        return []

    # ------------------------------------------------------------ models

    @property
    def limits(self) -> RequestLimits:
        """The request limits of the release in use."""
        return self.releases.present.limits

    def _host(self, copied: events.ModelCopied, at_s: float) -> HostedModel:
        """Hold a version of a model that a release has brought, unless the node has it."""
        manifest = copied.manifest
        hosted = self.models.held.get((manifest.model, manifest.version))
        if hosted is None:
            hosted = HostedModel(copied.key, manifest, manifest.version, at_s)
            self.models.hold(hosted)
            self.cache.add(hosted)
            self.identity.fixed_fractions[hosted.key] = copied.fixed_fractions
        elif manifest.variants[manifest.full_variant].reconstruction_ssim:
            hosted.manifest = manifest  # measurements of privacy do not change the version
        return hosted

    def _drop_unused(self, at_s: float) -> list[Instruction]:
        """Drop model versions that were unused for LINGER_S. None is dropped while a release loads, because that may need any version."""
        if not self.models.other_versions:
            return []
        released = (hosted for release in self.releases.held for hosted in release.models.values())
        for hosted in (*self.models.in_use.values(), *released, *(task.hosted for task in self.pipeline.tasks.values())):
            hosted.used_at_s = at_s
        unused = [hosted for hosted in self.models.held.values() if at_s - hosted.used_at_s > LINGER_S and self.releases.loading is None]
        for hosted in unused:
            self.models.drop(hosted)
            self.cache.drop(hosted)
        return [events.DropModel(key=hosted.key) for hosted in unused]

    # ------------------------------------------------------------ peers

    def _handle_from_peer(self, event: Received) -> list[Effect]:
        peer = self.peers.by_name.get(event.peer)
        if peer is None or event.source != "up":
            self.counters["unexpected"] += 1
            return []
        message = event.message
        if peer not in self.peers.active:
            return []
        peer.connection.note_message(event.at_s)
        match message:
            case messages.Pong():
                if peer.on_pong(message, event.at_s):  # it answers a probe of the link, for which the start of an episode may wait
                    return [*self.episodes.answer()]
                return []
            case messages.Ack():
                peer.on_ack(message, event.at_s)
            case messages.Result():
                return self.pipeline.on_result(peer, message, event)
            case messages.Failure():
                return self.pipeline.on_failure(peer, message, event.at_s)
            case messages.Leaving():
                peer.connection.on_leaving()
            case messages.EpisodeStarted():
                self.episodes.note_started(peer.name, message)
                return [*self.episodes.answer()]
            case _ if peer is self.peers.above and isinstance(message, TrainingMessage):
                return [*self.training.on_message(event)]
            case _:
                self.counters["unexpected"] += 1
        return []

    def _on_connection(self, event: events.ConnectionChanged) -> list[Effect]:
        """Use what the socket knows about a connection, before a heartbeat is missed."""
        if event.change == "closed":
            self._other_versions.forget(event.peer.decode(errors="replace"))
        peer = self.peers.by_name.get(event.peer)
        if peer is None or peer not in self.peers.active:
            return []
        peer.connection.note_change(event)
        if peer.connection.is_reachable:
            return []
        return self._on_unreachable(peer, event.at_s)

    def _on_unreachable(self, peer: Peer, at_s: float) -> list[Effect]:
        out: list[Effect] = []
        peer.connection.forget_transfers()
        if peer is self.peers.above:  # training uses only this peer, and the start of an episode keeps waiting for it
            out += self.training.on_upstream_lost(at_s)
        else:
            self.episodes.note_lost(peer.name)
            out += self.episodes.answer()
        for task in list(peer.held.values()):
            peer.abandon(task.request_id)
            out.append(Lost(task, f"the {self.identity.tier} lost the node above it"))
        return out

    def _on_undelivered(self, event: events.Undelivered) -> list[Effect]:
        self.counters[f"undelivered_{event.target}"] += 1
        if event.target != "up" or self.peers.up is None:
            return []
        # The event names no peer. The message was for the node above, unless a further edge holds its request.
        holder = next((peer for peer in self.peers.further if event.request_id in peer.held), None)
        (self.peers.up if holder is None else holder.connection).forget(event.request_id)
        if event.request_id >= 0 and extract_client(event.request_id) == NOBODY:  # no client's request, so perhaps a training transfer
            return [*self.training.on_undelivered(event.request_id, event.at_s)]
        for peer in self.peers.active:
            if (task := peer.release(event.request_id)) is not None:
                return [Lost(task, f"the node above the {self.identity.tier} did not accept the work")]
        return []

    # ------------------------------------------------------------ time

    @property
    def next_tick_at_s(self) -> float:
        """When a Tick is due: for a deadline, a batch that waits for more jobs, training or a ping."""
        due_s = min(self.pipeline.next_deadline_s, self.scheduler.next_start_at_s, self.training.next_tick_at_s)
        for peer in self.peers.active:
            due_s = min(due_s, peer.connection.next_tick_at_s)
        return due_s

    def _on_tick(self, tick: events.Tick) -> list[Effect]:
        self.memory_bytes = tick.memory_bytes or self.memory_bytes
        self._providers = self._providers if tick.providers is None else tick.providers
        if tick.condition is not None:
            self.update_condition(tick.condition, tick.at_s)
        if tick.num_workers and tick.num_workers != self._own_speeds.cores:
            self._own_speeds = replace(self._own_speeds, cores=tick.num_workers)
            self.scheduler.resize(tick.num_workers)
        if tick.speeds is not None and tick.speeds != self._own_speeds.speeds:
            self._own_speeds = replace(self._own_speeds, speeds=tick.speeds)
            self.scheduler.assume(tick.speeds.values())
        out: list[Effect] = [*self.training.tick(tick.at_s)]
        for peer in self.peers.active:
            out += peer.connection.tick(tick.at_s)
            if not peer.connection.is_reachable:
                out += self._on_unreachable(peer, tick.at_s)
            elif not peer.held:  # a peer that wants to stop may do so now
                out += peer.connection.release()
            out += peer.connection.take_notes()
        if tick.memory_bytes:  # only one Tick in a second has it, so it also triggers the slow chores
            out += self._notes.check(self.counters, tick.at_s)
            out += self.releases.advance(tick.at_s)
            out += self._drop_unused(tick.at_s)
        return out

    # ------------------------------------------------------------ reports

    def update_condition(self, of_process: Condition, at_s: float) -> None:
        """Add the faults of requests and peers to those that the process knows."""
        faults = of_process.faults | self._recent_faults.find(self.counters, self.limits.goals.in_time, at_s)
        if self.identity.tier == "edge" and self.peers.up is not None and not self.peers.up.takes_work:
            faults["link"] = UNREACHED.format("cloud")
        found = {kind: text[:MAX_ERROR_CHARS] for kind, text in faults.items() if text}
        self.condition = Condition(self.identity.instance, of_process.membership, found)

    def collect_telemetry(self, at_s: float) -> tuple[messages.NodeTelemetry, ...]:
        """The node's own telemetry, then that of the reachable nodes above."""
        return (self.make_own_telemetry(at_s), *(self.peers.up.get_telemetry(at_s) if self.peers.up is not None else ()))

    def make_own_telemetry(self, at_s: float) -> messages.NodeTelemetry:
        """The node's report about itself."""
        return messages.NodeTelemetry(
            tier=self.identity.tier,
            backlog_s=self.scheduler.backlog_s(at_s),
            num_waiting=self.scheduler.num_waiting,
            memory_bytes=self.memory_bytes,
            num_overruns=self.counters["overruns"],
            tenants=self.scheduler.list_backlogs(),
            pace=self.scheduler.pace.estimate_least(at_s),
            versions=self.models.versions,
            other_versions=self.models.other_versions,
            cores=self._own_speeds.cores,
            speeds=self._own_speeds.speeds,
            mean_jobs=compute_mean_jobs(self.down.jobs, at_s),
            batch_gain=self.scheduler.batch_gain,
            time_factor=self.identity.time_factor,
        )

    @property
    def speeds(self) -> tuple[messages.NodeTelemetry, ...]:
        """Telemetry of this node and of those above, in which only speeds and cores are current. It is quick enough for each request."""
        return (self._own_speeds, *(self.peers.up.last_telemetry if self.peers.up is not None else ()))

    def make_pong(
        self, sequence: int, at_s: float, others_load: float = 0.0, others_share: float = 0.0, num_others: int = 0
    ) -> messages.Pong:
        """The answer to the ping with this number. The last three arguments describe how others than the ping's sender use this node."""
        up = self.peers.up
        links = up.list_link_views(at_s) if up is not None else ()
        # The share on this node, then the one that the node above has reported about itself.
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
        """The node's status. `request_id`: the id of the status query."""
        return StatusReport(
            request_id=request_id,
            name=self.identity.name,
            tier=self.identity.tier,
            pid=self.identity.pid,
            host=self.identity.host,
            processor=self.identity.processor,
            deadline_s=self.limits.deadline_s,
            timeout_s=self.limits.timeout_s,
            emulated=self.identity.slowdown > 1 or self.identity.has_emulated_link,
            telemetry=self.collect_telemetry(at_s),
            links=self.peers.up.list_link_views(at_s, self.peers.up.outstanding_bytes) if self.peers.up is not None else (),
            counters={**self.counters, **self.cache.get_counters()},
            models=self.models.names,
            providers=self._providers,
            stopping=self.is_stopping,
            software=SOFTWARE_VERSION,
            upgrades=self._other_versions.list_sentences(at_s),
            release=self.releases.view,
            condition=self.condition,
        )

    # ------------------------------------------------------------ episodes, the end, and errors

    def start_episode(self, client: KnownClient, start: StartEpisode, at_s: float) -> tuple[list[Instruction], bool]:
        """Drop the client's requests and cached answers, and start its episode here and on the other nodes.

        If no other client is present, the state that clients share is reset too. The second result tells whether it was.
        """
        client.asked_at_s = -math.inf  # it is not present until the first request of its new episode
        for task in [task for task in self.pipeline.tasks.values() if extract_client(task.request_id) == client.number]:
            self.pipeline.remove(task)
        self.scheduler.drop_client(client.number)
        self.cache.forget(client.number)
        is_reset = not self.pipeline.tasks and not start.is_guest and self.clients.is_alone(client, at_s)
        if is_reset:
            self.scheduler.reset()
            self.cache.forget()
        return [*self.episodes.begin(client, start, at_s), *self.episodes.answer()], is_reset

    def may_stop(self, at_s: float) -> bool:
        """Whether, after a Stop, all accepted requests have ended, and no node below may still send one."""
        return not self.pipeline.tasks and not self.down.is_needed(at_s)

    def on_fault(self, event: Event, exc: Exception) -> list[Instruction]:
        """Report a programming error that an event revealed. Its sender gets a failure, or is cut off if no answer is possible."""
        self.counters["faults"] += 1
        note = make_fault_note(event, exc)
        if isinstance(event, events.Tick | events.TrainerDone):
            return [note, *self.training.abandon()]
        if not isinstance(event, Received) or event.source != "down":
            return [note]
        answer = _make_fault_answer(event.message)
        return [note, events.CutOff(peer=event.peer) if answer is None else self.down.send_control(event.peer, answer)]


def _make_fault_answer(message: messages.Message) -> messages.Message | None:
    """The answer to a message that caused an error; None if its sender expects none."""
    request_id = getattr(message, "request_id", None)
    if not isinstance(request_id, int):
        return None
    if isinstance(message, messages.Submit):
        text = "the request caused an error in the device"
        return messages.Outcome(
            request_id=request_id, status="internal", message=text, deadline_s=message.deadline_s, tenant=message.tenant
        )
    client, attempt = (message.client, message.attempt) if isinstance(message, messages.Work) else (0, 0)
    text = "the message caused an error in this node"
    return messages.Failure(request_id=request_id, status="internal", message=text, client=client, attempt=attempt)
