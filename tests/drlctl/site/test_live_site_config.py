"""A running site follows its configuration."""

from __future__ import annotations

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from drlctl.client.client import Client
from drlctl.operate.releasing import follow
from drlctl.operate.status import build_status
from drlctl.releases.publishing import publish
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.site.releases import order_rollback
from tests.support.live.processes import until
from tests.support.live.sites import (
    LIMIT_S,
    NO_IMAGE_CODECS,
    SEVEN,
    computes,
    free_address,
    running,
)

ON_EDGE, ON_DEVICE = "fp32 x2 d0-e7", "fp32 x2 d7-e7"


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.usefixtures("digits_model")
def test_settings_reach_the_nodes_survive_their_restart_and_are_rolled_back(tmp_path: Path) -> None:
    edge = tmp_path / "edge"
    device = tmp_path / "device"
    address = free_address()

    def read_state() -> tuple[int, ...]:
        """The device's release, and the cores of the edge."""
        with (
            contextlib.suppress(DrlctlError),
            Context() as context,
            Session(context, address) as session,
        ):
            status = session.status()
            return status.release.present, *(node.cores for node in status.telemetry[1:])
        return ()

    def read_traffic() -> float:
        with Context() as context, Session(context, address) as session:
            (goal,) = build_status({"device": session.status()}).goals
            assert "traffic budget met" in goal.describe()
            return goal.worst.value

    with contextlib.ExitStack() as stack:
        own = (
            "--set",
            "goals.traffic_bytes=1e13",
            "--listen",
            free_address(),
            "--node-listen",
            free_address(),
            "--http",
            "127.0.0.1:0",
        )
        init = stack.enter_context(running(edge, "init", "calm", "--set", NO_IMAGE_CODECS, *own))
        assert init.stdout is not None
        token = next(line.split()[2] for line in init.stdout if line.startswith("drlctl join "))
        joined = stack.enter_context(
            running(device, "join", token, "--listen", address, "--http", "127.0.0.1:0")
        )
        client = stack.enter_context(Client(address))
        until(lambda: computes(client, ON_EDGE), LIMIT_S)

        publish(edge / "site", settings=["workload.max_similarity=0", "topology.edge.cores=3"])
        until(lambda: read_state() == (2, 3), LIMIT_S)
        until(lambda: computes(client, ON_DEVICE), LIMIT_S)
        assert not computes(client, ON_EDGE)

        publish(edge / "site", settings=["workload.max_similarity="])
        until(lambda: read_state() == (3, 3) and computes(client, ON_EDGE), LIMIT_S)
        order_rollback(edge / "site")
        until(lambda: read_state() == (2, 3), LIMIT_S)
        assert (edge / "log").read_text().count("has applied other settings") == 1

        assert read_traffic() > 100_000, "the download counts"
        for process in (init, joined):
            process.kill()
            process.wait()
        stack.enter_context(running(device, "join"))
        until(lambda: computes(client, ON_DEVICE), LIMIT_S)
        assert read_traffic() > 100_000
        with pytest.raises(DrlctlError, match="similarity"):
            client.infer(SEVEN, decision=ON_EDGE)


SETTINGS = (
    ["topology.device.filter.threshold=2", "topology.device.cache.max_bytes=1MB"],
    ["topology.edge.cores=3", "topology.device.cores=1", "topology.edge.max_waiting=50"],
    ["topology.telemetry_period_s=0.2", "topology.device.slowdown=2", "topology.routing=home"],
    ["topology.uplink.emulated=true", "topology.uplink.delay_s=5ms", "topology.device.filter="],
)


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.usefixtures("digits_model")
def test_no_release_of_settings_fails_a_request(tmp_path: Path) -> None:
    """A forced decision is never retried, so its request fails with any gap of either node."""
    edge = tmp_path / "edge"
    address = free_address()
    answers: list[bool] = []
    done = threading.Event()

    def send(decision: str) -> None:
        while not done.wait(0.02):
            answers.append(computes(client, decision))

    def release(settings: list[str]) -> None:
        _, order = publish(edge / "site", settings=settings)
        assert follow(edge / "site", order, print).result == "everywhere"

    with contextlib.ExitStack() as stack:
        own = ("--listen", free_address(), "--node-listen", free_address(), "--http", "127.0.0.1:0")
        given = ("--set", NO_IMAGE_CODECS, "--set", "topology.peer_timeout_s=10")
        init = stack.enter_context(running(edge, "init", "digits-cnn", *given, *own))
        token = next(line.split()[2] for line in init.stdout if line.startswith("drlctl join "))
        stack.enter_context(
            running(tmp_path / "device", "join", token, "--listen", address, "--http", "")
        )
        client = stack.enter_context(Client(address))
        until(lambda: computes(client, ON_EDGE), LIMIT_S)

        senders = stack.enter_context(ThreadPoolExecutor())
        stack.callback(done.set)
        sending = [senders.submit(send, decision) for decision in (ON_EDGE, ON_DEVICE)]
        for settings in SETTINGS:
            release(settings)
        with Context() as context, Session(context, address) as session:
            until(lambda: [node.cores for node in session.status().telemetry] == [1, 3], LIMIT_S)
            assert session.status().emulated
        frames = [client.infer(SEVEN, stream="door", decision=ON_DEVICE) for _ in range(2)]

        done.set()
        assert [one.result() for one in sending] == [None, None]
    assert frames[1].outcome.reused == "cache-exact", "the cache is on, and the filter off again"
    assert len(answers) > len(SETTINGS)
    assert all(answers), f"{answers.count(False)} of {len(answers)} requests have failed"


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.usefixtures("digits_model")
def test_with_discovery_a_device_finds_its_edge_at_a_new_address_without_the_controller(
    tmp_path: Path,
) -> None:
    pytest.importorskip("zeroconf", reason="needs the extra mdns")
    edge = tmp_path / "edge"
    address = free_address()
    with contextlib.ExitStack() as stack:
        own = ("--listen", free_address(), "--node-listen", free_address(), "--http", "127.0.0.1:0")
        init = stack.enter_context(
            running(
                edge,
                "init",
                "digits-cnn",
                "--set",
                "site.discovery=true",
                "--set",
                NO_IMAGE_CODECS,
                *own,
            )
        )
        assert init.stdout is not None
        token = next(line.split()[2] for line in init.stdout if line.startswith("drlctl join "))
        stack.enter_context(
            running(tmp_path / "device", "join", token, "--listen", address, "--http", "")
        )
        client = stack.enter_context(Client(address))
        until(lambda: computes(client, ON_EDGE), LIMIT_S)
        init.terminate()
        init.wait(LIMIT_S)
        assert not computes(client, ON_EDGE)
        (edge / "site" / "node").rename(edge / "machine")
        stack.enter_context(running(edge, "join", "--listen", free_address()))
        until(lambda: computes(client, ON_EDGE), LIMIT_S)
