"""Tests of both clients on live nodes: many requests at once, options, errors, and devices that
restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import os
import pickle
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

import drlctl
from drlctl.operate.founding import prepare_node, prepare_site
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from drlctl.runtime.node.launch import launch_node
from drlctl.site.folder import find_site_dir, occupy
from drlctl.site.machine import NodeOptions
from tests.support.live.node_thread import serving
from tests.support.live.own_models import CLASSES, INPUTS, LABELS, add_net, node_config
from tests.support.live.processes import until, use_home

pytestmark = [pytest.mark.timed, pytest.mark.usefixtures("empty_host")]

LIMIT_S = 30.0
NAMES = [CLASSES[label] for label in LABELS]
SEVEN = Path(__file__).parents[3] / "examples" / "seven.png"


@pytest.fixture
def device() -> Iterator[str]:
    """The address of a device with the model `net`."""
    with serving(node_config("device", add_net())) as running:
        yield running.address


def test_each_thread_gets_its_own_responses(device: str) -> None:
    with drlctl.Client(device) as client, ThreadPoolExecutor(16) as threads:
        responses = list(
            threads.map(lambda number: client.infer([number, 0, 0], deadline_s=LIMIT_S), range(400))
        )
        batch = client.infer_batch(np.tile(INPUTS, (4, 1)), deadline_s=LIMIT_S)
    assert [response.tensors["y"][0, 0] for response in responses] == [
        5 * number for number in range(400)
    ]
    assert [response.prediction for response in batch] == 4 * NAMES


def test_each_task_gets_its_own_response_and_one_can_be_cancelled(device: str) -> None:
    async def ask() -> list[drlctl.InferenceResponse]:
        async with drlctl.AsyncClient(device) as client:
            cancelled, *tasks = (
                asyncio.create_task(client.infer(row, deadline_s=LIMIT_S))
                for row in (INPUTS[0], *INPUTS)
            )
            await asyncio.sleep(0)
            cancelled.cancel()
            responses = await asyncio.gather(*tasks)
            with pytest.raises(drlctl.InvalidInput, match="must be float32"):
                await client.infer_batch([INPUTS[0], [1.0]], deadline_s=LIMIT_S)
            return responses + await client.infer_batch(INPUTS, deadline_s=LIMIT_S)

    assert [response.prediction for response in asyncio.run(ask())] == 2 * NAMES


def test_a_batch_may_fill_one_array_again_and_ends_at_its_first_error(device: str) -> None:
    def frames() -> Iterator[np.ndarray]:
        frame = np.empty(3, np.float32)
        for row in INPUTS:
            frame[:] = row
            yield frame

    endless = itertools.chain([INPUTS[0], [1.0]], itertools.repeat(INPUTS[0]))
    with drlctl.Client(device) as client:
        assert [
            response.prediction
            for response in client.infer_batch(frames(), deadline_s=np.float32(LIMIT_S))
        ] == NAMES
        with pytest.raises(drlctl.InvalidInput, match="must be float32"):
            client.infer_batch(endless, deadline_s=LIMIT_S)


def test_model_stream_tenant_and_privacy_limit_reach_the_device(digits_model: Path) -> None:
    tenants = (
        TenantConfig(name="shop"),
        TenantConfig(name="guest", rate_requests_per_s=1e-3, burst_requests=1),
    )
    topology = Topology(
        device=TierConfig(
            filter=FilterConfig(threshold=1.0, max_age_s=LIMIT_S),
            tenancy=TenancyConfig(tenants=tenants),
        )
    )
    config = replace(
        node_config("device", digits_model),
        model_dirs=(str(digits_model), str(add_net())),
        topology=topology,
    )
    with serving(config) as device, drlctl.Client(device.address) as client:
        frames = [
            client.infer(SEVEN, stream=stream, deadline_s=LIMIT_S)
            for stream in ("door", "door", "yard")
        ]
        guest = client.infer(INPUTS[1], model="net", tenant="guest", deadline_s=LIMIT_S)
        with pytest.raises(drlctl.Overloaded):
            client.infer(INPUTS[1], model="net", tenant="guest", deadline_s=LIMIT_S)
        with pytest.raises(drlctl.InvalidInput, match="tenant 'nobody' does not exist"):
            client.infer(SEVEN, tenant="nobody", deadline_s=LIMIT_S)
        with pytest.raises(drlctl.InvalidInput, match="similarity"):
            client.infer(SEVEN, decision="fp32 x0 d0-e1", max_similarity=0, deadline_s=LIMIT_S)

    assert [(one.prediction, one.outcome.reused) for one in frames] == [
        ("7", "no"),
        ("7", "filter-unchanged"),
        ("7", "no"),
    ]
    assert (guest.prediction, guest.model, guest.outcome.tenant) == ("green", "net", "guest")


WRONG: list[tuple[dict[str, Any], str]] = [
    ({"model": "nett"}, "did you mean 'net'"),
    ({"deadline": 1}, "did you mean 'deadline_s'"),
    ({"deadline_s": -1}, "deadline_s"),
    ({"deadline_s": float("nan")}, "deadline_s"),
    ({"max_similarity": 2}, "max_similarity"),
    ({"stream": 3}, "stream"),
    ({"stream": "a" * 200}, "stream"),
    ({"model": ["net"]}, "model"),
    ({"index": 1.0}, "index"),
    ({"deadline_s": 10**400}, "invalid option"),
    ({"bgr": True}, "`bgr` is for a camera's array"),
]


def test_failures_have_types_and_leave_the_client_usable(device: str) -> None:
    with drlctl.Client(device) as client:
        for options, message in WRONG:
            with pytest.raises(drlctl.InvalidInput, match=message):
                client.infer(INPUTS[0], **options)
        for single in ("photo.jpg", np.zeros((48, 64, 3), np.uint8), np.array(1.0)):
            with pytest.raises(drlctl.InvalidInput, match="a batch is a list"):
                client.infer_batch(single)
        with pytest.raises(drlctl.PeerLost) as lost:
            client.infer(INPUTS[0], decision="fp32 x0 d0-e0", deadline_s=LIMIT_S)
        assert client.infer(INPUTS[0], deadline_s=LIMIT_S).prediction == "red"
        with pytest.raises(drlctl.DeadlineMissed) as missed:
            client.infer(INPUTS[0], deadline_s=1e-9)

    assert isinstance(lost.value, drlctl.RequestFailed)
    assert isinstance(missed.value, TimeoutError)
    assert (
        pickle.loads(pickle.dumps(missed.value)).response.outcome == missed.value.response.outcome
    )
    with pytest.raises(drlctl.PeerLost, match="closed"):
        client.infer(INPUTS[0])


def stand_for_machine(address: str) -> contextlib.AbstractContextManager[None]:
    prepare_site(find_site_dir())
    prepare_node(find_site_dir(), "device", "device", NodeOptions(listen=address))
    return occupy(find_site_dir() / "node", "it runs already")


def test_a_client_follows_a_system_to_a_new_address_and_version(tmp_path: Path) -> None:
    """It was made before the system ran, and its request waits while no device runs."""
    old, new = add_net(), add_net((1, 2, 0))
    with use_home(tmp_path), drlctl.Client() as client, ThreadPoolExecutor(1) as thread:
        with pytest.raises(drlctl.PeerLost, match="no system is running"):
            client.infer(INPUTS[0])
        with serving(node_config("device", old)) as device, stand_for_machine(device.address):
            first = client.infer(INPUTS[0], deadline_s=LIMIT_S)
        with pytest.raises(drlctl.PeerLost):
            client.infer(INPUTS[0], deadline_s=0.05)
        waiting = thread.submit(client.infer, INPUTS[1], deadline_s=LIMIT_S)
        with serving(node_config("device", new)) as device, stand_for_machine(device.address):
            second = waiting.result()

    assert [(one.prediction, one.version) for one in (first, second)] == [
        ("red", load_manifest(old).version),
        ("green", load_manifest(new).version),
    ]


@pytest.mark.long
def test_a_request_survives_a_device_that_is_killed_under_it(tmp_path: Path) -> None:
    address = (
        f"ipc://@drlctl-test-{os.getpid()}"
        if os.uname().sysname == "Linux"
        else f"ipc://{tmp_path}/device"
    )
    process = launch_node(replace(node_config("device", add_net()), listen=address), tmp_path)
    try:
        with drlctl.Client(address) as client, ThreadPoolExecutor(1) as thread:
            client.infer(INPUTS[0], deadline_s=LIMIT_S)
            process.signal(signal.SIGSTOP)
            with pytest.raises(drlctl.PeerLost, match=r"did not respond within 1\.01 s"):
                client.infer(INPUTS[0], deadline_s=0.01)
            waiting = thread.submit(client.infer, INPUTS[2], deadline_s=2 * LIMIT_S)
            until(lambda: bool(client._submitter._connection._sent))
            process.signal(signal.SIGKILL)
            process.restart()
            assert waiting.result().prediction == "blue"
    finally:
        process.stop()


def test_a_forgotten_client_ends_its_thread(device: str) -> None:
    assert drlctl.Client(device).infer(INPUTS[0], deadline_s=LIMIT_S).prediction == "red"
    gc.collect()
    until(lambda: "drlctl client" not in [thread.name for thread in threading.enumerate()])
