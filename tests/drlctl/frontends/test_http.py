"""Tests of the HTTP frontend with Triton's client, curl, a browser and broken requests."""

from __future__ import annotations

import base64
import contextlib
import json
import shutil
import socket
import subprocess
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import numpy as np
import onnxruntime as ort
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.frontends.http import api
from drlctl.http_server import connection as http_connection
from drlctl.operate.founding import prepare_site
from drlctl.operate.local_site import find_free_port
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.tensor_types import DATATYPES
from drlctl.runtime.keys.keyring import read_token
from tests.support.live.http_device import (
    IMAGES_PATH,
    NET_INPUT,
    NUMBERS_PATH,
    VALID_BODY,
    call_api,
    device_config,
    serving_http,
)
from tests.support.live.processes import daemon, run_joined, until, up
from tests.support.models.tomato_images import CORNERS, LIMIT_S, as_png, tomato

pytestmark = pytest.mark.timed

SEVEN = Path(__file__).parents[3] / "examples" / "seven.png"


@pytest.fixture(scope="module")
def frontend(models: dict[str, Path]) -> Iterator[str]:
    """HOST:PORT of a frontend."""
    with serving_http(device_config(models)) as (place, _):
        yield place


@pytest.fixture
def triton() -> Any:
    return pytest.importorskip("tritonclient.http", reason="needs the extra `dev`")


def curl(*arguments: object) -> Any:
    if shutil.which("curl") is None:
        pytest.skip("needs curl on the PATH")
    return json.loads(
        subprocess.check_output(
            ["curl", "--silent", "--noproxy", "*", *map(str, arguments)], timeout=LIMIT_S
        )
    )


@pytest.mark.parametrize("is_binary", [True, False])
def test_tritons_client_gets_the_outputs_of_the_untouched_file(
    frontend: str, models: dict[str, Path], triton: Any, *, is_binary: bool
) -> None:
    values = (tomato().transpose(2, 0, 1)[None] / 255).astype(np.float32)
    (expected,) = ort.InferenceSession(models["net"].parents[1] / "tomatoes.onnx").run(
        None, {"x": values}
    )
    with triton.InferenceServerClient(frontend) as client:
        assert (
            client.is_server_live(),
            client.is_server_ready(),
            client.is_model_ready("tomatoes", "1"),
        ) == (True, True, True)
        assert not client.is_model_ready("pears")
        assert "binary_tensor_data" in client.get_server_metadata()["extensions"]
        assert client.get_model_config("tomatoes")["max_batch_size"] == 0
        described = client.get_model_metadata("tomatoes")
        assert described["inputs"] == [{"name": "x", "datatype": "FP32", "shape": [1, 3, 64, 64]}]
        tensor = triton.InferInput("x", [1, 3, 64, 64], "FP32").set_data_from_numpy(
            values, is_binary
        )
        wanted = triton.InferRequestedOutput("y", is_binary)
        result = client.infer(
            "tomatoes",
            [tensor],
            outputs=[wanted],
            request_id="mine",
            timeout=int(LIMIT_S * 1e6),
            priority=1,
        )

    np.testing.assert_allclose(result.as_numpy("y"), expected, rtol=1e-6)
    response = result.get_response()
    assert (response["id"], [response["model_version"]]) == ("mine", described["versions"])
    assert (response["parameters"]["computed_on"], response["parameters"]["variant"]) == (
        "device",
        "fp32",
    )


def test_tritons_client_sends_files_and_gets_classes_and_errors(frontend: str, triton: Any) -> None:
    file = triton.InferInput("x", [1], "BYTES").set_data_from_numpy(
        np.array([as_png(tomato())], object)
    )
    numbers = triton.InferInput("x", [1, 3], "FP32").set_data_from_numpy(np.float32([[1, 3, 2]]))
    with triton.InferenceServerClient(frontend) as client:
        assert client.infer("tomatoes", [file]).as_numpy("y").ravel()[:4].tolist() == [
            24,
            24,
            16,
            32,
        ]
        classes = client.infer(
            "net", [numbers], outputs=[triton.InferRequestedOutput("y", class_count=2)]
        ).as_numpy("y")
        assert classes.tolist() == [b"15.000000:1:green", b"10.000000:2:blue"]
        with pytest.raises(triton.InferenceServerException, match="deadline") as late:
            client.infer("net", [numbers], timeout=1)
    assert late.value.status() == "504"


def test_curl_gets_boxes_and_a_stream_repeats_them(frontend: str, tmp_path: Path) -> None:
    (tmp_path / "a.png").write_bytes(as_png(tomato()))
    first, second = (
        curl(
            "--data-binary",
            f"@{tmp_path}/a.png",
            f"{frontend}{IMAGES_PATH}?stream=door&deadline_s=30",
        )
        for _ in range(2)
    )
    assert [(one["name"], one["corners"]) for one in first["objects"]] == [
        ("tomato", list(CORNERS))
    ]
    assert second["objects"] == first["objects"]
    assert [one["parameters"]["reused"] for one in (first, second)] == ["no", "filter-unchanged"]


def test_json_may_be_nested_and_may_have_a_file(frontend: str) -> None:
    status, response = call_api(
        frontend,
        NUMBERS_PATH,
        {"inputs": [NET_INPUT | {"data": [[1, 0.5, 2]]}], "parameters": {"for_another_server": 1}},
    )
    assert (status, response["outputs"]) == (
        200,
        [{"name": "y", "datatype": "FP32", "shape": [1, 3], "data": [5, 2.5, 10]}],
    )
    file = {
        "name": "x",
        "shape": [1],
        "datatype": "BYTES",
        "data": [base64.b64encode(as_png(tomato())).decode()],
    }
    assert call_api(frontend, IMAGES_PATH, {"inputs": [file]})[1]["outputs"][0]["data"][:4] == [
        24,
        24,
        16,
        32,
    ]


BINARY = json.dumps({"inputs": [NET_INPUT | {"parameters": {"binary_data_size": 12}}]}).encode()
REFUSED = {
    "unknown model": (404, "did you mean 'net'", "/v2/models/nett/infer", VALID_BODY, {}),
    "unknown version": (404, "only version", "/v2/models/net/versions/7/infer", VALID_BODY, {}),
    "method": (405, "expected POST", NUMBERS_PATH, None, {}),
    "no image": (400, "not a readable image", IMAGES_PATH, b"text", {}),
    "half an image": (400, "not a readable image", IMAGES_PATH, as_png(tomato())[:-60], {}),
    "too few values": (
        400,
        "it has 2 values",
        NUMBERS_PATH,
        {"inputs": [NET_INPUT | {"data": [1, 2]}]},
        {},
    ),
    "empty but huge": (
        400,
        "too large",
        NUMBERS_PATH,
        {"inputs": [NET_INPUT | {"shape": [0, 1 << 20, 1 << 20], "data": []}]},
        {},
    ),
    "texts as numbers": (
        400,
        "value '1'",
        NUMBERS_PATH,
        {"inputs": [NET_INPUT | {"data": ["1", "2", "3"]}]},
        {},
    ),
    "a NUL in a text": (
        400,
        "NUL",
        NUMBERS_PATH,
        {"inputs": [NET_INPUT | {"datatype": "BYTES", "data": ["a\0", "b", "c"]}]},
        {},
    ),
    "wrong shape": (
        400,
        "must be float32[1, 3]",
        NUMBERS_PATH,
        {"inputs": [NET_INPUT | {"shape": [3, 1], "data": [1, 2, 3]}]},
        {},
    ),
    "missing bytes": (400, "only 0 bytes", NUMBERS_PATH, BINARY, {}),
    "mistyped privacy limit": (
        400,
        "did you mean",
        NUMBERS_PATH,
        VALID_BODY | {"parameters": {"max_similarty": 0}},
        {},
    ),
    "unknown option": (400, "unknown option", f"{NUMBERS_PATH}?colour=red", VALID_BODY, {}),
    "no edge": (503, "no upstream node", f"{NUMBERS_PATH}?decision=fp32+x0+d0-e0", VALID_BODY, {}),
    "exact but lossy": (
        400,
        "demands an exact",
        f"{NUMBERS_PATH}?exact=true&decision=fp32+x0+d0-e0+fp16",
        VALID_BODY,
        {},
    ),
    "announced size": (413, "at most", NUMBERS_PATH, b"", {"Content-Length": str(1 << 40)}),
    "another compression": (
        415,
        "gzip or deflate",
        NUMBERS_PATH,
        VALID_BODY,
        {"Content-Encoding": "br"},
    ),
    "not compressed": (400, "decompress", NUMBERS_PATH, VALID_BODY, {"Content-Encoding": "gzip"}),
    "half compressed": (
        400,
        "incomplete",
        NUMBERS_PATH,
        zlib.compress(json.dumps(VALID_BODY).encode())[:-2],
        {"Content-Encoding": "deflate"},
    ),
    "two streams": (
        400,
        "after its end",
        NUMBERS_PATH,
        2 * zlib.compress(json.dumps(VALID_BODY).encode()),
        {"Content-Encoding": "deflate"},
    ),
    "a bomb": (
        413,
        "at most",
        NUMBERS_PATH,
        zlib.compress(bytes(api.MAX_BODY_BYTES + 1), 1),
        {"Content-Encoding": "deflate"},
    ),
    "another origin": (
        403,
        "another origin",
        NUMBERS_PATH,
        VALID_BODY,
        {"Origin": "http://evil.example"},
    ),
    "another port": (
        403,
        "another origin",
        NUMBERS_PATH,
        VALID_BODY,
        {"Sec-Fetch-Site": "same-site"},
    ),
    "rebound name": (
        421,
        "IP address",
        NUMBERS_PATH,
        VALID_BODY,
        {"Host": "evil.example", "Origin": "http://evil.example"},
    ),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_failure_has_its_status_and_reason(frontend: str, name: str) -> None:
    status, text, *request = REFUSED[name]
    got, response = call_api(frontend, *request)
    assert (got, text in response["error"]) == (status, True), response


def test_outputs_that_are_not_finite_come_with_a_warning(frontend: str) -> None:
    status, response = call_api(
        frontend,
        NUMBERS_PATH,
        BINARY + np.float32([np.nan] * 3).tobytes(),
        {api.JSON_LENGTH: str(len(BINARY))},
    )
    assert (status, str(response["outputs"][0]["data"])) == (200, "[nan, nan, nan]")
    assert "is not finite" in response["parameters"]["warning"]


def test_bodies_and_headers_of_unknown_length_are_limited(
    frontend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api, "MAX_BODY_BYTES", 1000)
    assert call_api(frontend, IMAGES_PATH, iter([bytes(600), bytes(600)]))[0] == 413
    monkeypatch.setattr(api, "MAX_HELD_BYTES", 500)
    monkeypatch.setattr(api, "SMALL_BODY_BYTES", 0)
    assert call_api(frontend, IMAGES_PATH, bytes(600))[0] == 503
    assert call_api(frontend, NUMBERS_PATH, VALID_BODY)[0] == 200, "refused bodies count no longer"
    host, port = frontend.split(":")
    with socket.create_connection((host, int(port)), LIMIT_S) as endless:
        endless.sendall(b"GET /v2 HTTP/1.1\r\nX: " + b"a" * 70_000)
        assert endless.recv(100).startswith(b"HTTP/1.1 400")


def test_an_offer_of_http_2_is_ignored(frontend: str) -> None:
    assert (
        call_api(
            frontend,
            NUMBERS_PATH,
            VALID_BODY,
            {
                "Connection": "Upgrade, HTTP2-Settings",
                "Upgrade": "h2c",
                "HTTP2-Settings": "AAMAAABk",
            },
        )[0]
        == 200
    )


@pytest.mark.parametrize("ends_with", ["idle connections", "the server"])
def test_a_request_under_way_gets_a_response(
    models: dict[str, Path], ends_with: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = json.dumps(VALID_BODY).encode()
    with contextlib.ExitStack() as running, contextlib.ExitStack() as stack:
        address, _ = running.enter_context(serving_http(device_config(models)))
        place = "127.0.0.1", int(address.partition(":")[2])
        client = stack.enter_context(socket.create_connection(place, LIMIT_S))
        client.sendall(
            (
                f"POST {NUMBERS_PATH} HTTP/1.1\r\nHost: localhost\r\n"
                f"Content-Length: {len(body)}\r\nExpect: 100-continue\r\n\r\n"
            ).encode()
        )
        assert client.recv(100).startswith(b"HTTP/1.1 100")
        if ends_with == "the server":
            running.close()
            assert client.recv(100).startswith(b"HTTP/1.1 503")
            return

        # More would overflow the kernel's queue, and wait for a second.
        monkeypatch.setattr(http_connection, "MAX_CONNECTIONS", 10)
        first, *_ = (
            stack.enter_context(socket.create_connection(place, LIMIT_S))
            for _ in range(http_connection.MAX_CONNECTIONS)
        )
        assert first.recv(1) == b""
        client.sendall(body)
        assert client.recv(100).startswith(b"HTTP/1.1 200")


ANY_JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**70), 2**70) | st.floats() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=3), inner, max_size=2)
    ),
    max_leaves=6,
)


def mostly(*usual: Any) -> st.SearchStrategy[Any]:
    return st.integers(0, 9).flatmap(lambda turn: st.one_of(*usual) if turn else ANY_JSON)


TENSORS = st.fixed_dictionaries(
    {
        "name": mostly(st.just("x")),
        "shape": mostly(st.just([1, 3]), st.lists(st.integers(0, 3), max_size=5)),
        "datatype": mostly(st.just("FP32"), st.sampled_from(list(DATATYPES))),
    },
    optional={
        "data": mostly(st.lists(mostly(st.floats(), st.integers(0, 300)), min_size=3, max_size=3)),
        "parameters": mostly(st.fixed_dictionaries({"binary_data_size": mostly(st.just(12))})),
    },
)
OUTPUTS = st.fixed_dictionaries(
    {
        "name": mostly(st.just("y")),
        "parameters": st.dictionaries(st.sampled_from(["binary_data", "classification"]), ANY_JSON),
    }
)
REQUESTS = st.fixed_dictionaries(
    {"inputs": mostly(st.lists(TENSORS, min_size=1, max_size=1), st.lists(TENSORS, max_size=2))},
    optional={
        "id": mostly(st.text(max_size=3)),
        "outputs": mostly(st.lists(OUTPUTS, max_size=2)),
        "parameters": st.dictionaries(
            st.sampled_from([*api.OPTIONS, *api.TRITON_PARAMETERS]), ANY_JSON, max_size=1
        ),
    },
)


@pytest.mark.long
@settings(max_examples=250, deadline=None)
@given(
    st.sampled_from([NUMBERS_PATH, IMAGES_PATH]),
    REQUESTS,
    st.just(b"") | st.binary(min_size=12, max_size=12),
)
def test_no_request_gives_status_500(
    frontend: str, path: str, request: dict[str, Any], binary: bytes
) -> None:
    text = json.dumps(request).encode()
    status, response = call_api(frontend, path, text + binary, {api.JSON_LENGTH: str(len(text))})
    assert status in (200, 400, 503, 504), response
    assert ("error" in response) == (status != 200)


@settings(max_examples=100, deadline=None)
@given(st.integers(0, 200), st.binary(min_size=1, max_size=4))
def test_no_damaged_image_gives_status_500(frontend: str, at: int, damage: bytes) -> None:
    file = as_png(tomato())
    assert call_api(
        frontend, f"{IMAGES_PATH}?deadline_s=30", file[:at] + damage + file[at + len(damage) :]
    )[0] in (200, 400)


@pytest.mark.long
def test_a_node_with_keys_needs_its_token(models: dict[str, Path], tmp_path: Path) -> None:
    """It listens on all interfaces, as on a real host."""
    prepare_site(tmp_path / "site")
    publish(tmp_path / "site", [models["tomatoes"]])
    (tmp_path / "a.png").write_bytes(as_png(tomato()))
    options = (
        "--folder",
        str(tmp_path),
        "--listen",
        f"tcp://0.0.0.0:{find_free_port()}",
        "--http",
        "0.0.0.0:0",
    )
    with (
        daemon(tmp_path / "site") as controller,
        run_joined(controller, "device", *options) as device,
    ):
        address = device.ready["http"].replace("0.0.0.0", "localhost")
        trust = ("--cacert", tmp_path / "keys" / "http.crt")
        request = (
            *trust,
            "--data-binary",
            f"@{tmp_path}/a.png",
            f"{address}{IMAGES_PATH}?deadline_s=30",
        )
        assert "token" in curl(*request)["error"]
        assert curl("--oauth2-bearer", read_token(tmp_path / "keys"), *request)["objects"][0][
            "corners"
        ] == list(CORNERS)
        assert curl(*trust, f"{address}/v2/health/live") == {"live": True}


@pytest.fixture(scope="module")
def running(digits_model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """`drlctl up` for digits, with a device that is much slower than the edge."""
    with up(
        tmp_path_factory.mktemp("up"), "local", "--set", "topology.device.full_model_s=0.3"
    ) as system:
        yield system


@pytest.mark.long
def test_the_dashboard_answers_an_image_and_another_page_cannot(
    running: Any, frontend: str, browser: Any
) -> None:
    page = browser.new_page()
    page.goto(running.ready["page"])
    page.set_input_files("#try input", SEVEN)
    page.wait_for_selector("#response .share")
    assert page.inner_text("#response .share span") == "7"
    assert "Computed on" in page.inner_text("#response")
    page.wait_for_selector("#requests button")
    page.goto(f"http://{frontend}/livez")
    with page.expect_response("**/infer") as refused:
        page.evaluate(
            "url => fetch(url, {method: 'POST', mode: 'no-cors', body: 'a'})",
            f"{running.ready['page']}/v2/models/digits-cnn/infer",
        )
    assert refused.value.status == 403


@pytest.mark.long
def test_answers_go_on_while_the_edge_and_the_controller_are_killed(
    running: Any, triton: Any
) -> None:
    file = triton.InferInput("image", [1], "BYTES").set_data_from_numpy(
        np.array([SEVEN.read_bytes()], object)
    )
    with triton.InferenceServerClient(urlsplit(running.ready["page"]).netloc) as client:

        def is_on_device() -> bool:
            result = client.infer("digits-cnn", [file], timeout=int(LIMIT_S * 1e6))
            assert result.as_numpy(result.get_response()["outputs"][0]["name"]).argmax() == 7
            return bool(result.get_response()["parameters"]["computed_on"] == "device")

        until(lambda: not is_on_device(), LIMIT_S)
        for name in ("edge", "controller"):
            running.children[name].kill()
        until(is_on_device, LIMIT_S)
        until(lambda: not is_on_device(), LIMIT_S)
        assert (
            curl(
                "--data-binary", f"@{SEVEN}", f"{running.ready['page']}/v2/models/digits-cnn/infer"
            )["prediction"]
            == "7"
        )
        until(lambda: "decisions" in ask_if_json(running.ready["page"], "/status"), LIMIT_S)


def ask_if_json(address: str, path: str) -> Any:
    """The JSON of a page; empty while the page is a text."""
    with contextlib.suppress(json.JSONDecodeError):
        return call_api(urlsplit(address).netloc, path)[1]
    return {}
