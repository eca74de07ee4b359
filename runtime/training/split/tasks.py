"""Tasks for the training thread in split learning.

Each task takes one message between client and split server, and computes the reply.

Such a message is a leg. The client trains the layers before the cut, and the leg `part` has their
weights.

    side     message            reply
    server   weights            part
    client   part               activations of step 0
    server   activations        gradients; logits if the labels stay on the client
    client   logits             logit_gradients
    server   logit_gradients    gradients
    client   gradients          activations of the next step; part after the last step
    server   part               update
"""

from __future__ import annotations

from msgspec.structs import replace

from drlctl.runtime.core.events import TrainingResult
from drlctl.runtime.messages import Leg, SplitStep
from drlctl.runtime.training.common.tasks import Computation
from drlctl.runtime.transport.codecs.payload import Payload


class SplitTask(Computation["SplitDone"], frozen=True, kw_only=True):
    """Process this message of a client's round, and compute the reply."""

    client: str
    message: SplitStep
    payload: Payload


class SplitDone(TrainingResult, frozen=True, kw_only=True):
    """The reply to a message."""

    message: SplitStep
    payload: Payload
    parameters: bytes = b""
    """The compressor's header as msgpack, if the reply is `update`."""
    compute_s: float = 0.0


def make_reply(task: SplitTask, leg: Leg, payload: Payload, loss: float | None = None) -> SplitDone:
    """Make the result of a task."""
    return SplitDone(message=replace(task.message, leg=leg, loss=loss), payload=payload)
