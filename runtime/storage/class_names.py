"""Reads a user's list of class names, and matches the names of data with it."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from pathlib import Path

import msgspec

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.storage.table_header import simplify_name
from drlctl.runtime.storage.tables import is_table_file, read_table
from drlctl.runtime.storage.text import get_format_suffix, read_text, report_skipped

MAX_CLASSES = 1_000_000
NAME_COLUMNS = ("display_name", "name", "class_name", "label_name", "class", "label", "category")
NUMBER_COLUMNS = ("index", "id", "class_id", "label_id", "number")
_JSON = re.compile(r"""\s*(\[\s*["']|\{\s*["'\d])""")
_NUMBERED = re.compile(r"(\d{1,9})(?:\s*[,;:=]\s*|[.)]?\s+(?:- )?)(.+)")
_NUMBER_LAST = re.compile(r".+[,;:=\t]\s*\d+")
_HEADING = re.compile(
    r"((class|label|category)[ _])?names?|class(es)?|labels?|categor(y|ies)", re.IGNORECASE
)
_STRUCTURE = re.compile(r"(# |```|names:).*|.*\w(:| \{)")
"""A line of a title, of Markdown, of YAML, or of TensorFlow's label map."""
_AS_JSON = 'or give the names as JSON, like ["cat", "dog"]'


def read_class_names(path: Path) -> tuple[str, ...]:
    """The name of each output, from lines, a numbered label map, a table or JSON.

    An output that a numbered map leaves out is named by its number. Raises InvalidConfig.
    """
    text = read_text(path, InvalidConfig)
    lines = [line.strip() for line in text.rstrip().split("\n")]
    if not text.strip():
        raise InvalidConfig(f"{path} must have the name of a class in each line, but is empty")
    if len(lines) > MAX_CLASSES:
        raise InvalidConfig(f"{path} has {len(lines)} lines, at most {MAX_CLASSES} are allowed")

    if get_format_suffix(path) == ".json" or _JSON.match(text):
        names = _read_json(text, path)
    elif is_table_file(path) and _has_header(lines):
        names = _read_columns(path)
    elif _is_label_map(lines):
        names = _read_label_map(lines, path)
    else:
        names = _read_lines(lines, path)
    return tuple(map(compose_accents, names))


def compose_accents(name: str) -> str:
    """The name with each accented letter as one character. macOS may store it as two."""
    return unicodedata.normalize("NFC", name)


def number_classes(classes: Sequence[str]) -> dict[str, list[int]]:
    """Name -> the indices of the classes with that name, for `find_class`."""
    numbers: dict[str, list[int]] = {}
    for number, name in enumerate(classes):
        numbers.setdefault(compose_accents(name), []).append(number)
    return numbers


def find_class(name: str, numbers: dict[str, list[int]]) -> list[int]:
    """The indices of the classes that a label means. A folder `cat/2026` may be part of `cat`."""
    name = compose_accents(name)
    while name and name not in numbers:
        name = name.rpartition("/")[0]
    return numbers.get(name, [])


def _read_json(text: str, path: Path) -> list[str]:
    try:
        found = msgspec.json.decode(text, type=list[str] | dict[int, str])
    except msgspec.MsgspecError as exc:
        raise InvalidConfig(
            f'{path}: {exc}; expected JSON like ["cat", "dog"] or {{"0": "cat", "1": "dog"}}'
        ) from exc
    if not found:
        raise InvalidConfig(f"{path} must have the names of classes, but is empty")
    return found if isinstance(found, list) else _order(list(found.items()), path)


def _has_header(lines: list[str]) -> bool:
    """Whether one of the first lines names a column of class names."""
    cells = (cell for line in lines[:5] for cell in re.split(r"[,;\t]", line))
    return any(simplify_name(cell) in NAME_COLUMNS for cell in cells)


def _read_columns(path: Path) -> list[str]:
    expected = [*NAME_COLUMNS, *NUMBER_COLUMNS]
    table = read_table(path, expected, InvalidConfig, name_columns=NAME_COLUMNS)
    name, number = table.find(NAME_COLUMNS), table.find(NUMBER_COLUMNS)
    # A column of whole numbers with another name may be the index.
    others = [column for column in table.columns if column != name]
    has_numbers = any(all(row.text(each).isdecimal() for row in table.rows) for each in others)
    if not name or (not number and has_numbers):
        raise InvalidConfig(
            f"{path}: expected the column name, alone or with the column index; got"
            f" {', '.join(table.columns):.200}"
        )
    table.report_unused([name, number])
    if unnamed := [row for row in table.rows if not row.text(name)]:
        raise unnamed[0].make_error(name, "expected the name of a class, got nothing")

    if number:
        return _order([(int(row.number(number)), row.text(name)) for row in table.rows], path)
    if table.layout.start and len(table.header) == 1:
        raise InvalidConfig(
            f"{path}, line {table.layout.start + 1}: {name!r} may be a header or a class; remove"
            f" the lines above it, {_AS_JSON}"
        )
    return [row.text(name) for row in table.rows]


def _is_label_map(lines: list[str]) -> bool:
    """Whether most lines are a number and a name, and the numbers begin at 0 or 1.

    Quantities like `1 star` and `2 stars`, and ranges like `0 to 9`, are names.
    """
    found = [match for line in lines if (match := _NUMBERED.fullmatch(line))]
    if 2 * len(found) <= sum(map(bool, lines)) or min(int(each[1]) for each in found) > 1:
        return False
    units = {re.sub(r"\d+|s$", "", each[2]) for each in found}
    numbers = [int(each[1]) for each in found]
    names_have_numbers = all(re.search(r"\d", each[2]) for each in found)
    return len(units) > 1 or len(found) == 1 or (names_have_numbers and _counts_up(numbers))


def _counts_up(numbers: list[int]) -> bool:
    return numbers == list(range(numbers[0], numbers[0] + len(numbers)))


def _read_label_map(lines: list[str], path: Path) -> list[str]:
    pairs = []
    for number, line in enumerate(lines, start=1):
        if found := _NUMBERED.fullmatch(line):
            pairs.append((int(found[1]), re.sub(r"""^(["'])(.*)\1$""", r"\2", found[2])))
        elif line and not pairs:
            report_skipped(f"line {number} of {path}, above the numbered names: {line[:60]!r}")
        elif line:
            raise InvalidConfig(
                f"{path}, line {number}: expected a number and a name, as in the other lines, got"
                f" {line[:40]!r}; number all lines, {_AS_JSON}"
            )
    return _order(pairs, path)


def _order(pairs: list[tuple[int, str]], path: Path) -> list[str]:
    """The names in the order of their numbers."""
    by_number = dict(pairs)
    if len(by_number) < len(pairs):
        raise InvalidConfig(f"{path} gives one number to several names; correct it, {_AS_JSON}")
    if min(by_number) != 0:
        raise InvalidConfig(
            f"{path} numbers its classes from {min(by_number)}, and outputs count from 0; name"
            " output 0 too if it is the background, or else number the classes from 0"
        )
    if max(by_number) >= MAX_CLASSES:
        raise InvalidConfig(
            f"{path} has the number {max(by_number)}, at most {MAX_CLASSES} classes are allowed"
        )
    return [by_number.get(number, str(number)) for number in range(max(by_number) + 1)]


def _read_lines(lines: list[str], path: Path) -> list[str]:
    """The lines, unless one may be no class. All later names would belong to other outputs."""
    for number, line in enumerate(lines, start=1):
        if not line or _STRUCTURE.fullmatch(line):
            raise InvalidConfig(
                f"{path}, line {number}: expected the name of a class, got {line[:40]!r}; remove"
                " the line and any title, or write a name like `unused` if it stands for an output"
            )

    if _HEADING.fullmatch(lines[0]):
        raise InvalidConfig(
            f"{path}, line 1: {lines[0]!r} may be a header or a class; remove the line, {_AS_JSON}"
        )

    is_one_row = len(lines) == 1 and len(re.findall(r"[,;\t]", lines[0])) > 1
    if is_one_row or all(map(_NUMBER_LAST.fullmatch, lines)):
        raise InvalidConfig(
            f"{path}: expected one name in each line, or a number and then a name, got"
            f" {lines[0][:40]!r}; rewrite the file in that way, {_AS_JSON}"
        )
    return lines
