"""Reads a CSV table of a network's measured times and sizes.

A profile is made from such a table without running the model.

A block is the table's word for a stage. A table has drlctl's own columns (own_form.py), or the form
of one of these publications, which its columns reveal:

Scission    Lockhart et al., "Scission: performance-driven and context-aware cloud-edge distribution
            of deep neural networks", UCC 2020
PORTEND     Ebrahimi et al., "PORTEND: a joint performance model for partitioned early-exiting
            DNNs", ICPADS 2023
DynaSplit   "DynaSplit: a hardware-software co-design framework for energy-aware inference on edge",
            arXiv 2410.23881
SplitRL     Shrestha, "Learning optimal split points", github.com/riwaj666/SplitRL_V1, with the
            measurements of arXiv 2601.08025
"""

from __future__ import annotations

import math
import re
from pathlib import Path

from msgspec.structs import replace

from drlctl.runtime.errors import InvalidTable
from drlctl.runtime.profiling.tables.cells import fill, list_columns, read_rows
from drlctl.runtime.profiling.tables.config import TableConfig
from drlctl.runtime.profiling.tables.measured import BlockMeasurement, ExitShares
from drlctl.runtime.profiling.tables.own_form import (
    COLUMNS,
    check_block,
    find_tier,
    make_input_row,
    read_own_form,
    select_model_rows,
)
from drlctl.runtime.storage.tables import Row
from drlctl.runtime.storage.text import read_text


def read_table(config: TableConfig) -> list[BlockMeasurement]:
    """The measurements of a table in a published form or the documented one.

    Raises InvalidTable with the wrong line and column.
    """
    published = [column for _, columns in _FORMS for column in columns]
    expected = [*COLUMNS, *(list_columns(config.columns.values()) or published)]
    rows = read_rows(Path(config.file), config.where, expected)
    known = [
        read
        for read, columns in _FORMS
        if all(map(rows[0].table.has, columns)) and not config.columns
    ]
    measured = (known[0] if known else read_own_form)(rows, config)
    for tier, machine in config.tiers.items():
        if all(each.tier != tier for each in measured):
            raise InvalidTable(
                f"{config.file} has no machine {machine!r}, which `tiers` calls {tier}"
            )
    return measured


def _read_block(row: Row, column: str) -> int:
    return check_block(row.number(column), row, column)


# ---------------------------------------------------------------- Scission

_SCISSION_SIDES = {"inception_v3": 299, "xception": 299}
"""Sides of the input images in pixels, of the models in Keras that do not take 224."""


def _read_scission(rows: list[Row], config: TableConfig) -> list[BlockMeasurement]:
    columns = {
        "tier": "{tier}",
        "block": "{block_index}",
        "seconds": "{latency_s}",
        "bytes": "{output_bytes}",
        "model": "{model}",
    }
    if config.tiers:
        columns["tier"] = "{machine}"

    # By default, the input is a square image with three channels of float32.
    input_bytes = (
        config.input_bytes
        or 3 * 4 * _SCISSION_SIDES.get(config.model or fill("{model}", rows[0]), 224) ** 2
    )
    return read_own_form(
        rows, replace(config, columns=columns, first_block=0, input_bytes=input_bytes)
    )


# ---------------------------------------------------------------- DynaSplit


def _read_dynasplit(rows: list[Row], config: TableConfig) -> list[BlockMeasurement]:
    """Read a table of DynaSplit, in which each row is a whole request.

    An edge board (here the device) runs the first `layer` blocks, and a server (here the edge) runs
    the rest.

    A variant is a setting of the hardware: MHz of the board, its accelerator, and whether the
    server uses its GPU.
    """
    last = max(_read_block(row, "layer") for row in rows)
    measured = []
    for row in rows:
        cut = _read_block(row, "layer")
        variant = fill("{cpu-freq}-{edge-accelerator}-{server-accelerator}", row)
        # Each side has a pair: (seconds, joules).
        board = row.number("avg latency edge (ms)") / 1e3, row.number("avg energy edge (J)")
        server = row.number("avg latency cloud (ms)") / 1e3, row.number("avg energy cloud (J)")
        if cut == 0:  # the board only prepares the input, which the profile counts on the server
            server = (board[0] + server[0], board[1] + server[1])

        predictions = (
            ExitShares(row.number("accuracy", most=1)) if row.table.has("accuracy") else None
        )
        sent_bytes = row.number("tensor size (KB)") * 1024

        # This has only the size of the data at the cut. Copies of it get the times of the two
        # sides, each measured in one go.
        at_cut = BlockMeasurement(
            tier=None, start=0, stop=0, variant=variant, together=True, num_bytes=sent_bytes
        )
        if cut == 0:
            measured.append(at_cut)
        else:
            ends = predictions if cut == last else None
            measured.append(
                replace(
                    at_cut, tier="device", stop=cut, seconds=board[0], joules=board[1], exit=ends
                )
            )
        if cut < last:
            rest = replace(
                at_cut, tier="edge", start=cut, stop=last, num_bytes=None, exit=predictions
            )
            measured.append(replace(rest, seconds=server[0], joules=server[1]))
    return measured


# ---------------------------------------------------------------- SplitRL

_SPLITRL_BYTES_PER_S = 1e8
"""The table has times of transfers, and no sizes.

A cut gets the size that takes its time at this rate, about that of the testbed.
"""
_SPLITRL_INPUT_BYTES = 8 * 3 * 224 * 224 * 4
"""A batch of eight images. No row sends it."""


def _read_splitrl(rows: list[Row], config: TableConfig) -> list[BlockMeasurement]:
    """Read a table of SplitRL, in which each row is a whole request.

    The first machine (here the device) runs the blocks up to the split point, and the edge runs the
    rest.
    """
    rows = select_model_rows(rows, "{Model name}", config)
    last = 1 + max(_read_block(row, "Split point") for row in rows)
    measured = [make_input_row(_SPLITRL_INPUT_BYTES)]
    for row in rows:
        cut = _read_block(row, "Split point")
        first = BlockMeasurement(tier="device", start=0, stop=cut, together=True)
        sent_bytes = row.number("Network Transfer Time (s)") * _SPLITRL_BYTES_PER_S
        measured.append(
            replace(first, seconds=row.number("Partition 1 exec time (s)"), num_bytes=sent_bytes)
        )
        measured.append(
            replace(
                first,
                tier="edge",
                start=cut,
                stop=last,
                seconds=row.number("Partition 2 exec time (s)"),
            )
        )
    return measured


# ---------------------------------------------------------------- PORTEND

_PORTEND_TIERS = {"device": "a1.medium", "edge": "m4.large", "cloud": "g4dn.xlarge"}
"""The machines of the paper's Fig. 3."""
_PICKLE_BYTES = 871
"""Bytes that Python's pickle adds to a tensor."""


def _read_portend(rows: list[Row], config: TableConfig) -> list[BlockMeasurement]:
    """`partition_latency.csv.gz` has the time of every range of blocks.

    Exits and shapes are in the files beside it.

    The time of a block is what it adds to the range from the first block on.
    """
    folder = Path(config.file).parent
    rows = select_model_rows(rows, "{model}", config)
    config = replace(config, model=rows[0].text("model"), tiers=config.tiers or _PORTEND_TIERS)
    sizes = _read_portend_bytes(folder / "intermediate_data.txt", config.model)
    exits = _read_portend_exits(folder / "exit_rates.csv.gz", config)
    from_first = {}  # (tier, block) -> median seconds from the first block up to this one
    for row in rows:
        tier = find_tier(row.text("instance"), config, row.place)
        if (
            tier is not None
            and row.text("partition_start") == "1"
            and row.text("cores") in ("", "1core")
        ):
            times = [
                row.number(column) / 1e3
                for column in ("latency_1", "latency_2", "latency_3")
                if row.text(column)
            ]
            if not times:
                raise InvalidTable(
                    f"{row.place}: expected a time in latency_1, latency_2 or latency_3, got none"
                )
            from_first[tier, _read_block(row, "partition_end")] = sorted(times)[len(times) // 2]

    measured = [make_input_row(sizes[0])]
    before_s = dict.fromkeys(config.tiers, 0.0)
    # In the order of the blocks.
    for (tier, block), seconds in sorted(from_first.items(), key=lambda item: item[0][1]):
        added_s = max(0.0, seconds - before_s[tier])
        before_s[tier] = max(seconds, before_s[tier])
        size = sizes[block] if block < len(sizes) else None
        measured.append(
            BlockMeasurement(
                tier=tier,
                start=block - 1,
                stop=block,
                seconds=added_s,
                num_bytes=size,
                exit=exits.get(block),
            )
        )
    return measured


def _read_portend_bytes(path: Path, model: str) -> list[int]:
    """Read the bytes at each cut but the last from the shapes in a text file.

    The file has `--- MODEL DATA`, and then `{0: torch.Size([1, 3, 32, 32]), ...}`.
    """
    if not path.exists():
        raise InvalidTable(f"cannot read {path}, which has the shapes for the table beside it")

    text = read_text(path, InvalidTable)
    found = re.search(rf"-+\s+{re.escape(model)}\s+\w+\s+(\{{0: .*\}})", text)
    if found is None:
        raise InvalidTable(
            f"{path} has no shapes of model {model!r}, which the table beside it has"
        )

    shapes = re.findall(r"Size\(\[([\d, ]+)\]\)", found[1])
    return [4 * math.prod(map(int, shape.split(","))) + _PICKLE_BYTES for shape in shapes]


def _read_portend_exits(path: Path, config: TableConfig) -> dict[int, ExitShares]:
    """Block -> the predictions of its exit, on the validation split.

    The table has the confident predictions of each exit alone. So exits are assumed to be correct
    where the exits before them were.
    """
    rows = read_rows(path, {"model": config.model, "split": "validation"}, ["exit_partition"])
    # (block, threshold) -> (inputs that leave at its exit, those of them that are correct).
    counts = {}
    for row in rows:
        last_block = row.text("exit_partition").strip("[]").rpartition(",")[2]
        block = int(row.parse_number(last_block, "exit_partition"))
        counts[block, row.number("threshold")] = row.number("n_exited"), row.number("n_correct")

    last = max(block for block, _ in counts)
    exits = {}
    gone = 0.0
    gone_correct = 0.0
    for block in (*sorted(config.exits), last):
        if (block, config.threshold) not in counts or (block, 1.0) not in counts:
            thresholds = ", ".join(
                f"{threshold:g}" for threshold in sorted({threshold for _, threshold in counts})
            )
            raise InvalidTable(
                f"{path} has no exit after block {block} with threshold {config.threshold:g}; it"
                f" has blocks 1 to {last} and thresholds {thresholds}"
            )

        # With threshold 1, every input leaves. `sure` inputs leave at the chosen threshold, and
        # `gone` ones have left at earlier exits.
        (total, num_correct), (sure, sure_correct) = (
            counts[block, 1.0],
            counts[block, config.threshold],
        )
        exits[block] = ExitShares(
            accuracy=num_correct / total,
            leaves=(sure - gone) / total,
            leaving_accuracy=max(0.0, sure_correct - gone_correct) / max(sure - gone, 1.0),
            staying_accuracy=(num_correct - sure_correct) / max(total - sure, 1.0),
        )
        gone = sure
        gone_correct = sure_correct
    return exits


_FORMS = (
    (_read_scission, {"tier", "machine", "model", "block_index", "latency_s", "output_bytes"}),
    (_read_portend, {"instance", "model", "partition_start", "partition_end", "latency_1"}),
    (
        _read_dynasplit,
        {"cpu-freq", "layer", "edge-accelerator", "server-accelerator", "avg latency edge (ms)"},
    ),
    (_read_splitrl, {"Model name", "Split point", "Partition 1 exec time (s)"}),
)
"""The reader of each published form, and the columns by which the form is recognised."""
