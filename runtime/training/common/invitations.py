"""An edge invites its devices to a job, because a device that only connects outwards is out of the session's reach."""

from __future__ import annotations

from msgspec.structs import replace

from drlctl.runtime.messages import Enrolment, FitInvite, FitReport, FitStop
from drlctl.runtime.protocol.events import Instruction
from drlctl.runtime.training.common.ports import Ports


class Invitations:
    """The answers of an edge's devices to the invitations for one job."""

    def __init__(self, ports: Ports) -> None:
        self._ports = ports
        self._job = ""
        self._answers: dict[bytes, Enrolment] = {}
        """By connection, the latest last. A device that starts again has another connection, so it is invited again."""

    def invite(self, session: bytes, invite: FitInvite) -> list[Instruction]:
        """Pass the invitation on to the devices without a final answer, and tell the session all answers so far."""
        below = self._ports.below
        known = self._answers if invite.job.name == self._job else {}
        self._job = invite.job.name
        answers = [replace(answer, request_id=invite.request_id) for answer in known.values()]
        self._answers = {peer: answer for peer, answer in known.items() if peer in below and answer.is_final}
        end = FitReport(request_id=invite.request_id, job=self._job, phase="joining", round=0)
        return [
            *(self._ports.down_control(peer, invite) for peer in below if peer not in self._answers),
            *(self._ports.down_control(session, message) for message in answers),
            self._ports.down_control(session, end),
        ]

    def on_enrolment(self, device: bytes, enrolment: Enrolment) -> None:
        """Keep a device's answer."""
        if enrolment.job == self._job and device in self._ports.below:
            self._answers.pop(device, None)
            self._answers[device] = enrolment

    def stop(self, stop: FitStop) -> list[Instruction]:
        """Tell the invited devices that the job has ended."""
        if not self._job or stop.job != self._job:
            return []
        self._job = ""
        self._answers = {}
        return [self._ports.down_control(peer, stop) for peer in self._ports.below]
