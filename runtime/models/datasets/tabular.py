"""Reads tabular examples from a CSV file: one in each row, with an optional column of labels."""

from __future__ import annotations

import math
import re
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

import numpy as np

from drlctl.runtime.artifacts.tensor_types import TEXT, TensorType
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.storage.class_names import compose_accents
from drlctl.runtime.storage.tables import Row, Table, read_table

LABEL_COLUMNS = ("label", "labels", "class", "target")
MAX_LABEL = 2**31
_TRUTHS = {"false": 0, "true": 1}
"""pandas writes these words for its one-hot columns."""
_NUMBER = re.compile(r"[-+]?[.,]?\d[\d.,]*([eE][-+]?\d+)?")


class Features(NamedTuple):
    """The columns of a table that fill a network's inputs."""

    table: Table
    columns: dict[str, list[str]]
    """Name of an input -> its columns."""

    def read(self, name: str, dtype: str) -> np.ndarray:
        """The values of an input, [N, its number of columns]. Raises InvalidDataset."""
        return np.array(
            [
                [_read_cell(row, column, dtype) for column in self.columns[name]]
                for row in self.table.rows
            ],
            str if dtype == TEXT else dtype,
        )

    def read_for(self, name: str, own: TensorType) -> np.ndarray:
        """The values of an input, with its type. Raises InvalidDataset."""
        values = self.read(name, own.dtype)
        width = values.shape[1]
        if width == 1 and len(own.shape or ()) == 1:
            return values[:, 0]

        expected = own.shape[-1] if own.shape else None
        if expected not in (None, width):
            raise InvalidDataset(
                f"the input {own.name!r} is {own}, but {self.table.path} has {width} columns for"
                f" it: {', '.join(self.columns[name]):.200}; keep only the features, in the"
                " network's order, and name the column of labels `label`"
            )
        return values


def read_features(path: Path, names: Collection[str]) -> tuple[Features, str]:
    """The features in a CSV file, and the name of its column of labels, or "" without one.

    If the table has a column for each of several inputs `names`, these are the features. Otherwise
    the columns of numbers, but for the labels and an unnamed index, are one input, in the file's
    order.

    Raises InvalidDataset.
    """
    table = read_table(path, [*LABEL_COLUMNS, *names], InvalidDataset)
    inputs = [table.find([name]) for name in names]
    label = table.find(name for name in LABEL_COLUMNS if table.find([name]) not in inputs)
    if len(names) <= 1:
        columns = [column for column in table.columns if column != label]
        if not columns:
            raise InvalidDataset(f"{path} must have a named column for each feature, got none")
        # Beside numbers, a column without any has names or remarks.
        columns = [column for column in columns if _has_numbers(table, column)] or columns
        table.report_unused([*columns, label])
        return Features(table, {"input": columns}), label

    for name in names:
        table.locate(name)  # raises for a missing column
    table.report_unused([*names, label])
    return Features(table, {name: [name] for name in names}), label


def read_labels(table: Table, column: str) -> tuple[np.ndarray, tuple[str, ...]]:
    """The labels, int64 [N], and the sorted names that they index.

    Labels that are numbers index the network's outputs, and have no names. Raises InvalidDataset.
    """
    cells = [compose_accents(row.text(column)) for row in table.rows]
    if "" in cells:
        raise table.rows[cells.index("")].make_error(column, "expected a label, got nothing")
    if 2 * sum(bool(_NUMBER.fullmatch(cell)) for cell in cells) >= len(cells):
        numbers = [_read_whole(row, column, 0, MAX_LABEL) for row in table.rows]
        return np.array(numbers, np.int64), ()

    classes, labels = np.unique(cells, return_inverse=True)
    return labels.astype(np.int64), tuple(classes.tolist())


def _has_numbers(table: Table, column: str) -> bool:
    cells = (row.text(column) for row in table.rows)
    return any(_NUMBER.fullmatch(cell) or cell.casefold() in _TRUTHS for cell in cells)


def _read_cell(row: Row, column: str, dtype: str) -> str | float:
    if dtype == TEXT:
        return row.text(column)
    if (word := row.text(column).casefold()) in _TRUTHS:
        return _TRUTHS[word]
    if dtype == "bool":
        return _read_whole(row, column, 0, 1)
    if dtype.startswith("float"):
        value = row.number(column, least=-math.inf)
        if abs(value) > float(np.finfo(dtype).max):
            raise row.make_error(column, f"{value:g} is too large for {dtype}")
        return value

    # Beyond 2^53, a float no longer has all digits.
    limits = np.iinfo(dtype)
    return _read_whole(row, column, max(limits.min, 1 - 2**53), min(limits.max, 2**53 - 1))


def _read_whole(row: Row, column: str, least: int, most: int) -> int:
    value = row.number(column, least=least, most=most)
    if not value.is_integer():
        raise row.make_error(column, f"expected a whole number, got {row.text(column)!r}")
    return int(value)
