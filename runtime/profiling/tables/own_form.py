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
import unicodedata

from drlctl.runtime.errors import InvalidTable
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.profiling.tables.cells import fill, list_columns
from drlctl.runtime.profiling.tables.config import TableConfig
from drlctl.runtime.profiling.tables.measured import DEFAULT_VARIANT, BlockMeasurement, ExitShares
from drlctl.runtime.storage.tables import MAYBE_THOUSANDS, Row

REQUIRED = ("tier", "block", "seconds", "bytes")
SHARES = ("accuracy", "leaves", "leaving_accuracy")
COLUMNS = (*REQUIRED, "variant", "joules", *SHARES, "model")
MAX_BLOCKS = 1000
"""The highest number of a block."""
_BLOCK = re.compile(r"(\d{1,18})(?:-(\d{1,18}))?")


def read_own_form(rows: list[Row], config: TableConfig) -> list[BlockMeasurement]:
    """The measurements of a table.

    Raises InvalidTable with the line and the column of a wrong cell.
    """
    # Documented column -> the template that a row fills, such as `{seconds}`. The configuration's
    # templates take precedence.
    table = rows[0].table
    templates = {name: f"{{{name}}}" for name in COLUMNS if table.has(name)} | config.columns
    if unknown := sorted({*templates, *config.scale} - set(COLUMNS)):
        raise InvalidTable(
            f"{config.file}: columns and scale can have {', '.join(COLUMNS)}, got {unknown[0]!r}"
        )
    if missing := [name for name in REQUIRED if name not in templates]:
        raise InvalidTable(
            f"{config.file} is in no known form: the documented one needs the columns"
            f" {', '.join(REQUIRED)}, and {', '.join(missing)}"
            f" {'is' if len(missing) == 1 else 'are'} missing; the file has"
            f" {', '.join(table.columns)}"
        )
    if not config.columns:
        table.report_unused([*COLUMNS, "machine", *config.where])

    chosen = select_model_rows(rows, templates.get("model", ""), config)
    used = [
        (row, found)
        for row in chosen
        if (found := _read_measurement(row, templates, config)) is not None
    ]
    _check_machines(used)
    _check_variants(used)
    measured = [found for _, found in used]
    return [*measured, *([make_input_row(config.input_bytes)] if config.input_bytes else [])]


def make_input_row(num_bytes: float) -> BlockMeasurement:
    """The size of the model's input."""
    return BlockMeasurement(tier=None, start=0, stop=0, num_bytes=num_bytes)


def select_model_rows(rows: list[Row], column: str, config: TableConfig) -> list[Row]:
    """The rows of one model; `column` is a text like `{model}`.

    Raises InvalidTable unless it is clear which model is meant.
    """
    if not column:
        return rows
    names = dict.fromkeys(fill(column, row) for row in rows)
    if len(names) == 1 and not config.model:
        return rows
    if config.model not in names:
        problem = f"no model {config.model!r}" if config.model else "several models"
        raise InvalidTable(
            f"{config.file} has {problem}; name one as an argument, or as `model` in a replay:"
            f" {', '.join(names)}"
        )
    return [row for row in rows if fill(column, row) == config.model]


def find_tier(name: str, config: TableConfig, place: str) -> Tier | None:
    """The tier of a machine; None if the machine is not among `config.tiers`.

    Raises InvalidTable for an unknown tier.
    """
    for tier in TIERS:
        # Without `config.tiers`, the table itself names the tiers.
        if (name == config.tiers.get(tier)) if config.tiers else (name.casefold() == tier):
            return tier
    if config.tiers:
        return None
    raise InvalidTable(
        f"{place}, column 'tier': expected device, edge or cloud, got {name!r}; rename it, or say"
        f' in a replay which machine is which tier: tiers = {{ device = "{name}" }}'
    )


def check_block(block: float, row: Row, column: str) -> int:
    """The number of a block, which is in a row's column. Raises InvalidTable above MAX_BLOCKS."""
    if block > MAX_BLOCKS:
        raise row.make_error(
            column,
            f"a table has at most {MAX_BLOCKS} blocks, got block {block:.0f}; correct it, or add up"
            " neighbouring blocks",
        )
    return int(block)


def _check_bytes(row: Row, template: str, config: TableConfig) -> None:
    """Raise InvalidTable for a size like 602.112, whose mark more likely separates thousands."""
    for column in list_columns([template]):
        if "bytes" not in config.scale and MAYBE_THOUSANDS.fullmatch(text := row.text(column)):
            raise row.make_error(
                column, f"expected whole bytes, got {text!r}; write no thousands separators"
            )


def _check_machines(used: list[tuple[Row, BlockMeasurement]]) -> None:
    """Raise InvalidTable if a column `machine` names two machines for one tier and variant.

    Their times would be averaged.
    """
    first: dict[tuple[Tier | None, str], str] = {}
    for row, found in used:
        machine = row.text("machine") if row.table.has("machine") else ""
        if (
            found.stop
            and (other := first.setdefault((found.tier, found.variant), machine)) != machine
        ):
            raise InvalidTable(
                f"{row.place}: expected one machine as the {found.tier}, got {other!r} and"
                f" {machine!r}; remove the rows of one, or choose among them in a description of"
                f' the table: tiers = {{ {found.tier} = "{other}", ... }}'
            )


def _check_variants(used: list[tuple[Row, BlockMeasurement]]) -> None:
    """Raise InvalidTable if the names of two variants differ only in their letter case."""
    first: dict[str, str] = {}
    for row, found in used:
        if not found.stop:
            continue
        other = first.setdefault(found.variant.casefold(), found.variant)
        if other != found.variant:
            raise row.make_error(
                "variant", f"got both {other!r} and {found.variant!r}; spell a variant in one way"
            )


def _read_measurement(
    row: Row, templates: dict[str, str], config: TableConfig
) -> BlockMeasurement | None:
    """Read the measurement in a row, or return None if it is of a machine that is not used.

    `templates` has a template like `{latency_s}` for each column, which the row's cells fill.
    """
    filled = {name: fill(text, row) for name, text in templates.items()}
    start, stop, together = _read_block(filled["block"], config, row.place)
    check_block(stop, row, "block")

    is_input = stop == 0
    if is_input and not filled["tier"]:
        tier = None
    else:
        tier = find_tier(filled["tier"], config, row.place)
    if tier is None and not is_input:
        return None

    _check_bytes(row, templates["bytes"], config)
    numbers = _read_numbers(filled, config, row)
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
        variant=unicodedata.normalize("NFC", filled.get("variant", "")) or DEFAULT_VARIANT,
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


def _read_numbers(cells: dict[str, str], config: TableConfig, row: Row) -> dict[str, float]:
    """The scaled values of the numeric columns that are not empty."""
    numbers = {}
    for name, text in cells.items():
        if name in ("seconds", "bytes", "joules", *SHARES) and text:
            scale = config.scale.get(name, 1.0)
            most = 1 / scale if name in SHARES else math.inf
            numbers[name] = scale * row.parse_number(text, name, most=most)
    return numbers
