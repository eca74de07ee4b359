"""The addresses below /v2, which pass requests to a device.  They follow the Open Inference Protocol, which Triton's clients speak.

GET  /v2                                    the server
GET  /v2/health/live, /v2/health/ready      200 if the server runs; 200 if it also reaches its device
GET  /v2/models                             the names of the models; not in the protocol
POST /v2/repository/index                   the same, as Triton lists them
GET  /v2/models/NAME[/versions/V]           its inputs and outputs; also with /ready and /config
POST /v2/models/NAME[/versions/V]/infer     tensors as in inference_protocol.py, or a picture or WAV file as the whole body
"""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import AsyncIterator, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from importlib import metadata as installed
from typing import Any

import msgspec
from starlette.datastructures import QueryParams
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from drlctl.client.answers import Answer, DeadlineMissed, InputRefused, Overloaded
from drlctl.client.client import AsyncClient, infer_since
from drlctl.client.submitter import RequestOptions
from drlctl.fronts.inference_protocol import InferenceRequest, describe_config, describe_model, encode_outputs, read_request
from drlctl.fronts.summary import report_computation, report_findings
from drlctl.monitoring.http_status import make_api_error
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import DrlctlError, InvalidInput, PeerError, UnknownModel, describe_unknown_name, find_similar_name
from drlctl.runtime.messages import ANSWERED
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES

JSON_LENGTH = "inference-header-content-length"
"""The header with the length of the JSON before binary tensors."""
OPTIONS = ("deadline_s", "tenant", "stream", "frame_at_s", "max_similarity", "decision", "fresh", "bgr")
"""The names in RequestOptions that a query or the parameters of a request may have."""
TRITON_PARAMETERS = ("binary_data_output", "priority", "timeout")
MAX_BODY_BYTES = MAX_TENSOR_BYTES
MAX_JSON_BYTES = 16 << 20
"""A float picture of 224 x 224 takes 3 MB in JSON, and several times that while it is read."""
MAX_HELD_BYTES = 256 << 20
"""Total size of the bodies of unfinished requests."""
SMALL_BODY_BYTES = 1 << 20
"""Bodies up to this size always have room, so that a few large ones do not lock them out."""
BODY_S = 60.0
"""Longest time for receiving a request's body."""
QUICK_JSON_BYTES = 1 << 14
"""JSON that is longer than this is parsed in a thread, one request after the other."""

_READER = ThreadPoolExecutor(1, "json")
_INDEX = "/v2/repository/index"
_MODEL_PATH = re.compile(r"/v2/models/(?P<name>[^/]+)(?:/versions/(?P<version>[^/]+))?(?:/(?P<action>ready|config|infer))?")
_STATUSES = ((DeadlineMissed, 504), (Overloaded, 503), (InvalidInput, 400), (PeerError, 503), (DrlctlError, 500))


class _Refusal(Exception):
    """A request that ends with this status, before the device sees it."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class InferenceApi:
    """Answers the requests of one event loop.  Until `open` is called, the models are not ready."""

    def __init__(self) -> None:
        self._client: AsyncClient | None = None
        self._models: Collection[str] = ()
        self._held_bytes = 0

    def open(self, client: AsyncClient, models: Collection[str]) -> None:
        """Pass requests for these models to the client from now on.  A release may change them.  Any thread may call it."""
        self._models = models
        self._client = client

    async def __call__(self, request: Request) -> Response:
        """The response to a request below /v2.  Failures have the JSON `{"error": text}`."""
        try:
            return await self._respond(request)
        except _Refusal as exc:
            return make_api_error(exc.status, str(exc))
        except DrlctlError as exc:
            return make_api_error(next(status for kind, status in _STATUSES if isinstance(exc, kind)), str(exc))

    async def _respond(self, request: Request) -> Response:
        path = request.scope["path"].removesuffix("/")
        match = _MODEL_PATH.fullmatch(path)
        is_inference = match is not None and match["action"] == "infer"
        if match is None and path not in ("/v2", "/v2/health/live", "/v2/health/ready", "/v2/models", _INDEX):
            raise _Refusal(404, "expected /v2, /v2/health/live, /v2/health/ready, /v2/models, or /v2/models/NAME with /ready or /infer")
        if request.method not in (allowed := ("POST",) if is_inference or path == _INDEX else ("GET", "HEAD")):
            return make_api_error(405, f"expected {allowed[0]}, got {request.method}", {"Allow": ", ".join(allowed)})
        if path == "/v2":
            return _respond_json(
                {"name": "drlctl", "version": installed.version("drlctl"), "extensions": ["binary_tensor_data", "classification"]}
            )
        if path == "/v2/health/live":
            return _respond_json({"live": True})
        if self._client is None:
            raise _Refusal(503, "the device is starting")
        if match is None:
            return await self._describe_all(self._client, path)
        version = match["version"] if match["version"] not in (None, "1") else ""  # clients of numbered repositories ask for version 1
        manifest = await self._fetch_manifest(self._client, match["name"], version, fresh=match["action"] in (None, "config"))
        if is_inference:
            body = bytearray()
            try:
                await self._receive(request, body)
                return await _infer(self._client, manifest, version, request, body)
            finally:
                self._held_bytes -= len(body)
        if match["action"] == "ready":
            return await _report_readiness(self._client, manifest.model)
        return _respond_json(describe_config(manifest) if match["action"] else describe_model(manifest))

    async def _describe_all(self, client: AsyncClient, path: str) -> Response:
        if path == "/v2/models":
            return _respond_json({"models": list(self._models)})
        # The index needs this check too: it raises unless the device is reached.
        readiness = await _report_readiness(client, "")
        if path == _INDEX:
            return _respond_json([{"name": name, "version": "1", "state": "READY"} for name in self._models])
        return readiness

    async def _fetch_manifest(self, client: AsyncClient, name: str, version: str, *, fresh: bool) -> Manifest:
        """The manifest of a model.  `fresh`: ask the device again, because a client without requests does not hear of a new release."""
        if name not in self._models:
            raise _Refusal(404, describe_unknown_name("model", name[:100], list(self._models)))
        try:
            return await client.describe(name, version, fresh=fresh)
        except UnknownModel as exc:
            raise _Refusal(404, str(exc)) from exc

    async def _receive(self, request: Request, body: bytearray) -> None:
        """Fill the body, and count it for the limit of memory."""
        self._check_room(0, _read_length(request, "content-length") or 0)
        try:
            async with asyncio.timeout(BODY_S):
                async for part in _read_parts(request):
                    self._check_room(len(body), len(part))
                    self._held_bytes += len(part)
                    body += part
        except TimeoutError as exc:
            raise _Refusal(408, f"the body has not arrived within {BODY_S:g} s") from exc
        except ClientDisconnect as exc:
            raise _Refusal(400, "the connection ended within the body") from exc
        except zlib.error as exc:
            raise _Refusal(400, f"cannot decompress the body: {exc}") from exc

    def _check_room(self, num_bytes: int, more_bytes: int) -> None:
        if num_bytes + more_bytes > MAX_BODY_BYTES:
            raise _Refusal(413, f"a body has at most {MAX_BODY_BYTES} bytes")
        if num_bytes + more_bytes > SMALL_BODY_BYTES and self._held_bytes + more_bytes > MAX_HELD_BYTES:
            raise _Refusal(503, f"unfinished requests hold {self._held_bytes / 1e6:.0f} MB, which is all that may wait")


def _read_parts(request: Request) -> AsyncIterator[bytes]:
    encoding = request.headers.get("content-encoding", "identity")
    if encoding not in ("identity", "gzip", "deflate"):
        raise _Refusal(415, f"a compressed body must have gzip or deflate, got {encoding[:100]!r}")
    if encoding == "identity":
        return request.stream()
    return _decompress(request.stream())


async def _decompress(parts: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Small parts, between which the limits are checked and other requests go on.  Raises zlib.error."""
    unpacker = zlib.decompressobj(zlib.MAX_WBITS + 32)  # with the header of either gzip or zlib
    async for part in parts:
        rest = part
        while not unpacker.eof and (plain := unpacker.decompress(rest, SMALL_BODY_BYTES)):
            yield plain
            rest = unpacker.unconsumed_tail
            await asyncio.sleep(0)
    if not unpacker.eof:
        raise zlib.error("it is incomplete")


async def _report_readiness(client: AsyncClient, model: str) -> Response:
    await client.describe(model)  # only for its errors; "" is the device's first model
    if not client.is_connected:
        raise _Refusal(503, "the device is not reached")
    return _respond_json({"ready": True})


async def _infer(client: AsyncClient, manifest: Manifest, version: str, request: Request, body: bytearray) -> Response:
    """Answer an inference request.  If `version` is empty, any may answer: during a rollout also another one than in `manifest`."""
    options = _read_query(request.scope["query_string"], manifest.model).copy()
    if version:
        options["version"] = version
    json_bytes = _read_length(request, JSON_LENGTH)
    if json_bytes is None and not body[:1024].lstrip().startswith(b"{"):  # no JSON, so the body is a picture or WAV file
        if not body:
            raise InvalidInput("the body is empty; send a file, such as with `curl --data-binary @photo.jpg`, or JSON with `inputs`")
        if request.headers.get("content-type", "").startswith("multipart/"):
            raise _Refusal(415, "forms are not supported; send the file as the whole body, such as with `curl --data-binary @photo.jpg`")
        answer = await infer_since(client, body, options, request.state.received_at_s)
        return _respond_to_file(answer, await _find_manifest(answer, manifest, client))
    options["tensors"] = True
    json_bytes = len(body) if json_bytes is None else json_bytes
    if json_bytes > len(body):
        raise InvalidInput(f"Inference-Header-Content-Length is {json_bytes}, but the body has {len(body)} bytes")
    if json_bytes > MAX_JSON_BYTES:
        raise _Refusal(413, f"the JSON has at most {MAX_JSON_BYTES} bytes; send large tensors as binary data")
    parts = memoryview(body)[:json_bytes], memoryview(body)[json_bytes:], manifest
    is_quick = json_bytes <= QUICK_JSON_BYTES
    asked, data = read_request(*parts) if is_quick else await asyncio.wrap_future(_READER.submit(read_request, *parts))
    options |= _read_options(asked.parameters or {}, manifest.model, is_query=False)
    try:
        answer = await infer_since(client, data, options, request.state.received_at_s)
    except InputRefused as exc:  # tensors may be NaN, as from the untouched model; perf_analyzer's random inputs cause that
        answer = exc.answer
        if not answer.tensors:
            raise
    return _respond_with_tensors(answer, await _find_manifest(answer, manifest, client), asked)


async def _find_manifest(answer: Answer, expected: Manifest, client: AsyncClient) -> Manifest:
    if answer.version == expected.version:
        return expected
    return await client.describe(answer.model, answer.version)


@lru_cache(maxsize=32)
def _read_query(query: bytes, model: str) -> RequestOptions:
    return _read_options(QueryParams(query), model, is_query=True)


def _read_options(given: Mapping[str, Any], model: str, *, is_query: bool) -> RequestOptions:
    """The options in a query or in parameters.  Parameters for other servers are ignored, unless they look like a mistyped option."""
    for name in sorted(given.keys() - {*OPTIONS, *(() if is_query else TRITON_PARAMETERS)}):
        if is_query or (len(name) < 100 and find_similar_name(name, ("deadline_s", "max_similarity"), at_least=0.8)):
            raise InvalidInput(describe_unknown_name("option", name[:100], OPTIONS))
    known = {name: given[name] for name in OPTIONS if name in given}
    try:
        if timeout_us := msgspec.convert(given.get("timeout", 0), float):  # of Triton's clients
            known.setdefault("deadline_s", timeout_us / 1e6)
        return msgspec.convert(known | {"model": model}, RequestOptions, strict=not is_query)
    except msgspec.ValidationError as exc:
        raise InvalidInput(f"invalid option of a request: {exc}") from exc


def _read_length(request: Request, header: str) -> int | None:
    text = request.headers.get(header)
    if text is not None and not (text.isascii() and text.isdigit() and len(text) < 20):
        raise InvalidInput(f"the header {header} must be a number of bytes, got {text[:100]!r}")
    return int(text) if text is not None else None


def _name_model(answer: Answer) -> dict[str, object]:
    return {"model_name": answer.model, "model_version": answer.version}


def _respond_to_file(answer: Answer, manifest: Manifest) -> Response:
    return _respond_json({**_name_model(answer), **report_findings(answer, manifest), "parameters": report_computation(answer)})


def _respond_with_tensors(answer: Answer, manifest: Manifest, asked: InferenceRequest) -> Response:
    outputs = encode_outputs(answer.tensors, asked, manifest)
    warning = {"warning": answer.outcome.message} if answer.outcome.status not in ANSWERED else {}
    same_id = {"id": asked.id} if asked.id is not None else {}
    described = {**_name_model(answer), **same_id, "outputs": outputs.described, "parameters": report_computation(answer) | warning}
    if not outputs.binary:
        return _respond_json(described)
    text = msgspec.json.encode(described)
    return Response(b"".join([text, *outputs.binary]), headers={JSON_LENGTH: str(len(text))}, media_type="application/octet-stream")


def _respond_json(value: object) -> Response:
    return Response(msgspec.json.encode(value) + b"\n", media_type="application/json")
