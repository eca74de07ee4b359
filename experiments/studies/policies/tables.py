"""A run's results as flat tables: CSV files that pandas reads, and LaTeX.

requests.csv    one line per request and policy, with every field of its record
policies.csv    one line per policy, with every number of its summary
policies.tex    the table that the terminal shows

Columns have the names of the fields in records.jsonl and summary.json, joined by dots: `breakdown.queue_s.edge`.  Units are SI.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec

from drlctl.experiments.output.tables import as_csv, as_latex
from drlctl.experiments.results.records import Record
from drlctl.experiments.studies.policies.summary import Summary
from drlctl.experiments.studies.policies.table import comparison_grid
from drlctl.runtime.files import write_atomically


def write_tables(folder: Path, records: Sequence[Record], summary: Summary) -> None:
    """Write all tables into a folder.  Raises OSError."""
    policies = ({"policy": name, **msgspec.to_builtins(policy)} for name, policy in summary.policies.items())
    write_atomically(folder / "requests.csv", as_csv(map(msgspec.to_builtins, records)).encode())
    write_atomically(folder / "policies.csv", as_csv(policies).encode())
    write_atomically(folder / "policies.tex", as_latex(comparison_grid(summary)).encode())
