"""Reads a CSV table with the measured times and sizes of a model's blocks.

Blocks are consecutive parts of its network.

The table has the following columns, or a TableConfig maps its own columns to them.

    tier,block,seconds,bytes              required
    variant,joules                        optional
    accuracy,leaves,leaving_accuracy      optional: a block with an accuracy has an exit
    model                                 optional, for a table of several models

A row is one block on one tier. `block` 0 is the input, which has only `bytes`. `2-5` are the blocks
after cut 2 up to cut 5, measured in one go. A measurement has the cuts around its blocks as `start`
and `stop`, and both are 0 for the input.
"""

from __future__ import annotations

import math
import re

from drlctl.runtime.errors import InvalidTable
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.profiling.tables.cells import CsvRow, to_number
from drlctl.runtime.profiling.tables.config import TableConfig
from drlctl.runtime.profiling.tables.measured import DEFAULT_VARIANT, BlockMeasurement, ExitShares

REQUIRED = ("tier", "block", "seconds", "bytes")
SHARES = ("accuracy", "leaves", "leaving_accuracy")
COLUMNS = (*REQUIRED, "variant", "joules", *SHARES, "model")
_BLOCK = re.compile(r"(\d+)(?:-(\d+))?")


def read_own_form(rows: list[CsvRow], config: TableConfig) -> list[BlockMeasurement]:
    """The measurements of a table.

    Raises InvalidTable with the line and the column of a wrong cell.
    """
    # Documented column -> the template that a row fills, such as `{seconds}`. The configuration's
    # templates take precedence.
    templates = {name: f"{{{name}}}" for name in COLUMNS if name in rows[0].cells} | config.columns
    if unknown := sorted({*templates, *config.scale} - set(COLUMNS)):
        raise InvalidTable(
            f"{config.file}: columns and scale can have {', '.join(COLUMNS)}, got {unknown[0]!r}"
        )
    if missing := [name for name in REQUIRED if name not in templates]:
        raise InvalidTable(
            f"{config.file} is in no known form: the documented one needs the columns"
            f" {', '.join(REQUIRED)}, and {', '.join(missing)}"
            f" {'is' if len(missing) == 1 else 'are'} missing; the file has"
            f" {', '.join(rows[0].cells)}"
        )

    chosen = select_model_rows(rows, templates.get("model", ""), config)
    used = [
        (row, found)
        for row in chosen
        if (found := _read_measurement(row, templates, config)) is not None
    ]
    _check_machines(used)
    measured = [found for _, found in used]
    return [*measured, *([make_input_row(config.input_bytes)] if config.input_bytes else [])]


def make_input_row(num_bytes: float) -> BlockMeasurement:
    """The size of the model's input."""
    return BlockMeasurement(tier=None, start=0, stop=0, num_bytes=num_bytes)


def select_model_rows(rows: list[CsvRow], column: str, config: TableConfig) -> list[CsvRow]:
    """The rows of one model; `column` is a text like `{model}`.

    Raises InvalidTable unless it is clear which model is meant.
    """
    if not column:
        return rows
    names = dict.fromkeys(row.fill(column) for row in rows)
    if len(names) == 1 and not config.model:
        return rows
    if config.model not in names:
        problem = f"no model {config.model!r}" if config.model else "several models"
        raise InvalidTable(
            f"{config.file} has {problem}; name one as an argument, or as `model` in a replay:"
            f" {', '.join(names)}"
        )
    return [row for row in rows if row.fill(column) == config.model]


def find_tier(name: str, config: TableConfig, place: str) -> Tier | None:
    """The tier of a machine; None if the machine is not among `config.tiers`.

    Raises InvalidTable for an unknown tier.
    """
    for tier in TIERS:
        # Without `config.tiers`, the table itself names the tiers.
        if name == config.tiers.get(tier, "" if config.tiers else tier):
            return tier
    if config.tiers:
        return None
    raise InvalidTable(
        f"{place}, column 'tier': expected device, edge or cloud, got {name!r}; rename it, or say"
        f' in a replay which machine is which tier: tiers = {{ device = "{name}" }}'
    )


def _check_machines(used: list[tuple[CsvRow, BlockMeasurement]]) -> None:
    """Raise InvalidTable if a column `machine` names two machines for one tier and variant.

    Their times would be averaged.
    """
    first: dict[tuple[Tier | None, str], str] = {}
    for row, found in used:
        machine = row.cells.get("machine", "")
        if (
            found.stop
            and (other := first.setdefault((found.tier, found.variant), machine)) != machine
        ):
            raise InvalidTable(
                f"{row.place}: expected one machine as the {found.tier}, got {other!r} and"
                f" {machine!r}; remove the rows of one, or choose among them in a description of"
                f' the table: tiers = {{ {found.tier} = "{other}", ... }}'
            )


def _read_measurement(
    row: CsvRow, templates: dict[str, str], config: TableConfig
) -> BlockMeasurement | None:
    """Read the measurement in a row, or return None if it is of a machine that is not used.

    `templates` has a template like `{latency_s}` for each column, which the row's cells fill.
    """
    filled = {name: row.fill(text) for name, text in templates.items()}
    start, stop, together = _read_block(filled["block"], config, row.place)

    is_input = stop == 0
    if is_input and not filled["tier"]:
        tier = None
    else:
        tier = find_tier(filled["tier"], config, row.place)
    if tier is None and not is_input:
        return None

    numbers = _read_numbers(filled, config, row.place)
    if "seconds" not in numbers and not is_input:
        raise InvalidTable(
            f"{row.place}, column 'seconds': it is empty; only block 0, the input, has no time"
        )

    exit = None
    if "accuracy" in numbers:
        exit = ExitShares(**{name: numbers[name] for name in SHARES if name in numbers})
    return BlockMeasurement(
        tier=tier,
        start=start,
        stop=stop,
        variant=filled.get("variant") or DEFAULT_VARIANT,
        together=together,
        seconds=numbers.get("seconds"),
        num_bytes=numbers.get("bytes"),
        joules=numbers.get("joules"),
        exit=exit,
    )


def _read_block(text: str, config: TableConfig, place: str) -> tuple[int, int, bool]:
    """Read the column `block` as (start, stop, whether it is a range).

    It has the number of one block, or the two cuts around several blocks that were measured
    together.
    """
    # Group 1 is the first number, and group 2 the one after a dash.
    block = _BLOCK.fullmatch(text)
    if block is None or (block[2] and int(block[1]) >= int(block[2])):
        raise InvalidTable(
            f"{place}, column 'block': expected a number like 3, or two cuts like 2-5, got {text!r}"
        )
    if block[2]:
        return int(block[1]), int(block[2]), True

    # A table may number its first block 0 in place of 1.
    stop = int(block[1]) + 1 - config.first_block
    return max(0, stop - 1), stop, False


def _read_numbers(cells: dict[str, str], config: TableConfig, place: str) -> dict[str, float]:
    """The scaled values of the numeric columns that are not empty."""
    numbers = {}
    for name, text in cells.items():
        if name in ("seconds", "bytes", "joules", *SHARES) and text:
            scale = config.scale.get(name, 1.0)
            most = 1 / scale if name in SHARES else math.inf
            numbers[name] = scale * to_number(text, place, name, most=most)
    return numbers
