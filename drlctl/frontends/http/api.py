"""The addresses below /v2, which pass requests to a device.

They follow the Open Inference Protocol, which Triton's clients speak.

GET  /v2                                    the server
GET  /v2/health/live, /v2/health/ready      200 if the server runs; 200 if its device can also
                                            compute
GET  /v2/models                             the names of the models; not in the protocol
POST /v2/repository/index                   the same, as Triton lists them
GET  /v2/models/NAME[/versions/V]           its inputs and outputs; also with /ready and /config
POST /v2/models/NAME[/versions/V]/infer     tensors as in inference_protocol.py, or a text, image or
                                            WAV file as the whole body

It runs in the device's event loop. Large inputs and outputs are converted in threads, so that
decisions do not wait for them.
"""

from __future__ import annotations

import asyncio
import re
import time
import zlib
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache, lru_cache, partial
from typing import Any
from urllib.parse import parse_qsl

import msgspec
import numpy as np
from msgspec.structs import replace
from PIL import PngImagePlugin

from drlctl.client.client import MAX_REPEATS
from drlctl.client.request_inputs import Data, is_file_array, is_quick_to_convert, takes_drawing
from drlctl.client.responses import DeadlineMissed, Overloaded, RequestFailed
from drlctl.client.submitter import (
    PreparedRequest,
    RequestOptions,
    ServedModel,
    choose_deadline_s,
    prepare_request,
)
from drlctl.frontends.http.device import LocalDevice
from drlctl.frontends.http.replies import JSON_LENGTH, Replier, respond_json
from drlctl.frontends.inference_protocol import (
    InferenceRequest,
    describe_config,
    describe_model,
    read_plain_texts,
    read_request,
    takes_files,
)
from drlctl.http_server.connection import MAX_CONNECTIONS, HttpConnection, HttpRequest, HttpResponse
from drlctl.monitoring.http_status import make_api_error
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.lag_guard import MIN_TARGET_S
from drlctl.runtime.core.request import Failed
from drlctl.runtime.errors import (
    DrlctlError,
    InvalidInput,
    OutOfMemory,
    PeerError,
    UnknownModel,
    describe_unknown_name,
    find_similar_name,
)
from drlctl.runtime.host.limits import read_free_memory_bytes
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.media.images import JPEG_OR_PNG
from drlctl.runtime.messages import MAX_NAME_CHARS, Submit
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES, pack

OPTIONS = (
    "deadline_s",
    "tenant",
    "stream",
    "frame_at_s",
    "max_similarity",
    "decision",
    "exact",
    "fresh",
    "bgr",
    "tensors",
)
"""The names in RequestOptions that a query or the parameters of a request may have."""
TRITON_PARAMETERS = ("binary_data_output", "priority", "timeout")
MAX_BODY_BYTES = MAX_TENSOR_BYTES
MAX_JSON_BYTES = 16 << 20
"""A float image of 224 x 224 takes 3 MB in JSON, and several times that while it is read."""
MAX_HELD_BYTES = 256 << 20
"""Total size of the bodies of unfinished requests."""
SMALL_BODY_BYTES = 1 << 20
"""Bodies up to this size always have room, so that a few large ones do not lock them out."""
BODY_S = 60.0
"""Longest time for receiving a request's body."""
STALLED_S = 5.0
"""An upload that takes longer is ended with status 408 if another request needs its memory."""
MAX_UNANSWERED = MAX_CONNECTIONS - 20
"""The other connections remain for refusals and probes."""
QUICK_JSON_BYTES = 1 << 14
"""JSON that is longer than this is parsed in a thread, one request after the other."""

_READER = ThreadPoolExecutor(1, "json")
_TEXTS = re.compile(rb'"BYTES"|\\')
"""Matches the datatype of texts in JSON, and any escape that could hide it."""
_OWN_DEADLINE = re.compile(rb'"(?:deadline_s|timeout)"')
"""Matches the parameters that replace the deadline of the query or the site."""
_INDEX = "/v2/repository/index"
_SERVER_PATHS = ("/v2", "/v2/health/live", "/v2/health/ready", "/v2/models", _INDEX)
"""The paths that do not belong to one model."""
_MODEL_PATH = re.compile(
    r"/v2/models/(?P<name>[^/]+)(?:/versions/(?:1|(?P<version>[^/]+)))?(?:/(?P<action>ready|config|infer))?"
)
"""Version 1 means any version, because clients of numbered repositories ask for it."""
_STATUSES = (
    (DeadlineMissed, 504),
    (Overloaded, 503),
    (OutOfMemory, 503),
    (InvalidInput, 400),
    (PeerError, 503),
    (DrlctlError, 500),
)


class _Refusal(Exception):
    """A request that ends with this status, before the device sees it."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class InferenceApi:
    """Answers the requests of one event loop. While `device` is None, the models are not ready."""

    def __init__(self) -> None:
        # By default, a header of 70 kB may inflate to 64 MiB.
        PngImagePlugin.MAX_TEXT_MEMORY = 2 << 20
        self.device: LocalDevice | None = None
        self._held_bytes = self._num_unanswered = 0
        self._room_bytes = read_free_memory_bytes() / 8  # a body is copied several times
        self._uploads: dict[HttpConnection, tuple[float, bytearray]] = {}

    async def respond(self, request: HttpRequest) -> HttpResponse:
        """The response to a request below /v2. Failures have the JSON `{"error": text}`."""
        path = request.path.removesuffix("/")
        match = _MODEL_PATH.fullmatch(path)
        body = bytearray()
        device = None
        try:
            if match is not None and match["action"] == "infer" and request.method == "POST":
                device = self.device
            if match is None or device is None:
                return self._describe(request.method, path, match)
            with _HangUpCounter(device, request):
                await self._receive(request, body)
            has_room = self._num_unanswered < MAX_UNANSWERED
            if refusal := _shed_unread(device, match, request, body, has_room=has_room):
                return refusal
            if not has_room and not device.make_room():
                raise _Refusal(503, f"{MAX_UNANSWERED} requests are in flight")
            self._num_unanswered += 1
            try:
                return await _infer(device, match, request, body)
            finally:
                self._num_unanswered -= 1
        except (_Refusal, DrlctlError) as exc:
            status = _choose_status(exc)
            # The device has not seen this failure, but its health must.
            if device and not isinstance(exc, RequestFailed):
                device.count_refusal("bad_input" if status < 500 else "overload")
            return make_api_error(status, str(exc))
        finally:
            self._held_bytes -= len(body)

    def _describe(self, method: str, path: str, match: re.Match[str] | None) -> HttpResponse:
        """The response to any request that causes no inference."""
        if match is None and path not in _SERVER_PATHS:
            raise _Refusal(
                404,
                "expected /v2, /v2/health/live, /v2/health/ready, /v2/models, or /v2/models/NAME"
                " with /ready or /infer",
            )
        is_inference = match is not None and match["action"] == "infer"
        allowed = ("POST",) if is_inference or path == _INDEX else ("GET", "HEAD")
        if method not in allowed:
            return make_api_error(
                405, f"expected {allowed[0]}, got {method}", {"Allow": ", ".join(allowed)}
            )
        if path == "/v2":
            extensions = ["binary_tensor_data", "classification"]
            return respond_json(
                {"name": "drlctl", "version": SOFTWARE_VERSION, "extensions": extensions}
            )
        if path == "/v2/health/live":
            return respond_json({"live": True})

        if self.device is None:
            raise _Refusal(503, "the device is starting or stopping")
        if match is None:
            return respond_json(_describe_device(self.device, path))
        return respond_json(_describe_served_model(self.device, match))

    async def _receive(self, request: HttpRequest, body: bytearray) -> None:
        """Fill the body, and count it for the limit of memory."""
        # It has arrived with the headers.
        if request.received_at_s and "content-encoding" not in request.headers:
            self._check_room(0, len(request.unread))
            self._held_bytes += len(request.unread)
            body += request.unread
            return

        self._check_room(0, _read_length(request, "content-length") or 0)
        self._uploads[request.connection] = time.perf_counter(), body
        try:
            async with asyncio.timeout(BODY_S):
                async for part in _read_parts(request):
                    self._check_room(len(body), len(part))
                    self._held_bytes += len(part)
                    body += part
        except TimeoutError as exc:
            raise _Refusal(408, f"the body has not arrived within {BODY_S:g} s") from exc
        except zlib.error as exc:
            raise _Refusal(400, f"cannot decompress the body: {exc}") from exc
        finally:
            del self._uploads[request.connection]

    def _check_room(self, num_bytes: int, more_bytes: int) -> None:
        if num_bytes + more_bytes > MAX_BODY_BYTES:
            raise _Refusal(413, f"a body has at most {MAX_BODY_BYTES} bytes")
        room_bytes = min(MAX_HELD_BYTES, self._room_bytes)
        small_bytes = min(SMALL_BODY_BYTES, room_bytes / MAX_CONNECTIONS)
        while num_bytes + more_bytes > small_bytes and self._held_bytes + more_bytes > room_bytes:
            if more_bytes > room_bytes or not self._end_stalled_upload():
                raise _Refusal(
                    503,
                    f"the bodies of unfinished requests may take only {room_bytes / 1e6:.0f} MB",
                )

    def _end_stalled_upload(self) -> bool:
        for connection, (began_at_s, body) in self._uploads.items():
            if body and time.perf_counter() > began_at_s + STALLED_S:
                connection.close(make_api_error(408, "the body arrives too slowly"))
                self._held_bytes -= len(body)
                body.clear()
                return True
        return False


def _choose_status(error: _Refusal | DrlctlError) -> int:
    """The HTTP status for a failure."""
    if isinstance(error, _Refusal):
        return error.status
    return next(status for kind, status in _STATUSES if isinstance(error, kind))


def _describe_device(device: LocalDevice, path: str) -> object:
    """The JSON of /v2/models, /v2/repository/index or /v2/health/ready."""
    if path == "/v2/models":
        return {"models": device.model_names}
    if path == _INDEX:
        return [{"name": name, "version": "1", "state": "READY"} for name in device.model_names]

    if device.is_sick:
        raise _Refusal(503, "the device cannot compute; see `drlctl status`")
    return {"ready": True}


def _describe_served_model(device: LocalDevice, path: re.Match[str]) -> object:
    """The JSON of a model's path: its metadata, its configuration, or that it is ready."""
    manifest = _find_model(device, path).manifest
    if path["action"] == "ready":
        return {"ready": True}
    if path["action"]:
        return describe_config(manifest)
    return describe_model(manifest)


async def _read_parts(request: HttpRequest) -> AsyncIterator[bytes | bytearray]:
    """The decompressed body in small parts, between which the limits are checked.

    Raises zlib.error.
    """
    encoding = request.headers.get("content-encoding", "identity")
    if encoding not in ("identity", "gzip", "deflate"):
        raise _Refusal(415, f"a compressed body must have gzip or deflate, got {encoding[:100]!r}")
    if encoding == "identity":
        while part := await request.connection.read(request):
            yield part
        return

    unpacker = zlib.decompressobj(zlib.MAX_WBITS + 32)  # with the header of either gzip or zlib
    while rest := bytes(await request.connection.read(request)):
        was_complete = unpacker.eof
        while not unpacker.eof and (
            plain := await asyncio.to_thread(unpacker.decompress, rest, SMALL_BODY_BYTES)
        ):
            yield plain
            rest = unpacker.unconsumed_tail
        if was_complete or unpacker.unused_data:
            raise zlib.error("it has data after its end; compress it as one stream")

    if not unpacker.eof:
        raise zlib.error("it is incomplete")


def _find_model(device: LocalDevice, path: re.Match[str]) -> ServedModel:
    try:
        return device.find_model(path["name"], path["version"] or "")
    except UnknownModel as exc:
        raise _Refusal(404, str(exc)) from exc


def _shed_unread(
    device: LocalDevice,
    path: re.Match[str],
    request: HttpRequest,
    body: bytearray,
    *,
    has_room: bool,
) -> HttpResponse | None:
    """The refusal of a request that the device sheds whatever its body is; else None."""
    options = _read_query(request.query, path["name"])
    hard_s = options.get("deadline_s")
    now_s = time.perf_counter()
    waited_s = now_s - request.began_at_s
    is_fresh = waited_s < min(MIN_TARGET_S, hard_s or MIN_TARGET_S)
    if is_fresh or (has_room and not hard_s):
        return None

    model = _find_model(device, path)
    deadline_s, grace_s = choose_deadline_s(options, model)
    submit = Submit(
        request_id=0,
        model=model.manifest.model,
        deadline_s=deadline_s,
        grace_s=grace_s,
        waited_s=waited_s,
        tenant=options.get("tenant", "")[:MAX_NAME_CHARS],
    )
    lag_s = request.connection.measure_lag_s(request)
    failed = device.shedder.find_failure(
        _postpone_timeout(submit, request), lag_s, now_s, has_room=has_room
    )
    if failed is None or _OWN_DEADLINE.search(body, 0, _find_json_end(request, body)):
        return None

    device.shed(submit, lag_s)
    return _make_shed_response(failed)


def _find_json_end(request: HttpRequest, body: bytearray) -> int:
    """The length of the body's part that may have parameters."""
    if not body[:1024].lstrip().startswith(b"{"):
        return 0
    return _read_length(request, JSON_LENGTH) or len(body)


@cache
def _make_shed_response(failed: Failed) -> HttpResponse:
    status = 504 if failed.status == "deadline" else 503
    return make_api_error(status, f"{failed.status}: {failed.message}")


async def _infer(
    device: LocalDevice, path: re.Match[str], request: HttpRequest, body: bytearray
) -> HttpResponse:
    """Answer an inference request. Unless its path names a version, any may answer."""
    lag_s = request.connection.measure_lag_s(request)
    # A release may replace the version while a thread prepares the input.
    for _ in range(1 + MAX_REPEATS):
        with _HangUpCounter(device, request):
            asked, prepared = await _prepare(device, path, request, body)

        replier = Replier(request, prepared, asked, device.confirm)
        outcome, outputs, written = await device.submit(
            _postpone_timeout(prepared.submit, request),
            pack(prepared.input.tensors),
            replier.begin,
            began_at_s=request.began_at_s,
            lag_s=lag_s,
        )
        if outcome.status != "bad_input" or not outcome.next_version or path["version"]:
            break

    return written or await replier.build(outcome, outputs)


class _HangUpCounter(msgspec.Struct):
    """Counts a client that hangs up during the block, before the device knows of its request."""

    device: LocalDevice
    request: HttpRequest

    def __enter__(self) -> None:
        return

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, asyncio.CancelledError):
            self.device.count_cancellation(time.perf_counter() - self.request.began_at_s)


def _postpone_timeout(submit: Submit, request: HttpRequest) -> Submit:
    """A slow upload may make a request miss its SLO, but not time out."""
    upload_s = request.received_at_s - request.began_at_s
    if upload_s > 0 and submit.grace_s > 0:
        return replace(submit, grace_s=submit.grace_s + upload_s)
    return submit


async def _prepare(
    device: LocalDevice, path: re.Match[str], request: HttpRequest, body: bytearray
) -> tuple[InferenceRequest | None, PreparedRequest]:
    """The JSON of a request, and the request as it goes to the device.

    It is prepared for the version whose turn it is, or else for another one that takes the input.
    """
    others = [] if path["version"] else device.list_rollout_versions(path["name"])
    options = _read_query(request.query, path["name"])
    error = ""
    for model in (_find_model(device, path), *others):
        try:
            asked, data = await _parse_body(request, body, model.manifest)
            if asked and asked.parameters:
                options = options | _read_options(asked.parameters, path["name"], is_query=False)
            if asked:
                options = options | {
                    "tensors": True,
                    "outputs": [each.name for each in asked.outputs or ()],
                }
            prepare = partial(
                prepare_request,
                data,
                options,
                model,
                request.began_at_s,
                is_second_choice=bool(error),
            )
            if is_quick_to_convert(data, model.manifest):
                return asked, prepare()
            return asked, await _prepare_in_thread(device, prepare, data, model.manifest)
        except InvalidInput as exc:
            error = error or str(exc)
    raise InvalidInput(error)


async def _prepare_in_thread(
    device: LocalDevice, prepare: Callable[[], PreparedRequest], data: Data, manifest: Manifest
) -> PreparedRequest:
    """Call `prepare` in a thread.

    Before a native decoder reads an image in this process, the worker process shows that the file
    does not crash it.
    """
    if isinstance(data, np.ndarray) and is_file_array(data, manifest):
        data = data.tobytes()
    is_drawing = takes_drawing(manifest, ink=None)
    is_harmless = not isinstance(data, bytes | bytearray) or (
        data.startswith(JPEG_OR_PNG) and not is_drawing
    )
    if is_harmless and manifest.text is None:
        return await asyncio.to_thread(prepare)
    if manifest.images is not None and isinstance(data, bytes | bytearray):
        await device.try_image(
            pack([np.frombuffer(bytes(data), np.uint8)]), manifest.framing if is_drawing else None
        )

    # One at a time, as each may take half the memory.
    return await asyncio.wrap_future(_READER.submit(prepare))


async def _parse_body(
    request: HttpRequest, body: bytearray, manifest: Manifest
) -> tuple[InferenceRequest | None, Data]:
    """The JSON of a request, and its input.

    A text, an image or a WAV file has none of the protocol's JSON.
    """
    json_bytes = _read_length(request, JSON_LENGTH)
    may_have_texts = json_bytes is None and manifest.text is not None
    if json_bytes is None:
        if _is_whole_input(request, body, manifest):
            _check_whole_input(request, body)
            return None, body
        json_bytes = len(body)

    if json_bytes > len(body):
        raise InvalidInput(
            f"Inference-Header-Content-Length is {json_bytes}, but the body has {len(body)} bytes"
        )
    if json_bytes > MAX_JSON_BYTES:
        raise _Refusal(
            413, f"the JSON has at most {MAX_JSON_BYTES} bytes; send large tensors as binary data"
        )

    text = memoryview(body)[:json_bytes]
    binary = memoryview(body)[json_bytes:]

    def parse() -> tuple[InferenceRequest | None, Data]:
        if may_have_texts and (texts := read_plain_texts(body)):
            return None, texts
        return read_request(text, binary, manifest)

    if _is_quick_to_parse(text, len(body), manifest):
        return parse()
    return await asyncio.wrap_future(_READER.submit(parse))


def _is_whole_input(request: HttpRequest, body: bytearray, manifest: Manifest) -> bool:
    """Whether the body is itself the input: plain text for a model of texts, or no JSON object."""
    if manifest.text is not None and request.headers.get("content-type", "").startswith(
        "text/plain"
    ):
        return True
    return not body[:1024].lstrip().startswith(b"{")


def _check_whole_input(request: HttpRequest, body: bytearray) -> None:
    """Refuse a body that is empty, or that is a form instead of a file."""
    if not body:
        raise InvalidInput(
            "the body is empty; send a file, such as with `curl --data-binary @photo.jpg`, or"
            " JSON with `inputs`"
        )
    if request.headers.get("content-type", "").startswith("multipart/"):
        raise _Refusal(
            415,
            "forms are not supported; send the file as the whole body, such as with `curl"
            " --data-binary @photo.jpg`",
        )


def _is_quick_to_parse(text: memoryview, body_bytes: int, manifest: Manifest) -> bool:
    """Whether a body that begins with the JSON `text` may be parsed in the event loop."""
    if body_bytes <= QUICK_JSON_BYTES:
        return True
    if len(text) > QUICK_JSON_BYTES:
        return False

    # Binary numbers and files need no parsing, but binary texts do.
    return takes_files(manifest) or not _TEXTS.search(text)


@lru_cache(maxsize=32)
def _read_query(query: str, model: str) -> RequestOptions:
    return _read_options(dict(parse_qsl(query, keep_blank_values=True)), model, is_query=True)


def _read_options(given: Mapping[str, Any], model: str, *, is_query: bool) -> RequestOptions:
    """The options in a query or in parameters.

    Parameters for other servers are ignored, unless they look like a mistyped option.
    """
    for name in sorted(given.keys() - {*OPTIONS, *(() if is_query else TRITON_PARAMETERS)}):
        if is_query or (
            len(name) < 100
            and find_similar_name(name, ("deadline_s", "max_similarity"), at_least=0.8)
        ):
            raise InvalidInput(describe_unknown_name("option", name[:100], OPTIONS))

    known = {name: given[name] for name in OPTIONS if name in given}
    try:
        if timeout_us := msgspec.convert(given.get("timeout", 0), float):  # of Triton's clients
            known.setdefault("deadline_s", timeout_us / 1e6)
        return msgspec.convert(known | {"model": model}, RequestOptions, strict=not is_query)
    except msgspec.ValidationError as exc:
        raise InvalidInput(f"invalid option of a request: {exc}") from exc


def _read_length(request: HttpRequest, header: str) -> int | None:
    text = request.headers.get(header)
    if text is not None and not (text.isascii() and text.isdigit() and len(text) < 20):
        raise InvalidInput(f"the header {header} must be a number of bytes, got {text[:100]!r}")
    return int(text) if text is not None else None
