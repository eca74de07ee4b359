"""Tasks of split learning: process one message (leg) of the exchange between client and split server.

         input                 output                        input                 output
server   weights (all)         part                 device   part                  activations of step 0
server   activations           gradients, or logits device   gradients             activations of the next step, or part
server   logit_gradients       gradients            device   logits                logit_gradients
server   part                  update (all)
"""

from __future__ import annotations

from typing import Literal

from drlctl.runtime.messages import Leg
from drlctl.runtime.protocol.events import TrainingResult, TrainingTask
from drlctl.runtime.transport.codecs.payload import Payload

Segment = Leg | Literal["weights", "update"]
"""A leg, or one end of a client's round at the split server: the whole network's `weights` come in, and its `update` goes out."""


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
