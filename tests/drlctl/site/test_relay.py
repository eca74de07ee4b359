"""Tests of calls to devices: who may call and answer, lost connections, and wrong orders."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from drlctl.envs.live.system import LiveSystem
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import DeviceCall, DeviceReply, EpisodeStarted
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.sockets import Context
from drlctl.site.calls import CallAnswerer
from drlctl.site.player import StepEpisode, pack_value
from drlctl.site.relay import Relay
from tests.support.live.processes import until

CALL = DeviceCall(request_id=1, device="pi", caller=7)
ANSWER = DeviceReply(request_id=1)


class Controller:
    """A relay to which the device `pi` is connected. Each connection has the name of its key."""

    def __init__(self) -> None:
        self.sent: list[tuple[bytes, Any]] = []
        self.router: Any = self
        self.relay = Relay()
        self.relay.connect(self.router, "pi", b"pi")

    def send(self, peer: bytes, frames: list[bytes]) -> bool:
        self.sent.append((peer, from_frames(frames)[0]))
        return True

    def receive(self, name: str, message: DeviceCall | DeviceReply) -> None:
        holder = Holder(
            name=name, key="0" * 64, roles=("peer", "trainer", "operator"), is_self=name == "owner"
        )
        self.relay.forward(self.router, holder, name.encode(), message, to_frames(message))


def test_only_the_owner_calls_and_only_the_called_device_answers() -> None:
    controller = Controller()
    controller.receive("thief", CALL)
    assert "own key" in controller.sent.pop()[1].error
    controller.receive("owner", CALL)
    controller.receive("thief", DeviceReply(request_id=1, error="forged"))
    controller.receive("pi", ANSWER)
    controller.receive("pi", ANSWER)
    assert controller.sent == [(b"pi", CALL), (b"owner", ANSWER)]


def test_a_new_connection_gets_the_open_call_again() -> None:
    controller = Controller()
    controller.receive("owner", CALL)
    controller.relay.connect(controller.router, "pi", b"new")
    assert controller.sent == [(b"pi", CALL), (b"new", CALL)]


def answer_calls(*calls: tuple[DeviceCall, np.ndarray]) -> list[Any]:
    with closing(CallAnswerer("", (), lambda: None)) as answerer:
        for call, data in calls:
            answerer.take(call, [data])
        until(lambda: len(answerer.replies) == len(calls))
    return [from_frames(frames)[0] for frames in answerer.replies]


def test_a_repeated_part_of_an_order_counts_once() -> None:
    data = pack_value(None)
    first = (DeviceCall(request_id=0, device="pi", caller=7, has_more=True), data[:3])
    assert [reply.error for reply in answer_calls(first, first, (CALL, data[3:]))] == ["", "", ""]


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (np.ones(9), "cannot decode"),
        (pack_value([1]), "cannot decode"),
        (pack_value(StepEpisode(1)), "lost the episode"),
    ],
)
def test_a_wrong_order_gets_an_error_and_the_next_a_reply(data: np.ndarray, text: str) -> None:
    wrong, right = answer_calls(
        (DeviceCall(request_id=0, device="pi", caller=7), data), (CALL, pack_value(None))
    )
    assert text in wrong.error
    assert right == ANSWER


def test_an_episode_starts_although_an_outage_has_lost_its_first_message(
    digits_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.envs.live.system.REPLY_TIMEOUT_S", 0.05)
    model = (load_manifest(digits_model), load_sample(digits_model, "test"))
    with (
        Context() as context,
        closing(context.open_router()) as device,
        LiveSystem(load_scenario("local"), device.address, "", *model) as system,
        ThreadPoolExecutor() as pool,
    ):
        drained = pool.submit(system._drain)
        received: list[Any] = []
        until(lambda: received.extend(iter(device.recv, None)) or len(received) > 1)  # type: ignore[func-returns-value]
        device.send(received[1][0], to_frames(EpisodeStarted(seed=0)))
        drained.result()
