"""Tests of what a device sends, and its policy sees, of packed inputs and large responses."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.device.routes import UNKNOWN_LINK
from drlctl.runtime.core.estimator import assume_downlink
from drlctl.runtime.core.events import Send
from drlctl.runtime.messages import Observation, Result, Span, Submit, TensorSpec
from drlctl.runtime.transport.codecs import PACKED
from drlctl.runtime.transport.codecs.payload import pack
from tests.support.core.machines import LOGITS, decision, make_device, received, runs, tiny_manifest


@pytest.fixture
def device() -> DeviceMachine:
    """Its model's typical input has 4 values, and its typical output 40 kB."""
    manifest = tiny_manifest()
    outputs = ((TensorSpec(shape=(1, 10_000), dtype="float32"),),) * 2
    variant = replace(manifest.variants["fp32"], varying=True, outputs=outputs)
    manifest = replace(
        manifest,
        own_inputs=(TensorType(name="x", dtype="float32", shape=None),),
        variants={"fp32": variant},
    )
    device = make_device(manifest=manifest, fallback=lambda _: decision((0, 3)))
    assert device.node.peers.up is not None
    assert device.node.peers.up.take_large_probe(np.inf, 1.0), (
        "so no request waits for another probe"
    )
    return device


def offload(device: DeviceMachine, request_id: int, num_values: int) -> Observation:
    """Submit a packed input, which must leave as it is."""
    payload = pack([np.zeros(num_values, np.float32)], PACKED)
    out = device.handle(
        replace(
            received(Submit(request_id=request_id, model="tiny", deadline_s=60), at_s=1.0),
            payload=payload,
        )
    )
    assert not runs(out)
    assert payload in [each.payload for each in out if isinstance(each, Send)]
    observation = device.requests[request_id].observation
    assert observation is not None
    assert observation.tensor_bytes == len(payload.frames[0])
    return observation


def test_a_large_response_counts_before_the_downlink_is_measured(device: DeviceMachine) -> None:
    seen = offload(device, 1, 400)
    assert seen.response_bytes == pytest.approx(4e6, rel=0.01)
    assert seen.links[0].expect_response_s(seen.response_bytes) == pytest.approx(2.0, rel=0.01)
    assert device.requests[1].attempts[0].estimate.expected_at_s > 1.0 + 2.0


@pytest.mark.parametrize(
    ("measured_bytes", "measured_s", "expected_s"),
    [(2e6, 0.02, 0.08), (2e6, 0.0, 8.0), (1e4, 1e-4, 8.0)],
)
def test_only_a_recent_large_response_predicts_a_much_larger_one(
    measured_bytes: float, measured_s: float, expected_s: float
) -> None:
    link = replace(
        UNKNOWN_LINK, rate_bytes_per_s=5e5, response_bytes=measured_bytes, response_s=measured_s
    )
    assert assume_downlink(link, 8_000_000).expect_response_s(8e6) == pytest.approx(expected_s)


def test_the_size_of_responses_is_learned(device: DeviceMachine) -> None:
    offload(device, 1, 400)
    reply = received(Result(request_id=1, exit=1, spans=(Span(),)), [LOGITS], at_s=1.0, source="up")
    device.handle(replace(reply, num_bytes=3000))
    seen = offload(device, 2, 800)
    assert (seen.response_bytes, seen.links[0].response_s) == (6000, 0.0)
