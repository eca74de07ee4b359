"""The tables of a report as files: each `Sheet` as CSV, and each named `Grid` as LaTeX.

pandas can read the CSV files.

Nested values become columns. For example, `{"link_bytes": [7, 0]}` gives the columns
`link_bytes.uplink` and `link_bytes.wan`.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from drlctl.runtime.console.report import Grid, Report, Sheet
from drlctl.runtime.host.safe_text import make_printable
from drlctl.runtime.messages import TIERS
from drlctl.runtime.storage.files import write_atomically

PLACES: dict[str, tuple[str, ...]] = {
    "accuracy_range": ("low", "high"),
    "cost_ci95": ("low", "high"),
    "cuts": ("device", "edge"),
    "memory_bytes": TIERS,
    "seeds": (),
}
"""Field that holds several values -> the names of these values in the column titles."""
OTHER_PLACES: dict[int, tuple[str, ...]] = {3: TIERS, 2: ("uplink", "wan")}
"""Number of values -> their names in all other fields."""
_SPECIAL = re.compile(r"[&%$#_{}]")
_MINUS = re.compile(r"(?<![\w)])-(?=\d)")


def write_tables(report: Report, folder: Path) -> None:
    """Write each sheet as NAME.csv and each grid with a name as NAME.tex. Raises OSError."""
    for block in report.blocks:
        if isinstance(block, Sheet):
            write_atomically(
                folder / f"{block.name}.csv", as_csv(map(msgspec.to_builtins, block.rows)).encode()
            )
        elif isinstance(block, Grid) and block.name:
            write_atomically(folder / f"{block.name}.tex", as_latex(block).encode())


def as_csv(rows: Iterable[Mapping[str, Any]]) -> str:
    """Format nested data as CSV, one line per row.

    A missing value is an empty cell. A field that all rows lack has no column.
    """
    flat = [
        {_escape_cell(name): _escape_cell(value) for name, value in _flatten(row)} for row in rows
    ]
    columns = dict.fromkeys(name for row in flat for name in row)
    text = io.StringIO()
    writer = csv.DictWriter(text, columns, lineterminator="\n")
    writer.writeheader()
    writer.writerows(flat)
    return text.getvalue()


def as_latex(grid: Grid) -> str:
    """A `tabular` that needs no package, after a comment with its source."""
    lines = [
        " & ".join(_escape_latex(str(cell)) for cell in row) + r" \\"
        for row in (grid.header, *grid.rows)
    ]
    columns = "l" + "r" * (len(grid.header) - 1)
    return "\n".join(
        [
            *([f"% {grid.source.upper()}"] if grid.source else []),
            rf"\begin{{tabular}}{{{columns}}}",
            r"\hline",
            lines[0],
            r"\hline",
            *lines[1:],
            r"\hline",
            r"\end{tabular}",
            "",
        ]
    )


def _flatten(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Nested data as (path, scalar). Lists of any length, like the seeds, are left out."""
    if isinstance(value, Mapping):
        for name, each in value.items():
            yield from _flatten(each, f"{path}.{name}" if path else name)
    elif isinstance(value, list | tuple):
        names = PLACES.get(path.rpartition(".")[2], OTHER_PLACES.get(len(value), ()))
        if len(names) == len(value) and not any(isinstance(each, Mapping | str) for each in value):
            yield from ((f"{path}.{name}", each) for name, each in zip(names, value, strict=True))
    elif value is not None:
        yield path, value


def _escape_cell(value: Any) -> Any:
    """A value of a CSV file.

    Text that a spreadsheet would run as a formula gets an apostrophe in front.
    """
    if not isinstance(value, str):
        return value
    text = make_printable(value)
    if text.lstrip().startswith(("=", "+", "-", "@")):
        return f"'{text}"
    return text


def _escape_latex(text: str) -> str:
    text = make_printable(text)
    text = text.replace("\\", "/").replace("~", " ").replace("^", "")
    text = _SPECIAL.sub(lambda found: f"\\{found[0]}", text)
    text = text.replace("<", "$<$").replace(">", "$>$")  # the default font has ¡ and ¿ there
    return _MINUS.sub("$-$", text)
