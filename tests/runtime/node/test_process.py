"""Tests of a node's process: its configuration, its sockets and its event loop."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import msgspec
import numpy as np
import psutil
import pytest

from drlctl.runtime.core.topology import LinkConfig, Topology
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import (
    Decision,
    Message,
    NodeTelemetry,
    Ping,
    Pong,
    StartEpisode,
    Submit,
    Work,
)
from drlctl.runtime.node.config import NodeConfig, load_node_config
from drlctl.runtime.node.process import NodeLoop
from drlctl.runtime.node.workers.worker_process import DEVICE_NICENESS
from drlctl.runtime.training.access import TrainingAccess
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.link_rates import ConstantRate, TraceRate
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context, Router
from tests.support.live.node_thread import one_model_config, serving
from tests.support.live.waiting import wait_until

DEADLINE_S = 5.0
NOWHERE = TraceRate(path="/nowhere/trace.jsonl")


@pytest.mark.slow
def test_a_node_leaves_nothing_in_its_user_s_home_folder(tmp_path: Path) -> None:
    """ONNX Runtime's telemetry is off, which would write an identifier to the home folder."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if name not in {"ORT_DISABLE_TELEMETRY", "XDG_CACHE_HOME"}
    }
    command = [sys.executable, "-c", "import drlctl.runtime.node.main, onnxruntime"]
    subprocess.run(command, env=environment | {"HOME": str(tmp_path)}, check=True)
    assert list(tmp_path.rglob("*")) == []


def test_paths_count_from_the_configuration_s_folder(tmp_path: Path) -> None:
    """Paths in a node's configuration are relative to its folder."""
    training = {"state_dir": "state", "data": {"shop": "photos"}}
    config = {
        "name": "n",
        "tier": "cloud",
        "model_dirs": ["models/x", "/models/y"],
        "cost_model": "costs.json",
        "training": training,
    }
    (tmp_path / "photos").mkdir()
    (tmp_path / "node.json").write_text(json.dumps(config))
    loaded = load_node_config(tmp_path / "node.json")
    assert loaded.model_dirs == (str(tmp_path / "models" / "x"), "/models/y")
    assert (loaded.cost_model, loaded.store_dir) == (str(tmp_path / "costs.json"), "")
    assert loaded.training == TrainingAccess(
        state_dir=str(tmp_path / "state"), data={"shop": str(tmp_path / "photos")}
    )


@pytest.fixture
def outside(context: Context) -> Iterator[Router]:
    """A peer that is connected to the node."""
    router = context.open_router()
    yield router
    router.close()


def hear(router: Router, kind: type[Message]) -> tuple[bytes, Message]:
    """The next message of a type, and its sender."""
    messages: list[tuple[bytes, Message]] = []

    def come() -> bool:
        received = router.recv()
        if received is not None:
            messages.append((received[0], from_frames(received[1])[0]))
        return bool(messages) and isinstance(messages[-1][1], kind)

    wait_until(come, f"a {kind.__name__}")
    return messages[-1]


def test_a_closed_socket_has_no_messages(context: Context, outside: Router) -> None:
    """A closed socket has no messages, even if a poll listed it before."""
    dealer = context.open_dealer(outside.address)
    dealer.close()
    assert dealer.recv() is None


def test_an_episode_begins_with_empty_links(
    digits_model: Path, images: np.ndarray, context: Context, outside: Router
) -> None:
    """Delayed messages of the previous episode are not sent."""
    uplink = LinkConfig(rate=ConstantRate(bytes_per_s=20e3))
    device = one_model_config(
        digits_model, Topology(uplink=uplink, peer_timeout_s=60.0), upstream=outside.address
    )
    with serving(device) as node, Session(context, node.address) as session:
        peer, ping = hear(outside, Ping)
        assert isinstance(ping, Ping)
        outside.send(
            peer, to_frames(Pong(sequence=ping.sequence, nodes=(NodeTelemetry(tier="edge"),)))
        )
        wait_until(lambda: len(session.status().telemetry) == 2, "the device to know its edge")
        given = Decision(model="digits-cnn", variant="fp32", cuts=(0, 0), exit=2)
        for request_id in range(4):  # 0.2 s each
            session.send(
                Submit(
                    request_id=request_id, model="digits-cnn", deadline_s=DEADLINE_S, decision=given
                ),
                images[0],
            )

        session.send(StartEpisode(seed=2, starts_in_s=0.0))
        session.send(
            Submit(request_id=9, model="digits-cnn", deadline_s=DEADLINE_S, decision=given),
            images[0],
        )
        hear(outside, StartEpisode)
        _, work = hear(outside, Work)
        assert isinstance(work, Work)
        assert work.request_id == 9


@pytest.mark.parametrize(
    ("tier", "link"),
    [
        ("device", {"uplink": LinkConfig(rate=NOWHERE)}),
        ("edge", {"uplink": LinkConfig(down_rate=NOWHERE)}),
    ],
)
def test_an_unreadable_trace_is_refused_at_the_start(
    digits_model: Path, tier: str, link: dict[str, LinkConfig]
) -> None:
    """An unreadable rate trace raises an error when the node is created."""
    node = NodeConfig(
        name=tier,
        tier=tier,  # type: ignore[arg-type]
        model_dirs=(str(digits_model),),
        preload=False,
        upstream="tcp://127.0.0.1:9",
        topology=Topology(**link),  # type: ignore[arg-type]
    )
    with pytest.raises(InvalidConfig, match="nowhere"):
        NodeLoop(node)


def test_an_invalid_controller_address_is_refused_at_the_start(digits_model: Path) -> None:
    """An invalid configured controller address raises an error when the node is created."""
    with pytest.raises(InvalidConfig, match="garbage"):
        NodeLoop(one_model_config(digits_model, controller="garbage"))
    assert not [
        thread for thread in threading.enumerate() if thread.name in {"compute", "delay-line"}
    ]


@pytest.mark.timed
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a priority for each thread")
def test_a_device_computes_with_a_lower_priority_than_its_loop(
    digits_model: Path, images: np.ndarray, context: Context
) -> None:
    with (
        serving(one_model_config(digits_model)) as device,
        Session(context, device.address) as session,
    ):
        session.infer("digits-cnn", images[0], 30.0)
        worker = psutil.Process(device._workers._child.pid)
        assert os.getpriority(os.PRIO_PROCESS, worker.threads()[-1].id) == min(
            os.nice(0) + DEVICE_NICENESS, 19
        )


def test_an_error_in_the_event_loop_ends_the_node(digits_model: Path) -> None:
    health = Mock(beat=Mock(side_effect=ZeroDivisionError))
    with (
        NodeLoop(one_model_config(digits_model), health=health) as node,
        pytest.raises(ZeroDivisionError),
    ):
        node.run()


def test_a_child_ends_at_once_if_its_standard_input_is_an_empty_file(
    digits_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    health = Mock()
    with Path(os.devnull).open("rb") as empty:
        monkeypatch.setattr(sys, "stdin", empty)
        with NodeLoop(
            msgspec.structs.replace(one_model_config(digits_model), exit_with_parent=True),
            health=health,
        ) as node:
            node.run()
    health.beat.assert_not_called()


def test_a_burst_of_messages_is_read_without_a_timer(
    digits_model: Path, context: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """ZeroMQ signals a burst only once, and one step reads only a part of it."""
    monkeypatch.setattr("drlctl.runtime.node.process.CHORES_PERIOD_S", 3600.0)
    with serving(one_model_config(digits_model)) as node, Session(context, node.address) as session:
        for sequence in range(500):
            session.send(Pong(sequence=sequence, nodes=(NodeTelemetry(tier="edge"),)))
        wait_until(lambda: node.machine.node.counters["unexpected"] == 500, "all messages")
