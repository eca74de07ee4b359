"""A benchmark's tables: printed as Markdown, and saved as JSON with the commit that was measured.

Every run saves into a new folder under runs/benchmarks/. To publish a table, copy its file into
benchmarks/results/, from which `python -m docs.generate` fills the documentation. publish.py does
both for the tables that are there already.
"""

from __future__ import annotations

import hashlib
import math
import shlex
import subprocess
import sys
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np

import drlctl
from drlctl.experiments.results.stats import estimate_saving
from drlctl.runtime.host.limits import describe_processor
from drlctl.runtime.storage.files import write_atomically

if TYPE_CHECKING:
    from numpy.typing import ArrayLike

    from drlctl.experiments.results.difference import Difference

ROOT = Path(__file__).parents[1]
PUBLISHED = ROOT / "benchmarks" / "results"
RUNS = Path("runs", "benchmarks")
CODE = (":!benchmarks/results", ":!docs", ":!tests", ":!*.md")
"""The files on which a measurement may depend, for git. Publishing a table changes none."""
FIGURE_COLUMNS = {"figure": "", "value": ".1f"}
"""The columns of a table of single figures."""


class Interval(msgspec.Struct, frozen=True, tag="interval"):
    """A mean and its confidence interval, shown as `+5.8 (+3.6 to +8.1)`."""

    mean: float
    low: float
    high: float


class Margin(msgspec.Struct, frozen=True, tag="margin"):
    """A mean and half the width of its symmetric confidence interval, shown as `+2.9 ±4.7`."""

    mean: float
    margin: float


class Share(msgspec.Struct, frozen=True, tag="share"):
    """A part of a whole, shown as `191 of 200`."""

    count: int
    total: int


Cell = str | int | float | Interval | Margin | Share | None


class Provenance(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How a table was measured."""

    command: str
    version: str
    commit: str
    """Empty outside a git clone."""
    is_dirty: bool | None
    """Whether the code had uncommitted changes; None if that is unknown."""
    date: str
    host: str
    note: str = ""


class Table(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of a JSON file."""

    title: str
    """What the figures are, with their unit, and whether they are simulated."""
    provenance: Provenance
    columns: dict[str, str]
    """Heading -> the format of the column's floats, such as `+.1f`."""
    rows: list[list[Cell]]

    def format_header(self) -> str:
        return f"{self.title}:\n\n{_join(self.columns)}\n{'|---' * len(self.columns)}|"

    def format_row(self, row: Iterable[Cell]) -> str:
        cells = zip(row, self.columns.values(), strict=True)
        return _join(format_cell(cell, spec) for cell, spec in cells)

    def encode(self) -> bytes:
        """JSON with a line for each row, so that a diff shows which rows have changed."""
        without_rows = _encode(msgspec.structs.replace(self, rows=[]), indent=2)
        rows = b",".join(b"\n    " + _encode(row, indent=0) for row in self.rows)
        return without_rows.replace(b'"rows": []', b'"rows": [%b\n  ]' % rows) + b"\n"


class TableWriter:
    """Prints and saves a table row by row, so that an interrupted run keeps what it measured."""

    def __init__(self, table: Table, path: Path) -> None:
        self._table = table
        self._path = path

    @property
    def picture_path(self) -> Path:
        """Where a benchmark may save a picture, which is then published with the table."""
        return self._path.with_suffix(".png")

    def add(self, *row: Cell) -> None:
        print(self._table.format_row(row), flush=True)
        self._table.rows.append([_spell_if_not_finite(cell) for cell in row])
        self._path.write_bytes(self._table.encode())


class Recorder:
    """The tables of one run. Create it before measuring, because it notes the commit."""

    def __init__(self) -> None:
        now = datetime.now(UTC)
        commit = _run_git("rev-parse", "HEAD")
        changes = _run_git("status", "--porcelain", "--", *CODE)
        self.provenance = Provenance(
            command=shlex.join(["python", *sys.orig_argv[1:]]),
            version=drlctl.__version__,
            commit=commit or "",
            is_dirty=None if changes is None else bool(changes),
            date=now.date().isoformat(),
            host=describe_processor(),
        )
        self._folder = RUNS.absolute() / f"{now:%Y%m%d-%H%M%S-%f}"

    def start_table(self, name: str, title: str, columns: dict[str, str]) -> TableWriter:
        """Print the header of a table that is saved as NAME.json. The arguments are `Table`'s."""
        table = Table(title, self.provenance, columns, rows=[])
        path = self._folder / f"{name}.json"
        self._folder.mkdir(parents=True, exist_ok=True)
        print(f"\nSaving to {path}\n{table.format_header()}", flush=True)
        return TableWriter(table, path)

    def save_figures(self, name: str, title: str, figures: dict[str, Cell]) -> None:
        """Print and save single figures by their labels. A page can show several such as one."""
        table = self.start_table(name, title, FIGURE_COLUMNS)
        for label, value in figures.items():
            table.add(label, value)


class _JournalFile(msgspec.Struct):
    provenance: Provenance
    results: dict[str, Any]
    inputs_digest: str = ""


class Journal:
    """Keeps the results of a long run's parts in a file, so that a stopped run can go on.

    `results` begins with those of an earlier run, if that had the same command, code and `inputs`.
    """

    def __init__(self, path: Path, provenance: Provenance, inputs: bytes = b"") -> None:
        self._path = path
        self._saved = _JournalFile(provenance, {}, hashlib.sha256(inputs).hexdigest())
        if path.exists():
            earlier = msgspec.json.decode(path.read_bytes(), type=_JournalFile)
            is_same_command = earlier.provenance.command == provenance.command
            has_same_inputs = earlier.inputs_digest == self._saved.inputs_digest
            if is_same_command and has_same_inputs and is_current(earlier.provenance):
                self._saved.results = earlier.results
        self.results = self._saved.results

    def add(self, part: str, result: object) -> None:
        self.results[part] = result
        write_atomically(self._path, msgspec.json.encode(self._saved))


def is_current(origin: Provenance) -> bool:
    """Whether the present code has made a measurement."""
    is_exact = bool(origin.commit) and origin.is_dirty is False
    return is_exact and is_present_code(origin.commit)


def is_present_code(commit: str) -> bool:
    """Whether the tracked code of this clone equals that of a commit."""
    return _run_git("diff", "--name-only", commit, "--", *CODE) == ""


def read_table(path: Path) -> Table:
    return msgspec.json.decode(path.read_bytes(), type=Table)


def express_in_percent(difference: Difference | None) -> Cell:
    """A relative difference in cost; the absolute one as text if a cost is not positive."""
    if difference is None:
        return None
    if (share := difference.relative) is None:
        return f"absolute: {difference.phrase}"
    return Interval(100 * share.mean, 100 * share.low, 100 * share.high)


def estimate_gap(costs_by_training: ArrayLike, reference: np.ndarray) -> Interval:
    """Percent by which costs [trainings, episodes] exceed those of a reference [episodes].

    The 95 % interval covers both the episodes and the trainings.
    """
    costs = np.asarray(costs_by_training)
    saving = estimate_saving(
        list(costs.mean(axis=0)[:, None]), list(reference[:, None]), [costs.mean(axis=1)]
    )
    assert saving is not None, "the costs of requests are positive"
    gap = -saving
    return Interval(100 * gap.mean, 100 * gap.low, 100 * gap.high)


def format_cell(cell: Cell, spec: str) -> str:
    """The text of a cell. An int has no decimals, whatever the format of its column."""
    if cell is None or isinstance(cell, str):
        return " ".join((cell or "").split()).replace("|", "\\|")
    if isinstance(cell, Share):
        return f"{cell.count} of {cell.total}"
    if isinstance(cell, Margin):
        return f"{format_cell(cell.mean, spec)} ±{format_cell(cell.margin, spec.lstrip('+'))}"
    if isinstance(cell, Interval):
        mean, low, high = (format_cell(each, spec) for each in (cell.mean, cell.low, cell.high))
        return f"{mean} ({low} to {high})"

    if isinstance(cell, int):
        spec = "+d" if spec.startswith("+") else "d"
    text = format(cell, spec)
    rounds_to_zero = not text.strip("+-0.%")
    return text.lstrip("+-") if rounds_to_zero else text


def _join(texts: Iterable[str]) -> str:
    return f"| {' | '.join(texts)} |"


def _spell_if_not_finite(cell: Cell) -> Cell:
    """JSON has no infinity and no NaN, so they would become empty cells."""
    return str(cell) if isinstance(cell, float) and not math.isfinite(cell) else cell


def _encode(value: object, indent: int) -> bytes:
    encoded = msgspec.json.encode(value, enc_hook=lambda numpy_scalar: numpy_scalar.item())
    return msgspec.json.format(encoded, indent=indent)


def _run_git(*arguments: str) -> str | None:
    """The output of git for this clone; None if it is no clone, or if git is not installed."""
    command = ["git", "--git-dir=.git", *arguments]
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    except FileNotFoundError, subprocess.CalledProcessError:
        return None
    return done.stdout.strip()
