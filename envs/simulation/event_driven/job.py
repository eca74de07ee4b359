"""The rounds of a training job beside the requests of one device, as events.

    weights arrive --> tau local steps --> update on the uplink --> wait for the other clients
                   --> aggregation --> weights to the device

The rules are those of the compiled simulator (envs/simulation/compiled/local_steps.py).
"""

from __future__ import annotations

import math

import numpy as np

from drlctl.envs.cost.training_job import TrainingJob
from drlctl.envs.simulation.event_driven.clock import Clock
from drlctl.envs.simulation.event_driven.node import VirtualNode
from drlctl.envs.simulation.job_rounds import JobRounds
from drlctl.envs.simulation.other_clients import OtherClients
from drlctl.runtime.core.events import Instruction
from drlctl.runtime.messages import Ack, JobView, Round, TauSpec
from drlctl.runtime.training.common.ports import TRANSFER_BASE
from drlctl.runtime.training.federated.job_view import ClientJobView
from drlctl.runtime.training.tau.flexible_epochs import count_overhead_steps
from drlctl.runtime.transport.emulated_link import EmulatedLink

_ALONE = np.zeros(1, dtype=np.int64)
"""Index of the only environment in its JobRounds."""
_ROUNDING = 1e-6
"""Tolerance when counting complete local steps."""


class SimulatedJob:
    """The rounds of one client, and the progress of the whole job."""

    def __init__(
        self,
        job: TrainingJob,
        tau: TauSpec | None,
        clock: Clock,
        device: VirtualNode,
        *,
        uplink: EmulatedLink,
        downlink: EmulatedLink,
        others: OtherClients,
        start_s: float,
        last_s: float,
    ) -> None:
        """The job runs from `start_s` to `last_s`.

        `tau` is the rule that sets tau. If it is None, decisions set it. `downlink` is a link for
        the job alone.
        """
        self.rounds = JobRounds(job, 1, tau)
        self._job = job
        self._clock = clock
        assert device.machine.node.peers.up is not None, "a simulated device has an edge"
        self._device = device
        self._connection = device.machine.node.peers.up
        self._uplink = uplink
        self._downlink = downlink
        self._others = others
        self._others_at_s = -math.inf
        self._start_s = start_s
        self._last_s = last_s
        self._view = ClientJobView()
        self._last_round = 0, start_s
        """The tau of the round that has begun last, and when."""
        self._busy_s = 0.0
        """When the device's work for requests ends."""
        self._resumes_s = 0.0
        """The last or the next start of local steps."""
        self._left_s = 0.0
        """Duration of the local steps that were left at `_resumes_s`."""
        self._turn = 0
        """How often the end of the local steps was scheduled.

        Only the latest of these events counts.
        """
        self._sent_as: int | None = None
        """Transfer id of the last update."""
        clock.at(start_s, self._begin, 0.0)

    def interrupt(self, until_s: float) -> None:
        """Pause local steps, because the device computes for requests from now until `until_s`."""
        self._busy_s = until_s
        left_s = self._compute_remaining_s(self._clock.now_s)
        if left_s > 0:  # else they end right now, or there are none
            self._left_s = left_s
            self._resume(until_s)

    def _compute_remaining_s(self, at_s: float) -> float:
        return self._left_s - max(0.0, at_s - self._resumes_s)

    def _begin(self, drift: float) -> None:
        """Begin a round, whose weights have arrived.

        `drift` is the client drift of the previous round.
        """
        now_s = self._clock.now_s
        rounds = self.rounds
        number = int(rounds.num_rounds[0])
        tau = int(rounds.tau_now[0])
        loss = float(rounds.loss[0])
        last_tau, began_at_s = self._last_round
        self._last_round = tau, now_s
        overhead = count_overhead_steps(last_tau, last_tau * self._job.step_s, now_s - began_at_s)
        message = Round(
            round=number,
            tau=tau,
            num_rounds=number,
            loss=loss,
            drift=drift,
            overhead_steps=overhead,
        )
        self._view.begin(message, now_s)

        self._left_s = float(rounds.compute_work_s(_ALONE)[0])
        self._others_at_s = self._others.compute_last_arrival_s(
            rounds.up_bytes, now_s + self._left_s
        )
        if self._left_s > 0:
            self._resume(max(self._busy_s, now_s))

    def _resume(self, at_s: float) -> None:
        """Continue the local steps at `at_s`, and schedule their end."""
        self._resumes_s = at_s
        self._turn += 1
        self._clock.at(at_s + self._left_s, self._send, self._turn)

    def _send(self, turn: int) -> None:
        """Send the update at the end of the local steps. No simulated node receives it."""
        now_s = self._clock.now_s
        number = int(self.rounds.num_rounds[0])
        if turn != self._turn or now_s > self._last_s:
            return

        self._left_s = 0.0
        self._view.advance(number, int(self.rounds.tau_now[0]))
        transfer_id = TRANSFER_BASE + number
        self._sent_as = transfer_id
        num_bytes = round(self.rounds.up_bytes)
        self._connection.expect_ack(transfer_id, num_bytes, now_s)
        landed_s = self._uplink.send_payload(transfer_id, num_bytes, now_s)

        acknowledged_s = landed_s + self._uplink.line.delay_s
        ack = Ack(request_id=transfer_id)
        self._clock.at(acknowledged_s, self._device.receive, "up", self._connection.name, ack)
        self._clock.at(max(landed_s, self._others_at_s) + self._job.aggregation_s, self._aggregate)

    def _aggregate(self) -> None:
        """End the round, and send the new weights to the device."""
        now_s = self._clock.now_s
        if now_s > self._last_s:
            return

        drift = self.rounds.aggregate(_ALONE, np.array([now_s - self._start_s]))
        landed_s = self._downlink.send_payload(TRANSFER_BASE, round(self._job.down_bytes), now_s)
        self._clock.at(landed_s, self._begin, float(drift[0]))

    # --------------------------------------------------------- called by the device's state machine

    def set_tau(self, tau: int, at_s: float) -> list[Instruction]:
        """Use the tau of a decision from the next round on."""
        self.rounds.set_tau(np.array([tau]), np.array([True]))
        self._view.decide(at_s)
        return []

    def view(self, at_s: float) -> JobView | None:
        """The device's view of the job; None before its first round."""
        if self._left_s > 0:
            number = int(self.rounds.num_rounds[0])
            tau = int(self.rounds.tau_now[0])
            done = math.floor(tau - self._compute_remaining_s(at_s) / self._job.step_s + _ROUNDING)
            self._view.advance(number, max(0, done))

        if self._sent_as is None:
            return self._view.view(at_s, 0)
        return self._view.view(at_s, self._connection.unacknowledged_bytes(self._sent_as))
