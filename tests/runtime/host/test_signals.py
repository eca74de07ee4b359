"""SIGINT and SIGTERM, above all in a process that is already closing."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from drlctl.runtime.host.signals import Terminated, raise_on_signal
from drlctl.runtime.keys.keyring import make_keys

PROGRAM = """
import contextlib, sys, threading
from signal import SIGINT, SIGTERM, raise_signal
from drlctl.runtime.host import signals
from drlctl.runtime.transport.sockets import Context

with (
    contextlib.suppress(KeyboardInterrupt),
    signals.raise_on_signal(),
    Context(sys.argv[1]) as context,
):
    router = context.open_router()
    try:
        {first}
    finally:
        raise_signal(SIGTERM)
        {further}
        router.close()
        print("closed")
"""
STOPPED = "with signals.stop_on_signals(lambda: None): raise_signal(SIGINT)"


def closing(keys: Path, first: str, further: str = "pass") -> tuple[int, str, str]:
    """Exit code and output of a process that gets SIGTERM just before it closes its socket."""
    make_keys(keys)
    command = [sys.executable, "-c", PROGRAM.format(first=first, further=further), str(keys)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60.0, check=False)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize(
    ("number", "raised"), [(signal.SIGTERM, Terminated), (signal.SIGINT, KeyboardInterrupt)]
)
def test_the_first_signal_unwinds_the_stack(number: int, raised: type[BaseException]) -> None:
    before = signal.getsignal(number)
    with pytest.raises(raised), raise_on_signal():
        signal.raise_signal(number)
    assert signal.getsignal(number) is before


@pytest.mark.slow
@pytest.mark.parametrize("first", ["raise_signal(SIGINT)", STOPPED])
def test_a_second_signal_does_not_interrupt_the_closing(tmp_path: Path, first: str) -> None:
    assert closing(tmp_path, first) == (0, "closed\n", "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit_s", "further"), [(0.01, "threading.Event().wait()"), (600.0, "raise_signal(SIGINT)")]
)
def test_further_signals_end_a_process_that_does_not_finish_closing(
    tmp_path: Path, limit_s: float, further: str
) -> None:
    assert closing(tmp_path, f"signals.CLOSING_S = {limit_s}; raise_signal(SIGINT)", further) == (
        143,
        "",
        "",
    )
