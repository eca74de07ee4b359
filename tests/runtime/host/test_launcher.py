"""Tests that a forked program behaves like one that was started by itself."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.host.child import Process
from drlctl.runtime.host.launcher import PYTHON_MODULE, Launcher
from tests.support.live.processes import until

pytestmark = pytest.mark.slow

PROGRAM = """
import json, os, sys
if sys.argv[1:] == ["fail"]:
    sys.exit("it has failed")
facts = {
    "argv": sys.argv[1:],
    "orig_argv": sys.orig_argv,
    "cwd": os.getcwd(),
    "variable": os.environ.get("LATE"),
    "leads_group": os.getpgrp() == os.getpid(),
    "descriptors": len(os.listdir("/dev/fd")),
}
print(json.dumps({"ready": True, "facts": facts, "is_forked": "wave" in sys.modules}), flush=True)
sys.stdin.read()
sys.exit(3)
"""


@pytest.fixture(autouse=True)
def _program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)


@pytest.fixture
def launcher(_program: None) -> Iterator[Launcher]:
    with closing(Launcher(["wave"])) as launcher:
        yield launcher


def start(launcher: Launcher | None, *arguments: str) -> Process:
    return Process([*PYTHON_MODULE, "program", *arguments], "program", launcher=launcher)


def test_a_fork_begins_like_a_new_process_with_the_imports_done(
    launcher: Launcher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LATE", "yes")
    monkeypatch.chdir(tmp_path)
    processes = [start(one, "--word", "é") for one in (None, launcher, launcher)]
    assert [process.stop() for process in processes] == [-signal.SIGTERM] * 3
    assert [process.ready["is_forked"] for process in processes] == [False, True, True]
    assert [process.ready["facts"] for process in processes] == [processes[0].ready["facts"]] * 3


def test_a_fork_that_fails_reports_its_exit_code_and_its_errors(launcher: Launcher) -> None:
    with pytest.raises(SystemFailure, match="with exit code 1 before it was ready: it has failed"):
        start(launcher, "fail")


def test_a_fork_ends_with_its_input_while_a_later_one_runs(launcher: Launcher) -> None:
    first, second = start(launcher), start(launcher)
    assert first._popen.stdin is not None
    first._popen.stdin.close()
    until(lambda: not first.alive)
    assert (second.alive, first.stop(), second.stop()) == (True, 3, -signal.SIGTERM)


def test_a_killed_fork_starts_again_by_itself(launcher: Launcher) -> None:
    process = start(launcher)
    process.signal(signal.SIGKILL)
    until(lambda: not process.alive)
    assert process.exit_reason.startswith("by signal 9")
    process.restart()
    assert (process.ready["is_forked"], process.stop()) == (False, -signal.SIGTERM)


def test_the_launcher_outlasts_a_signal_to_all_processes(launcher: Launcher) -> None:
    process = start(launcher)
    psutil.Process(process.pid).parent().terminate()
    assert process.stop() == -signal.SIGTERM


def test_a_fork_outlasts_a_killed_launcher_and_can_still_be_stopped(launcher: Launcher) -> None:
    process = start(launcher)
    launcher.close()
    assert process.alive
    process.stop()
    assert not process.alive


def test_a_program_starts_by_itself_if_the_launchers_imports_fail() -> None:
    with closing(Launcher(["wave", "no_such_module"])) as launcher:
        process = start(launcher)
        assert (process.ready["is_forked"], process.stop()) == (False, -signal.SIGTERM)
