"""The check that this operating system can run nodes."""

from __future__ import annotations

import signal

from drlctl.runtime.errors import InvalidConfig


def require_posix() -> None:
    """Raise InvalidConfig on a system without the signals of POSIX, by which nodes and the
    controller are stopped.
    """
    if not hasattr(signal, "SIGHUP"):
        raise InvalidConfig(
            "nodes and the controller need Linux or macOS: on Windows, start them in WSL or on"
            " another host. Training, `drlctl evaluate --simulated` and `drlctl infer --address`"
            " work here"
        )
