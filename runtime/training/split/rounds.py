"""A round of split learning.

The edge answers the cloud's call to a device by taking turns with that device (tasks.py).

The cloud sees ordinary federated clients with whole networks.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial

from msgspec.structs import replace

from drlctl.runtime.core.events import Received
from drlctl.runtime.errors import RoundFailed
from drlctl.runtime.messages import Contribution, Join, Leg, Round, SplitStep, UpdateHeader
from drlctl.runtime.training.common.calls import Invocation, JobNode, Parcel
from drlctl.runtime.training.split.tasks import SplitTask


def start_split_device(node: JobNode) -> None:
    """Let a device compute the stages before the cut."""
    begun_round = -1

    async def answer(step: SplitStep, call: Invocation) -> Parcel:
        nonlocal begun_round
        if step.leg == "part":
            begun_round = step.round
        if step.round != begun_round:
            return Parcel(replace(step, leg="restart"))

        done = await node.compute(SplitTask(client=call.client, message=step, payload=call.payload))
        return Parcel(
            replace(
                done.message,
                compute_s=done.compute_s,
                joules=node.ports.take_joules(done.compute_s),
            ),
            done.payload,
        )

    node.handlers[SplitStep] = answer


def start_split_edge(node: JobNode) -> None:
    """Let an edge stand in for its devices towards the cloud."""

    def forward(event: Received) -> None:
        if isinstance(join := event.message, Join) and join.client in node.members:
            node.ports.up(replace(join, is_busy=node.is_busy(join.client)))

    node.listener = forward
    node.answers_for = node.clients
    node.handlers[Round] = partial(_train_with_device, node)


async def _train_with_device(node: JobNode, order: Round, call: Invocation) -> Parcel:
    name = call.client
    retry_s = node.job.step_deadline_s
    metrics = defaultdict[str, float](float)
    losses: dict[int, float] = {}
    first = SplitTask(
        client=name,
        message=SplitStep(round=order.round, step=0, leg="weights", tau=order.tau),
        payload=call.payload,
    )
    ours = await node.compute(first)
    while ours.message.leg != "update":
        step, leg = _find_due(ours.message)
        until_s = node.now_s + retry_s * (1 + node.job.step_retries)
        try:
            theirs, payload = await node.call(
                name, partial(Parcel, ours.message, ours.payload), SplitStep, until_s, retry_s
            )
        except RoundFailed as exc:
            raise RoundFailed(f"no {leg} of step {step}: {exc}") from exc

        if theirs.leg == "restart":
            ours = await node.compute(first)
            continue

        ours = await node.compute(
            SplitTask(
                client=name, message=replace(first.message, step=step, leg=leg), payload=payload
            )
        )
        if (loss := theirs.loss if node.job.labels_stay else ours.message.loss) is not None:
            losses[step] = loss
        if leg == "activations" and not node.job.labels_stay:
            # The labels are the last tensor.
            metrics["raw_bytes"] += memoryview(payload.frames[-1]).nbytes

        metrics["compute_s"] += theirs.compute_s + ours.compute_s
        metrics["transfer_s"] += node.members[name].transfer_s
        metrics["joules"] += theirs.joules

    metrics["loss"] = sum(losses.values()) / order.tau
    metrics.update(
        uplink_up_bytes=node.up_bytes.pop(name), uplink_down_bytes=node.down_bytes.pop(name)
    )
    num_examples = node.members[name].joined.num_examples
    header = UpdateHeader(
        client=name,
        round=order.round,
        num_examples=num_examples,
        num_local_steps=order.tau,
        metrics=dict(metrics),
    )
    return Parcel(Contribution(header=header, parameters=ours.parameters), ours.payload)


def _find_due(sent: SplitStep) -> tuple[int, Leg]:
    """The step and the leg of the device's reply.

    The edge counts them itself, so a device can neither skip nor add steps.
    """
    if sent.leg == "logits":
        return sent.step, "logit_gradients"
    step = sent.step + 1 if sent.leg == "gradients" else 0
    return step, "activations" if step < sent.tau else "part"
