"""Tests of the event loop that a device shares with its HTTP API, and of callers that go away."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import io
import json
import queue
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock
from urllib.parse import urlsplit

import numpy as np
import pytest
from PIL import Image, PngImagePlugin

from drlctl.client.client import AsyncClient, Client
from drlctl.frontends.frigate.detector import Detector, FrigateConfig
from drlctl.frontends.frigate.protocol import Header
from drlctl.frontends.http import api
from drlctl.frontends.http.frontend import HttpFrontend
from drlctl.monitoring.http_status import PagesConfig
from drlctl.runtime.core.events import Event, Received
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.errors import InvalidInput, PeerLost
from drlctl.runtime.media.images import read_header
from drlctl.runtime.messages import Cancel, Submit
from drlctl.runtime.node.process import NodeLoop
from tests.support.live.http_device import (
    IMAGES_PATH,
    NUMBERS_PATH,
    VALID_BODY,
    call_api,
    device_config,
    serving_http,
)
from tests.support.live.node_thread import serving
from tests.support.live.processes import until
from tests.support.live.raw_http import Healthy
from tests.support.models.tomato_images import LIMIT_S, as_png, tomato

pytestmark = pytest.mark.timed

ROW = np.float32([[1, 2, 3]])


class MuteDevice(NamedTuple):
    """A device that answers no request. Its Submit and Cancel messages go to `heard`."""

    place: str
    node: NodeLoop
    heard: queue.SimpleQueue[Any]

    def hear(self) -> Any:
        return self.heard.get(timeout=LIMIT_S)


@pytest.fixture
def mute(models: dict[str, Path], monkeypatch: pytest.MonkeyPatch) -> Iterator[MuteDevice]:
    with serving_http(device_config(models)) as (place, node):
        device = MuteDevice(place, node, queue.SimpleQueue())
        handle = node.machine.handle

        def intercept(event: Event) -> Any:
            if isinstance(event, Received) and isinstance(event.message, Submit | Cancel):
                device.heard.put(event.message)
                return []
            return handle(event)

        monkeypatch.setattr(node.machine, "handle", intercept)
        yield device


@contextlib.contextmanager
def post(place: str, path: str, padding_bytes: int = 0) -> Iterator[http.client.HTTPConnection]:
    with contextlib.closing(http.client.HTTPConnection(place, timeout=LIMIT_S)) as connection:
        connection.request("POST", path, json.dumps(VALID_BODY) + " " * padding_bytes)
        yield connection


@pytest.mark.parametrize("padding_bytes", [0, 100_000, 2_000_000])
def test_an_http_disconnect_cancels_the_request(mute: MuteDevice, padding_bytes: int) -> None:
    with post(mute.place, NUMBERS_PATH, padding_bytes):
        submit = mute.hear()
    assert mute.hear() == Cancel(request_id=submit.request_id)


def test_a_cancelled_task_cancels_all_its_requests(mute: MuteDevice) -> None:
    async def cancel_batch() -> None:
        async with AsyncClient(mute.node.address) as client:
            task = asyncio.create_task(
                client.infer_batch([ROW, ROW], model="net", deadline_s=LIMIT_S)
            )
            submits = [await asyncio.to_thread(mute.hear) for _ in range(2)]
            task.cancel()
            cancels = {await asyncio.to_thread(mute.hear) for _ in submits}
            assert cancels == {Cancel(request_id=submit.request_id) for submit in submits}

    asyncio.run(cancel_batch())


def test_a_closed_client_cancels_its_requests(mute: MuteDevice) -> None:
    with ThreadPoolExecutor() as pool, Client(mute.node.address) as client:
        waiting = pool.submit(client.infer, ROW, model="net", deadline_s=LIMIT_S)
        submit = mute.hear()
    assert mute.hear() == Cancel(request_id=submit.request_id)
    assert isinstance(waiting.exception(), PeerLost)


def test_the_slo_has_a_timeout_and_a_callers_deadline_is_hard(mute: MuteDevice) -> None:
    mute.node.machine.node.limits = RequestLimits(deadline_s=1.0, timeout_s=5.0)
    with post(mute.place, NUMBERS_PATH), post(mute.place, f"{NUMBERS_PATH}?deadline_s=3"):
        with_slo, hard = sorted((mute.hear(), mute.hear()), key=lambda submit: submit.deadline_s)

    assert (with_slo.deadline_s, hard.deadline_s, hard.grace_s) == (1.0, 3.0, 0.0)
    # If the body is read later than the head, that time postpones the timeout.
    assert 4.0 <= with_slo.grace_s <= 4.0 + with_slo.waited_s
    assert min(with_slo.waited_s, hard.waited_s) > 0


def test_no_request_waits_for_a_device_that_has_stopped(mute: MuteDevice) -> None:
    with post(mute.place, NUMBERS_PATH) as connection:
        mute.hear()
        mute.node.stop()
        assert connection.getresponse().status == 503


def test_probes_follow_a_device_that_starts_and_hangs(models: dict[str, Path]) -> None:
    with contextlib.closing(
        HttpFrontend(PagesConfig(address="127.0.0.1:0"), Healthy())
    ) as frontend:
        place = urlsplit(frontend.address).netloc
        assert [call_api(place, f"/v2/health/{probe}")[0] for probe in ("live", "ready")] == [
            200,
            503,
        ]
        with (
            serving(device_config(models), frontend=frontend) as node,
            contextlib.ExitStack() as stack,
        ):
            assert call_api(place, "/v2/health/ready")[0] == 200
            released = threading.Event()
            stack.callback(released.set)
            node._loop.call_soon_threadsafe(released.wait)
            probe = stack.enter_context(
                contextlib.closing(http.client.HTTPConnection(place, timeout=0.3))
            )
            probe.request("GET", "/livez")
            with pytest.raises(TimeoutError):
                probe.getresponse()


@pytest.mark.parametrize(
    ("step", "path", "body"),
    [
        ("read_request", NUMBERS_PATH, json.dumps(VALID_BODY) + " " * api.QUICK_JSON_BYTES),
        ("prepare_request", IMAGES_PATH, as_png(tomato())),
    ],
    ids=["large JSON", "PNG"],
)
def test_only_quick_inputs_are_converted_in_the_loop(
    models: dict[str, Path], monkeypatch: pytest.MonkeyPatch, step: str, path: str, body: Any
) -> None:
    convert = getattr(api, step)
    in_loop = []

    def note_thread(*arguments: Any, **options: Any) -> Any:
        in_loop.append(threading.current_thread().name == "node")
        return convert(*arguments, **options)

    monkeypatch.setattr(api, step, note_thread)
    with serving_http(device_config(models)) as (place, _):
        assert [call_api(place, NUMBERS_PATH, VALID_BODY)[0], call_api(place, path, body)[0]] == [
            200,
            200,
        ]
    assert in_loop == [True, False]


def test_health_counts_each_refusal_that_a_client_sees_once(models: dict[str, Path]) -> None:
    with serving_http(device_config(models)) as (place, node), Client(node.address) as client:
        too_short = {"inputs": [{"name": "x", "shape": [1, 2], "datatype": "FP32", "data": [1, 2]}]}
        requests = [
            (NUMBERS_PATH, too_short),
            ("/v2/models/gone/infer", VALID_BODY),
            (f"{NUMBERS_PATH}?deadline_s=1e-9", VALID_BODY),
            ("/v2/models/gone", None),
        ]
        assert all(call_api(place, *request)[0] >= 400 for request in requests)
        with pytest.raises(InvalidInput):
            client.infer(ROW[:, :2], model="net")

        with pytest.raises(InvalidInput):
            client.infer(ROW, model="gone")
        until(
            lambda: (
                "failed 5 of its last 5 requests: the inputs"
                in node.machine.node.condition.faults.get("requests", "")
            )
        )


@pytest.mark.parametrize(
    ("path", "datatype", "is_in_loop"),
    [
        (IMAGES_PATH, b"BYTES", True),
        (NUMBERS_PATH, b"BYTES", False),
        (NUMBERS_PATH, rb"BYT\u0045S", False),
    ],
)
def test_a_binary_file_is_read_in_the_loop_but_binary_texts_are_not(
    models: dict[str, Path],
    monkeypatch: pytest.MonkeyPatch,
    path: str,
    datatype: bytes,
    *,
    is_in_loop: bool,
) -> None:
    def name_thread(*_: object) -> None:
        raise InvalidInput(threading.current_thread().name)

    monkeypatch.setattr(api, "read_request", name_thread)
    text = b'{"inputs": [{"datatype": "%b"}]}' % datatype
    with (
        serving_http(device_config(models)) as (place, _),
        contextlib.closing(http.client.HTTPConnection(place)) as connection,
    ):
        connection.request(
            "POST", path, text + bytes(api.QUICK_JSON_BYTES), {api.JSON_LENGTH: str(len(text))}
        )
        assert json.load(connection.getresponse())["error"] == ("node" if is_in_loop else "json_0")


def test_overload_is_refused_and_counted_before_connections_run_out(
    mute: MuteDevice, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api, "MAX_UNANSWERED", 1)
    for _ in range(2):
        with post(mute.place, NUMBERS_PATH):
            mute.hear()
            assert call_api(mute.place, NUMBERS_PATH, {})[0] == 503
        mute.hear()
    assert mute.node.machine.node.counters["failed_overload"] == 2
    assert mute.node.machine.node.counters["slo_missed"] == 2


def test_a_stalled_upload_gives_up_its_memory(
    models: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api, "MAX_HELD_BYTES", 1000)
    monkeypatch.setattr(api, "SMALL_BODY_BYTES", 0)
    with (
        serving_http(device_config(models)) as (place, _),
        contextlib.closing(http.client.HTTPConnection(place)) as stalled,
    ):
        stalled.request("POST", NUMBERS_PATH, bytes(999), {"Content-Length": "1000"})
        until(lambda: call_api(place, NUMBERS_PATH, VALID_BODY)[0] == 503)
        monkeypatch.setattr(api, "STALLED_S", 0.0)
        assert call_api(place, NUMBERS_PATH, VALID_BODY)[0] == 200
        assert stalled.getresponse().status == 408


def test_a_small_machine_refuses_a_large_body(
    models: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api, "read_free_memory_bytes", lambda: 4e6)
    with (
        serving_http(device_config(models)) as (place, _),
        post(place, NUMBERS_PATH, 1_000_000) as connection,
    ):
        assert connection.getresponse().status == 503


@pytest.mark.parametrize("model", ["gone", "net", "tomatoes"])
def test_health_counts_the_frames_that_frigates_frontend_refuses(
    mute: MuteDevice, model: str
) -> None:
    with Client(mute.node.address) as client:
        with pytest.raises(InvalidInput):
            Detector(FrigateConfig(listen="ipc://unused"), client).detect(
                model, Header(shape=(1,), dtype="uint8"), b"a", 0.0
            )
        assert mute.hear().model == ""


def test_drawings_are_decoded_one_at_a_time(
    models: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def name_thread(*_: object) -> None:
        raise InvalidInput(threading.current_thread().name)

    monkeypatch.setattr("drlctl.client.request_inputs.load_drawing", name_thread)
    with serving_http(device_config(models)) as (place, node):
        monkeypatch.setattr(
            "drlctl.client.request_inputs.DRAWINGS",
            node.machine.node.models.find("tomatoes").manifest.dataset,
        )
        assert call_api(place, IMAGES_PATH, as_png(tomato()))[1] == {"error": "json_0"}


def test_a_png_with_megabytes_of_compressed_text_is_refused(models: dict[str, Path]) -> None:
    texts = PngImagePlugin.PngInfo()
    for key in "abcde":
        texts.add_text(key, key * 1_000_000, zip=True)
    Image.fromarray(tomato()).save(file := io.BytesIO(), "PNG", pnginfo=texts)
    with serving_http(device_config(models)) as (place, _):
        assert call_api(place, IMAGES_PATH, file.getvalue())[0] == 400


@pytest.mark.parametrize("as_tensor", [False, True])
def test_the_worker_reads_a_webp_file_before_the_device_does(
    models: dict[str, Path], monkeypatch: pytest.MonkeyPatch, *, as_tensor: bool
) -> None:
    Image.fromarray(tomato()).save(file := io.BytesIO(), "WEBP")
    monkeypatch.setattr(
        "drlctl.client.request_inputs.read_header", reader := Mock(wraps=read_header)
    )
    with serving_http(device_config(models)) as (place, _):
        for content, expected in ((file.getvalue()[:20], (400, 0)), (file.getvalue(), (200, 1))):
            tensor = {
                "name": "x",
                "datatype": "UINT8",
                "shape": [len(content)],
                "data": list(content),
            }
            assert (
                call_api(place, IMAGES_PATH, {"inputs": [tensor]} if as_tensor else content)[0],
                reader.call_count,
            ) == expected
