"""A daemon that serves a bundle while a `with` block runs."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from drlctl.runtime.node.launch import Process


@contextlib.contextmanager
def served_bundle(bundle: Path, logs: Path | None = None, policy: str = "", options: Sequence[str] = ()) -> Iterator[Process]:
    """Run `drlctl serve` on a bundle; its address is `ready["address"]`.  It stops with the block, or with this process.

    `logs`: folder for its log; None: a temporary file.  `policy`: its --policy.  `options`: further ones.

    Raises SystemFailure, with the daemon's output, if it does not start.
    """
    log = logs / "controller.log" if logs is not None else None
    own = ["--policy", policy] if policy else []
    command = [sys.executable, "-P", "-m", "drlctl", "serve", str(bundle), "--exit-with-parent", *own, *options]
    process = Process(command, "controller daemon", log=log)
    try:
        yield process
    finally:
        process.stop()
