"""An engine with a backend whose faults the tests choose.

tests/test_backends.py has real Triton.
"""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from drlctl.http_server.certificate import load_certificate
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference import backend
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.providers import BackendConfig
from drlctl.runtime.inference.sessions import Cancellation, RunCancelled
from drlctl.runtime.keys.keyring import make_keys
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.node.config import NodeConfig
from tests.support.models.onnx_files import arrays, write

pytestmark = pytest.mark.slow
X = np.float32([[11, 12, 13]])
MARK = np.float32(1.00001)
"""The server's predictions differ by this factor, which is within the tolerance and shows who has
computed.
"""


def encode(values: np.ndarray, **changes: Any) -> bytes:
    return json.dumps(
        {
            "outputs": [
                {"name": "y", "datatype": "FP32", "shape": values.shape, "data": values.tolist()}
                | changes
            ]
        }
    ).encode()


class Server(ThreadingHTTPServer):
    """Computes relu(x - 10), and takes only JSON with one row."""

    reply: Callable[[np.ndarray], bytes | int] = staticmethod(encode)
    token = ""
    keeps_alive = True
    generation = 0
    """A connection of an earlier generation is closed, as after a restart."""

    def handle_error(self, *_: Any) -> None:
        """Clients hang up on purpose."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def setup(self) -> None:
        super().setup()
        self.generation = self.server.generation

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.generation != self.server.generation:
            raise ConnectionError

        reply = self.answer(body)
        if isinstance(reply, int):
            self.error_message_format = "%(explain)s"
            self.send_error(reply, explain=self.headers["Authorization"])
            return

        self.send_response(200)
        self.send_header("Content-Length", str(len(reply)))
        self.send_header("Connection", "keep-alive" if self.server.keeps_alive else "close")
        self.end_headers()
        self.wfile.write(reply)

    def answer(self, body: bytes) -> bytes | int:
        if self.server.token and self.headers["Authorization"] != f"Bearer {self.server.token}":
            return 401
        if self.path != "/v2/models/net/infer":
            return 404
        if self.headers["Content-Type"] != "application/json" or (
            given := json.loads(body)["inputs"][0]
        )["shape"] != [1, 3]:
            return 400
        return self.server.reply(MARK * np.maximum(np.float32([given["data"]]) - 10, 0))


@contextmanager
def serve(tls: ssl.SSLContext | None = None) -> Iterator[Server]:
    with Server(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True) if tls else server.socket
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Like a detector, it finds nothing in random inputs."""
    folder = tmp_path_factory.mktemp("model")
    file = write(
        folder,
        "(float[N,3] x) => (float[N,3] y) { less = Sub(x, ten)  y = Relu(less) }",
        ten=np.float32(10),
    )
    examples = arrays(folder, x=np.arange(60, dtype=np.float32).reshape(20, 3))
    return build_spec(
        add_spec(str(file), ModelOptions(variants=("fp32",), samples=examples)), folder
    )


@pytest.fixture(autouse=True)
def _set_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "STALL_S", 3.0)
    monkeypatch.setattr(backend, "PROBATION_CHECKS", 5)


@pytest.fixture
def server() -> Iterator[Server]:
    with serve() as started:
        yield started


@pytest.fixture
def engine(model: Path, server: Server) -> Engine:
    engine = Engine(
        model, backend=BackendConfig(urls={"": f"http://127.0.0.1:{server.server_port}"})
    )
    assert not is_remote(engine), "an empty prediction proves nothing"
    engine.check()
    assert is_remote(engine), engine.fallback
    return engine


def run(engine: Engine, x: np.ndarray) -> np.ndarray:
    return engine.run("fp32", *engine.manifest.whole_segment, [x])[0]


def is_remote(engine: Engine, x: np.ndarray = X) -> bool:
    """Whether the server has answered. The prediction must be right in any case."""
    y = run(engine, x)
    np.testing.assert_allclose(y, x - 10, rtol=1e-4)
    return not np.array_equal(y, x - 10, equal_nan=True)


FAULTS = {
    "scaling from zero": lambda y: 503,
    "error": lambda y: 500,
    "redirect": lambda y: 307,
    "a page": lambda y: b"<html>",
    "endless": lambda y: encode(y) + b" " * 2 * backend.REPLY_BYTES,
    "no outputs": lambda y: b'{"outputs": []}',
    "NaN": lambda y: encode(y, data=[None] * 3),
    "shape": lambda y: encode(y.ravel()),
    "fewer columns": lambda y: encode(y[:, :2]),
    "huge shape": lambda y: encode(y, shape=[10**15]),
    "type": lambda y: encode(y, datatype="FP64"),
    "unknown type": lambda y: encode(y, datatype="object"),
    "missing bytes": lambda y: encode(y, parameters={"binary_data_size": 12}),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_the_node_computes_while_the_server_fails(
    engine: Engine, server: Server, fault: str
) -> None:
    server.reply = FAULTS[fault]
    assert not is_remote(engine)
    assert "is not used, because it" in engine.fallback
    engine.check()
    assert (engine.list_providers(), engine.uses_backend) == ({"fp32": ("cpu",)}, False)
    server.reply = encode
    is_wrong_result = fault in ("no outputs", "NaN", "shape", "fewer columns", "type")
    for _ in range(1 + backend.PROBATION_CHECKS * is_wrong_result):
        assert engine.fallback
        engine.check()

    assert is_remote(engine)
    assert not engine.fallback


def test_a_request_does_not_wait_for_a_frozen_server(
    engine: Engine, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "STALL_S", 0.0)
    thawed = threading.Event()
    server.reply = lambda y: thawed.wait() and encode(y)
    assert not is_remote(engine)
    assert "does not respond in time" in engine.fallback
    thawed.set()


@pytest.mark.parametrize("factor", [1.0, 1.01])
def test_a_server_that_has_started_again_is_compared_before_the_next_request(
    engine: Engine, server: Server, factor: float
) -> None:
    server.generation += 1
    server.reply = lambda y: encode(factor * y)
    assert is_remote(engine) == (factor == 1)


def test_a_server_that_ends_each_connection_is_compared_before_each_request(
    engine: Engine, server: Server
) -> None:
    server.keeps_alive = False
    assert all(is_remote(engine) for _ in range(backend.MAX_BACKEND_WORKERS))
    server.reply = lambda y: encode(2 * y)
    assert not is_remote(engine)


def test_a_prediction_that_hangs_on_rounding_does_not_count_against_the_server(
    engine: Engine, server: Server
) -> None:
    server.reply = lambda y: encode(y + 1e-5)
    run(engine, np.float32([[10.001] * 3]))
    engine.check()
    assert is_remote(engine)


def test_the_server_gets_the_rows_of_a_batch_one_by_one(engine: Engine) -> None:
    rows = engine.run_batch("fp32", *engine.manifest.whole_segment, [[X], [X]])
    np.testing.assert_array_equal(rows, [[MARK * (X - 10)]] * 2)


@pytest.mark.parametrize("is_quantised", [False, True])
def test_a_server_may_round_a_quantised_file_differently(
    server: Server, tmp_path: Path, *, is_quantised: bool
) -> None:
    rounding = "q = QuantizeLinear(x, one) r = DequantizeLinear(q, one)"
    body = f"{rounding if is_quantised else 'r = Abs(x)'} less = Sub(r, ten) y = Relu(less)"
    text = f"(float[N,3] x) => (float[N,3] y) {{ {body} }}"
    file = write(tmp_path, text, ten=np.float32(10), one=np.float32(1))
    model = build_spec(add_spec(str(file), ModelOptions(variants=("fp32",))), tmp_path)

    server.reply = lambda y: encode(np.float32(1.02) * y)
    url = f"http://127.0.0.1:{server.server_port}"
    engine = Engine(model, backend=BackendConfig(urls={"": url}))
    run(engine, X)
    engine.check()
    assert engine.uses_backend == is_quantised, engine.fallback


def test_a_server_that_is_wrong_for_one_input_stays_out_until_it_gets_that_right(
    engine: Engine, server: Server
) -> None:
    server.reply = lambda y: encode(np.minimum(y, 6))
    run(engine, 2 * X)
    for _ in range(3):
        engine.check()
        assert not is_remote(engine)

    assert "its outputs differ" in engine.fallback
    server.reply = encode
    for _ in range(backend.PROBATION_CHECKS + 1):
        assert not is_remote(engine)
        engine.check()
    assert is_remote(engine)


def test_lucky_checks_do_not_readmit_a_server_with_a_stale_replica(
    engine: Engine, server: Server
) -> None:
    for factor in [2, 1, 1, 1] * 3:
        server.reply = lambda y, factor=factor: encode(factor * y)
        engine.check()
        assert not is_remote(engine)


def test_a_quarantine_outlasts_a_restart_until_the_owner_ends_it(
    model: Path, server: Server, tmp_path: Path
) -> None:
    config = BackendConfig(
        urls={"": f"http://127.0.0.1:{server.server_port}"}, quarantine_dir=str(tmp_path)
    )
    for server.reply in (lambda y: encode(2 * y), encode):
        engine = Engine(model, backend=config)
        run(engine, X)
        engine.check()
        assert not is_remote(engine)

    Path(engine.fallback.partition("delete ")[2]).unlink()
    engine.check()
    assert is_remote(engine)


@pytest.mark.parametrize("x", [np.tile(X, (2, 1)), X * np.inf])
def test_an_input_that_the_server_does_not_take_is_not_its_fault(
    engine: Engine, x: np.ndarray
) -> None:
    assert not is_remote(engine, x)
    engine.check()
    assert is_remote(engine)


def test_the_certificate_is_verified_and_a_renewed_token_is_sent(
    model: Path, tmp_path: Path
) -> None:
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    make_keys(tmp_path)
    load_certificate(tmp_path, [], tls)
    token = tmp_path / "token"
    token.write_text("old\n")
    with serve(tls) as server:
        server.token = "new"
        urls = {"net": f"https://127.0.0.1:{server.server_port}/v2/models/net"}
        for ca_file, reason in (
            ("", "certificate verify failed"),
            (str(tmp_path / "http.crt"), "returned 401"),
        ):
            engine = Engine(
                model, backend=BackendConfig(urls=urls, token_file=str(token), ca_file=ca_file)
            )
            run(engine, X)
            engine.check()
            assert reason in engine.fallback
            assert "Bearer old" not in engine.fallback

        token.write_text("new\r\n", encoding="utf-16")  # as PowerShell saves it
        engine.check()
        assert is_remote(engine)


@pytest.mark.parametrize(
    ("tier", "url", "text"),
    [
        ("edge", "gpu:8000", "expected a backend"),
        ("edge", "https://me:secret@gpu", "expected a backend"),
        ("edge", "http://gpu", "needs https"),
        ("device", "https://gpu", "on its own host"),
    ],
)
def test_unsafe_backends_are_refused(tier: Any, url: str, text: str) -> None:
    with pytest.raises(InvalidConfig, match=text):
        NodeConfig(
            name="node", tier=tier, backend=BackendConfig(urls={"": url}, token_file="token")
        )


def test_a_cancelled_request_leaves_the_server_in_use(engine: Engine, server: Server) -> None:
    cancellation = Cancellation()
    has_returned = threading.Event()

    def cancel_and_stall(y: np.ndarray) -> bytes:
        cancellation.cancel()
        has_returned.wait(60)
        return encode(y)

    server.reply = cancel_and_stall
    with cancellation, pytest.raises(RunCancelled):
        run(engine, X)
    has_returned.set()
    server.reply = encode
    assert is_remote(engine)
