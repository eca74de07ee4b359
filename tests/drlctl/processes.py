"""Daemon processes and clients for tests."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, Any

import msgspec

from drlctl.runtime.messages import Message, Observation
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.frames import from_frames, to_frames, unseal
from drlctl.runtime.transport.sockets import Context, Dealer, Poller
from tests.runtime.live_helpers import wait_until

START_LIMIT_S = 30.0
ANSWER_LIMIT_S = 10.0
ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONWARNINGS": "error"}


def run_cli(
    *arguments: str, env: dict[str, str] | None = None, timeout_s: float = 60.0, cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Run `drlctl ARGUMENTS...` and wait for its end."""
    command = [sys.executable, "-m", "drlctl", *arguments]
    environment = {**ENVIRONMENT, **(env or {})}
    return subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, env=environment, check=False, cwd=cwd)


def until(condition: Callable[[], bool], limit_s: float = ANSWER_LIMIT_S) -> None:
    """Wait for a condition, failing after a time limit."""
    wait_until(condition, "the condition", limit_s)


def page(url: str) -> tuple[int, str]:
    """(HTTP status, body) of a page."""
    try:
        with urllib.request.urlopen(url, timeout=ANSWER_LIMIT_S) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


class DaemonProcess:
    """`drlctl serve` as a child process."""

    def __init__(self, bundle: Path, *options: str, stdin: int | IO[bytes] = subprocess.DEVNULL) -> None:
        command = [sys.executable, "-m", "drlctl", "serve", str(bundle), "--verbose", *options]
        self.process = subprocess.Popen(command, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=ENVIRONMENT)
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, self.stderr()
        self.ready: dict[str, str] = json.loads(line)
        self.address, self.http = self.ready["address"], self.ready["http"]

    def stderr(self) -> str:
        """End the process and return its stderr."""
        self.process.kill()
        return self.process.communicate()[1].decode()

    def signal(self, number: signal.Signals) -> None:
        """Send a signal."""
        self.process.send_signal(number)

    def page(self, path: str) -> tuple[int, str]:
        """(HTTP status, body) of a page."""
        return page(self.http + path)

    def status(self) -> dict[str, Any]:
        """The content of /status."""
        return json.loads(self.page("/status")[1])  # type: ignore[no-any-return]

    def metric(self, sample: str) -> float:
        """Value of a metric, 0 if it is missing."""
        lines = [line for line in self.page("/metrics")[1].splitlines() if line.startswith(sample + " ")]
        return float(lines[0].rpartition(" ")[2]) if lines else 0.0

    def close(self) -> None:
        """End the process if it is running."""
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
        for stream in (self.process.stdin, self.process.stdout, self.process.stderr):
            if stream is not None:
                stream.close()


@contextlib.contextmanager
def daemon(bundle: Path, *options: str, stdin: int | IO[bytes] = subprocess.DEVNULL) -> Iterator[DaemonProcess]:
    """A context manager for a running daemon."""
    process = DaemonProcess(bundle, *options, stdin=stdin)
    try:
        yield process
    finally:
        process.close()


class Asker:
    """A client that sends messages as a device does."""

    def __init__(self, context: Context, address: str) -> None:
        self.dealer: Dealer = context.dealer(address)
        self._poller = Poller([self.dealer])

    def send(self, frames: Sequence[Frame]) -> None:
        """Send a message, and wait for a connection if there is none."""
        until(lambda: self.dealer.send(frames))

    def receive(self, limit_s: float = ANSWER_LIMIT_S) -> Message:
        """The next message.  Fails if none arrives in time."""
        message = self.receive_or_none(limit_s)
        assert message is not None, "no answer in time"
        return message

    def receive_or_none(self, limit_s: float) -> Message | None:
        """The next message, or None if none arrives in time."""
        frames = self.dealer.recv()
        if frames is None and self._poller.wait(limit_s):
            frames = self.dealer.recv()
        return None if frames is None else from_frames(frames)[0]

    def receive_sealed(self) -> tuple[Message, Payload]:
        """The next message with its tensors."""
        assert self._poller.wait(ANSWER_LIMIT_S), "no answer in time"
        return unseal(self.dealer.recv())

    def ask(self, message: Message) -> Message:
        """Send a message and return the reply."""
        self.send(to_frames(message))
        return self.receive()


@contextlib.contextmanager
def asker(address: str) -> Iterator[Asker]:
    """A connected client."""
    with Context() as context:
        client = Asker(context, address)
        try:
            yield client
        finally:
            client.dealer.close()


def numbered(observation: Observation, count: int) -> list[Observation]:
    """`count` copies of the observation with the request ids 0, 1, ..."""
    return [msgspec.structs.replace(observation, request_id=request_id) for request_id in range(count)]
