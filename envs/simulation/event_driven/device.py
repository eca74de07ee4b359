"""The state machine of a simulated device, without the encoding of messages to its client and controller."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np

from drlctl.envs.simulation.event_driven.job import SimulatedJob
from drlctl.envs.simulation.event_driven.links import LocalMessage
from drlctl.runtime.messages import DecidedBy, Decision, JobView, Observation, Outcome
from drlctl.runtime.node.device.machine import DeviceMachine
from drlctl.runtime.protocol.events import Instruction, Send
from drlctl.runtime.protocol.task import DeviceTask
from drlctl.runtime.transport.codecs.payload import Payload


class VirtualDevice(DeviceMachine):
    """A DeviceMachine that caches decoded answers, because KnownAnswers (worker.py) uses the same few payloads again and again."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._answers: dict[int, tuple[Payload, tuple[np.ndarray, ...] | None]] = {}
        self._meanings: dict[int, tuple[tuple[np.ndarray, ...], tuple[int, float] | None]] = {}
        self.job: SimulatedJob | None = None
        """The training job beside the requests, or None."""

    def _job_view(self, at_s: float) -> JobView | None:
        return self.job.view(at_s) if self.job is not None else None

    def _begin(self, task: DeviceTask, decision: Decision, decided_by: DecidedBy, at_s: float) -> list[Instruction]:
        if self.job is not None and decision.tau is not None:
            self.job.decide(decision.tau)
        return super()._begin(task, decision, decided_by, at_s)

    def _answer(self, task: DeviceTask, logits: Payload, exit: int) -> tuple[np.ndarray, ...] | None:
        cached = self._answers.get(id(logits))  # the cache also has the payload, so that no other object gets its id
        if cached is None:
            cached = self._answers[id(logits)] = logits, super()._answer(task, logits, exit)
        return cached[1]

    def _meaning(self, model: str, answer: tuple[np.ndarray, ...]) -> tuple[int, float] | None:
        cached = self._meanings.get(id(answer))
        if cached is None:
            cached = self._meanings[id(answer)] = answer, super()._meaning(model, answer)
        return cached[1]

    def _to_client(self, peer: bytes, outcome: Outcome, output: tuple[np.ndarray, ...] = ()) -> Send:
        if output:  # only for models without classes; see KnownAnswers
            outcome = msgspec.structs.replace(outcome, prediction=int(output[0].item()))
        return LocalMessage(target="down", peer=peer, frames=[], message=outcome)

    def _to_controller(self, observation: Observation, controller: bytes) -> Send:
        return LocalMessage(target="controller", peer=controller, frames=[], request_id=observation.request_id, message=observation)
