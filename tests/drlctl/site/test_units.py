"""The SLO and the budgets as plain options, with units."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.commands.options import list_goal_settings
from drlctl.releases.publishing import change_site_config
from drlctl.runtime.messages.goals import Goals
from drlctl.site.site_config import parse_site_config
from tests.support.live.cli import RunHere


def test_values_take_units() -> None:
    settings = [
        *list_goal_settings("300ms", "99.9%", "1.5 GB", "2Wh", degrade=False),
        "goals.period_s=7d",
        "name=5g",
    ]
    scenario = parse_site_config(change_site_config("", None, settings))
    assert (scenario.workload.deadline_s, scenario.name) == (0.3, "5g")
    assert scenario.goals == Goals(
        in_time=0.999, traffic_bytes=1.5e9, energy_joules=7200, period_s=604_800
    )


def test_files_take_units() -> None:
    text = "goals.in_time = {}\ntopology.uplink.delay_s = {}"
    assert parse_site_config(text.format('"99%"', '"8ms"')) == parse_site_config(
        text.format(0.99, 0.008)
    )


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--slo 300", "--slo needs a unit, as in 300ms"),
        ("--on-time 99", "Did you mean 99%?"),
        ("--slo fast", "--slo takes a value such as 300ms"),
        ("--on-time 150%", "--on-time takes a percentage above 0%"),
        ("--slo 2GB", "must be one of ms, s, "),
        ("--traffic 2Gb", "must be one of B, kB, "),
        ("--traffic 100MB", "cannot be kept"),
        ("--set goals.traffic_bytes=2", "cannot be kept"),
        ("--energy 5J", "cannot be kept"),
        ("--energy 100Wh --set topology.radio=lte", "cannot be kept"),
        ("--set workload.rate_per_s=5ms", "Expected `float`"),
        ("--set goals.deadline=1", "did you mean 'workload.deadline_s'"),
        ("--set agreement=0.9", "did you mean 'lossy.agreement'"),
        ("--set goals.degrade=true", "unknown field `degrade`"),
    ],
)
def test_a_value_that_cannot_work_is_refused(
    options: str, said: str, tmp_path: Path, run_here: RunHere
) -> None:
    assert said in run_here("init", "--site", "site", *options.split(), cwd=tmp_path).stderr
