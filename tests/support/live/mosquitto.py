"""Debian's MQTT broker, and its own client as a subscriber."""

from __future__ import annotations

import contextlib
import getpass
import os
import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.live.waiting import wait_until

MOSQUITTO = shutil.which("mosquitto", path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")
USER, PASSWORD = "camera", "br0ker/s3cret"

needs_mosquitto = pytest.mark.skipif(
    not (MOSQUITTO and shutil.which("mosquitto_sub")),
    reason="needs Debian's mosquitto and mosquitto-clients",
)


@contextlib.contextmanager
def mqtt_broker(
    folder: Path, port: int, tls: tuple[int, Path, Path] | None = None
) -> Iterator[None]:
    """A broker that admits only USER. `tls`: a second port, with its certificate and key."""
    passwords = folder / "mosquitto.passwords"
    subprocess.run(["mosquitto_passwd", "-b", "-c", passwords, USER, PASSWORD], check=True)
    lines = [
        f"user {getpass.getuser()}",
        f"password_file {passwords}",
        f"listener {port} 127.0.0.1",
    ]
    if tls is not None:
        lines += [f"listener {tls[0]} 127.0.0.1", f"certfile {tls[1]}", f"keyfile {tls[2]}"]
    config = folder / "mosquitto.conf"
    config.write_text("\n".join(lines) + "\n")

    with subprocess.Popen([MOSQUITTO, "-c", config], stderr=subprocess.DEVNULL) as broker:
        try:
            wait_until(lambda: _accepts(tls[0] if tls else port), "the broker's start")
            yield
        finally:
            broker.kill()


@contextlib.contextmanager
def subscribe(port: int) -> Iterator[list[tuple[str, str]]]:
    """The topic and the text of each message, in a list that grows. Retained ones come first."""
    messages: list[tuple[str, str]] = []
    is_subscribed = threading.Event()
    place = ["-h", "127.0.0.1", "-p", str(port), "-u", USER, "-P", PASSWORD]
    command = ["mosquitto_sub", *place, "-v", "-t", "#", "-t", "$SYS/broker/version"]

    def read() -> None:
        for line in client.stdout:
            topic, _, text = line.rstrip("\n").partition(" ")
            if topic.startswith("$SYS"):
                is_subscribed.set()
            else:
                messages.append((topic, text))

    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client:
        reader = threading.Thread(target=read)
        reader.start()
        try:
            wait_until(is_subscribed.is_set, "the subscription")
            yield messages
        finally:
            client.kill()
            reader.join()


def _accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
