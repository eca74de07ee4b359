"""Clients of simulated devices, which send the requests of a workload."""

from __future__ import annotations

import numpy as np

from drlctl.envs.simulation.event_driven.clock import Clock
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.envs.simulation.event_driven.node import SimulatedNode
from drlctl.envs.simulation.event_driven.payload import SimulatedInput
from drlctl.envs.system import PREPARE_S
from drlctl.envs.workload import draw_requests
from drlctl.runtime.messages import Decided, Decision, Observation, StartEpisode, Submit
from drlctl.runtime.protocol.events import Send

CONTROLLER = b"the simulator"
_DEVICE_SALT = 14


class DeviceClient:
    """Sends the requests of one seed, and their decisions, to a device."""

    def __init__(self, constants: SimulationConstants, clock: Clock, device: SimulatedNode, seed: int, index: int = 0) -> None:
        """`index`: index of the device."""
        self.device = device
        self._constants = constants
        self._clock = clock
        self._seed = seed
        self._index = index
        self.requests = draw_requests(constants.scenario.workload, seed, constants.num_examples)
        self.inputs: dict[int, SimulatedInput] = {}
        """Request id -> input, for requests that were sent."""

    def plan(self, zero_s: float) -> None:
        """Schedule the start of the episode, with time zero at `zero_s`, and all its requests."""
        start = StartEpisode(seed=self._seed, starts_in_s=PREPARE_S, controller=CONTROLLER.decode())
        self._clock.at(zero_s - PREPARE_S, self.device.receive, "down", b"client", start)
        for request_id, at_s in enumerate(self.requests.arrival_s.tolist()):
            self._clock.at(zero_s + at_s, self._submit, request_id)

    def decide(self, request_id: int, decision: Decision) -> None:
        """Send a decision to the device, which receives it `overheads.base_s` later."""
        self.inputs[request_id].decision = decision
        answer = Decided(request_id=request_id, decision=decision)
        at_s = self._clock.now_s + self._constants.profile.overheads.base_s
        self._clock.at(at_s, self.device.receive, "controller", CONTROLLER, answer)

    def _submit(self, request_id: int) -> None:
        scenario = self._constants.scenario
        example = int(self.requests.example[request_id])
        own_picture = -1 - request_id - self._index * scenario.workload.num_requests  # unique among the requests of all devices
        self.inputs[request_id] = SimulatedInput(example, own_picture if self.requests.perturbed[request_id] else example)
        workload = scenario.workload
        submit = Submit(
            request_id=request_id,
            model=scenario.model,
            deadline_s=workload.deadline_s,
            stream=workload.inputs.stream,
            with_output=not self._constants.profile.classes,
        )
        payload = self._constants.payloads.make(self.inputs[request_id], next(iter(self._constants.profile.variants)), 0)
        self.device.receive("down", b"client", submit, payload)


class OtherClient(DeviceClient):
    """The client of a further device, whose requests a policy decides."""

    def __init__(self, constants: SimulationConstants, clock: Clock, device: SimulatedNode, seed: int, index: int) -> None:
        """`seed`: the episode's, from which the device's own seed is drawn."""
        own_seed = int(np.random.default_rng([seed & 0xFFFFFFFF, _DEVICE_SALT, index]).integers(2**31))
        super().__init__(constants, clock, device, own_seed, index)
        device.client = self._receive

    def _receive(self, send: Send) -> None:
        """Decide a request if the device sends an observation; ignore other messages."""
        if isinstance(message := send.message, Observation):
            self.decide(message.request_id, self._constants.decide_for_others(message))
