"""Output on terminals and elsewhere, and exit codes."""

from __future__ import annotations

import io
import json
import math
import re
import sys
import threading
import time

import pytest

from drlctl.http_server.server import parse_host_port
from drlctl.runtime.console import status_line
from drlctl.runtime.console.exit_codes import EXIT_CODES, report
from drlctl.runtime.console.output import (
    ProgressLine,
    note,
    pause_progress,
    print_json,
    print_line,
    print_text,
)
from drlctl.runtime.console.report import Grid
from drlctl.runtime.console.status_line import ERASE, StatusLine, Wait
from drlctl.runtime.console.terminal import print_grid
from drlctl.runtime.errors import InvalidBundle, InvalidConfig, MissingExtra, PeerLost
from drlctl.runtime.host.extras import EXTRAS, require
from drlctl.runtime.host.signals import Terminated
from tests.support.live.processes import until

HOSTILE = "Bär\x1b]0;title\x07\x9b2J\u202e[/bold]\r\nforged"


def terminal_on_stderr(monkeypatch: pytest.MonkeyPatch) -> io.StringIO:
    """A terminal of 80 columns on stderr."""
    stream = io.StringIO()
    monkeypatch.setattr(stream, "isatty", lambda: True, raising=False)
    monkeypatch.setattr(sys, "stderr", stream)
    for name, value in (("COLUMNS", "80"), ("TERM", "xterm-256color")):
        monkeypatch.setenv(name, value)
    return stream


def test_json_is_json(capsys: pytest.CaptureFixture[str]) -> None:
    """`--json` prints one valid JSON value, in which numbers that are not finite are null."""
    print_json({"a": (1, 2.5), "b": math.nan, "c": math.inf})
    assert json.loads(capsys.readouterr().out) == {"a": [1, 2.5], "b": None, "c": None}


def test_progress_off_a_terminal_is_plain_lines(capsys: pytest.CaptureFixture[str]) -> None:
    """Without a terminal, progress is a timestamped line on stderr for each quarter of the work."""
    with ProgressLine() as line:
        for number in range(100):
            line(f"episode {number}", number / 100)
    captured = capsys.readouterr()
    assert captured.out == ""
    assert [text[9:].strip() for text in captured.err.splitlines()] == [
        f"{number}% episode {number}" for number in (0, 25, 50, 75)
    ]
    assert "\x1b" not in captured.err


def test_progress_on_a_terminal_is_one_bar_with_the_time_left(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It is as wide as the terminal, and gone at the end."""
    terminal = terminal_on_stderr(monkeypatch)
    monkeypatch.setattr(status_line, "REFRESH_PERIOD_S", 0.0)  # every call draws
    with ProgressLine() as line:
        for share in (0.1, 0.2, 0.3, 0.4, 0.5):
            line("a long step [bold] " + "word " * 40, share)

    lines = (
        re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", terminal.getvalue()).replace("\r", "\n").splitlines()
    )
    assert any(
        re.search(r" \d0% \d:\d\d:\d\d a long step \[bold\] word.*\.\.\.$", text) for text in lines
    ), lines
    assert all(any(f" {percent}% " in text for text in lines) for percent in (10, 20, 30, 40, 50))
    assert all(len(text) <= 80 for text in lines)
    assert terminal.getvalue().endswith("\x1b[2K")


def test_a_silent_block_shows_its_step_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other output erases the line first, also on stdout, which gets nothing else."""
    terminal = terminal_on_stderr(monkeypatch)
    stdout = io.StringIO()
    monkeypatch.setattr(sys, "stdout", stdout)
    monkeypatch.setattr(status_line, "SILENT_S", 0.0)
    with ProgressLine("loading the model"):
        until(lambda: "loading the model (" in terminal.getvalue())
        monkeypatch.setattr(status_line, "SILENT_S", math.inf)
        print_json([])
        assert terminal.getvalue().endswith(ERASE)
    assert stdout.getvalue().strip() == "[]"
    assert (sys.stdout, sys.stderr) == (stdout, terminal)


def test_progress_leaves_no_thread_behind() -> None:
    """`drlctl join` forks right afterwards, which a process with threads cannot do."""
    before = set(threading.enumerate())

    for _ in range(20):
        with ProgressLine("joining the site"):
            assert set(threading.enumerate()) - before
        assert set(threading.enumerate()) <= before


def test_a_log_shows_the_innermost_wait_after_two_seconds_and_then_every_ten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A wait that has no step yet leaves that to the one around it."""
    monkeypatch.setattr(status_line, "LOOK_S", 3600.0)
    told: list[str] = []
    line = StatusLine(told.append)
    with line.show(Wait("working")), line.show(Wait("starting")), line.show(Wait("")):
        began_at_s = time.monotonic()
        told_after_s = []
        for waited_s in range(0, 30, 2):
            line.look(began_at_s + waited_s * 1.001)
            told_after_s += [waited_s] * (len(told) - len(told_after_s))
    assert told_after_s == [2, 12, 22]
    assert all(re.fullmatch(r"  starting \(\d+ s\)", text) for text in told)


def test_a_pause_leaves_the_terminal_to_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """A question or a password prompt is not drawn over."""
    terminal = terminal_on_stderr(monkeypatch)
    monkeypatch.setattr(status_line, "REFRESH_PERIOD_S", 0.0)
    with ProgressLine() as progress:
        progress("building", 0.1)
        with pause_progress():
            progress("building", 0.2)
            assert terminal.getvalue().endswith(f"building\r{ERASE}")
        progress("building", 0.3)
    assert re.findall(r"\d+%", terminal.getvalue()) == ["10%", "30%"]


def test_notes_are_wrapped_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Between words."""
    terminal = terminal_on_stderr(monkeypatch)
    note("word " * 40)
    assert [text.split() for text in terminal.getvalue().splitlines()] == [
        ["word"] * 16,
        ["word"] * 15,
        ["word"] * 9,
    ]


def test_notes_go_to_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    """Notes are printed to stderr."""
    note("hello")
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.endswith(" hello\n")


@pytest.mark.parametrize(
    ("exc", "code", "words"),
    [
        (InvalidBundle("no such folder"), 65, "drlctl train"),
        (PeerLost("silence"), 69, "drlctl up"),
        (MissingExtra("no torch"), 69, "install.md"),
        (InvalidConfig("bad key"), 78, "bad key"),
        (FileNotFoundError(2, "No such file", "x.png"), 1, "x.png"),
        (ZeroDivisionError("oops"), 70, "DRLCTL_DEBUG=1"),
        (KeyboardInterrupt(), 130, "interrupted"),
        (Terminated(), 143, "SIGTERM"),
    ],
)
def test_every_exception_becomes_a_message_and_a_code(
    exc: BaseException,
    code: int,
    words: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Every exception gives a message and a documented exit code, without a traceback."""
    monkeypatch.delenv("DRLCTL_DEBUG", raising=False)
    assert report(exc) == code
    assert code in EXIT_CODES
    shown = capsys.readouterr().err
    assert words in shown
    assert "Traceback" not in shown


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error for a missing package names the extra to install."""
    monkeypatch.setitem(EXTRAS, "report", ("no_such_package_at_all",))
    with pytest.raises(
        MissingExtra, match=r"needs plotting support, .*`drlctl doctor --install report`$"
    ):
        require("train", "report")
    require("train")


def test_host_and_port() -> None:
    """`parse_host_port` accepts HOST:PORT, with IPv6 addresses in brackets."""
    assert parse_host_port("127.0.0.1:9100") == ("127.0.0.1", 9100)
    assert parse_host_port("[::1]:0") == ("::1", 0)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "9100",
        "localhost",
        ":9100",
        "localhost:",
        "localhost:x",
        "localhost:70000",
        "localhost:-1",
    ],
)
def test_invalid_addresses_are_refused(text: str) -> None:
    """Other texts are refused with an example."""
    with pytest.raises(InvalidConfig, match=r"127\.0\.0\.1:9100"):
        parse_host_port(text)


def test_text_of_a_peer_cannot_control_the_terminal_or_begin_a_line(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """In text, notes, tables and errors. Letters and markup stay as they are."""
    print_text(HOSTILE)
    note(HOSTILE)
    print_grid(Grid(header=(HOSTILE,), rows=((HOSTILE,),)))
    report(PeerLost(HOSTILE))
    shown = "".join(capsys.readouterr())
    assert shown.count(r"Bär\u001b]0;title\u0007\u009b2J\u202e[/bold]\r") == 5
    assert all(line.isprintable() and not line.startswith("forged") for line in shown.split("\n"))


def test_json_has_the_text_of_a_peer_without_control_characters(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Programs still read the same text."""
    for show in (print_json, print_line):
        show({"name": HOSTILE})
        shown = capsys.readouterr().out
        assert shown.replace("\n", "").isprintable()
        assert json.loads(shown) == {"name": HOSTILE}
