"""The clients of a running system, for threads and for asyncio.  They send any input of a model, and return its answer."""

from __future__ import annotations

import asyncio
import os
import queue
import random
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Self, Unpack

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Outcome
from drlctl.runtime.transport.multiplexer import Reply
from drlctl.system.answers import Answer
from drlctl.system.request_inputs import Data
from drlctl.system.submitter import RequestOptions, Submitter

BATCH_IN_FLIGHT = 4
"""Enough to keep three tiers and a link busy.  More would wait in queues, and use up their deadlines there."""


class Client:
    """A connection to the device of a running system.  Any number of threads may share it.

    It connects at its first request, and again after the device has restarted.
    `address`: that of the device; by default the one that `drlctl up` publishes in `state`, or in the default file.
    `insecure`: connect to another host without a key.
    """

    def __init__(self, address: str = "", state: Path | None = None, insecure: bool = False) -> None:
        self._submitter = Submitter(address, state, insecure)

    def infer(self, data: Data, **options: Unpack[RequestOptions]) -> Answer:
        """Send a request and wait for the answer.

        `data`: a path, the bytes of a file, a PIL image, a camera's array uint8 [height, width, 3] of any size, the model's own
        tensor, or a dict of such tensors by name.
        Raises InvalidInput for data or options that do not fit, DeadlineMissed, Overloaded, RequestFailed for other requests without
        an answer, and PeerLost if the device is not reached.
        """
        request = self._submitter.prepare(data, options)
        reply = self._submitter.send(request).result()
        if _is_refused(reply) and (again := self._submitter.prepare_again(request, data, options)):
            request, reply = again, self._submitter.send(again).result()
        return request.read(reply)

    def infer_batch(self, batch: Iterable[Data], *, in_flight: int = BATCH_IN_FLIGHT, **options: Unpack[RequestOptions]) -> list[Answer]:
        """Send a request for each item of a list, or each row of an array, and return the answers in their order.

        `in_flight`: number of requests that are under way at once.  Each deadline counts from the time when its request begins.
        Raises the first error of `infer`, and then sends no more.
        """
        items = _items(batch, in_flight)
        with ThreadPoolExecutor(in_flight) as threads:
            return list(threads.map(lambda data: self.infer(data, **options), items))

    def repeat(self, data: Data, rate_per_s: float, count: int, **options: Unpack[RequestOptions]) -> Iterator[Outcome]:
        """Send the same input `count` times as a Poisson process, and yield the outcomes as they arrive, also those of failures.

        No cache answers, and the default deadline is that of the running scenario.  Raises InvalidInput and PeerLost as `infer`.
        """
        deadline_s = options.get("deadline_s") or self._submitter.model(options.get("model", "")).deadline_s
        request = self._submitter.prepare(data, options | {"deadline_s": deadline_s, "fresh": True}).without_outputs()
        ended: queue.SimpleQueue[Future[Reply]] = queue.SimpleQueue()
        due_s = time.perf_counter()
        num_sent = num_ended = 0
        while num_ended < count:
            try:
                reply = ended.get(timeout=max(0.0, due_s - time.perf_counter()) if num_sent < count else None)
            except queue.Empty:
                self._submitter.send(request._replace(began_at_s=due_s)).add_done_callback(ended.put)
                num_sent += 1
                due_s += random.expovariate(rate_per_s)
            else:
                num_ended += 1
                yield reply.result()[0]

    def close(self) -> None:
        """Close the connection.  Requests that are under way raise PeerLost."""
        self._submitter.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


class AsyncClient:
    """`Client` for asyncio, with the same arguments.  It reads files and resizes pictures in threads, so the event loop never waits."""

    def __init__(self, address: str = "", state: Path | None = None, insecure: bool = False) -> None:
        self._submitter = Submitter(address, state, insecure)

    async def infer(self, data: Data, **options: Unpack[RequestOptions]) -> Answer:
        """As `Client.infer`.  If it is cancelled, the nodes still finish the request."""
        request = await asyncio.to_thread(self._submitter.prepare, data, options)
        reply = await asyncio.wrap_future(self._submitter.send(request))
        if _is_refused(reply) and (again := await asyncio.to_thread(self._submitter.prepare_again, request, data, options)):
            request, reply = again, await asyncio.wrap_future(self._submitter.send(again))
        return request.read(reply)

    async def infer_batch(
        self, batch: Iterable[Data], *, in_flight: int = BATCH_IN_FLIGHT, **options: Unpack[RequestOptions]
    ) -> list[Answer]:
        """As `Client.infer_batch`."""
        items = _items(batch, in_flight)
        room = asyncio.Semaphore(in_flight)

        async def one(data: Data) -> Answer:
            async with room:
                return await self.infer(data, **options)

        tasks = [asyncio.create_task(one(data)) for data in items]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def aclose(self) -> None:
        """As `Client.close`."""
        await asyncio.to_thread(self._submitter.close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.aclose()


def _is_refused(reply: Reply) -> bool:
    """Whether the device did not take the input.  One reason is that it has restarted with another version of the model."""
    return reply[0].status == "bad_input"


def _items(batch: Iterable[Data], in_flight: int) -> list[Data]:
    if isinstance(batch, str | bytes | bytearray | os.PathLike | Mapping) or not isinstance(batch, Iterable):
        raise InvalidInput(f"a batch is a list of inputs, got {type(batch).__name__}; `infer` takes a single one")
    if in_flight < 1:
        raise InvalidInput(f"`in_flight` must be at least 1, got {in_flight}")
    return list(batch)
