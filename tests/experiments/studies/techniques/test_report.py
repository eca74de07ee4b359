"""Test of the page about techniques."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.envs.scenario import Scenario
from drlctl.experiments.output.page import write_page
from drlctl.experiments.results.columns import tabulate_records
from drlctl.experiments.results.runs import create_run
from drlctl.experiments.results.stats import Estimate
from drlctl.experiments.studies.techniques.effects import Change, Effect, measure_setting
from drlctl.experiments.studies.techniques.report import make_technique_report
from tests.support.experiments.records import make_record


def make_effect(name: str, **changes: object) -> Effect:
    estimate = Estimate(mean=-0.2, low=-0.3, high=-0.1)
    change = Change(
        **{"latency": estimate, "accuracy": estimate, "energy": estimate, "link_bytes": -0.5}
        | changes
    )  # type: ignore[arg-type]
    setting = measure_setting("fp32 x2 d7-e7", tabulate_records([make_record()]))
    return Effect(technique=name, what=f"what {name} does", off=setting, on=setting, change=change)


@pytest.mark.slow
def test_it_shows_every_technique(tmp_path: Path) -> None:
    """The page has the plot and a text for every technique, and loads nothing from elsewhere."""
    scenario = Scenario(name="<calm>")
    folder = create_run(
        tmp_path, scenario, command=["drlctl", "techniques"], seeds=(1,), name="shown"
    )
    far = Estimate(mean=9.0, low=8.0, high=12.0)
    effects = [
        make_effect("codec $x$", latency=far),
        make_effect("cache", accuracy=None, energy=None, link_bytes=None),
    ]
    write_page(make_technique_report(effects, scenario), folder.report, folder.plots)
    text = folder.report.read_text(encoding="utf-8")
    for effect in effects:
        assert effect.technique in text
        assert effect.what in text

    assert "&lt;calm&gt;" in text
    assert "http" not in text.replace("http-equiv", "")
    assert {path.name for path in folder.plots.iterdir()} == {
        f"techniques.{kind}" for kind in ("png", "pdf", "svg")
    }
