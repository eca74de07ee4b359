"""The messages between a node and its worker process, and the socket that carries them.

    channel        to the worker                     back
    calls          NodeConfig, then any Call         a CallReply to each Call
    control        Poll, Interrupt                   a WorkerStatus for each Poll
    each slot      one Job at a time                 its Done

A slot is a thread of the worker process. There is one for each of the scheduler's workers, a few
for the video codecs, and a last one for inspections.
"""

from __future__ import annotations

import socket
import weakref
from asyncio import get_running_loop
from typing import Any

import numpy as np
from msgspec import Struct, convert, msgpack

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.events import (
    Coded,
    Computed,
    ComputedBatch,
    Decode,
    DropModel,
    Encode,
    Inspect,
    Inspected,
    Run,
    RunBatch,
)
from drlctl.runtime.energy.model import ComputePower
from drlctl.runtime.messages import Speed
from drlctl.runtime.node.workers.memory_plan import MemoryPlan
from drlctl.runtime.transport.codecs.payload import Payload, pack, unpack

LENGTH_BYTES = 8
READ_BYTES = 1 << 20


class LoadModel(Struct, tag=True):
    """Load a model under its `HostedModel.key`, from a folder, or else from the node's store."""

    key: str
    manifest: Manifest
    folder: str = ""
    plan: MemoryPlan | None = None
    """The variants to load in advance, and how. None: all."""
    is_hurried: bool = False
    """Whether to load only the whole networks now.

    The speed meter loads the other segments later.
    """
    is_recovery: bool = False
    """Whether an earlier process had it. Only the best variant's whole network is then loaded."""


class Trial(Struct, tag=True):
    """Run a model once on the node's own input. The reply has the error, if there is one."""

    key: str
    is_testable: bool
    """Whether the model is known to take that input. If not, it only has to load, and not crash."""


class TryProviders(Struct, tag=True):
    """Start these execution providers. The reply has an error unless at least one starts."""

    providers: tuple[str, ...]


class MeasurePower(Struct, tag=True):
    """Measure the device's power while it computes this model."""

    key: str


class StartSlots(Struct, tag=True):
    """Begin to take jobs.

    `emulated`: the slowdown of an emulated tier. `is_hurried`: whether to measure the speed only
    later.
    """

    emulated: float | None
    is_hurried: bool


class Poll(Struct, tag=True):
    """Start the speed measurements that are due, and report the status.

    See `SpeedMeter.report_speeds`.
    """

    may_repeat: bool = False
    is_needed: bool = False


class Interrupt(Struct, tag=True):
    """Cancel a slot's job.

    Jobs are counted from 1, because this message may overtake its job, or be overtaken by the next.
    """

    slot: int
    number: int


class EngineStatus(Struct):
    """The properties of an Engine that change."""

    providers: dict[str, tuple[str, ...]] = {}
    fallback: str = ""
    is_testable: bool = False
    """Whether the model has taken the input of a Trial."""


class WorkerStatus(Struct):
    """The engines by key, the speeds by version, and the peak memory of the process.

    The memory excludes what the process has inherited.
    """

    engines: dict[str, EngineStatus] = {}
    speeds: dict[str, Speed] = {}
    memory_bytes: int = 0
    lacks_files: bool = False
    """Whether a job has found a file missing or damaged since the last status."""
    stuck: tuple[str, ...] = ()
    """The execution providers that the engines want, and that only a new process can start."""
    has_lost_device: bool = False
    """Whether one of them has computed in this process, which may still occupy its device."""


class CallReply(Struct):
    """The result of a Call, or its error with the exit code of its kind."""

    power: ComputePower | None = None
    status: WorkerStatus | None = None
    error: str = ""
    exit_code: int = 0


Call = LoadModel | Trial | TryProviders | DropModel | MeasurePower | StartSlots
Job = Run | RunBatch | Inspect | Encode | Decode
Done = Computed | ComputedBatch | Inspected | Coded

_ENCODER = msgpack.Encoder(
    enc_hook=lambda value: pack([value]) if isinstance(value, np.ndarray) else value.item()
)


class Channel:
    """Length-prefixed MessagePack on a stream socket, which it closes when it is dropped.

    An event loop must make the socket non-blocking, so that a hung peer cannot stall it in the
    middle of a message.
    """

    def __init__(self, connection: socket.socket, kind: Any) -> None:
        """`kind`: the type of the messages that it receives."""
        self.socket = connection
        self.num_sent = 0
        self._decoder = msgpack.Decoder(
            kind, dec_hook=lambda _, array: unpack(convert(array, Payload)).tensors[0]
        )
        self._unsent = bytearray()
        self._received = bytearray()
        weakref.finalize(self, connection.close)

    def send(self, message: object) -> None:
        """Send a message. If the peer has ended, only `receive` tells."""
        self.num_sent += 1
        start = len(self._unsent) + LENGTH_BYTES
        self._unsent += bytes(LENGTH_BYTES)
        _ENCODER.encode_into(message, self._unsent, start)
        self._unsent[start - LENGTH_BYTES : start] = (len(self._unsent) - start).to_bytes(
            LENGTH_BYTES
        )
        self._flush()

    def _flush(self) -> None:
        try:
            while self._unsent:
                del self._unsent[: self.socket.send(self._unsent)]
        except BlockingIOError:
            get_running_loop().add_writer(self.socket, self._resume_flush)
        except ConnectionError:
            self._unsent.clear()

    def _resume_flush(self) -> None:
        get_running_loop().remove_writer(self.socket)
        self._flush()

    def receive(self) -> Any:
        """The next message.

        Raises BlockingIOError while it is incomplete, and ConnectionError if the peer has ended.
        """
        received = self._received
        end = LENGTH_BYTES
        while True:
            if len(received) >= LENGTH_BYTES:
                end = LENGTH_BYTES + int.from_bytes(received[:LENGTH_BYTES])
            if len(received) == end:
                self._received = bytearray()
                return self._decoder.decode(memoryview(received)[LENGTH_BYTES:])
            if not (part := self.socket.recv(min(end - len(received), READ_BYTES))):
                raise ConnectionResetError
            received += part
