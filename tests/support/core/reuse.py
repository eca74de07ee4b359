"""Nodes with a cache or a filter in virtual time, for tests of state machines."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import (
    Computed,
    Event,
    Inspect,
    Inspected,
    Instruction,
    Received,
    Run,
)
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.inference.thumbnails import make_thumbnail
from drlctl.runtime.messages import Decision, Outcome, Result, Submit, Tier, Work
from drlctl.runtime.node.build import Machine
from drlctl.runtime.node.workers.input_inspector import inspect_input
from drlctl.runtime.transport.codecs.payload import pack, unpack
from tests.support.core.machines import (
    LOGITS,
    decision,
    device_of,
    hear_from_upstream,
    make_spec,
    received,
    sent,
    server_of,
    tiny_manifest,
)

CACHE = CacheConfig()
LOOK_S = 0.001
"""Time to inspect an input."""
POWER = ComputePower(busy_watts=5.0, idle_watts=3.0)


def caching_node(
    cache: CacheConfig | None = CACHE, *, tier: Tier = "edge", manifest: Manifest | None = None
) -> Machine:
    up = Connection(period_s=0.1, timeout_s=100.0) if tier == "edge" else None
    node = server_of(
        make_spec(tier), HostedModels([manifest or tiny_manifest()]), up, Downstream(), cache=cache
    )
    if up is not None:
        hear_from_upstream(node, 0.6)
    return node


def caching_device(
    cache: CacheConfig | None = CACHE,
    *,
    filter: FilterConfig | None = None,
    manifest: Manifest | None = None,
    asks: bool = False,
) -> DeviceMachine:
    device = device_of(
        make_spec("device"),
        HostedModels([manifest or tiny_manifest()]),
        Connection(period_s=0.1, timeout_s=100.0),
        max_in_flight=100,
        decision_budget_s=0.02,
        compute_power=POWER,
        radio_power=RadioPower(slope_watts_per_byte_per_s=1e-6, base_watts=1.0),
        cache=cache,
        filter=filter,
    )
    hear_from_upstream(device, 0.6)
    if asks:
        device.node.clients.find(b"client", 0).decides = True
    return device


def image(level: int = 0) -> np.ndarray:
    return np.array([[[[level, 255 - level], [level // 2, 7]]]], dtype=np.uint8)


def submit_image(
    request_id: int,
    at_s: float,
    image: np.ndarray,
    given: Decision | None = None,
    *,
    tenant: str = "",
    stream: str = "",
    fresh: bool = False,
) -> Received:
    """An event in which a client submits this image."""
    submit = Submit(
        request_id=request_id,
        model="tiny",
        deadline_s=1.0,
        decision=given,
        tenant=tenant,
        stream=stream,
        fresh=fresh,
    )
    return received(submit, [image], at_s=at_s)


def work_of(
    request_id: int,
    at_s: float,
    given: Decision,
    stage: int,
    tensor: np.ndarray,
    *,
    tenant: str = "",
    fresh: bool = False,
) -> Received:
    message = Work(
        request_id=request_id, decision=given, stage=stage, budget_s=1.0, tenant=tenant, fresh=fresh
    )
    return Received(
        source="down",
        message=message,
        payload=pack([tensor], given.codec),
        num_bytes=100,
        at_s=at_s,
        peer=b"client",
    )


def looked(inspect: Inspect, at_s: float) -> Inspected:
    """The result of an Inspect that began LOOK_S before `at_s`."""
    small = (
        make_thumbnail(unpack(inspect.payload).tensors[0], inspect.thumbnail_side)
        if inspect.thumbnail_side
        else None
    )
    return Inspected(
        request_id=inspect.request_id,
        payload=inspect.payload,
        started_at_s=at_s - LOOK_S,
        finished_at_s=at_s,
        at_s=at_s,
        fingerprint=inspect_input(inspect).fingerprint,
        thumbnail=small,
    )


def settle(node: Machine, event: Event) -> list[Instruction]:
    """Handle an event, and complete the Inspects that follow from it after LOOK_S."""
    out: list[Instruction] = []
    for item in node.handle(event):
        out.extend(
            settle(node, looked(item, event.at_s + LOOK_S)) if isinstance(item, Inspect) else [item]
        )
    return out


def worked(run: Run, at_s: float, logits: np.ndarray = LOGITS, exit: int | None = None) -> Computed:
    """The worker's result for a Run, after 0.1 s."""
    taken = run.exit if exit is None else exit
    end_s = at_s + 0.1
    return Computed(
        request_id=run.request_id,
        payload=pack([logits]),
        exit=taken,
        started_at_s=at_s,
        finished_at_s=end_s,
        at_s=end_s,
    )


def outcome_of(out: list[Instruction]) -> Outcome:
    (outcome,) = [message for message in sent(out, "down") if isinstance(message, Outcome)]
    return outcome


def result_of(out: list[Instruction]) -> Result:
    (result,) = [message for message in sent(out, "down") if isinstance(message, Result)]
    return result


def compute_on_device(
    device: DeviceMachine, request_id: int, at_s: float, image: np.ndarray, **given: str
) -> Outcome:
    """Run a request on the device, with LOGITS as its result."""
    (run,) = [
        item
        for item in settle(device, submit_image(request_id, at_s, image, decision((3, 3)), **given))
        if isinstance(item, Run)
    ]  # type: ignore[arg-type]
    return outcome_of(device.handle(worked(run, at_s + LOOK_S)))
