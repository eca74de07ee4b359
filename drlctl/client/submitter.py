"""A client's requests: their options, their preparation, and the connection to the device.

`Client` and `AsyncClient` (client.py) take these steps of a Submitter for each request:
    model      get the description of the model, from the cache or from the device
    prepare    turn the caller's data into the tensors of that version of the model
    send       pass the request to the device
    follow     note the deadline and the version that the outcome names, because a release may have
               changed them
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypedDict

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.client.inference import get_served_model, parse_decision
from drlctl.client.request_inputs import Data, RequestInput, to_input
from drlctl.client.responses import InferenceResponse, read_response
from drlctl.client.text_responses import read_list_response
from drlctl.runtime.artifacts.fetch import fetch_manifest
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import CLASS_MAP
from drlctl.runtime.artifacts.source import HASH_PREFIX
from drlctl.runtime.errors import InvalidInput, PeerLost, UnknownModel, describe_unknown_name
from drlctl.runtime.inference.predictions import list_optional_outputs
from drlctl.runtime.messages import Outcome, Submit
from drlctl.runtime.messages.common import (
    Fraction,
    NotNegative,
    OmittedOutputs,
    Positive,
    WantsObjects,
)
from drlctl.runtime.transport.codecs.payload import IDENTITY, NO_PAYLOAD, pack
from drlctl.runtime.transport.frame_packets import FramePackets
from drlctl.runtime.transport.multiplexer import Multiplexer, Reply
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.site.local_nodes import find_device

DEADLINE_S = 2.0
"""Default deadline of a request if the device reports none."""
NUM_VERSIONS = 8
"""Number of model versions whose descriptions a client keeps."""
ASK_AGAIN_S = 1.0
"""Shortest time between two queries for the device's version, unless an outcome names a new one."""


class RequestOptions(TypedDict, total=False):
    """The keyword arguments of `infer` and `infer_batch`. All are optional."""

    model: str
    """One of the device's models.

    By default it is the one that was the device's first when the client connected.
    """
    version: str
    """Pin the model version, and fail if it is not served.

    By default the client follows the device's releases.
    """
    deadline_s: Positive | None
    """A hard deadline, from the call until the response.

    By default the site's latency SLO and timeout apply.
    """
    stream: str
    """Name of the video stream that this frame belongs to.

    A frame filter reuses the last response for an unchanged frame. With graceful degradation,
    the pixels of a stream's frames may be sent as H.264.
    """
    frame_at_s: NotNegative | None
    """Time of the frame in its stream, such as in a video file; by default the time of its arrival.

    The frame filter uses it.
    """
    num_carried: int
    """For a stream that answers frames with carried boxes: their number since the last request.

    They count as degraded responses, and `outcome.carry_credits` allows further ones.
    """
    tenant: str
    """The tenant whose quota the request uses; by default the first."""
    max_similarity: Fraction
    """The privacy limit, as an SSIM from 0 to 1.

    It says how well the image may be reconstructed from what leaves the device. With 0, nothing
    leaves it.
    """
    decision: str
    """Force a decision, such as 'int8 x1 d2-e5' (variant, exit, partition points).

    By default the policy decides.
    """
    exact: bool
    """Require an exact response, even if the site allows lossy optimisations.

    It may then be late. Implies `fresh`.
    """
    fresh: bool
    """Bypass the caches."""
    tensors: bool
    """Return all raw output tensors.

    They can take megabytes, so by default an image gets only a detector's objects or a segmenter's
    `class_map`, and a text only the outputs with its prediction or embedding.
    """
    outputs: list[str]
    """The names of the output tensors that you need.

    Others do not cross the network, unless the prediction is read from them. A segmenter also has
    `class_map`, which excludes all others.
    """
    duplicates: bool
    """Return all confident boxes of an image, unclipped and without non-maximum suppression."""
    label: str
    """Ground-truth class name, if you know it. The dashboard uses it to measure accuracy."""
    bgr: bool
    """The channels of a camera's array are in OpenCV's order: blue, green, red."""
    index: int
    """The example to take from a file of arrays."""
    ink: bool | None
    """Prepare an image as a drawing of a digit.

    By default that is done only for models of the data set `digits`.
    """


class ServedModel(msgspec.Struct, frozen=True):
    """A model of the device, with the settings that a client needs for its requests."""

    manifest: Manifest
    emulated: bool
    deadline_s: float
    """The site's latency SLO.

    Each outcome reports it and the timeout, so the client notices when a release changes them.
    """
    timeout_s: float
    num_breaks: int
    """`Multiplexer.num_breaks` when the device described the model.

    After a further break, the description may be out of date.
    """
    has_video: bool = False
    """Whether the device takes the packets of a video's frames."""


class PreparedRequest(msgspec.Struct, frozen=True):
    """A request that is ready to be sent."""

    model: ServedModel
    submit: Submit
    input: RequestInput
    began_at_s: float
    """Start of its deadline, by `perf_counter`."""
    wants_tensors: bool = False
    """Whether its options ask for raw outputs."""

    def omit_outputs(self) -> PreparedRequest:
        """The same request, but the device does not send the model's outputs back."""
        return replace(self, submit=replace(self.submit, with_output=False))

    def read(self, reply: Reply, *, with_findings: bool = True) -> InferenceResponse:
        """The response in the device's reply. The option and the errors are `read_response`'s."""
        manifest, omitted = self.model.manifest, self.submit.omitted
        read = partial(
            read_response,
            emulated=self.model.emulated,
            has_objects=self.submit.wants_objects,
            has_map=self.submit.wants_map,
            omitted=omitted,
            with_findings=with_findings,
        )
        if self.input.items:
            return read_list_response(read, reply, manifest, self.input, omitted)
        return read(*reply, manifest, self.input)


def check_options(options: RequestOptions) -> RequestOptions:
    """The options with Python's own types.

    Raises InvalidInput for an unknown name, or a wrong type or range.
    """
    if unknown := options.keys() - RequestOptions.__optional_keys__:
        raise InvalidInput(
            describe_unknown_name("option", min(unknown), RequestOptions.__annotations__)
        )

    plain = {
        name: value.item() if isinstance(value, np.generic) else value
        for name, value in options.items()
    }
    try:
        return msgspec.msgpack.decode(msgspec.msgpack.encode(plain), type=RequestOptions)
    except (TypeError, ValueError, OverflowError) as exc:
        raise InvalidInput(f"invalid option of a request: {exc}") from exc


def prepare_request(
    data: Data,
    options: RequestOptions,
    model: ServedModel,
    began_at_s: float,
    *,
    is_second_choice: bool = False,
) -> PreparedRequest:
    """The request for these data and checked options.

    Raises InvalidInput if they do not fit the model.
    """
    manifest = model.manifest
    decision = parse_decision(text, manifest) if (text := options.get("decision")) else None
    sent = to_input(
        data,
        manifest,
        index=options.get("index", 0),
        ink=options.get("ink"),
        bgr=options.get("bgr", False),
    )
    wants_tensors = bool(options.get("tensors") or options.get("outputs"))
    wants_objects, wants_map, omitted = _choose_outputs(
        options, manifest, sent, wants_tensors=wants_tensors
    )
    is_list = len(sent.items) > 1  # caches and lossy techniques are calibrated on single texts
    deadline_s, grace_s = choose_deadline_s(options, model)
    try:
        submit = Submit(
            request_id=0,
            model=manifest.model,
            version=manifest.version,
            deadline_s=deadline_s,
            grace_s=grace_s,
            decision=decision,
            tenant=options.get("tenant", ""),
            stream=options.get("stream", ""),
            frame_at_s=options.get("frame_at_s"),
            num_carried=options.get("num_carried"),
            exact=options.get("exact", False) or (is_list and decision is None),
            fresh=options.get("fresh", False) or is_list,
            max_similarity=options.get("max_similarity", 1.0),
            with_output=True,
            wants_objects=wants_objects,
            label=options.get("label", ""),
            is_second_choice=is_second_choice,
            omitted=omitted,
            wants_map=wants_map,
            confirms=True,
        )
    except ValueError as exc:
        raise InvalidInput(f"invalid option of a request: {exc}") from exc
    return PreparedRequest(model, submit, sent, began_at_s, wants_tensors)


def _choose_outputs(
    options: RequestOptions, manifest: Manifest, sent: RequestInput, *, wants_tensors: bool
) -> tuple[WantsObjects, bool, OmittedOutputs]:
    """Whether a request wants objects, whether it wants a class map, and which outputs it omits."""
    wants_findings = sent.image_size is not None and not wants_tensors
    if manifest.is_detector and wants_findings:
        return "all" if options.get("duplicates") else True, False, ()
    if options.get("duplicates"):
        raise InvalidInput(
            "`duplicates` needs a detector and an image, and excludes `tensors` and `outputs`"
        )

    wanted = options.get("outputs", [])
    if manifest.is_segmenter and (wants_findings or CLASS_MAP in wanted):
        if set(wanted) - {CLASS_MAP}:
            raise InvalidInput(f"the output {CLASS_MAP} comes alone; leave out it or the others")
        return False, True, ()

    if sent.is_text and not wants_tensors:
        wanted = [manifest.output_names[index] for index in manifest.reading.outputs]
    return False, False, _list_omitted(manifest, wanted) if wanted else ()


def choose_deadline_s(options: RequestOptions, model: ServedModel) -> tuple[float, float]:
    """A request's deadline, and the time from that to its timeout."""
    if hard_s := options.get("deadline_s"):
        return hard_s, 0.0
    return model.deadline_s, max(0.0, model.timeout_s - model.deadline_s)


def _list_omitted(manifest: Manifest, wanted: list[str]) -> OmittedOutputs:
    if unknown := set(wanted).difference(manifest.output_names):
        raise InvalidInput(describe_unknown_name("output", min(unknown), manifest.output_names))
    return tuple(
        index
        for index in list_optional_outputs(manifest)
        if manifest.output_names[index] not in wanted
    )


class Submitter:
    """A client's connection, and a cache of the device's model descriptions.

    The arguments are those of `Client`.

    Only `close` blocks, and only for a moment. So threads, event loops and signal handlers may all
    call its methods.
    """

    def __init__(self, address: str, keys: str | Path | None) -> None:
        self._locate: Callable[[], str] = lambda: address or find_device()
        self._keys = str(keys or "")
        self._models: dict[str, ServedModel] = {}
        """The model descriptions, by the name that callers give."""
        self._versions: dict[str, ServedModel] = {}
        """The latest descriptions, by version.

        Only a new dict adds or removes versions, so other threads may iterate over it.
        """
        self._asked_at_s = 0.0
        self._asking: dict[str, Future[ServedModel]] = {}
        """The queries that are under way, by the name that callers give."""
        self._connection: Multiplexer | None = None
        self._connecting = threading.Lock()
        self._pid = 0
        """The process that has opened the socket; 0 if there is none."""
        self._is_closed = False

    def model(self, options: RequestOptions, *, fresh: bool = False) -> Future[ServedModel]:
        """The model that the options name.

        A thread asks the device for it at first, and again after each new connection.

        `fresh`: ask again, unless that was done within ASK_AGAIN_S. An unknown version in the
        options has the same effect. The future's errors are PeerLost, UnknownModel, NotAllowed,
        InvalidConfig for an address that cannot be used, and InvalidInput for a node that is no
        device. Raises InvalidInput in a process that has inherited the connection.
        """
        if self._pid not in (0, os.getpid()):
            raise InvalidInput(
                "this client was connected before the process forked; make a client in each process"
            )

        name = options.get("model", "")
        if (known := self._models.get(name)) is None or self._may_have_changed(known):
            return self.ask_in_thread(name)
        if version := options.get("version"):
            named = self._versions.get(version)
            if named is not None and named.manifest.model == known.manifest.model:
                return _wrap_in_future(named)
        if (fresh or version) and self._may_ask_again:
            return self.ask_in_thread(name)
        return _wrap_in_future(known)

    @property
    def _may_ask_again(self) -> bool:
        return self.is_connected and time.monotonic() - self._asked_at_s > ASK_AGAIN_S

    def prepare(
        self, data: Data, options: RequestOptions, model: ServedModel, began_at_s: float
    ) -> PreparedRequest:
        """The request for these data and checked options.

        If they fit only another known version of the model, it is for that one.

        Raises InvalidInput if they fit none, and UnknownModel if the options name another version.
        """
        manifest = model.manifest
        wanted = options.get("version", "")
        try:
            check_version(manifest, wanted)
            return prepare_request(data, options, model, began_at_s)
        except InvalidInput:
            for other in reversed(self._versions.values()):
                if not wanted and other.manifest.model == manifest.model and other is not model:
                    with suppress(InvalidInput):
                        return prepare_request(
                            data, options, other, began_at_s, is_second_choice=True
                        )
            # The data may fit a new version, which a later request can then use.
            if self._may_ask_again:
                self.ask_in_thread(options.get("model", ""))
            raise

    @contextmanager
    def count_refusal(self) -> Iterator[None]:
        """Count an InvalidInput of the block in the device's health.

        For that, it sends an empty request, which the device refuses.
        """
        try:
            yield
        except InvalidInput:
            if self._connection and self._pid == os.getpid() and not self._is_closed:
                self._connection.send(
                    Submit(request_id=0, model="", deadline_s=DEADLINE_S),
                    NO_PAYLOAD,
                    time.perf_counter(),
                )
            raise

    def follow(self, options: RequestOptions, outcome: Outcome) -> Future[ServedModel] | None:
        """Use the deadline and the version that an outcome names for the next requests.

        Returns the description of that version, which may be on its way; None if the outcome names
        no version.
        """
        self._follow_deadline(outcome.next_deadline_s or DEADLINE_S, outcome.next_timeout_s)
        if not outcome.next_version or options.get("version"):
            return None
        name = options.get("model", "")
        if (known := self._versions.get(outcome.next_version)) is None:
            return self.ask_in_thread(name)
        self._models[name] = known
        return _wrap_in_future(known)

    def _follow_deadline(self, deadline_s: float, timeout_s: float) -> None:
        for known in (self._models, self._versions):
            for key, model in known.copy().items():
                if model.deadline_s != deadline_s or model.timeout_s != timeout_s:
                    known[key] = replace(model, deadline_s=deadline_s, timeout_s=timeout_s)

    def ask_in_thread(self, name: str) -> Future[ServedModel]:
        """Ask the device for a model, by name or content hash.

        Callers share a query that is under way, so none of them can cancel it.
        """
        future: Future[ServedModel] = Future()
        future.set_running_or_notify_cancel()
        asking = self._asking.setdefault(name, future)
        if asking is future:
            self._asked_at_s = time.monotonic()
            threading.Thread(
                target=self._refresh_model, args=(name,), name="drlctl models", daemon=True
            ).start()
        return asking

    @property
    def is_connected(self) -> bool:
        """Whether the device is currently reachable."""
        return self._connection is not None and self._connection.is_connected

    def send(self, request: PreparedRequest, codec: str = IDENTITY) -> Future[Reply]:
        """Send a request, and return a future of the device's reply.

        Raises InvalidTensor for tensors that no message can carry.
        """
        assert self._connection is not None, "it was made before the request's model was known"
        packets = None
        if request.input.coded is not None and request.model.has_video:
            packets = FramePackets.of(request.input.coded, request.input.tensors[0])
        return self._connection.send(
            request.submit, pack(request.input.tensors, codec), request.began_at_s, packets
        )

    def cancel(self, reply: Future[Reply]) -> None:
        """Cancel a request that `send` has returned, unless it has ended."""
        assert self._connection is not None, "it has sent the request"
        self._connection.cancel(reply)

    def close(self) -> None:
        """Close the connection. Safe to call twice."""
        self._is_closed = True
        if self._connection is not None:
            _close(self._connection, self._pid)

    def _may_have_changed(self, model: ServedModel) -> bool:
        assert self._connection is not None, "it was made before the model was known"
        return self._connection.is_connected and self._connection.num_breaks != model.num_breaks

    def _refresh_model(self, name: str) -> None:
        try:
            known = self._models.get(name)
            model = self._ask(known.manifest.model if known and not name else name)
            version = model.manifest.version
            # Keep the newest NUM_VERSIONS, this one last. All get the present `num_breaks`, so that
            # `follow` causes no new query.
            others = [(key, one) for key, one in self._versions.items() if key != version]
            self._versions = {
                key: replace(one, num_breaks=model.num_breaks)
                for key, one in [*others[1 - NUM_VERSIONS :], (version, model)]
            }
            self._models[name] = model
        except Exception as exc:  # noqa: BLE001  # the callers get it
            self._asking.pop(name).set_exception(exc)
        else:
            self._asking.pop(name).set_result(model)

    def _ask(self, name: str) -> ServedModel:
        num_breaks = self._connect().num_breaks
        address = self._locate()
        with Context(self._keys) as context, Session(context, address) as session:
            status = session.status()
            first = get_served_model(status, address)
            is_hash = name.startswith(HASH_PREFIX)
            candidates = status.models if is_hash else {name or first}.intersection(status.models)
            for model in candidates:
                manifest = fetch_manifest(session, model)
                if name in ("", model, manifest.source_hash):
                    return ServedModel(
                        manifest,
                        status.emulated,
                        status.deadline_s or DEADLINE_S,
                        status.timeout_s,
                        num_breaks,
                        any(node.has_video for node in status.telemetry[:1]),
                    )
        raise UnknownModel(f"{address}: {describe_unknown_name('model', name, status.models)}")

    def _connect(self) -> Multiplexer:
        with self._connecting:
            if self._connection is None:
                self._pid = os.getpid()
                self._connection = Multiplexer(self._locate, self._keys)
                # The user's own exit handlers may need it.
                weakref.finalize(self, _close, self._connection, self._pid).atexit = False
        if self._is_closed:
            self._connection.close()
            raise PeerLost("the client is closed")
        return self._connection


def check_version(manifest: Manifest, version: str) -> None:
    """Raise UnknownModel unless the device's model has this version. Empty: any."""
    if version not in ("", manifest.version):
        raise UnknownModel(f"the device has only version {manifest.version} of {manifest.model}")


def _wrap_in_future(model: ServedModel) -> Future[ServedModel]:
    future: Future[ServedModel] = Future()
    future.set_result(model)
    return future


def _close(connection: Multiplexer, pid: int) -> None:
    if os.getpid() == pid:  # a forked process has the sockets, but not the thread
        connection.close()
