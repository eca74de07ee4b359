"""The clients of a running site, for threads and for asyncio.

A client prepares each input for one version of the model, and a release may replace that version.
The device's next outcome then names the new one. If the device has also refused the input, the
client prepares it for the new version and sends it again.

A `Reply` is the pair of an outcome and the model's outputs.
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
from drlctl.client.text_groups import TextGrouper, join_group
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
"""How often a request is prepared again because the device no longer has its model version."""


class Client:
    """A thread-safe connection to the device of a running site.

    It connects on the first request, and reconnects if the device restarts.

    Args:
        address: The device's address. The default is the device that runs on this host.
        keys: The folder with your key, if it is not the default folder of `drlctl join`.

    Example:
        >>> with drlctl.Client() as client:
        ...     client.infer("seven.png").prediction
        '7'
    """

    def __init__(self, address: str = "", keys: str | Path | None = None) -> None:
        self._submitter = Submitter(address, keys)
        self.count_refusal = self._submitter.count_refusal

    @property
    def is_connected(self) -> bool:
        """Whether the device is currently reachable."""
        return self._submitter.is_connected

    def describe(self, model: str = "", version: str = "", *, fresh: bool = False) -> Manifest:
        """Return the manifest of one of the device's models.

        Args:
            model: The model's name. The default is the device's first model.
            version: The version of a recent response. The default is the version that the next
                request would use.
            fresh: Ask the device again. A client that sends no requests does not hear of a new
                release.

        Returns:
            The manifest, with the model's version, inputs, classes and variants.

        Raises:
            InvalidInput: The device does not have this model or version.
            PeerLost: The device is unreachable.

        Example:
            >>> with drlctl.Client() as client:
            ...     client.describe().model
            'digits-cnn'
        """
        served = self._submitter.model({"model": model, "version": version}, fresh=fresh).result()
        check_version(served.manifest, version)
        return served.manifest

    def infer(self, data: Data, **options: Unpack[RequestOptions]) -> InferenceResponse:
        """Send a request and wait for the response.

        Args:
            data: A path, the bytes of a file, a PIL image, a camera's uint8 array of shape
                (height, width, 3) and any size, the model's input tensor, or a dict of input
                tensors by name. A model with a tokenizer takes a text, a list of texts, or a dict
                with `text` and `text_pair`. For a list, see the response's `items`.
            **options: See `RequestOptions`.

        Returns:
            The prediction, with where and how it was computed.

        Raises:
            InvalidInput: The data or an option is invalid.
            DeadlineMissed: The request has missed its deadline, or would have.
            Overloaded: A node was at capacity, or its queue was too long for the deadline.
            RequestFailed: The request has failed for another reason.
            PeerLost: The device is unreachable.

        Example:
            >>> with drlctl.Client() as client:
            ...     response = client.infer("seven.png", exact=True)
            >>> response.prediction, response.produced_by
            ('7', 'full model')
        """
        with ExitStack() as scope:
            return infer_in_scope(self, data, options, scope)

    def infer_batch(
        self,
        batch: Iterable[Data] | Path,
        *,
        in_flight: int = BATCH_IN_FLIGHT,
        **options: Unpack[RequestOptions],
    ) -> list[InferenceResponse]:
        """Send the items of a batch, and wait for all responses.

        Each item is a request. Only texts share requests, as many as the deadline has room for.

        Args:
            batch: A list or other iterable of inputs, an array with an input in each row, or a
                folder of images, which are sent in sorted order. Items are read lazily.
            in_flight: The number of concurrent requests.
            **options: See `RequestOptions`. Each deadline counts from the start of its request.

        Returns:
            The responses, in the order of the items.

        Raises:
            InvalidInput: `batch` is a single input, or `in_flight` is not a positive integer.
            DrlctlError: The first error that `infer` would raise for an item. The other requests
                are then cancelled.

        Example:
            >>> with drlctl.Client() as client:
            ...     responses = client.infer_batch(["seven.png", "seven.png"])
            >>> [response.prediction for response in responses]
            ['7', '7']
        """
        options = check_options(options)
        grouper = TextGrouper(_iterate_items(batch, in_flight), options, in_flight)
        responses = []
        under_way: deque[Callable[[], list[InferenceResponse]]] = deque()
        with ExitStack() as scope:
            while grouper.has_more():
                under_way.append(self._begin_group(grouper, options, scope))
                if len(under_way) == in_flight:
                    wait_for_oldest = under_way.popleft()
                    responses += wait_for_oldest()
            return responses + [response for wait in under_way for response in wait()]

    def _begin_group(
        self, grouper: TextGrouper, options: RequestOptions, scope: ExitStack
    ) -> Callable[[], list[InferenceResponse]]:
        """Like `_begin`, for the next items of a batch. If a list fails, its texts go alone."""
        with self.count_refusal():
            model = self._submitter.model(options).result()
        group = grouper.take(model.manifest)
        wait_for_all = None
        with grouper.tolerate_failure(group):
            wait_for_all = self._begin(join_group(group), options, scope)

        def wait() -> list[InferenceResponse]:
            if wait_for_all is not None:
                with grouper.tolerate_failure(group):
                    return grouper.split(group, wait_for_all())
            grouper.give_up()
            return [self.infer(data, **options) for data in group]

        return wait

    def _begin(
        self, data: Data, options: RequestOptions, scope: ExitStack
    ) -> Callable[[], InferenceResponse]:
        """Send a request, and return a function that waits for its response."""
        submitter = self._submitter
        with submitter.count_refusal():
            model = submitter.model(options).result()
            first = submitter.prepare(data, options, model, time.perf_counter())
        sending = _send(submitter, first, scope)

        def wait() -> InferenceResponse:
            request = first
            reply = sending.result()
            for _ in range(MAX_REPEATS):
                newer = _follow_reply(submitter, options, reply)
                if newer is None:
                    break

                with submitter.count_refusal():
                    request = submitter.prepare(data, options, newer.result(), first.began_at_s)
                reply = _send(submitter, request, scope).result()
            return request.read(reply)

        return wait

    def repeat(
        self, data: Data, rate_per_s: float, count: int, **options: Unpack[RequestOptions]
    ) -> Iterator[Outcome]:
        """Send the same input many times, as a Poisson process.

        These requests bypass the caches.

        Args:
            data: The input, as for `infer`.
            rate_per_s: The mean number of requests per second.
            count: The number of requests.
            **options: See `RequestOptions`.

        Yields:
            The outcome of each request as it arrives, also if the request has failed.

        Raises:
            InvalidInput: The data, the rate or an option is invalid.
            PeerLost: The device is unreachable.

        Example:
            >>> with drlctl.Client() as client:
            ...     outcomes = list(client.repeat("seven.png", rate_per_s=20, count=3))
            >>> [outcome.prediction for outcome in outcomes]
            [7, 7, 7]
        """
        _check_rate(rate_per_s)
        options = check_options(options)
        options |= {"fresh": True}
        with self.count_refusal():
            model = self._submitter.model(options).result()
            request = self._submitter.prepare(data, options, model, 0.0).omit_outputs()

        ended: queue.SimpleQueue[Future[Reply]] = queue.SimpleQueue()
        due_s = time.perf_counter()
        num_sent = 0
        num_ended = 0
        num_repeats = 0
        while num_ended < count:
            until_due_s = max(0.0, due_s - time.perf_counter()) if num_sent < count else None
            try:
                reply = ended.get(timeout=until_due_s).result()
            except queue.Empty:  # the next request is due
                sending = self._submitter.send(replace(request, began_at_s=due_s))
                sending.add_done_callback(ended.put)
                num_sent += 1
                due_s += random.expovariate(rate_per_s)
            else:
                newer = _follow_reply(self._submitter, options, reply)
                if newer is not None and num_repeats < MAX_REPEATS:
                    # Wait for the new version's description; the request is then sent again.
                    newer.result()
                    num_repeats += 1
                    num_sent -= 1
                else:
                    outcome, _ = reply
                    if not _is_refused(outcome):
                        num_repeats = 0
                    num_ended += 1
                    yield outcome

            model, request = self._prepare_again_if_changed(data, options, model, request)

    def _prepare_again_if_changed(
        self, data: Data, options: RequestOptions, model: ServedModel, request: PreparedRequest
    ) -> tuple[ServedModel, PreparedRequest]:
        """The model and the request with which `repeat` goes on.

        The input is prepared only once for all requests, and again when the model's description
        changes.
        """
        asking = self._submitter.model(options)
        if not asking.done() or asking.result() is model:
            return model, request

        model = asking.result()
        return model, self._submitter.prepare(data, options, model, 0.0).omit_outputs()

    def close(self) -> None:
        """Close the connection. Requests in flight are cancelled, and raise PeerLost.

        Example:
            >>> client = drlctl.Client()
            >>> client.close()  # the end of a `with` block does this too
        """
        self._submitter.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


class AsyncClient:
    """`Client` for asyncio.

    It reads files and resizes images in threads, so the event loop never waits.

    Args:
        address: The device's address. The default is the device that runs on this host.
        keys: The folder with your key, if it is not the default folder of `drlctl join`.

    Example:
        >>> import asyncio
        >>> async def classify(image):
        ...     async with drlctl.AsyncClient() as client:
        ...         response = await client.infer(image)
        ...     return response.prediction
        >>> asyncio.run(classify("seven.png"))
        '7'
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
        """Return the manifest of one of the device's models, like `Client.describe`.

        Args:
            model: The model's name. The default is the device's first model.
            version: The version of a recent response. The default is the version that the next
                request would use.
            fresh: Ask the device again.

        Returns:
            The manifest, with the model's version, inputs, classes and variants.

        Raises:
            InvalidInput: The device does not have this model or version.
            PeerLost: The device is unreachable.

        Example:
            >>> import asyncio
            >>> async def main():
            ...     async with drlctl.AsyncClient() as client:
            ...         return await client.describe()
            >>> asyncio.run(main()).model
            'digits-cnn'
        """
        served = await self._fetch_model({"model": model, "version": version}, fresh=fresh)
        check_version(served.manifest, version)
        return served.manifest

    async def _fetch_model(self, options: RequestOptions, *, fresh: bool = False) -> ServedModel:
        """The model that the options name. The task waits only if the device must be asked."""
        asking = self._submitter.model(options, fresh=fresh)
        if asking.done():
            return asking.result()
        return await asyncio.wrap_future(asking)

    async def infer(self, data: Data, **options: Unpack[RequestOptions]) -> InferenceResponse:
        """Send a request and wait for the response, like `Client.infer`.

        If the task is cancelled, the nodes stop working on the request.

        Args:
            data: The input, as for `Client.infer`. Do not change it until the call returns.
            **options: See `RequestOptions`.

        Returns:
            The prediction, with where and how it was computed.

        Raises:
            DrlctlError: The request has failed. `Client.infer` lists these errors.

        Example:
            >>> import asyncio
            >>> async def main():
            ...     async with drlctl.AsyncClient() as client:
            ...         return await client.infer("seven.png", exact=True)
            >>> asyncio.run(main()).produced_by
            'full model'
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
        """Send the items of a batch, like `Client.infer_batch`.

        Args:
            batch: An iterable of inputs, an array with an input in each row, or a folder of images.
            in_flight: The number of concurrent requests.
            **options: See `RequestOptions`.

        Returns:
            The responses, in the order of the items.

        Raises:
            DrlctlError: The batch is invalid, or a request has failed, as in `Client.infer_batch`.

        Example:
            >>> import asyncio
            >>> async def main():
            ...     async with drlctl.AsyncClient() as client:
            ...         return await client.infer_batch(["seven.png", "seven.png"])
            >>> [response.prediction for response in asyncio.run(main())]
            ['7', '7']
        """
        options = check_options(options)
        grouper = TextGrouper(_iterate_items(batch, in_flight), options, in_flight)
        responses = []
        under_way: deque[Callable[[], Awaitable[list[InferenceResponse]]]] = deque()
        with ExitStack() as scope:
            while grouper.has_more():
                under_way.append(await self._begin_group(grouper, options, scope))
                if len(under_way) == in_flight:
                    wait_for_oldest = under_way.popleft()
                    responses += await wait_for_oldest()
            return responses + [response for wait in under_way for response in await wait()]

    async def _begin_group(
        self, grouper: TextGrouper, options: RequestOptions, scope: ExitStack
    ) -> Callable[[], Awaitable[list[InferenceResponse]]]:
        """Like `_begin`, for the next items of a batch. If a list fails, its texts go alone."""
        with self._submitter.count_refusal():
            model = await self._fetch_model(options)
        group = grouper.take(model.manifest)
        wait_for_all = None
        with grouper.tolerate_failure(group):
            wait_for_all = await self._begin(join_group(group), options, scope)

        async def wait() -> list[InferenceResponse]:
            if wait_for_all is not None:
                with grouper.tolerate_failure(group):
                    return grouper.split(group, await wait_for_all())
            grouper.give_up()
            return [await self.infer(data, **options) for data in group]

        return wait

    async def _begin(
        self, data: Data, options: RequestOptions, scope: ExitStack
    ) -> Callable[[], Awaitable[InferenceResponse]]:
        """Send a request, and return a function that waits for its response."""
        submitter = self._submitter
        with submitter.count_refusal():
            model = await self._fetch_model(options)
            prepare = partial(submitter.prepare, data, options, model, time.perf_counter())
            if is_quick_to_convert(data, model.manifest, ink=options.get("ink")):
                first = prepare()
            else:
                first = await asyncio.to_thread(prepare)
        sending = _send(submitter, first, scope)

        async def wait() -> InferenceResponse:
            request = first
            reply = await asyncio.wrap_future(sending)
            for _ in range(MAX_REPEATS):
                newer = _follow_reply(submitter, options, reply)
                if newer is None:
                    break

                with submitter.count_refusal():
                    new_model = await asyncio.wrap_future(newer)
                    request = await asyncio.to_thread(
                        submitter.prepare, data, options, new_model, first.began_at_s
                    )
                reply = await asyncio.wrap_future(_send(submitter, request, scope))
            return request.read(reply)

        return wait

    async def aclose(self) -> None:
        """Close the connection. Requests in flight are cancelled, and raise PeerLost.

        Example:
            >>> import asyncio
            >>> client = drlctl.AsyncClient()
            >>> asyncio.run(client.aclose())  # the end of an `async with` block does this too
        """
        await asyncio.to_thread(self._submitter.close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.aclose()


def infer_in_scope(
    client: Client, data: Data, options: RequestOptions, scope: ExitStack
) -> InferenceResponse:
    """`Client.infer`, which ends with PeerLost if another thread closes `scope`."""
    wait = client._begin(data, check_options(options), scope)
    return wait()


def _send(submitter: Submitter, request: PreparedRequest, scope: ExitStack) -> Future[Reply]:
    """Send a request, which is cancelled if the caller leaves `scope` before it has ended."""
    reply = submitter.send(request)
    scope.callback(submitter.cancel, reply)
    return reply


def _follow_reply(
    submitter: Submitter, options: RequestOptions, reply: Reply
) -> Future[ServedModel] | None:
    """Note the deadline and the model version that a reply names for the next requests.

    Returns:
        A future of the new version if the request should be sent again for it, because the device
        has refused the input. Otherwise None.
    """
    outcome, _ = reply
    newer = submitter.follow(options, outcome)
    return newer if _is_refused(outcome) else None


def _is_refused(outcome: Outcome) -> bool:
    """Whether the device did not take the input.

    One reason is that it has another version of the model by now.
    """
    return outcome.status == "bad_input"


def _check_rate(rate_per_s: float) -> None:
    if not rate_per_s > 0:
        raise InvalidInput(f"the rate of requests must be positive, got {rate_per_s}")


def _iterate_items(batch: Iterable[Data] | Path, in_flight: int) -> Iterator[Data]:
    """The items of a batch.

    Arrays are copied, because a camera may reuse its buffer before a request is prepared a second
    time.
    """
    if isinstance(batch, str | Path) and os.path.isdir(batch):
        batch = find_all_images(Path(batch))

    if _is_single_input(batch) or not isinstance(batch, Iterable):
        raise InvalidInput(
            f"a batch is a list of inputs, got a single {type(batch).__name__}; give that to"
            " `infer`"
        )
    if not isinstance(in_flight, int) or in_flight < 1:
        raise InvalidInput(f"`in_flight` must be a whole number from 1, got {in_flight!r}")

    return (data.copy() if isinstance(data, np.ndarray | bytearray) else data for data in batch)


def _is_single_input(batch: object) -> bool:
    """Whether the caller has given one input in place of a batch."""
    if not isinstance(batch, np.ndarray):
        return isinstance(batch, str | bytes | bytearray | os.PathLike | Mapping)

    # uint8 [height, width, channels] is one frame of a camera.
    is_frame = batch.dtype == np.uint8 and batch.ndim == 3 and batch.shape[2] in {1, 3, 4}
    return batch.ndim == 0 or is_frame
