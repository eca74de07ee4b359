"""Tests of the order of starts, and of the pauses between restarts."""

from __future__ import annotations

import itertools
import sys
from pathlib import Path
from typing import cast

import psutil
import pytest

from drlctl.operate import services
from drlctl.operate.restarts import LONGEST_PAUSE_S, STEADY_S, Restarter
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.host.child import Process


class Unsteady:
    """A process that ends when the test says so."""

    name, alive, pid, exit_reason = "edge", True, 1, "by signal 9"

    def __init__(self) -> None:
        self.starts_at_s: list[float] = []
        self.now_s = 0.0
        self.fails = False

    def restart(self) -> None:
        self.starts_at_s.append(self.now_s)
        if self.fails:
            raise SystemFailure("its port is in use")
        self.alive = True


@pytest.fixture
def unsteady() -> Unsteady:
    return Unsteady()


@pytest.fixture
def restarts(unsteady: Unsteady) -> Restarter:
    return Restarter(cast(Process, unsteady), lambda: unsteady.now_s)


@pytest.mark.parametrize("fails", [False, True])
def test_pauses_grow(unsteady: Unsteady, restarts: Restarter, *, fails: bool) -> None:
    """The first restart is immediate, whether the process ends soon after its start or does not
    start.
    """
    unsteady.fails = fails
    while len(unsteady.starts_at_s) < 10:
        unsteady.alive = False
        restarts.check()
        unsteady.now_s += 0.5

    starts = unsteady.starts_at_s
    pauses_s = [after - before for before, after in itertools.pairwise(starts)]
    assert starts[0] == 0.0
    assert pauses_s == sorted(pauses_s)
    assert pauses_s[0] <= 2.0
    assert LONGEST_PAUSE_S <= pauses_s[-1] <= LONGEST_PAUSE_S + 1.0


def test_a_steady_process_starts_again_at_once(unsteady: Unsteady, restarts: Restarter) -> None:
    """Earlier troubles are forgotten."""
    for _ in range(8):
        unsteady.alive = False
        restarts.check()
        unsteady.now_s += 10.0

    unsteady.alive = False
    restarts.check()
    unsteady.now_s += LONGEST_PAUSE_S
    restarts.check()
    assert unsteady.alive
    unsteady.now_s += STEADY_S + 1.0
    unsteady.alive = False
    restarts.check()
    assert unsteady.alive


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_known_node_starts_before_the_site_is_prepared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_removed: bool
) -> None:
    code = (
        """import os, sys; open(sys.argv[1], "x").write(str(os.getpid())); """
        """print('{"ready": true}', flush=True); sys.stdin.read()"""
    )
    monkeypatch.setattr(
        services.Unit,
        "command",
        property(lambda unit: [sys.executable, "-c", code, str(tmp_path / unit.name)]),
    )
    monkeypatch.setattr(services, "HEAD_START_S", 60.0)
    node = services.make_node_unit(tmp_path)
    units = [services.make_controller_unit(tmp_path), *[node] * (not is_removed)]

    def prepare() -> list[services.Unit]:
        assert [path.name for path in tmp_path.iterdir()] == ["node"]
        return units

    running: list[str] = []
    find = (
        path.name
        for path in (tmp_path / "controller", tmp_path / "node")
        if psutil.pid_exists(int(path.read_text()))
    )
    monkeypatch.setattr(services, "keep_running", lambda *_: running.extend(find))
    services.run_units(prepare, lambda: None, node)
    assert running == [unit.name for unit in units]
