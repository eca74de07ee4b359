"""Tests of the flat tables of a run."""

from __future__ import annotations

import csv
import shutil
from pathlib import Path

import pytest

from drlctl.experiments.compare.matchup import summarise_run
from drlctl.experiments.output.tables import as_csv, as_latex
from drlctl.experiments.results.records import read_records
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.reports import write_report
from drlctl.runtime.console.report import Grid
from tests.support.experiments.records import OLD_RUN


def read_csv(path: Path) -> list[dict[str, str]]:
    """The lines of a CSV file."""
    return list(csv.DictReader(path.read_text(encoding="utf-8").splitlines()))


def test_a_run_has_flat_tables(tmp_path: Path) -> None:
    """There is one line per request and one per policy, with the values of the records and of the
    summary.
    """
    folder = RunFolder(tmp_path / "run")
    shutil.copytree(OLD_RUN, folder.path)
    summary, records = summarise_run(folder), read_records(folder.records)
    write_report(folder, html=False)
    requests, lines = (read_csv(folder.tables / name) for name in ("requests.csv", "policies.csv"))
    policies = {row["policy"]: row for row in lines}
    assert [(row["policy"], float(row["cost"])) for row in requests] == [
        (record.policy, record.cost) for record in records
    ]
    assert float(requests[0]["breakdown.queue_s.edge"]) == records[0].breakdown.queue_s[1]
    assert policies.keys() == summary.policies.keys()
    assert float(policies["learned"]["cost_ci95.low"]) == summary.policies["learned"].cost_ci95[0]
    assert (folder.tables / "policies.tex").read_text(encoding="utf-8").count(r"\\") == 1 + len(
        policies
    )


def test_nested_values_get_columns_of_their_own() -> None:
    """Names are joined by dots, missing values are empty, and lists without names for their values
    are left out.
    """
    rows = [{"a": {"cuts": [1, 2]}, "seeds": [1, 2, 3, 4]}, {"a": None, "text": 'x, "y"'}]
    assert as_csv([{"seeds": (1, 2, 3), "cost": 1}]) == "cost\n1\n"
    assert as_csv(rows) == 'a.cuts.device,a.cuts.edge,text\n1,2,\n,,"x, ""y"""\n'


@pytest.mark.parametrize(
    ("text", "latex"),
    [
        ("50%", r"50\%"),
        ("-1.5", "$-$1.5"),
        ("cloud-only", "cloud-only"),
        ("my_rule", r"my\_rule"),
        (">SLO", "$>$SLO"),
        ("<1", "$<$1"),
    ],
)
def test_latex_shows_the_text_itself(text: str, latex: str) -> None:
    """Characters with a meaning in LaTeX are escaped, and only signs become minus signs."""
    assert f"\n{latex} & 1 \\\\\n" in as_latex(Grid(header=("policy", "cost"), rows=((text, "1"),)))


def test_text_of_a_peer_is_neither_a_formula_nor_a_command() -> None:
    """Negative numbers stay numbers."""
    assert (
        as_csv([{"message": "=1+1", "tenant": " @x\r\x1b", "cost": -1.5}]).splitlines()[1]
        == r"'=1+1,' @x\r\u001b,-1.5"
    )
    assert "/input\\{x\\}/n/u001b" in as_latex(
        Grid(header=("name",), rows=(("\\input{x}\n\x1b",),))
    )
