"""Tests of requests from other threads of a device's own process."""

from __future__ import annotations

import os
import sys
import threading
import time
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.errors import PeerLost
from drlctl.runtime.messages import Outcome, Submit
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.process import DEVICE_NICENESS
from drlctl.runtime.transport import local_link
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD
from drlctl.runtime.transport.local_link import LocalLink
from tests.runtime.node.device.test_device_machine import outcome_of
from tests.runtime.node.test_process import serving
from tests.runtime.protocol_helpers import make_device, received

LIMIT_S = 30.0
SUBMIT = Submit(request_id=0, model="digits-cnn", deadline_s=LIMIT_S, with_output=True)


@pytest.mark.timed
def test_each_request_gets_its_own_outcome(digits_model: Path) -> None:
    examples = load_examples(digits_model, "test")
    with serving(NodeConfig(name="device", tier="device", model_dirs=(str(digits_model),))) as device:
        replies = [device.local.send(SUBMIT, [image], time.perf_counter()) for image in examples.images[:10]]
        outcomes, outputs = zip(*(reply.result(LIMIT_S) for reply in replies), strict=True)
        late = device.local.send(SUBMIT, [examples.images[0]], time.perf_counter() - 2 * LIMIT_S).result(LIMIT_S)[0]
        wrong = device.local.send(SUBMIT, [], time.perf_counter()).result(LIMIT_S)[0]
    assert [outcome.prediction for outcome in outcomes] == [logits.argmax() for (logits,) in outputs] == examples.labels[:10].tolist()
    assert (late.status, wrong.status) == ("deadline", "bad_input")


@pytest.mark.timed
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a priority for each thread")
def test_a_device_computes_with_a_lower_priority_than_its_loop(digits_model: Path) -> None:
    before = set(threading.enumerate())
    with serving(NodeConfig(name="device", tier="device", model_dirs=(str(digits_model),))) as device:
        device.local.send(SUBMIT, [load_examples(digits_model, "test").images[0]], time.perf_counter()).result(LIMIT_S)
        threads = {thread.name: thread.native_id or 0 for thread in set(threading.enumerate()) - before}
        loop, worker = (os.getpriority(os.PRIO_PROCESS, threads[name]) for name in ("node", "compute-0"))
    assert (loop, worker) == (os.nice(0), min(loop + DEVICE_NICENESS, 19))


def test_the_wait_for_the_loop_counts_towards_the_deadline() -> None:
    with closing(LocalLink(lambda: None)) as link:
        link.send(SUBMIT, [], 5.0)
        assert link.take_next(5.25)[0].waited_s == 0.25


def test_no_request_waits_for_a_loop_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_link, "LATE_S", 0.0)
    monkeypatch.setattr(local_link, "WATCH_EVERY_S", 0.001)
    device = make_device()
    with closing(LocalLink(lambda: None)) as link:

        def run_loop() -> None:
            while link.inbox:
                link.deliver(outcome_of(device.handle(received(link.take_next(0.0)[0], at_s=1.0))), NO_PAYLOAD)

        patient = link.send(SUBMIT, [], time.perf_counter())
        assert isinstance(link.send(replace(SUBMIT, deadline_s=0.0), [], time.perf_counter()).exception(LIMIT_S), PeerLost)
        assert isinstance(link.send(SUBMIT, [], time.perf_counter()).exception(0), PeerLost)
        assert (len(link.inbox), patient.done()) == (2, False)
        run_loop()
        later = link.send(SUBMIT, [], time.perf_counter())
        run_loop()
        assert [type(reply.result(0)[0]) for reply in (patient, later)] == [Outcome, Outcome]


def test_no_request_waits_for_a_device_that_has_stopped() -> None:
    link = LocalLink(lambda: None)
    before = link.send(SUBMIT, [], 0.0)
    link.close()
    assert [type(reply.exception(0)) for reply in (before, link.send(SUBMIT, [], 0.0))] == [PeerLost, PeerLost]
