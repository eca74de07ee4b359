"""A run's results as flat tables: CSV files that pandas reads, and LaTeX.

requests.csv    one line per request and policy, with every field of its record
policies.csv    one line per policy, with every number of its summary
policies.tex    the table that the terminal shows

Columns have the names of the fields in records.jsonl and summary.json, joined by dots: `breakdown.queue_s.edge`.  Units are SI.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from drlctl.experiments.output.terminal import Grid
from drlctl.experiments.results.records import Record
from drlctl.experiments.studies.policies.summary import Summary
from drlctl.experiments.studies.policies.table import comparison_grid
from drlctl.runtime.files import write_atomically
from drlctl.runtime.messages import TIERS
from drlctl.runtime.text import printable

PLACES: dict[str, tuple[str, ...]] = {
    "cost_ci95": ("low", "high"),
    "cuts": ("device", "edge"),
    "handover_bytes": ("there", "back"),
    "memory_bytes": TIERS,
}
"""Names of the values of fields with several."""
OTHER_PLACES: dict[int, tuple[str, ...]] = {3: TIERS, 2: ("uplink", "wan")}
"""Number of values -> their names in all other fields."""
_SPECIAL = re.compile(r"[&%$#_{}]")
_MINUS = re.compile(r"(?<![\w)])-(?=\d)")


def write_tables(folder: Path, records: Sequence[Record], summary: Summary) -> None:
    """Write all tables into a folder.  Raises OSError."""
    policies = ({"policy": name, **msgspec.to_builtins(policy)} for name, policy in summary.policies.items())
    write_atomically(folder / "requests.csv", as_csv(map(msgspec.to_builtins, records)).encode())
    write_atomically(folder / "policies.csv", as_csv(policies).encode())
    write_atomically(folder / "policies.tex", as_latex(comparison_grid(summary)).encode())


def as_csv(rows: Iterable[Mapping[str, Any]]) -> str:
    """Nested data with a line for each row.  What a row lacks is empty, and what all rows lack has no column."""
    flat = [{_cell(name): _cell(value) for name, value in _flat(row)} for row in rows]
    columns = dict.fromkeys(name for row in flat for name in row)
    text = io.StringIO()
    writer = csv.DictWriter(text, columns, lineterminator="\n")
    writer.writeheader()
    writer.writerows(flat)
    return text.getvalue()


def as_latex(grid: Grid) -> str:
    """A `tabular` that needs no package."""
    lines = [" & ".join(map(_escaped, row)) + r" \\" for row in (grid.header, *grid.rows)]
    columns = "l" + "r" * (len(grid.header) - 1)
    return "\n".join([rf"\begin{{tabular}}{{{columns}}}", r"\hline", lines[0], r"\hline", *lines[1:], r"\hline", r"\end{tabular}", ""])


def _flat(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Nested data as (path, scalar).  Lists of any length, like the seeds, are left out."""
    if isinstance(value, Mapping):
        for name, each in value.items():
            yield from _flat(each, f"{path}.{name}" if path else name)
    elif isinstance(value, list | tuple):
        names = PLACES.get(path.rpartition(".")[2], OTHER_PLACES.get(len(value), ()))
        if len(names) == len(value) and not any(isinstance(each, Mapping) for each in value):
            yield from ((f"{path}.{name}", each) for name, each in zip(names, value, strict=True))
    elif value is not None:
        yield path, value


def _cell(value: Any) -> Any:
    """A value of a CSV file.  Text that a spreadsheet would run as a formula gets an apostrophe in front."""
    if not isinstance(value, str):
        return value
    text = printable(value)
    return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) else text


def _escaped(text: str) -> str:
    text = printable(text)
    return _MINUS.sub("$-$", _SPECIAL.sub(lambda found: f"\\{found[0]}", text.replace("\\", "/").replace("~", " ").replace("^", "")))
