"""Daemon processes and clients for tests."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil
import pytest

from drlctl.operate.founding import issue_token, prepare_site
from drlctl.operate.local_site import find_free_port
from drlctl.runtime.host.child import Process
from drlctl.runtime.messages import Message
from drlctl.runtime.storage.files import get_cache_dir
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.frames import from_frames, to_frames, unseal
from drlctl.runtime.transport.sockets import Context, Dealer, Poller
from drlctl.site.members import edit_members
from tests.support.live.waiting import wait_until

START_LIMIT_S = 30.0
RESPONSE_LIMIT_S = 10.0
ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONWARNINGS": "error"}


def run_cli(
    *arguments: str,
    env: dict[str, str] | None = None,
    timeout_s: float = 60.0,
    cwd: Path | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run `drlctl ARGUMENTS...` and wait for its end."""
    command = [sys.executable, "-m", "drlctl", *arguments]
    environment = {**ENVIRONMENT, **(env or {})}
    return subprocess.run(
        command,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        env=environment,
        check=False,
        cwd=cwd,
    )


def until(condition: Callable[[], bool], limit_s: float = RESPONSE_LIMIT_S) -> None:
    """Wait for a condition, failing after a time limit."""
    wait_until(condition, "the condition", limit_s)


def page(url: str | urllib.request.Request) -> tuple[int, str]:
    """(HTTP status, body) of a page."""
    try:
        with urllib.request.urlopen(url, timeout=RESPONSE_LIMIT_S) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


class DaemonProcess:
    """`drlctl serve` as a child process. Its pages are open, as in `drlctl up`."""

    def __init__(self, site: Path, *arguments: object) -> None:
        prepare_site(site, f"tcp://127.0.0.1:{find_free_port()}", "127.0.0.1:0")
        with edit_members(site) as members:
            members.has_open_pages = True

        self.site = site
        self.keys = str(site / "keys")
        command = [
            sys.executable,
            "-m",
            "drlctl",
            "serve",
            "--site",
            str(site),
            "--exit-with-parent",
            *map(str, arguments),
        ]
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=ENVIRONMENT,
        )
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
        lines = [
            line for line in self.page("/metrics")[1].splitlines() if line.startswith(sample + " ")
        ]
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
def daemon(site: Path, *arguments: object) -> Iterator[DaemonProcess]:
    """A context manager for a running daemon."""
    process = DaemonProcess(site, *arguments)
    try:
        yield process
    finally:
        process.close()


class Asker:
    """A client that sends messages as a device does."""

    def __init__(self, context: Context, address: str) -> None:
        self.dealer: Dealer = context.open_dealer(address)
        self._poller = Poller([self.dealer])

    def send(self, frames: Sequence[Frame]) -> None:
        """Send a message, and wait for a connection if there is none."""
        until(lambda: self.dealer.send(frames))

    def receive(self, limit_s: float = RESPONSE_LIMIT_S) -> Message:
        """The next message. Fails if none arrives in time."""
        message = self.receive_or_none(limit_s)
        assert message is not None, "no response in time"
        return message

    def receive_or_none(self, limit_s: float) -> Message | None:
        """The next message, or None if none arrives in time."""
        frames = self.dealer.recv()
        if frames is None and self._poller.wait(limit_s):
            frames = self.dealer.recv()
        return None if frames is None else from_frames(frames)[0]

    def receive_sealed(self) -> tuple[Message, Payload]:
        """The next message with its tensors."""
        assert self._poller.wait(RESPONSE_LIMIT_S), "no response in time"
        return unseal(self.dealer.recv())

    def ask(self, message: Message) -> Message:
        """Send a message and return the reply."""
        self.send(to_frames(message))
        return self.receive()


@contextlib.contextmanager
def asker(address: str, keys: str = "") -> Iterator[Asker]:
    """A connected client."""
    with Context(keys) as context:
        client = Asker(context, address)
        try:
            yield client
        finally:
            client.dealer.close()


class Up:
    """`drlctl up` as a child process, in a folder with modules that have the names of drlctl's and
    the standard library's.
    """

    def __init__(self, home: Path, *arguments: object) -> None:
        command = [
            sys.executable,
            "-P",
            "-m",
            "drlctl",
            "up",
            "--http=127.0.0.1:0",
            "--logs",
            str(home / "logs"),
            *map(str, arguments),
        ]
        project = home / "project"
        for name in ("agents", "drlctl", "envs", "random", "runtime"):
            (project / name).mkdir(parents=True, exist_ok=True)
            (project / name / "__init__.py").write_text(
                "raise ImportError('this is not what drlctl imports')"
            )

        # A test may have changed the cache folder since ENVIRONMENT was read.
        environment = ENVIRONMENT | {"DRLCTL_CACHE": str(get_cache_dir())}
        self.process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment, cwd=project
        )
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, self.process.communicate()[1].decode()
        self.ready = json.loads(line)
        self.children = {name: psutil.Process(pid) for name, pid in self.ready["pids"].items()}

    def read_snapshot(self) -> Any:
        """What the dashboard shows."""
        with urllib.request.urlopen(
            self.ready["page"] + "/events", timeout=RESPONSE_LIMIT_S
        ) as stream:
            return json.loads(
                next(line for line in stream if line.startswith(b"data:")).removeprefix(b"data:")
            )


@contextlib.contextmanager
def use_home(home: Path) -> Iterator[None]:
    """Let this process and its commands look for sites and machines below a folder."""
    folders = {"DRLCTL_SITE": str(home / "site"), "DRLCTL_MACHINE": str(home / "machine")}
    with pytest.MonkeyPatch.context() as patch:
        for name, folder in folders.items():
            patch.setenv(name, folder)
            patch.setitem(ENVIRONMENT, name, folder)
        yield


@contextlib.contextmanager
def up(home: Path, *arguments: object) -> Iterator[Up]:
    """Run `drlctl up`. Clients and commands find it without an address."""
    with use_home(home):
        running = Up(home, *arguments)
        try:
            yield running
        finally:
            running.process.terminate()
            running.process.communicate()


@contextlib.contextmanager
def run_joined(
    controller: DaemonProcess, tier: str, *options: str, program: tuple[str, ...] = ("-m", "drlctl")
) -> Iterator[Process]:
    """Run `drlctl join` with a new token."""
    token, _ = issue_token(controller.site, tier, 3600.0)
    with tempfile.TemporaryDirectory() as folder:
        own = [
            "--folder",
            folder,
            "--name",
            tier,
            "--listen",
            f"tcp://127.0.0.1:{find_free_port()}",
            "--http",
            "",
        ]
        process = Process(
            [sys.executable, *program, "join", token, "--exit-with-parent", *own, *options], tier
        )
        try:
            yield process
        finally:
            process.stop()
