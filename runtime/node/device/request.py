"""A request on the device: what only the device knows about it, beside the `Task` that every node keeps for a request."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.inference.filter import FilterResult
from drlctl.runtime.messages import DecidedBy, Decision, DecisionOrigin, Submit, Tier
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.policy import DevicePolicy
from drlctl.runtime.protocol.reuse.streams import StreamName
from drlctl.runtime.protocol.task import Task
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload


@dataclass(slots=True)
class DeviceRequest:
    """An unfinished request on the device. Its fields are grouped by the part that sets them."""

    task: Task
    submit: Submit
    """The message with which the client sent the request."""
    policy: DevicePolicy | None = None
    """The policy of the request's release; None if the release has none for its model."""
    turn: int | None = None
    """In a trial, the candidate and the release in use take turns. This is the number of the request's turn; None outside of turns."""
    input: Payload = NO_PAYLOAD
    """The request's input, which is kept only if the device may decide the request again."""
    file_bytes: int = 0
    """Size of the input if it is a picture file; 0 if it is tensors."""
    tensor_bytes: int = 0
    """Size of the input if it is a picture that was given as tensors; else 0."""
    answer_bytes: int = 0
    """Expected size of a server's answer."""
    has_own_floats: bool = False
    """Whether the input has floats for a user's network. Those are not checked, because NaN may stand for a missing value."""
    max_similarity: float = 1.0
    """Privacy limit: the largest SSIM with which the picture may be rebuilt from the data that is sent.

    It is the strictest of the limits of the device, the tenant and the request, and 0 while the traffic budget is used up.
    """
    stream: StreamName | None = None
    """Set if the input is a frame of a stream."""
    filter_result: FilterResult | None = None
    is_of_application: bool = False
    """Whether an application sent the request. False for the requests of episodes, and for audits."""

    origin: DecisionOrigin | None = None
    """The observation and the reason behind the decision; None if the request came with its client's decision."""
    asked_at_s: float = 0.0
    decided_at_s: float = 0.0
    deciding_s: float = 0.0
    """Time that the device's policy took after `decided_at_s`. The clock of a state machine stands still during an event."""
    decided_by: DecidedBy = "nobody"
    num_losses: int = 0
    """How often a tier above has lost, refused or failed it, or was overdue."""
    failed_on: tuple[tuple[bytes, Tier], ...] = ()
    """The route and the tier of each refusal or error. The request goes there again only after it has waited for room."""
    was_refused: bool = False
    """Whether all its ways were refused once. It may then wait for room (waiting.py), and the next refusal is final."""
    first_decision: Decision | None = None
    """The request's first decision, if it was decided again; else None."""
    hedge_at_s: float = math.inf
    """When the device begins to compute the request itself, unless a server's answer has come."""
    overdue: DeviceRequest | None = None
    """Once the device hedges: a copy of the request as it was before, which still waits for the server's answer."""

    computes_on: tuple[bool, bool, bool] = (False, False, False)
    """Per tier, whether its decision gives the tier something to compute."""
    uplink_bytes: int = 0
    """Expected size of the message on the uplink; 0 if there is none."""
    wan_bytes: int = 0
    above_s: tuple[float, ...] = ()
    """Seconds that it is expected to add to the backlogs of edge and cloud; empty if it does not leave the device."""

    sent_to: str = ""
    """Name of the edge that it was last sent to."""
    spent_joules: float = 0.0
    """Marginal energy of its transfers and of earlier heartbeats (runtime/energy/radio.py), and of computations that gave no answer."""
    heartbeat_joules: float = 0.0
    """The part of `spent_joules` that is from heartbeats.  The device's accounts were charged with it when they were sent."""

    def clear_load(self) -> None:
        """Forget the load that the request's decision put on machines and links."""
        self.above_s = ()
        self.computes_on = (False, False, False)
        self.uplink_bytes = self.wan_bytes = 0


def expect_backlogs(up: Connection, request: DeviceRequest, unfinished: Iterable[DeviceRequest], at_s: float) -> list[float]:
    """The backlogs that a request will find on the edge and the cloud of the connection `up`, in seconds.

    Each is the last report, plus the device's other requests that this report cannot contain. Policies, admission and hedging use them.
    """
    reports = up.list_backlogs(at_s)  # (backlog, time of the report) of the edge, then of the cloud
    backlogs_s = [backlog_s for backlog_s, _ in reports]
    for other in unfinished:
        if other is not request and other.task.route in (None, up.name):
            arrived_at_s = up.acknowledged_at_s.get(other.task.request_id, math.inf)
            for index, work_s in enumerate(other.above_s):
                backlogs_s[index] += work_s * (arrived_at_s > reports[index][1])  # only if it arrives after the tier's report
    return backlogs_s


def check_decision(manifest: Manifest, decision: Decision, max_similarity: float, counters: Counter[str]) -> None:
    """Raise InvalidInput if the request's model cannot carry out the decision, or if it sends more than the request allows."""
    manifest.check(decision)
    similarity = manifest.get_similarity(decision) if max_similarity < 1 else 0.0
    if similarity > max_similarity:
        counters["over_max_similarity"] += 1
        raise InvalidDecision(
            f"decision {decision.label()} sends data from which the picture can be rebuilt with an SSIM of {similarity:.2f};"
            f" this request allows at most {max_similarity:.2f} (max_similarity): compute more stages on the device"
        )
