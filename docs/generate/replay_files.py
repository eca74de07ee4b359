"""The reference of replay files, and the page with the outcomes of the shipped replays."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec

from benchmarks.policies.replay.measures import MEASURES
from benchmarks.policies.replay.play import play
from benchmarks.policies.replay.report import grid, verdicts
from benchmarks.policies.replay.settings import (
    Column,
    DecisionConfig,
    Experiment,
    Replay,
    RowConfig,
    load_replay,
    shipped_replays,
)
from docs.generate.docstrings import field_docstrings, to_line
from docs.generate.markdown import page, table
from drlctl.agents.heuristics import HEURISTICS
from drlctl.runtime.profiling.tables.config import TableConfig

INTRODUCTION = """\
`python -m benchmarks.policies.replay FOLDER` reads `replay.toml` in this folder.
[Replay a paper](../evaluate/studies.md#replay-a-paper) has an example. An unknown key is an error,
and the message names the key."""

TABLES: dict[str, type[msgspec.Struct]] = {
    "Top of the file": Replay,
    "`[[experiments]]`": Experiment,
    "`[[experiments.tables]]`": TableConfig,
    "`[[experiments.rows]]`": RowConfig,
    "`[experiments.rows.decision]`": DecisionConfig,
    "Numbers from a table": Column,
}
"""Heading -> the struct with its keys."""

COLUMN_NOTE = (
    "Every number in `scenario`, and `deadlines_s`, can be a table with these keys, like"
    ' `delay_s = { file = "links.csv", column = "ping ms", where = { link = "4g" },'
    " scale = 0.001 }`."
)


def replay_files_page() -> str:
    """docs/reference/replay-files.md."""
    parts = [INTRODUCTION]
    for title, kind in TABLES.items():
        meanings = field_docstrings(kind)
        rows = [
            (f"`{field.encode_name}`", meanings.get(field.name, ""), _default(field))
            for field in msgspec.structs.fields(kind)
        ]
        parts += [
            f"## {title}",
            COLUMN_NOTE if kind is Column else to_line(kind.__doc__),
            table(("key", "meaning", "default"), rows),
        ]

    measures = [
        (f"`{name}`", measure.title, "more" if measure.more_is_better else "less")
        for name, measure in MEASURES.items()
    ]
    return page(
        "Replay files",
        *parts,
        "## Measures",
        "For `compare` and `published`.",
        table(("name", "meaning", "better"), measures),
    )


def _default(field: msgspec.structs.FieldInfo) -> str:
    if field.required:
        return "required"
    value = field.default
    if value is msgspec.NODEFAULT and callable(field.default_factory):
        value = field.default_factory()
    return f"`{msgspec.json.encode(value).decode()}`" if value else ""


def replays_page(tables: Path) -> str:
    """docs/reference/replays.md, computed from the tables in a folder."""
    introduction = (
        "Experiments of papers, played in the simulator from the papers' own measurements."
        " Published figures stand beside the simulated ones. [Replay a"
        " paper](../evaluate/studies.md#replay-a-paper) explains how to add one."
    )
    outcomes, parts = list[str](), list[str]()
    for name in shipped_replays():
        folder = load_replay(name, tables)
        played = [play(folder, experiment, HEURISTICS) for experiment in folder.replay.experiments]
        outcomes += [f"- {line}" for each in played for line in verdicts(each)]
        parts += [
            f"## {folder.replay.title}",
            f"{folder.replay.paper}. Tables: {_linked(folder.replay.tables_from)}.",
            f"`python -m benchmarks.policies.replay {name}`",
        ]
        for each in played:
            parts += [f"### {each.name}", table(("", *grid(each).header[1:]), grid(each).rows)]
        parts += ["Assumptions:", "\n".join(f"- {line}" for line in folder.replay.assumptions)]
    return page("Replays of papers", introduction, "## Who is ahead", "\n".join(outcomes), *parts)


def _linked(text: str) -> str:
    return re.sub(r"(https?://\S+)", r"<\1>", text)
