"""The check that this operating system can run nodes."""

from __future__ import annotations

import signal

from drlctl.runtime.errors import InvalidConfig


def require_posix() -> None:
    """Raise InvalidConfig on a system without POSIX signals.

    Nodes and the controller are stopped by such signals.
    """
    if not hasattr(signal, "SIGHUP"):
        raise InvalidConfig(
            "nodes and the controller need Linux or macOS: on Windows, start them in WSL or on"
            " another host. Training, `drlctl evaluate --simulated` and"
            " `drlctl infer --address DEVICE` work here"
        )
