"""The description of a table of measurements: its file, rows, columns and units.

A table is a CSV file with the times and sizes of a network's blocks, which are its consecutive
parts. assemble.py makes a profile from it. The "documented form" is drlctl's own set of columns,
such as tier, block, seconds and bytes (own_form.py).
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec
from msgspec.structs import replace

from drlctl.runtime.config.parsing import Config, FilePath, decode_config, load_toml, locate_files
from drlctl.runtime.messages import Tier


class TableConfig(Config, kw_only=True):
    """A table of measurements, and the rows and columns to read from it."""

    file: FilePath
    """CSV file, possibly compressed with gzip."""
    model: str = ""
    """Which model, if the table has several. Otherwise the name that the model gets."""
    tiers: dict[Tier, str] = {}
    """device, edge or cloud -> name of the machine in the table.

    Other machines are left out. Default: the table names the tiers.
    """
    where: dict[str, str] = {}
    """Column -> value. Only rows with these values are read."""
    columns: dict[str, str] = {}
    """Column of the documented form -> its text in another form, such as `"{latency_ms}"`.

    Braces name a column; the rest is constant.
    """
    scale: dict[str, Annotated[float, msgspec.Meta(gt=0)]] = {}
    """Column of the documented form -> factor to its unit: `seconds = 0.001` for milliseconds."""
    first_block: int = 1
    """Number of the first block in the table."""
    input_bytes: int = 0
    """Size of the model's input, if the table has no row for block 0."""
    exits: tuple[int, ...] = ()
    """Blocks with an early exit, if the table has exits after all blocks.

    Default: those with an accuracy in the documented form, else
    none.
    """
    cuts: tuple[int, ...] = ()
    """Blocks after which the network can be cut, besides `exits`.

    Choose some for a network with early exits and more than about 30 blocks,
    because the number of decisions grows with the square. Default: all.
    """
    threshold: float = 0.0
    """Confidence threshold of the early exits, if the table has several."""


class TablesFile(Config, kw_only=True):
    """A file for `drlctl profile --from` that describes the tables of one model."""

    tables: Annotated[tuple[TableConfig, ...], msgspec.Meta(min_length=1)]


def load_tables(path: Path, model: str = "") -> tuple[TableConfig, ...]:
    """The tables that a TOML file describes, or the one table of any other file.

    `model` selects the model if a table has several, and else names it. Raises InvalidConfig for a
    wrong description.
    """
    if path.suffix.lower() != ".toml":
        return (TableConfig(file=str(path), model=model),)
    tables = decode_config(load_toml(path), TablesFile, str(path)).tables
    return tuple(
        locate_files(replace(table, model=model or table.model), path.parent) for table in tables
    )
