"""The clients of a running system, for threads and for asyncio.

They send any input of a model, and return its response.

A client prepares each input for one version of the model, and a release may replace that version.
An outcome then names the new one, and `Submitter.follow` returns a future of its description, or
None if there is no news. If the device has also refused the input, the client prepares and sends it
again. A reply is the pair of an outcome and the model's outputs.
"""

from __future__ import annotations

import asyncio
import os
import queue
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Self, Unpack

import numpy as np
from msgspec.structs import replace

from drlctl.client.request_inputs import Data, is_quick_to_convert
from drlctl.client.responses import InferenceResponse
from drlctl.client.submitter import (
    PreparedRequest,
    RequestOptions,
    ServedModel,
    Submitter,
    check_options,
    check_version,
)
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.media.images import find_all_images
from drlctl.runtime.messages import Outcome
from drlctl.runtime.transport.multiplexer import Reply

BATCH_IN_FLIGHT = 4
"""Default number of concurrent requests of a batch.

It keeps three tiers and a link busy; more would use up their deadlines in queues.
"""
MAX_REPEATS = 2
"""How often a request is prepared again because the device no longer has its version of the model.
"""


class Client:
    """A thread-safe connection to the device of a running site.

    It connects on the first request, and reconnects if the device restarts.
    `address`: the device's address; by default the device that runs on this host.
    `keys`: the folder with your key, if it is not the default one of `drlctl join`.
    """

    def __init__(self, address: str = "", keys: str | Path | None = None) -> None:
        self._submitter = Submitter(address, keys)
        self.count_refusal = self._submitter.count_refusal

    def describe(self, model: str = "", version: str = "", *, fresh: bool = False) -> Manifest:
        """The manifest of one of the device's models, by default its first.

        Raises InvalidInput and PeerLost.

        `version`: the version of a recent response; by default the version that the next request
        would use.
        `fresh`: ask the device. A client without requests does not hear of a new release.
        """
        manifest = (
            self._submitter.model({"model": model, "version": version}, fresh=fresh)
            .result()
            .manifest
        )
        check_version(manifest, version)
        return manifest

    def infer(self, data: Data, **options: Unpack[RequestOptions]) -> InferenceResponse:
        """Send a request and wait for the response.

        `data`: a path, the bytes of a file, a PIL image, a camera's array uint8 [height, width, 3]
        of any size, the model's own tensor, or a dict of such tensors by name. A model with a
        tokenizer takes a text, or a dict with `text` and `text_pair`.
        Raises InvalidInput for invalid data or options, DeadlineMissed, Overloaded, RequestFailed
        for other failed requests, and PeerLost if the device is unreachable.
        """
        with ExitStack() as scope:
            return self._begin(data, check_options(options), scope)()

    def infer_batch(
        self,
        batch: Iterable[Data] | Path,
        *,
        in_flight: int = BATCH_IN_FLIGHT,
        **options: Unpack[RequestOptions],
    ) -> list[InferenceResponse]:
        """Send a request for each item of a list, row of an array or image of a folder (sorted),
        and return the responses in order.

        `in_flight`: number of concurrent requests. Each deadline counts from the start of its
        request. Items are read lazily. Raises the first error of `infer`, and then cancels the
        other requests.
        """
        options = check_options(options)
        responses = []
        under_way: deque[Callable[[], InferenceResponse]] = deque()
        with ExitStack() as scope:
            for data in _iterate_items(batch, in_flight):
                under_way.append(self._begin(data, options, scope))
                if len(under_way) == in_flight:
                    responses.append(under_way.popleft()())
            return responses + [wait() for wait in under_way]

    def _begin(
        self, data: Data, options: RequestOptions, scope: ExitStack
    ) -> Callable[[], InferenceResponse]:
        """Send a request, and return a function that waits for its response."""
        submitter = self._submitter
        with submitter.count_refusal():
            first = submitter.prepare(
                data, options, submitter.model(options).result(), time.perf_counter()
            )
        sending = _send(submitter, first, scope)

        def wait() -> InferenceResponse:
            request = first
            reply = sending.result()
            for _ in range(MAX_REPEATS):
                if (newer := submitter.follow(options, reply[0])) is None or not _is_refused(reply):
                    break
                with submitter.count_refusal():
                    request = submitter.prepare(data, options, newer.result(), first.began_at_s)
                reply = _send(submitter, request, scope).result()
            return request.read(reply)

        return wait

    def repeat(
        self, data: Data, rate_per_s: float, count: int, **options: Unpack[RequestOptions]
    ) -> Iterator[Outcome]:
        """Send the same input `count` times as a Poisson process, and yield the outcomes as they
        arrive, also those of failures.

        No cache answers. Raises InvalidInput and PeerLost as `infer`.
        """
        if not rate_per_s > 0:
            raise InvalidInput(f"the rate of requests must be positive, got {rate_per_s}")
        options = check_options(options)
        options |= {"fresh": True}
        with self.count_refusal():
            model = self._submitter.model(options).result()
            request = self._submitter.prepare(data, options, model, 0.0).omit_outputs()

        ended: queue.SimpleQueue[Future[Reply]] = queue.SimpleQueue()
        due_s = time.perf_counter()
        num_sent = num_ended = num_repeats = 0
        while num_ended < count:
            try:
                reply = ended.get(
                    timeout=max(0.0, due_s - time.perf_counter()) if num_sent < count else None
                ).result()
            except queue.Empty:  # the next request is due
                self._submitter.send(replace(request, began_at_s=due_s)).add_done_callback(
                    ended.put
                )
                num_sent += 1
                due_s += random.expovariate(rate_per_s)
            else:
                newer = self._submitter.follow(options, reply[0])
                if newer is not None and _is_refused(reply) and num_repeats < MAX_REPEATS:
                    # Wait for the new version's description; the request is then sent again.
                    newer.result()
                    num_repeats += 1
                    num_sent -= 1
                else:
                    num_repeats *= _is_refused(reply)  # back to 0 once the device takes an input
                    num_ended += 1
                    yield reply[0]

            # The input is prepared only once for all requests, and again when the model's
            # description changes.
            if (asking := self._submitter.model(options)).done() and asking.result() is not model:
                model = asking.result()
                request = self._submitter.prepare(data, options, model, 0.0).omit_outputs()

    def close(self) -> None:
        """Close the connection. Requests in flight are cancelled, and raise PeerLost."""
        self._submitter.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


class AsyncClient:
    """`Client` for asyncio, with the same arguments.

    It reads files and resizes images in threads, so the event loop never waits.
    """

    def __init__(self, address: str = "", keys: str | Path | None = None) -> None:
        self._submitter = Submitter(address, keys)

    @property
    def is_connected(self) -> bool:
        """Whether the device is currently reachable."""
        return self._submitter.is_connected

    async def describe(
        self, model: str = "", version: str = "", *, fresh: bool = False
    ) -> Manifest:
        """The manifest of one of the device's models, by default its first.

        Arguments and errors are those of `Client.describe`.
        """
        manifest = (
            await self._fetch_model({"model": model, "version": version}, fresh=fresh)
        ).manifest
        check_version(manifest, version)
        return manifest

    async def _fetch_model(self, options: RequestOptions, *, fresh: bool = False) -> ServedModel:
        asking = self._submitter.model(options, fresh=fresh)
        if asking.done():
            return asking.result()
        return await asyncio.wrap_future(asking)

    async def infer(self, data: Data, **options: Unpack[RequestOptions]) -> InferenceResponse:
        """Send a request and wait for the response, with the arguments and errors of
        `Client.infer`.

        Do not change the data until it returns. If its task is cancelled, the nodes stop working on
        the request.
        """
        with ExitStack() as scope:
            wait = await self._begin(data, check_options(options), scope)
            return await wait()

    async def infer_batch(
        self,
        batch: Iterable[Data] | Path,
        *,
        in_flight: int = BATCH_IN_FLIGHT,
        **options: Unpack[RequestOptions],
    ) -> list[InferenceResponse]:
        """Send a request for each item, and return the responses in order.

        Arguments and errors are those of `Client.infer_batch`.
        """
        options = check_options(options)
        responses = []
        under_way: deque[Callable[[], Awaitable[InferenceResponse]]] = deque()
        with ExitStack() as scope:
            for data in _iterate_items(batch, in_flight):
                under_way.append(await self._begin(data, options, scope))
                if len(under_way) == in_flight:
                    responses.append(await under_way.popleft()())
            return responses + [await wait() for wait in under_way]

    async def _begin(
        self, data: Data, options: RequestOptions, scope: ExitStack
    ) -> Callable[[], Awaitable[InferenceResponse]]:
        """Send a request, and return a function that waits for its response."""
        with self._submitter.count_refusal():
            model = await self._fetch_model(options)
            preparing = partial(self._submitter.prepare, data, options, model, time.perf_counter())
            is_quick = is_quick_to_convert(data, model.manifest, options.get("ink"))
            first = preparing() if is_quick else await asyncio.to_thread(preparing)
        sending = _send(self._submitter, first, scope)

        async def wait() -> InferenceResponse:
            request = first
            reply = await asyncio.wrap_future(sending)
            for _ in range(MAX_REPEATS):
                if (newer := self._submitter.follow(options, reply[0])) is None or not _is_refused(
                    reply
                ):
                    break

                with self._submitter.count_refusal():
                    request = await asyncio.to_thread(
                        self._submitter.prepare,
                        data,
                        options,
                        await asyncio.wrap_future(newer),
                        first.began_at_s,
                    )
                reply = await asyncio.wrap_future(_send(self._submitter, request, scope))
            return request.read(reply)

        return wait

    async def aclose(self) -> None:
        """Close the connection. Requests in flight are cancelled, and raise PeerLost."""
        await asyncio.to_thread(self._submitter.close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.aclose()


def _send(submitter: Submitter, request: PreparedRequest, scope: ExitStack) -> Future[Reply]:
    """Send a request, which is cancelled if the caller leaves `scope` before it has ended."""
    reply = submitter.send(request)
    scope.callback(submitter.cancel, reply)
    return reply


def _is_refused(reply: Reply) -> bool:
    """Whether the device did not take the input.

    One reason is that it has another version of the model by now.
    """
    return reply[0].status == "bad_input"


def _iterate_items(batch: Iterable[Data] | Path, in_flight: int) -> Iterator[Data]:
    """The items of a batch.

    Arrays are copied, because a camera may reuse its buffer before a request is prepared a second
    time.
    """
    if isinstance(batch, str | Path) and os.path.isdir(batch):
        batch = find_all_images(Path(batch))
    is_single = isinstance(batch, str | bytes | bytearray | os.PathLike | Mapping)
    if isinstance(batch, np.ndarray):
        # uint8 [height, width, channels] is one frame of a camera.
        is_single = batch.ndim == 0 or (
            batch.dtype == np.uint8 and batch.ndim == 3 and batch.shape[2] in {1, 3, 4}
        )
    if is_single or not isinstance(batch, Iterable):
        raise InvalidInput(
            f"a batch is a list of inputs, got a single {type(batch).__name__}; give that to"
            " `infer`"
        )
    if not isinstance(in_flight, int) or in_flight < 1:
        raise InvalidInput(f"`in_flight` must be a whole number from 1, got {in_flight!r}")
    return (data.copy() if isinstance(data, np.ndarray | bytearray) else data for data in batch)
