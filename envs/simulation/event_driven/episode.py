"""One event-driven episode: the nodes, the devices' clients, and the background load.

`EventSystem` and `EventSim` call `take_next_request`, answer it with `decide`, and collect the
outcomes with `take_ended`.

The overheads of the runtime (profile.Overheads) are added as follows: `base_s` between a device's
observation and the decision, or before the outcome of a request without a decision; `uplink_s` and
`wan_s` half before a payload is sent and half after the result.
"""

from __future__ import annotations

from collections import deque
from functools import partial

import msgspec
from msgspec.structs import replace

from drlctl.envs.cost.training_job import TrainingJob
from drlctl.envs.simulation.event_driven.client import DeviceClient
from drlctl.envs.simulation.event_driven.clock import Clock
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.envs.simulation.event_driven.job import SimulatedJob
from drlctl.envs.simulation.event_driven.payload import SimulatedInput
from drlctl.envs.simulation.event_driven.topology import build_simulated_nodes
from drlctl.envs.simulation.other_clients import OtherClients
from drlctl.envs.simulation.start import (
    BOOT_S,
    compute_time_zero_s,
    draw_first_pings_s,
    draw_first_steps,
)
from drlctl.envs.workload import draw_all_requests, draw_background, make_background_work
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.events import RestartLinks, Send
from drlctl.runtime.energy.thermal import make_heat
from drlctl.runtime.messages import NOBODY, Decision, Observation, Outcome, Submit, TauSpec
from drlctl.runtime.node.emulation import make_line
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, unpack
from drlctl.runtime.transport.emulated_link import EmulatedLink

BACKGROUND_PEER = b"background"


class ArrivedRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request that has arrived at a device."""

    observation: Observation
    needs_decision: bool = True
    """False if the device refused it, or its filter answered it."""


class EventEpisode:
    """The episode of one seed, which begins with empty queues.

    Requests have the ids of envs/workload.py.
    """

    def __init__(
        self,
        constants: SimulationConstants,
        seed: int,
        tau: TauSpec | None = None,
        pinned: Decision | None = None,
    ) -> None:
        """`tau` is the rule that sets the training job's tau. If None, decisions set it.

        `pinned` is a decision that comes with every request.
        """
        self._constants = constants
        self._clock = Clock()
        self.nodes = build_simulated_nodes(constants, self._clock, seed)
        first_steps = draw_first_steps(constants.topology, seed)
        for name, node in self.nodes.items():
            node.first_step = first_steps[name]

        self._first_edge = self.nodes[constants.topology.list_names("edge")[0]]
        devices = [
            self.nodes[config.name] for config in constants.configs if config.tier == "device"
        ]
        self.clients = [
            DeviceClient(constants, self._clock, device, seed, index, pinned=pinned)
            for index, device in enumerate(devices)
        ]
        for client in self.clients:
            client.device.client = partial(self._receive, client)

        self.requests = draw_all_requests(
            constants.scenario.workload, seed, constants.num_examples, len(devices)
        )
        self._arrived: deque[ArrivedRequest] = deque()
        self._observed: set[int] = set()
        """Requests for which a device has asked for a decision."""
        self._ended: list[Outcome] = []
        self.num_ended = 0
        self._zero_s = self._start_nodes(seed)
        self._schedule(seed)
        self.job = self._begin_job(constants.job, seed, tau) if constants.job is not None else None

    # ------------------------------------------------------------ requests

    @property
    def over(self) -> bool:
        """Whether every request has ended."""
        return self.num_ended == len(self.requests.arrival_s)

    def take_next_request(self) -> ArrivedRequest | None:
        """Simulate until a device asks for a decision, or needs none.

        Returns None after the end of the episode.
        """
        while not self._arrived and not self.over:
            self._clock.step()
        if self._arrived:
            return self._arrived.popleft()
        return None

    def take_next_observation(self) -> Observation | None:
        """Like `take_next_request`, but skips the requests that need no decision."""
        for request in iter(self.take_next_request, None):
            if request.needs_decision:
                return request.observation
        return None

    def decide(self, request_id: int, decision: Decision) -> None:
        """Send a decision to the device, which receives it `overheads.base_s` later."""
        client = self._find_client(request_id)
        client.decide(request_id - client.first_id, decision)

    def abandon(self, request_id: int) -> None:
        """End a request for which there will be no decision, as if the device had refused it."""
        client = self._find_client(request_id)
        client.cancel(request_id - client.first_id)
        refusal = Outcome(
            request_id=request_id,
            status="overload",
            message="there was no decision for this request",
            deadline_s=self._constants.scenario.workload.deadline_s,
        )
        self._finish(refusal)

    def sum_waited_s(self) -> float:
        """How long the undecided requests have waited on their devices so far, in total."""
        return sum(
            self._clock.now_s - request.arrived_at_s
            for client in self.clients
            for request in client.machine.requests.values()
            if client.inputs[request.submit.request_id].decision is None
        )

    def take_ended(self) -> tuple[Outcome, ...]:
        """Requests that ended since the last call, in the order in which they ended."""
        ended = tuple(self._ended)
        self._ended = []
        return ended

    def take_loss_drop(self) -> float:
        """Decrease of the training job's loss since the last call; 0 without a job."""
        return float(self.job.rounds.take_loss_drop()[0]) if self.job is not None else 0.0

    def _find_client(self, request_id: int) -> DeviceClient:
        return self.clients[request_id // self._constants.scenario.workload.num_requests]

    # ------------------------------------------------------------ before time zero

    def _start_nodes(self, seed: int) -> float:
        """Start the nodes early enough for several pings before the episode.

        Returns its time zero.
        """
        topology = self._constants.topology
        zero_s = compute_time_zero_s(topology)
        first_s, edges_s, *others_s = draw_first_pings_s(topology, seed)

        # In the order of `nodes`: the cloud, the edges, the devices.
        starts_s = [BOOT_S, *[edges_s] * topology.num_edges, first_s, *others_s]
        if not self._constants.profile.has_cloud:
            del starts_s[0]

        for node, start_s in zip(self.nodes.values(), starts_s, strict=True):
            node.links.restart(
                RestartLinks(client=NOBODY, seed=seed, zero_s=zero_s, downstream=b"")
            )
            spec = node.machine.node.spec
            node.heat = make_heat(topology.tier(spec.tier).thermal, spec.cores, zero_s)
            memory_bytes = self._constants.profile.memory_bytes.get(spec.tier, 0)
            self._clock.at(start_s, node.begin, memory_bytes)
        return zero_s

    def _schedule(self, seed: int) -> None:
        """Schedule the requests of all clients and the background load."""
        for client in self.clients:
            client.plan(self._zero_s)

        last_arrival_s = float(self.clients[0].requests.arrival_s[-1])
        arrivals_s = draw_background(self._constants.scenario.background, seed, last_arrival_s)
        for index, at_s in enumerate(arrivals_s.tolist()):
            self._clock.at(self._zero_s + at_s, self._send_background, index)

    def _begin_job(self, job: TrainingJob, seed: int, tau: TauSpec | None) -> SimulatedJob:
        """Schedule the training job from time zero to the last arrival."""
        topology = self._constants.topology
        client = self.clients[0]
        uplink = client.device.links.up
        assert uplink is not None, "simulated links are emulated"
        downlink = EmulatedLink(
            topology.uplink.down_rate,
            make_line(topology.uplink),
            "uplink",
            "down",
            topology.telemetry_period_s,
        )
        downlink.restart(seed, self._zero_s)

        simulated = SimulatedJob(
            job,
            tau,
            self._clock,
            client.device,
            uplink=uplink,
            downlink=downlink,
            others=OtherClients(topology, job.num_clients, seed, self._zero_s),
            start_s=self._zero_s,
            last_s=self._zero_s + float(self.requests.arrival_s[-1]),
        )
        client.machine.observer.job = simulated
        client.device.interrupt = simulated.interrupt
        return simulated

    # ------------------------------------------------------------ background load

    def _send_background(self, index: int) -> None:
        constants = self._constants
        decision = self._constants.background
        work = make_background_work(constants.scenario.background, decision, index)
        example = index % constants.num_examples
        simulated_input = SimulatedInput(example=example, image=example, decision=decision)
        payload = constants.payloads.make(simulated_input, decision.variant, 0, as_tensors=True)
        self._first_edge.receive("down", BACKGROUND_PEER, work, payload)

    # ------------------------------------------------------------ messages from the devices

    def _receive(self, client: DeviceClient, send: Send) -> None:
        """Handle a message from a device to its client."""
        message = send.message
        # Each device counts its requests from 0, so convert to the episode's ids.
        if client.first_id and isinstance(message, Observation | Outcome):
            message = replace(message, request_id=client.first_id + message.request_id)

        # Only for models without classes; see KnownPredictions.
        if isinstance(message, Outcome) and send.payload.frames:
            message = replace(message, prediction=int(unpack(send.payload).tensors[0].item()))

        match message:
            case Observation(request_id=request_id):
                self._observed.add(request_id)
                self._arrived.append(ArrivedRequest(observation=message))
            case Outcome(request_id=request_id) if request_id in self._observed:
                self._finish(message)
            case Outcome():
                self._finish_undecided(message)
            case _:
                pass  # EpisodeStarted

    def _finish_undecided(self, outcome: Outcome) -> None:
        """End a request that the device answered, refused or dropped without a decision."""
        observation = self._observe(outcome.request_id)
        self._arrived.append(ArrivedRequest(observation=observation, needs_decision=False))
        at_s = self._clock.now_s + self._constants.profile.overheads.base_s
        self._clock.at(at_s, self._finish, self._add_overhead(outcome))

    def _add_overhead(self, outcome: Outcome) -> Outcome:
        base_s = self._constants.profile.overheads.base_s
        breakdown = outcome.breakdown
        delayed = replace(breakdown, client_s=breakdown.client_s + base_s)
        return replace(outcome, latency_s=outcome.latency_s + base_s, breakdown=delayed)

    def _observe(self, request_id: int) -> Observation:
        """The observation of a request that needs no decision."""
        now_s = self._clock.now_s
        scenario = self._constants.scenario
        arrival_s = self._zero_s + float(self.requests.arrival_s[request_id])
        expires_at_s = arrival_s + scenario.workload.deadline_s
        client = self._find_client(request_id)
        device = client.machine
        hosted = device.node.models.find(scenario.model)
        request = DeviceRequest(
            request_id=request_id,
            hosted=hosted,
            payload=NO_PAYLOAD,
            sender=b"",
            arrived_at_s=now_s,
            due_at_s=expires_at_s,
            expires_at_s=expires_at_s,
            caller=device.node.clients.find(b"client", 0),
            submit=Submit(
                request_id=request_id,
                model=scenario.model,
                deadline_s=scenario.workload.deadline_s,
                grace_s=scenario.workload.grace_s,
            ),
        )
        return device.observer.observe(request, now_s)[1]

    def _finish(self, outcome: Outcome) -> None:
        """Store an outcome, with its correctness and the profile's leakage and energy."""
        client = self._find_client(outcome.request_id)
        simulated_input = client.inputs[outcome.request_id - client.first_id]
        label = self._constants.predictions.label(simulated_input.example)
        profile = self._constants.profile

        completed = replace(
            outcome,
            prediction=outcome.prediction if profile.classes else None,
            correct=None if outcome.prediction is None else outcome.prediction == label,
            leakage=profile.find_leakage(outcome),
            energy_joules=self._find_joules(outcome),
        )
        self._ended.append(completed)
        self.num_ended += 1

    def _find_joules(self, outcome: Outcome) -> float:
        """The request's energy from the profile if that has it, or else as the device reported."""
        decision = outcome.decision
        if decision is None:
            return outcome.energy_joules
        profile = self._constants.profile
        info = profile.variants[decision.variant]
        if not info.has_energy:
            return outcome.energy_joules

        exit = decision.exit if outcome.exit is None else outcome.exit
        return info.joules(decision.cuts, profile.exit_ends[exit])
