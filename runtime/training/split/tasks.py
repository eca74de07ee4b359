"""Tasks for the training thread in split learning. Each task takes one message between client and split server, and computes the answer.

Such a message is a leg. The client trains the layers before the cut, and the leg `part` has their weights.

    side     message            answer
    server   weights            part
    client   part               activations of step 0
    server   activations        gradients; logits if the labels stay on the client
    client   logits             logit_gradients
    server   logit_gradients    gradients
    client   gradients          activations of the next step; part after the last step
    server   part               update
"""

from __future__ import annotations

from typing import Literal

from drlctl.runtime.messages import Leg
from drlctl.runtime.protocol.events import TrainingResult, TrainingTask
from drlctl.runtime.transport.codecs.payload import Payload

Segment = Leg | Literal["weights", "update"]
"""Here the kind of a message, not stages of a network. It is a leg, or one end of a client's round at the split server: the whole network's
`weights` come in, and its `update` goes out."""


class SplitTask(TrainingTask, frozen=True, kw_only=True):
    """Process this message of a client and compute the answer."""

    job: str
    client: str
    round: int
    step: int
    tau: int
    segment: Segment
    payload: Payload


class SplitDone(TrainingResult, frozen=True, kw_only=True):
    """The answer to the message that `client`, `round`, `step` and `segment` identify."""

    client: str
    round: int
    step: int
    segment: Segment
    answer: Segment | None = None
    """None after an error."""
    answer_step: int = 0
    """The step to which the answer belongs. It is `step` + 1 for the answer to `gradients`."""
    payload: Payload = Payload()
    parameters: bytes = b""
    """The compressor's header as msgpack, if the answer is `update`."""
    loss: float | None = None
    """Loss of the step, on the side that has the labels."""
    compute_s: float = 0.0


def make_answer(task: SplitTask, answer: Segment, payload: Payload, loss: float | None = None) -> SplitDone:
    """Make the result of a task, with an answer that belongs to the same step."""
    return SplitDone(
        job=task.job,
        client=task.client,
        round=task.round,
        step=task.step,
        segment=task.segment,
        answer=answer,
        answer_step=task.step,
        payload=payload,
        loss=loss,
    )
