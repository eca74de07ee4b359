"""A node's handle on one worker process. supervisor.py decides when to start and to end one."""

from __future__ import annotations

import socket
import threading

from drlctl.runtime.host.child import describe_exit
from drlctl.runtime.host.limits import count_usable_cores
from drlctl.runtime.inference.providers import MAX_BACKEND_WORKERS
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.workers.channel import (
    Call,
    CallReply,
    Channel,
    Done,
    Trial,
    TryProviders,
    WorkerStatus,
)
from drlctl.runtime.node.workers.fork_server import FORK_SERVER

CALL_S = 600.0
"""Longest wait for a model to load."""
INSPECTOR = -1
"""The slot for inspections.

They have their own, because a cache hit saves the wait for the others.
"""
CODERS = range(-5, INSPECTOR)
"""The slots for the video codecs. The jobs of a chain share one, which keeps their order."""


class WorkerHandle:
    """A new worker process and its channels. Raises OSError.

    It has at least as many slots as its `predecessor`, whose jobs it may have to repeat.
    """

    def __init__(self, config: NodeConfig, predecessor: WorkerHandle | None = None) -> None:
        self.exit_code: int | None = None
        self.has_ended = threading.Event()
        ours, theirs = socket.socketpair()
        ours.settimeout(CALL_S)
        self._calls = Channel(ours, CallReply)
        with theirs:
            self.pid = FORK_SERVER.fork(theirs)

        self.control = self._connect(WorkerStatus)
        self._num_workers: int = max(
            predecessor._num_workers if predecessor else 1,
            config.machine.choose_cores(count_usable_cores()),
            MAX_BACKEND_WORKERS if config.backend.urls else 1,
        )
        slots = (*range(self._num_workers), *CODERS, INSPECTOR)
        self.slots = {slot: self._connect(Done) for slot in slots}
        ours.send(b".")
        self._calls.send(config)

    def _connect(self, kind: object) -> Channel:
        ours, theirs = socket.socketpair()
        ours.settimeout(0)  # non-blocking
        with theirs:
            socket.send_fds(self._calls.socket, [b"+"], [theirs.fileno()])
        return Channel(ours, kind)

    def call(self, call: Call, limit_s: float = CALL_S) -> CallReply:
        """Perform a call. Raises ChildProcessError, and ends the process, if it gives no reply."""
        activities = {Trial: "in its self-test", TryProviders: "while it started an accelerator"}
        activity = activities.get(type(call), "while it loaded a model")
        self._calls.socket.settimeout(limit_s)
        try:
            self._calls.send(call)
            reply: CallReply = self._calls.receive()
        except OSError as exc:
            exit_code = self.end()
            if isinstance(exc, TimeoutError):
                how = f"was stopped after {limit_s:.0f} s without a reply"
            else:
                how = f"ended {describe_exit(exit_code)}"
            raise ChildProcessError(f"the worker process {how} {activity}") from exc
        return reply

    def end(self) -> int:
        """Kill the process unless it has ended, and return its exit code."""
        if self.exit_code is None:
            self.exit_code = FORK_SERVER.end(self.pid)
            self.has_ended.set()
        return self.exit_code


def list_worker_settings(config: NodeConfig) -> object:
    """Those of a release's settings that a worker process reads (worker_process.py)."""
    tier = config.machine
    cores = count_usable_cores()
    threads = (tier.choose_cores(cores), tier.choose_threads(cores))
    return tier.provider_order, threads, tier.emulated, tier.batching.max_batch
