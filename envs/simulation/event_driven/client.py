"""Clients of simulated devices, which send the requests of a workload."""

from __future__ import annotations

from drlctl.envs.simulation.event_driven.clock import Clock
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.envs.simulation.event_driven.node import SimulatedNode
from drlctl.envs.simulation.event_driven.payload import SimulatedInput
from drlctl.envs.simulation.event_driven.video import SimulatedCamera
from drlctl.envs.system import PREPARE_S
from drlctl.envs.workload import draw_requests
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.messages import Cancel, Decided, Decision, StartEpisode, Submit
from drlctl.runtime.transport.codecs.payload import Payload


class DeviceClient:
    """Sends the requests of one device, and their decisions, to that device."""

    def __init__(
        self,
        constants: SimulationConstants,
        clock: Clock,
        device: SimulatedNode,
        seed: int,
        index: int,
        *,
        pinned: Decision | None = None,
    ) -> None:
        """`index` is the number of the device, from 0. `pinned` is sent with every request."""
        assert isinstance(device.machine, DeviceMachine)
        self.device = device
        self.machine = device.machine
        self._constants = constants
        self._clock = clock
        self._seed = seed
        self._pinned = pinned
        video = constants.scenario.workload.inputs.video
        self._camera = None if video is None else SimulatedCamera(video)
        self.first_id = index * constants.scenario.workload.num_requests
        """The episode-wide id of this device's first request.

        The device and the methods of this class count requests from 0.
        """
        self.requests = draw_requests(
            constants.scenario.workload, seed, constants.num_examples, index
        )
        self.inputs: dict[int, SimulatedInput] = {}
        """Request id -> input, for requests that were sent."""

    def plan(self, zero_s: float) -> None:
        """Schedule the start of the episode, with time zero at `zero_s`, and all its requests."""
        start = StartEpisode(seed=self._seed, starts_in_s=PREPARE_S, decides=True)
        self._clock.at(zero_s - PREPARE_S, self.device.receive, "down", b"client", start)
        for request_id, at_s in enumerate(self.requests.arrival_s.tolist()):
            self._clock.at(zero_s + at_s, self._submit, request_id)

    def decide(self, request_id: int, decision: Decision) -> None:
        """Send a decision to the device, which receives it `overheads.base_s` later."""
        self.inputs[request_id].decision = decision
        decided = Decided(request_id=request_id, decision=decision)
        at_s = self._clock.now_s + self._constants.profile.overheads.base_s
        self._clock.at(at_s, self.device.receive, "down", b"client", decided)

    def cancel(self, request_id: int) -> None:
        """Withdraw a request, which then gets no outcome."""
        self.device.receive("down", b"client", Cancel(request_id=request_id))

    def _submit(self, request_id: int) -> None:
        example = int(self.requests.example[request_id])
        image = example
        if self.requests.perturbed[request_id]:
            image = -1 - request_id - self.first_id  # unique among the requests of all devices
        self.inputs[request_id] = SimulatedInput(example, image, self._pinned, request_id)

        scenario = self._constants.scenario
        workload = scenario.workload
        submit = Submit(
            request_id=request_id,
            model=scenario.model,
            deadline_s=workload.deadline_s,
            grace_s=workload.grace_s,
            decision=self._pinned,
            stream=workload.inputs.stream,
            with_output=not self._constants.profile.classes,
        )
        first_variant = next(iter(self._constants.profile.variants))
        payload: Payload = self._constants.payloads.make(
            self.inputs[request_id], first_variant, cut=0
        )
        if self._camera is not None:
            submit, payload = self._camera.attach(submit, payload, self._clock.now_s)
        self.device.receive("down", b"client", submit, payload)
