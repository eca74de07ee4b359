"""Tests of the table of metrics."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import pytest

from drlctl.experiments.compare.matchup import summarise_run
from drlctl.experiments.compare.report.summary import PolicySummary
from drlctl.experiments.results.columns import tabulate_records
from drlctl.experiments.results.metrics import (
    METRICS,
    Figures,
    Unit,
    compute_accuracy,
    describe_saving,
    list_metrics,
)
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.techniques.effects import (
    TrialFigures,
    compute_change,
    measure_setting,
)
from drlctl.runtime.storage.files import encode_json
from tests.support.experiments.records import OLD_RUN, make_record
from tests.support.experiments.summaries import summary_of


def test_every_field_has_its_metric() -> None:
    """Every field of a summary has a metric, and every metric has a field."""
    keys = [metric.key for metric in METRICS]
    assert len(set(keys)) == len(keys)
    assert (
        set(Figures.__struct_fields__)
        <= set(keys)
        <= {*PolicySummary.__struct_fields__, *TrialFigures.__struct_fields__}
    )


def test_every_shown_metric_has_its_words() -> None:
    """Every metric in tables has a title, and every one in sentences a name."""
    for place in ("policies", "techniques"):
        shown = list_metrics(place)  # type: ignore[arg-type]
        assert all(metric.column and metric.name for metric in shown)
        assert len({metric.title for metric in shown}) == len(shown)


def test_an_old_run_keeps_its_keys_and_values(tmp_path: Path) -> None:
    """The figures of an old run stay the same when they are computed again.

    Its summary has the names of schema 2.
    """
    shutil.copytree(OLD_RUN, tmp_path / "run")
    old = msgspec.json.decode((OLD_RUN / "summary.json").read_bytes())
    del old["modelled"], old["schema"]  # texts may change
    old["reference"] = old["learned"]
    comparison = old["comparison"]
    comparison |= {
        "policy": comparison.pop("learned"),
        "reference": comparison.pop("best_heuristic"),
    }
    del old["by_load"]
    old["policies"]["device-only"]["latency_p95_s"] = None  # 7 % of its requests are misses
    for policy in old["policies"].values():
        del policy["to_reference"]
        if opposite := policy.pop("of_learned", None):
            policy["difference"] = {"absolute": {"mean": -opposite["absolute"]["mean"]}}

    before, after = (
        _flat(old),
        _flat(msgspec.json.decode(encode_json(summarise_run(RunFolder(tmp_path / "run"))))),
    )
    retired = ("/handover", "/handed_over_fraction", "/load device", "/load edge", "/load cloud")
    before = {key: value for key, value in before.items() if not key.endswith(retired)}
    assert before.keys() <= after.keys()
    assert {key: after[key] for key in before} == pytest.approx(before)


def _flat(value: object, path: str = "") -> dict[str, object]:
    """Nested data as path -> scalar."""
    if isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {
            path: type(value).__name__,
            **{
                name: leaf
                for key, each in items
                for name, leaf in _flat(each, f"{path}/{key}").items()
            },
        }
    return {path: value}


def test_accuracy_has_one_meaning() -> None:
    """Accuracy is the share of correct predictions among all requests, in all commands."""
    every = [make_record(request_id=index) for index in range(10)]
    half = [
        make_record(request_id=index, status="deadline", correct=None)
        if index % 2
        else every[index]
        for index in range(10)
    ]
    assert (
        summary_of(half).policies["edge-only"].accuracy
        == measure_setting("x", tabulate_records(half)).accuracy
        == compute_accuracy(tabulate_records(half))
        == 0.5
    )
    change = compute_change(tabulate_records(half), tabulate_records(every)).accuracy
    assert change is not None
    assert change.mean == 0.5


def test_accuracy_needs_labels_of_the_predictions() -> None:
    """Without labels there is no accuracy, and without predictions it is 0."""
    unlabelled, failed = (
        make_record(correct=None),
        make_record(request_id=1, status="overload", correct=None),
    )
    assert compute_accuracy(tabulate_records([unlabelled, failed])) is None
    assert compute_accuracy(tabulate_records([failed])) == 0.0


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.0, "0"), (0.0063, "6.3"), (0.0512, "51"), (1.3, "1300"), (-0.0063, "-6.3")],
)
def test_numbers_have_the_decimals_that_matter(seconds: float, text: str) -> None:
    """Small values have decimals, and larger ones are whole numbers."""
    assert Unit(symbol="ms", per_si=1e3, decimals=1, whole_from=10).write(seconds) == text


def test_a_saving_is_positive() -> None:
    """A negative saving is printed as an addition."""
    assert describe_saving(0.254, "greedy's cost") == "saves 25.4% of greedy's cost"
    assert describe_saving(-0.11, "the time") == "adds 11.0% to the time"
    assert describe_saving(-0.0002, "greedy's cost") == "ties with greedy's cost"
