"""What both clients share: they find the device, learn its models, and turn data and options into a request."""

from __future__ import annotations

import os
import threading
import time
import weakref
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple, TypedDict

import msgspec

from drlctl.runtime.artifacts.fetch import fetch_manifest
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.errors import InvalidInput, PeerLost, UnknownModel, unknown_name
from drlctl.runtime.messages import MAX_FILE_BYTES, Submit
from drlctl.runtime.transport.multiplexer import Multiplexer, Reply
from drlctl.runtime.transport.session import CONNECT_S, Session
from drlctl.runtime.transport.sockets import Context
from drlctl.system.answers import Answer, read_answer
from drlctl.system.inference import parse_decision, served_model
from drlctl.system.request_inputs import Data, RequestInput, to_input
from drlctl.system.state import find_running, state_path

DEADLINE_S = 2.0
"""Default deadline of a request, unless the scenario allows more time."""


class RequestOptions(TypedDict, total=False):
    """The keywords of `infer` and `infer_batch`.  All are optional."""

    model: str
    """One of the device's models; by default its first."""
    deadline_s: float | None
    """Time for the answer, from the call; by default 2 s, or that of the running scenario if it is longer."""
    stream: str
    """Name of the camera whose next frame this is.  A device with a frame filter repeats its answer to a frame that has not changed."""
    tenant: str
    """The tenant whose share of the nodes the request uses; by default the first."""
    max_similarity: float
    """Privacy limit, 0 to 1: how much of the picture may be rebuilt from what leaves the device.  With 0, nothing leaves it."""
    decision: str
    """Like 'int8 x1 d2-e5'; by default the system decides."""
    fresh: bool
    """Use no cached result."""
    bgr: bool
    """The channels of a camera's array are in OpenCV's order: blue, green, red."""
    index: int
    """The example to take from a file of arrays."""
    ink: bool | None
    """Prepare a picture as a drawing of a digit; by default only for models of the data set `digits`."""


class ServedModel(NamedTuple):
    """What a client knows about one of the device's models."""

    manifest: Manifest
    emulated: bool
    deadline_s: float
    """That of the running scenario; DEADLINE_S if only the device's address is known."""


class PreparedRequest(NamedTuple):
    """A request that is ready to be sent."""

    model: ServedModel
    submit: Submit
    input: RequestInput
    began_at_s: float
    """Start of its deadline, by `perf_counter`."""

    def without_outputs(self) -> PreparedRequest:
        """The request for an outcome alone."""
        return self._replace(submit=msgspec.structs.replace(self.submit, with_output=False))

    def read(self, reply: Reply) -> Answer:
        """The answer in the device's reply.  Raises as `read_answer`."""
        return read_answer(*reply, self.model.manifest, self.input, self.model.emulated)


class Submitter:
    """The way to one device.  It connects at its first use, and is thread-safe.  The arguments are those of `Client`."""

    def __init__(self, address: str, state: Path | None, insecure: bool) -> None:
        self._locate = partial(_locate, address, state)
        self._insecure = insecure
        self._lock = threading.Lock()
        """Held while the device is asked for a model."""
        self._models: dict[str, ServedModel] = {}
        self._first_model = ""
        self._connection: Multiplexer | None = None
        self._pid = 0
        self._is_closed = False

    def model(self, name: str, outdated: ServedModel | None = None) -> ServedModel:
        """A model of the device; its first one for an empty name.  Asks the device if the model is not known, or is `outdated`.

        Raises PeerLost, UnknownModel, and InvalidInput for a node that is no device.
        """
        known = self._models.get(name or self._first_model)
        if known is not None and known is not outdated:
            return known
        if not self._lock.acquire(timeout=CONNECT_S):
            raise PeerLost(f"the device did not describe its models within {CONNECT_S:g} s; is it running?")
        try:
            known = self._models.get(name or self._first_model)
            return self._fetch(name) if known is None or known is outdated else known
        finally:
            self._lock.release()

    def _fetch(self, name: str) -> ServedModel:
        if self._is_closed:
            raise PeerLost("the client is closed")
        address, deadline_s = self._locate()
        with Context(insecure=self._insecure) as context, Session(context, address) as session, TemporaryDirectory() as folder:
            status = session.status()
            first = served_model(status, address)
            self._first_model = self._first_model or first
            name = name or self._first_model
            if name not in status.models:
                raise UnknownModel(f"{address}: {unknown_name('model', name, status.models)}")
            manifest, _ = fetch_manifest(session, name, ArtifactStore(Path(folder), MAX_FILE_BYTES))
        if self._connection is None:
            locate = self._locate  # the thread must not keep this object alive
            self._connection = Multiplexer(lambda: locate()[0], self._insecure)
            self._pid = os.getpid()
            weakref.finalize(self, _close, self._connection, self._pid)
        self._models[name] = ServedModel(manifest, status.emulated, deadline_s)
        return self._models[name]

    def prepare(self, data: Data, options: RequestOptions) -> PreparedRequest:
        """The request for these data.  Raises InvalidInput for data or options that do not fit, and as `model`."""
        if unknown := options.keys() - RequestOptions.__optional_keys__:
            raise InvalidInput(unknown_name("option", min(unknown), RequestOptions.__annotations__))
        model = self.model(options.get("model", ""))
        began_at_s = time.perf_counter()
        sent = to_input(data, model.manifest, index=options.get("index", 0), ink=options.get("ink"), bgr=options.get("bgr", False))
        return PreparedRequest(model, _submit(model, options), sent, began_at_s)

    def prepare_again(self, refused: PreparedRequest, data: Data, options: RequestOptions) -> PreparedRequest | None:
        """The same request for the model's new version; None if the device still has the version that was refused."""
        if self.model(refused.submit.model, outdated=refused.model).manifest.version == refused.submit.version:
            return None
        return self.prepare(data, options)._replace(began_at_s=refused.began_at_s)

    def send(self, request: PreparedRequest) -> Future[Reply]:
        """Send a request without waiting.  Raises InvalidInput in a process that has inherited the connection."""
        assert self._connection is not None, "it was made with the request's model"
        if os.getpid() != self._pid:
            raise InvalidInput("this client was connected before the process forked; make a client in each process")
        return self._connection.send(request.submit, request.input.tensors, request.began_at_s)

    def close(self) -> None:
        """Close the connection.  Safe to call twice."""
        with self._lock:
            self._is_closed = True
        if self._connection is not None:
            _close(self._connection, self._pid)


def _locate(address: str, state: Path | None) -> tuple[str, float]:
    """The device's address and its scenario's deadline.  Raises PeerLost if there is no address and no system runs."""
    if address:
        return address, DEADLINE_S
    running = find_running(state_path(state))
    return running.addresses["device"], running.deadline_s


def _close(connection: Multiplexer, pid: int) -> None:
    if os.getpid() == pid:  # a forked process has the sockets, but not the thread
        connection.close()


def _submit(model: ServedModel, options: RequestOptions) -> Submit:
    """The message of a request.  Raises InvalidInput."""
    deadline_s = options.get("deadline_s")
    decision = parse_decision(text, model.manifest) if (text := options.get("decision")) else None
    try:
        fields = {
            "request_id": 0,
            "model": model.manifest.model,
            "version": model.manifest.version,
            "with_output": True,
            "deadline_s": max(DEADLINE_S, model.deadline_s) if deadline_s is None else float(deadline_s),
            "max_similarity": float(options.get("max_similarity", 1.0)),
            "stream": options.get("stream", ""),
            "tenant": options.get("tenant", ""),
            "fresh": bool(options.get("fresh")),
        }
        submit = msgspec.json.decode(msgspec.json.encode(fields), type=Submit)  # checks it as the device will
    except (TypeError, ValueError) as exc:
        raise InvalidInput(f"invalid option of a request: {exc}") from exc
    return msgspec.structs.replace(submit, decision=decision)
