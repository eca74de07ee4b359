"""A daemon that serves a bundle or a site while a `with` block runs."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from drlctl.runtime.node.launch import Process


def served_bundle(bundle: Path, logs: Path | None = None, options: Sequence[str] = ()) -> AbstractContextManager[Process]:
    """Run `drlctl serve` on a bundle; its address is `ready["address"]`.  It stops with the block, or with this process.

    `logs`: folder for its log; None: a temporary file.  `options`: further ones.

    Raises SystemFailure, with the daemon's output, if it does not start.
    """
    return _served([str(bundle), *options], logs)


def served_site(site: Path, logs: Path | None = None, options: Sequence[str] = ()) -> AbstractContextManager[Process]:
    """The same for the releases of a site without keys.  The daemon listens on the loopback address."""
    return _served(["--site", str(site), "--insecure", *options], logs)


@contextlib.contextmanager
def _served(arguments: Sequence[str], logs: Path | None) -> Iterator[Process]:
    log = logs / "controller.log" if logs is not None else None
    command = [sys.executable, "-P", "-m", "drlctl", "serve", "--exit-with-parent", *arguments]
    process = Process(command, "controller daemon", log=log)
    try:
        yield process
    finally:
        process.stop()
