"""A detector for Frigate: the server for its ZeroMQ plugin, which passes frames to a device.

The plugin has one request under way.  Its first part is JSON:

    model_request, model_name            -->  JSON: model_available, model_loaded
    model_data, model_name, and the file -->  JSON: model_saved, model_loaded
    shape, dtype, model_type, and a tensor -> float32 [20, 6]: class, score, y1, x1, y2, x2 in 0..1; the best first, then zeros

It never asks again after a failed first handshake, and it takes a late answer for no objects.  So every request gets an answer in time,
also while the device is away.  The protocol cannot report errors, so they are logged.
Frames do not name their model.  One from a connection without a handshake gets no reply, which makes the plugin repeat the handshake.
Source: frigate/detectors/plugins/zmq_ipc.py of Frigate 0.18.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Annotated, Literal, NamedTuple

import msgspec
import numpy as np

from drlctl.fronts.frigate_models import ReceivedModels
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import DrlctlError, InvalidConfig, InvalidInput, InvalidTensor, PeerLost, UnknownModel
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.sockets import Context, Poller, Waker, is_local
from drlctl.system.client import Client

NUM_ROWS = 20
NO_OBJECTS = np.zeros((NUM_ROWS, 6), np.float32).tobytes()
READY = msgspec.json.encode({"model_available": True, "model_loaded": True})
DEADLINE_SHARE, LAST_SHARE = 0.8, 0.9
"""Of Frigate's timeout: a request's deadline, and when Frigate gets no objects if the device is still silent."""
HANDSHAKE_S = 1.0
"""Longest wait for the device in a handshake.  One that is not there yet counts as having the model."""
FILE_S = 25.0
"""Longest time to load a file of Frigate, which waits for 30 s."""
ASK_AGAIN_S = 5.0
"""Time after which the device is asked again for a model that it did not have."""
LOG_EVERY_S = 10.0
LONGEST_WAIT_S = 0.5
"""For a message.  A signal that another thread gets does not end the wait."""
MAX_OPEN = 32
"""Most requests under way.  Frigate has one for each of its detectors."""
MAX_PEERS = 256
"""Connections whose models are remembered."""


class FrigateConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the server.  Raises InvalidConfig for an address that other hosts can reach, unless `insecure` allows it."""

    listen: str
    model: str = ""
    """The device's model for all frames; empty: the one with the name of Frigate's file."""
    timeout_s: float = 0.2
    """Frigate's `request_timeout_ms`."""
    tenant: str = ""
    max_similarity: float = 1.0
    received: Path | None = None
    """Folder for the model files that Frigate sends; None: it may send none."""
    insecure: bool = False

    def __post_init__(self) -> None:
        if not self.insecure and not is_local(self.listen):
            raise InvalidConfig(
                f"other hosts can reach {self.listen}, and Frigate's protocol has no keys; listen on ipc://PATH or on 127.0.0.1,"
                " or let anybody send frames with --insecure"
            )


class _Header(msgspec.Struct, frozen=True):
    model_request: bool = False
    model_data: bool = False
    model_name: Annotated[str, msgspec.Meta(max_length=255)] = ""
    shape: Annotated[tuple[Annotated[int, msgspec.Meta(ge=1, le=65_535)], ...], msgspec.Meta(max_length=4)] = ()
    dtype: Literal["uint8", "float32"] = "uint8"
    model_type: Annotated[str, msgspec.Meta(max_length=32)] = ""


class _OpenRequest(NamedTuple):
    peer: bytes
    due_at_s: float
    otherwise: bytes
    """The reply if the work fails, or is not done by then."""
    work: Future[bytes]


def to_picture(tensor: np.ndarray, manifest: Manifest) -> np.ndarray:
    """Frigate's tensor in any of its layouts -> the bytes that it was made of, uint8 [H, W, 3].  Raises InvalidTensor.

    Floats are in 0..1 or in 0..255.  If no value is above 1, the model's scale tells which.
    """
    values = tensor.squeeze()
    if values.ndim != 3 or 3 not in (values.shape[0], values.shape[2]):
        raise InvalidTensor(f"expected one colour picture, got {tensor.dtype}{list(tensor.shape)}")
    values = values if values.shape[2] == 3 else values.transpose(1, 2, 0)
    if values.dtype == np.uint8:
        return values
    highest = values.max()
    if not 0 <= values.min() <= highest <= 255:
        raise InvalidTensor(f"expected floats in 0..1 or 0..255, got {values.min():g} to {highest:g}")
    are_levels = highest > 1 or (manifest.frame.spec.scale == 1 and np.array_equal(values, np.rint(values)))
    return np.rint(values if are_levels else values * np.float32(255)).astype(np.uint8)


def to_rows(objects: Sequence[Sequence[float]], height: int, width: int) -> bytes:
    """Objects as x1, y1, x2, y2 in pixels, class and probability, the most likely first -> Frigate's reply."""
    rows = np.zeros((NUM_ROWS, 6), np.float32)
    for row, (x1, y1, x2, y2, number, probability) in zip(rows, objects, strict=False):
        row[:] = number, probability, *np.clip([y1 / height, x1 / width, y2 / height, x2 / width], 0, 1)
    return rows.tobytes()


class Detector:
    """The replies to Frigate's requests.  Any thread may call its methods, which raise DrlctlError."""

    def __init__(self, config: FrigateConfig, client: Client) -> None:
        self._config = config
        self._client = client
        self._received = ReceivedModels(config.received) if config.received is not None else None
        self._missing: tuple[str, float, str] = ("", -math.inf, "")
        """The last model that the device did not have, until when that is believed, and its message."""

    def handshake(self, file_name: str) -> bytes:
        """Tell whether the model is there.  If not, Frigate sends its file, or reports that it cannot be loaded."""
        try:
            self._describe(self._model_for(file_name))
        except PeerLost as exc:
            log_state("Frigate has connected, but the device is not reached", {"reason": str(exc)}, "warning")
        except InvalidInput as exc:
            if self._received is None:
                fix = "add Frigate's file with `drlctl models add` and give it to the device, or name one of its models with --model"
                log_state("Frigate's model is refused", {"reason": str(exc), "fix": f"{fix}; then restart Frigate"}, "error")
                return _status(model_available=True, model_loaded=False)
            if not self._received.has(file_name):
                return _status(model_available=False, model_loaded=False)
        return READY

    def receive(self, file_name: str, content: Frame) -> bytes:
        """Keep and load Frigate's file."""
        if self._received is None:
            raise InvalidInput("Frigate has sent a model, which needs --accept-models")
        self._received.add(file_name, bytes(content), self._model_for(file_name))
        return _status(model_saved=True, model_loaded=True)

    def detect(self, file_name: str, header: _Header, content: Frame, deadline_at_s: float) -> bytes:
        """The objects in a frame.  `file_name`: that of the connection's handshake."""
        if len(content) != math.prod(header.shape) * np.dtype(header.dtype).itemsize:
            raise InvalidTensor(f"expected the bytes of {header.dtype}{list(header.shape)}, got {len(content)} bytes")
        tensor = np.frombuffer(content, header.dtype).reshape(header.shape)
        try:
            manifest = self._describe(self._model_for(file_name))
        except UnknownModel:
            if self._received is None or not self._received.has(file_name):
                raise
            return to_rows(*self._received.detect(tensor, header.model_type))
        picture = to_picture(tensor, manifest)
        answer = self._client.infer(
            picture,
            model=manifest.model,
            deadline_s=max(1e-3, deadline_at_s - time.perf_counter()),
            bgr=manifest.frame.spec.colours == "bgr",  # Frigate is configured for the model, and sends its order
            tenant=self._config.tenant,
            max_similarity=self._config.max_similarity,
        )
        return to_rows([(*one.corners, one.number, one.probability) for one in answer.objects], *picture.shape[:2])

    def _model_for(self, file_name: str) -> str:
        return self._config.model or PurePosixPath(file_name).stem or "(no name)"

    def _describe(self, name: str) -> Manifest:
        missing, until_s, message = self._missing
        if name == missing and time.perf_counter() < until_s:
            raise UnknownModel(message)
        try:
            manifest = self._client.describe(name)
        except UnknownModel as exc:
            self._missing = (name, time.perf_counter() + ASK_AGAIN_S, str(exc))
            raise
        if not manifest.reading.boxes or manifest.pictures is None:
            raise InvalidInput(f"{manifest.model} is no detector; add it with --answer boxes")
        return manifest


class FrigateServer:
    """The socket, and the time limits of the requests.  Raises InvalidConfig for an address that cannot be used."""

    def __init__(self, config: FrigateConfig, client: Client) -> None:
        self._timeout_s = config.timeout_s
        self._detector = Detector(config, client)
        self._has_one_model = bool(config.model) and config.received is None
        self._file_names: dict[bytes, str] = {}
        """Connection -> the model file of its handshake, the oldest first."""
        self._open: list[_OpenRequest] = []
        self._is_stopping = False
        self._log_at_s = 0.0
        self._num_unlogged = 0
        with ExitStack() as stack:
            context = stack.enter_context(Context(insecure=config.insecure))
            self._router = stack.enter_context(closing(context.router(config.listen, max_part_bytes=MAX_TENSOR_BYTES)))
            self._waker = stack.enter_context(closing(Waker()))
            self._threads = ThreadPoolExecutor(MAX_OPEN, "frigate")
            stack.callback(self._threads.shutdown, wait=False, cancel_futures=True)
            self._resources = stack.pop_all()
        self.address = self._router.address

    def run(self) -> None:
        """Answer requests until `stop` is called, and then close the socket."""
        poller = Poller([self._router, self._waker])
        with self._resources:
            while not self._is_stopping:
                now_s = time.perf_counter()
                poller.wait(min([LONGEST_WAIT_S, *(request.due_at_s - now_s for request in self._open)]))
                self._waker.clear()
                self._reply_to_ended()
                if (message := self._router.recv()) is not None:
                    self._begin(*message)

    def stop(self) -> None:
        """End `run`.  Any thread may call it."""
        self._is_stopping = True
        self._waker.wake()

    def _begin(self, peer: bytes, parts: list[Frame]) -> None:
        now_s = time.perf_counter()
        try:
            header, content = _read(parts)
        except DrlctlError as exc:
            self._fail(peer, NO_OBJECTS, str(exc))
            return
        if header.model_request:
            self._file_names[peer] = header.model_name
            if len(self._file_names) > MAX_PEERS:
                del self._file_names[next(iter(self._file_names))]
        elif peer not in self._file_names and not self._has_one_model:
            return
        work, limit_s, otherwise = self._work(self._file_names.get(peer, ""), header, content, now_s)
        if len(self._open) >= MAX_OPEN:
            self._fail(peer, otherwise, f"{MAX_OPEN} requests are under way")
            return
        self._open.append(_OpenRequest(peer, now_s + limit_s, otherwise, self._threads.submit(work)))
        self._open[-1].work.add_done_callback(lambda _: self._waker.wake())

    def _work(self, file_name: str, header: _Header, content: Frame, now_s: float) -> tuple[Callable[[], bytes], float, bytes]:
        """The function that makes the reply, its time limit, and the reply without it."""
        if header.model_request:
            return partial(self._detector.handshake, file_name), HANDSHAKE_S, READY
        if header.model_data:
            return partial(self._detector.receive, file_name, content), FILE_S, _status(model_saved=False, model_loaded=False)
        deadline_at_s = now_s + DEADLINE_SHARE * self._timeout_s
        return partial(self._detector.detect, file_name, header, content, deadline_at_s), LAST_SHARE * self._timeout_s, NO_OBJECTS

    def _reply_to_ended(self) -> None:
        now_s = time.perf_counter()
        requests = self._open
        self._open = []
        for request in requests:
            if request.work.done() and request.work.exception() is None:
                self._router.send(request.peer, [b"", request.work.result()])
            elif request.work.done():
                self._fail(request.peer, request.otherwise, str(request.work.exception()))
            elif now_s >= request.due_at_s:
                request.work.cancel()
                self._fail(request.peer, request.otherwise, "the device has not answered in time")
            else:
                self._open.append(request)

    def _fail(self, peer: bytes, reply: bytes, reason: str) -> None:
        """Send the reply, and log the first failure and then at most one in LOG_EVERY_S."""
        self._router.send(peer, [b"", reply])
        self._num_unlogged += 1
        if time.perf_counter() >= self._log_at_s:
            log_state("requests of Frigate have failed", {"number": self._num_unlogged, "reason": reason}, "error")
            self._log_at_s = time.perf_counter() + LOG_EVERY_S
            self._num_unlogged = 0


def _read(parts: list[Frame]) -> tuple[_Header, Frame]:
    """The header of a message, and what follows it.  A REQ socket sends an empty part first.  Raises InvalidInput."""
    if len(parts) not in (2, 3) or len(parts[0]) or len(parts[1]) > 4096:
        raise InvalidInput(f"expected a short JSON header and at most one more part from a REQ socket, got {len(parts)} parts")
    try:
        return msgspec.json.decode(parts[1], type=_Header), parts[2] if len(parts) == 3 else b""
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as exc:
        raise InvalidInput(f"expected a header of Frigate: {exc}") from exc


def _status(**flags: bool) -> bytes:
    return msgspec.json.encode(flags)
