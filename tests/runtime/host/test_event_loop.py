"""The alarm of a node's event loop, in virtual time."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from drlctl.runtime.host import event_loop
from drlctl.runtime.host.event_loop import Alarm


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(event_loop, "time", SimpleNamespace(perf_counter=lambda: clock.now_s))
    return clock


def list_waits_s(loop):
    return [call.args[0] for call in loop.call_later.call_args_list]


def test_an_earlier_time_replaces_the_timer(clock):
    loop = Mock()
    alarm = Alarm(loop, Mock())
    alarm.set(1.0)
    alarm.set(0.25)

    assert list_waits_s(loop) == [1.0, 0.25]
    loop.call_later.return_value.cancel.assert_called_once()


@pytest.mark.parametrize(("gap_s", "waits_s"), [(2**-10, [0.25]), (2**-2, [0.25, 0.25])])
def test_an_early_timer_stays_only_while_events_are_frequent(clock, gap_s, waits_s):
    loop = Mock()
    alarm = Alarm(loop, Mock())
    alarm.set(0.25)
    clock.now_s = gap_s
    alarm.set(gap_s + 0.25)

    assert list_waits_s(loop) == waits_s


def test_it_can_be_set_for_the_same_time_after_it_has_rung(clock):
    loop, call = Mock(), Mock()
    alarm = Alarm(loop, call)
    alarm.set(0.25)
    loop.call_later.call_args.args[1]()
    alarm.set(0.25)

    call.assert_called_once()
    assert list_waits_s(loop) == [0.25, 0.25]
