"""The format of a replay.

One TOML file has the settings, decisions and published figures of a paper's experiments.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import msgspec

from benchmarks.policies.replay.measures import MEASURES
from drlctl.envs.scenario import Scenario, merge_tables
from drlctl.runtime.config.parsing import decode_config, load_toml, locate_files
from drlctl.runtime.errors import InvalidConfig, InvalidTable, describe_unknown_name
from drlctl.runtime.profiling.tables.cells import read_rows
from drlctl.runtime.profiling.tables.config import TableConfig

SHIPPED = Path(__file__).parent / "papers"
FILE_NAME = "replay.toml"
BlockNumber = int | str
"""A number, or a column in braces."""


class Column(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Numbers in a table."""

    file: str
    """CSV file."""
    column: str
    """Column with the numbers."""
    where: dict[str, str] = {}
    """Column -> value that a row must have."""
    scale: float = 1.0
    """Factor to the unit of the key that the numbers are for."""


class DecisionConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where the network runs."""

    cuts: tuple[BlockNumber, BlockNumber]
    """Last block on the device, and last block on the edge. The cloud runs the rest."""
    exit: BlockNumber | None = None
    """Block after which the network answers. Default: the last."""
    early_exit: bool = False
    """Whether inputs leave at earlier exits that are confident enough."""
    variant: str = ""
    """Default: the first in the table."""
    file: str = ""
    """CSV file with a decision for each request, whose columns the other keys name in braces."""
    where: dict[str, str] = {}
    """Column -> value that a row of that file must have."""


class RowConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One row of the paper's comparison. Without decision and policy it is only published."""

    name: str
    """Name of the method."""
    published: dict[str, float] = {}
    """Measure -> the paper's figure."""
    decision: DecisionConfig | None = None
    """What the method decides, to be played in the simulator."""
    policy: str = ""
    """A policy of drlctl that stands for the paper's, such as `neurosurgeon`."""
    own: bool = False
    """Whether this is the paper's own method, with which drlctl is compared."""


class Experiment(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One table of the paper, for one model."""

    name: str
    """Name of the network, or of what else differs."""
    tables: Annotated[tuple[TableConfig, ...], msgspec.Meta(min_length=1)]
    """Tables of measurements, as for `drlctl profile --from`."""
    rows: Annotated[tuple[RowConfig, ...], msgspec.Meta(min_length=1)]
    """The first one is the baseline of `speed_up`."""
    compare: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    """Measures to show. The first one decides who is ahead."""
    scenario: dict[str, Any] = {}
    """Keys of a scenario that differ from those of the replay."""
    policies: tuple[str, ...] = ("greedy",)
    """Policies of drlctl to add as rows."""
    as_accurate_as: str = ""
    """Row with a decision whose accuracy those of these policies must reach."""
    min_accuracy: float = 0.0
    """Accuracy that they must reach."""
    deadlines_s: Column | tuple[float, ...] = ()
    """Deadline of each request. Default: `workload.deadline_s` of the scenario, or none."""

    def __post_init__(self) -> None:
        names = [row.name for row in self.rows]
        if len(set(names)) < len(names):
            raise ValueError(f"the rows of {self.name!r} need different names, got {names}")
        if self.as_accurate_as and self.as_accurate_as not in names:
            raise ValueError(
                f"as_accurate_as of {self.name!r}:"
                f" {describe_unknown_name('row', self.as_accurate_as, names)}"
            )
        if sum(row.own for row in self.rows) != 1:
            raise ValueError(
                f"one row of {self.name!r} must have own = true, the paper's own method"
            )

        for name in (*self.compare, *(name for row in self.rows for name in row.published)):
            if name not in MEASURES:
                raise ValueError(describe_unknown_name("measure", name, MEASURES))

        for row in self.rows:
            if row.decision is not None and row.policy:
                raise ValueError(
                    f"row {row.name!r} has a decision and a policy; remove one of them"
                )


class Replay(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The experiments of one paper."""

    title: str
    """Name of the paper's method, and what it does."""
    paper: str
    """Authors, title, venue, and the figures and tables that the numbers are from."""
    tables_from: str
    """Address of the tables."""
    assumptions: tuple[str, ...] = ()
    """What the replay adds to the paper, or leaves out. One sentence each."""
    scenario: dict[str, Any] = {}
    """Keys of a scenario that hold for all experiments: links, load, objective."""
    experiments: Annotated[tuple[Experiment, ...], msgspec.Meta(min_length=1)]
    """One for each network or setting."""


class Folder(msgspec.Struct, frozen=True):
    """A replay with the places of its files."""

    name: str
    replay: Replay
    path: Path
    tables: Path | None
    """The user's folder of tables."""

    def find(self, file: str) -> Path:
        """A table, in the folder of the replay or that of the user.

        Raises InvalidTable with the address if it is in neither.
        """
        of_user = (
            (self.tables / file, self.tables / Path(file).name) if self.tables is not None else ()
        )
        for path in (self.path / file, *of_user):
            if path.exists():
                return path

        where = (
            f"it is not in {self.tables}"
            if self.tables is not None
            else "pass their folder with --tables, or set DRLCTL_TABLES"
        )
        raise InvalidTable(
            f"replay {self.name!r} needs the table {file}: {where}. The paper's tables are at"
            f" {self.replay.tables_from}"
        )

    def numbers(self, column: Column) -> list[float]:
        """The numbers in a column. Raises InvalidTable."""
        rows = read_rows(self.find(column.file), column.where, [column.column])
        return [row.number(column.column) * column.scale for row in rows]

    def settings(self, experiment: Experiment) -> dict[str, Any]:
        """The keys of an experiment's scenario, with numbers in place of columns.

        Raises InvalidTable for a number from a table.
        """
        filled: dict[str, Any] = self._fill(
            merge_tables(self.replay.scenario, experiment.scenario),
            f"{self.name}, {experiment.name}: scenario",
        )
        return filled

    def scenario(self, experiment: Experiment, settings: dict[str, Any]) -> Scenario:
        """A scenario with these keys, by default without hedging.

        Raises InvalidConfig with the wrong key.
        """
        named = merge_tables({"name": self.name, "topology": {"hedge": False}}, settings)
        return locate_files(
            decode_config(
                named, Scenario, f"{self.path / FILE_NAME}, scenario of {experiment.name!r}"
            ),
            self.path,
        )

    def _fill(self, value: Any, place: str) -> Any:
        """The value with numbers in place of columns.

        A column is a table with the keys `file` and `column`.
        """
        if not isinstance(value, dict):
            return value
        if not {"file", "column"} <= value.keys():
            return {key: self._fill(each, f"{place}.{key}") for key, each in value.items()}

        numbers = self.numbers(decode_config(value, Column, place))
        if len(set(numbers)) > 1:
            raise InvalidConfig(
                f"{place}: {value['file']} has {len(numbers)} rows that fit, with different"
                " numbers; choose one with `where`"
            )
        return numbers[0]


def load_replay(name_or_path: str | Path, tables: Path | None = None) -> Folder:
    """A replay that comes with drlctl, by name, or the one in a folder.

    Raises InvalidConfig with the wrong key.
    """
    name = str(name_or_path)
    path = SHIPPED / name if name in shipped_replays() else Path(name)
    if not (path / FILE_NAME).is_file():
        raise InvalidConfig(
            f"{describe_unknown_name('replay', name, shipped_replays())}; or give a folder with a"
            f" file {FILE_NAME}"
        )

    return Folder(
        path.absolute().name,
        decode_config(load_toml(path / FILE_NAME), Replay, str(path / FILE_NAME)),
        path,
        tables,
    )


def shipped_replays() -> tuple[str, ...]:
    """Sorted names of the replays that are installed with drlctl."""
    return tuple(sorted(path.parent.name for path in SHIPPED.glob(f"*/{FILE_NAME}")))
