"""Starts the commands of a live site, and sends it requests."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from drlctl.client.client import Client
from drlctl.operate.local_site import find_free_port
from drlctl.runtime.errors import DrlctlError
from tests.support.live.processes import ENVIRONMENT

SEVEN = Path(__file__).parents[3] / "examples" / "seven.png"
LIMIT_S = 60.0
NO_IMAGE_CODECS = "codecs=[]"
"""A setting that saves seconds, because a release measures each codec on each model."""


def free_address() -> str:
    return f"tcp://127.0.0.1:{find_free_port()}"


def environment(home: Path) -> dict[str, str]:
    """The variables that put a site's and a machine's folder below `home`."""
    return {"DRLCTL_SITE": str(home / "site"), "DRLCTL_MACHINE": str(home / "machine")}


@contextlib.contextmanager
def running(home: Path, *arguments: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    """A command on the machine with this home folder. Its log is `home/log`."""
    home.mkdir(exist_ok=True)
    command = [sys.executable, "-m", "drlctl", *arguments]
    env = ENVIRONMENT | environment(home) | variables
    with (
        (home / "log").open("a") as log,
        subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=log, text=True, env=env
        ) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def computes(client: Client, decision: str) -> bool:
    """Whether the device answers with this decision."""
    try:
        return client.infer(SEVEN, decision=decision, deadline_s=10.0).prediction == "7"
    except DrlctlError:
        return False
