"""Test of what an offloaded request costs a device, in Python calls, which do not depend on the
host's speed.
"""

from __future__ import annotations

import http.client
import io
import json
import os
import signal
import socket
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from PIL import Image

from benchmarks.performance.request_cost.servers import HOOKS
from drlctl.operate.founding import prepare_site
from drlctl.releases.publishing import publish
from drlctl.runtime.host.child import Process
from tests.support.live import counting_device
from tests.support.live.processes import DaemonProcess, daemon, run_joined, until
from tests.support.models.tomato_images import LIMIT_S
from tests.support.models.versions import Built

pytestmark = [pytest.mark.live, pytest.mark.long]

HEAD = (
    b"POST /v2/models/net/infer?deadline_s=3000 HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: */*\r\n"
    b"Content-Length: %d\r\n\r\n"
)
"""The deadline is long, so that no request is hedged.

The device seems thousands of times slower than this host, and expects the same of decoding an
image, so a backup may seem to take 30 s.
"""
MAX_CALLS = 900
"""A loose alarm for accidental work. Judge speed by CPU time, and inline nothing to save calls."""
RATE_PER_S = 4
NUM_REQUESTS = 120
"""Enough to average out the refits of the policy, which follow changes of the host's speed."""

MODEL_SLEEP_S = {"device": 0.3, "edge": 0.05}
"""The time that is added to each run of the model.

The edge is slowed too, because the time of a tiny model scatters, and each new speed makes the
device refit its policy.
"""


@contextmanager
def run_slowly(controller: DaemonProcess, tier: str, *options: str) -> Iterator[Process]:
    """Join a node that counts its calls and has a slow model.

    The delay is set in the environment, so that a spawned worker inherits it like a forked one.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(HOOKS), prepend=os.pathsep)
        patch.setenv("MODEL_SLEEP_S", str(MODEL_SLEEP_S[tier]))
        with run_joined(controller, tier, *options, program=(counting_device.__file__,)) as node:
            yield node


def send_requests(connection: socket.socket, count: int) -> set[str]:
    """Send JPEG files at RATE_PER_S, and return the tiers that computed them."""
    tiers = set()
    began_at_s = time.monotonic()
    for index in range(count):
        Image.effect_noise((64, 64), 50).convert("RGB").save(file := io.BytesIO(), "jpeg")
        # One write, as by aiohttp. With two, the count would depend on whether the device wakes up
        # between them.
        connection.sendall(HEAD % len(file.getvalue()) + file.getvalue())
        with http.client.HTTPResponse(connection) as reply:
            reply.begin()
            response = json.load(reply)
        tiers.add(response["parameters"]["computed_on"])
        time.sleep(max(0.0, began_at_s + (index + 1) / RATE_PER_S - time.monotonic()))
    return tiers


def take_calls(pid: int, file: Path) -> Counter[str]:
    file.unlink(missing_ok=True)
    os.kill(pid, signal.SIGUSR1)
    until(file.exists, LIMIT_S)
    return Counter(json.loads(file.read_text()))


def test_an_offloaded_request_stays_within_the_call_budget(
    versions: tuple[Built, Built],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On a joined site with default features.

    The count includes all threads and all periodic work.
    """
    file = tmp_path / "calls.json"
    monkeypatch.setenv("CALLS", str(file))
    prepare_site(tmp_path / "site")
    publish(tmp_path / "site", [versions[0].folder])
    with (
        daemon(tmp_path / "site") as controller,
        run_slowly(controller, "edge"),
        run_slowly(controller, "device", "--http", "127.0.0.1:0") as device,
        socket.create_connection(
            ("127.0.0.1", urlsplit(device.ready["http"]).port), LIMIT_S
        ) as connection,
    ):
        until(lambda: send_requests(connection, NUM_REQUESTS // 6) == {"edge"}, LIMIT_S)
        take_calls(device.ready["pid"], file)
        assert send_requests(connection, NUM_REQUESTS) == {"edge"}
        calls = take_calls(device.ready["pid"], file)

    assert any(name.endswith("http_server/connection.py") for name in calls), (
        "the event loop's calls are counted"
    )
    by_file = "\n".join(
        f"{number / NUM_REQUESTS:6.1f} {name}" for name, number in calls.most_common(40)
    )
    calls_per_request = calls.total() / NUM_REQUESTS
    assert calls_per_request <= MAX_CALLS, f"{calls_per_request:.0f} calls\n{by_file}"
