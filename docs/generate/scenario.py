"""The reference of scenario files: every key with its meaning, unit, default and allowed values."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect

from docs.generate.docstrings import field_docstrings, to_line
from docs.generate.markdown import page, table
from drlctl.envs.scenario import Scenario, list_shipped_scenarios
from drlctl.runtime.config.parsing import format_range
from drlctl.runtime.core.topology import TierConfig
from drlctl.runtime.inference.providers import PROVIDERS
from drlctl.runtime.messages import FitJob
from drlctl.runtime.models.spec.zoo import ZOO
from drlctl.runtime.training.aggregation import AGGREGATORS
from drlctl.runtime.training.compress import COMPRESSORS

INTRODUCTION = f"""\
A scenario is a TOML file that describes one problem: machines, links, requests, model and cost.
Commands accept the path of such a file, or the name of a built-in one:
{", ".join(f"`{name}`" for name in list_shipped_scenarios())}.
Only `name` is required. An unknown key or an invalid value is an error that names the key.
Relative paths are resolved against the file's folder.

`s` is seconds, `W` watts, `1/s` a rate per second. Costs have no unit."""

NAMES: dict[tuple[type, str], list[str]] = {
    (Scenario, "model"): [*sorted(ZOO), "a model of your own"],
    (TierConfig, "providers"): list(PROVIDERS),
    (FitJob, "aggregator"): sorted(AGGREGATORS),
    (FitJob, "compressor"): sorted(COMPRESSORS),
}
"""Allowed values that are in a registry and not in the field's type, by struct and attribute."""

UNITS = {
    "watts_per_byte_per_s": "W per byte/s",
    "bytes_per_s": "bytes/s",
    "s_per_s": "s/s",
    "per_s": "1/s",
    "per_joule": "1/J",
    "per_byte": "1/byte",
    "watts": "W",
    "bytes": "bytes",
    "s": "s",
}
"""End of a key -> unit. The first that fits counts."""


class Table(NamedTuple):
    """One table of a scenario file."""

    path: str
    """Its dotted name; empty for the top of the file."""
    meaning: str
    kind: inspect.StructType
    also: list[str]
    """Other tables with the same keys."""
    in_array: bool

    @property
    def title(self) -> str:
        """Its heading."""
        name = f"`[[{self.path}]]`" if self.in_array else f"`[{self.path}]`"
        if self.kind.tag is None:
            return name
        return f"{name} with `{self.kind.tag_field} = {_toml(self.kind.tag)}`"

    @property
    def link(self) -> str:
        """A link to its heading, by the anchor that GitHub and MyST make of it."""
        anchor = re.sub(r"[^\w -]", "", self.title.lower()).replace(" ", "-")
        return f"[{self.kind.tag or 'table'}](#{anchor})"


class Key(NamedTuple):
    """One key of a table."""

    name: str
    meaning: str
    """Empty if its field has no docstring."""
    unit: str
    default: str
    allowed: str


def scenario_page() -> str:
    """docs/reference/scenario.md."""
    parts = [INTRODUCTION]
    for found in scenario_tables().values():
        parts += _section(found)
    return page("Scenario files", *parts)


@cache
def scenario_tables() -> dict[type, Table]:
    """Struct -> its table, for every struct in a scenario."""
    found: dict[type, Table] = {}

    def visit(path: str, meaning: str, kind: inspect.StructType, *, in_array: bool) -> None:
        if kind.cls in found:
            found[kind.cls].also.append(path)
            return

        found[kind.cls] = Table(path, meaning, kind, [], in_array)
        meanings = field_docstrings(kind.cls)
        for field in _written(kind):
            for member, is_item in _structs(field.type):
                named = ".NAME" if isinstance(field.type, inspect.DictType) else ""
                visit(
                    f"{path}.{field.encode_name}{named}".lstrip("."),
                    meanings.get(field.name, ""),
                    member,
                    in_array=is_item,
                )

    scenario = inspect.type_info(Scenario)
    assert isinstance(scenario, inspect.StructType)
    visit("", "", scenario, in_array=False)
    return found


def keys_of(found: Table) -> Iterator[Key]:
    """The keys of a table, in the order of the struct's fields."""
    meanings = field_docstrings(found.kind.cls)
    if found.kind.tag is not None:
        yield Key(
            str(found.kind.tag_field),
            "Kind of the rate.",
            "",
            "required",
            f"`{_toml(found.kind.tag)}`",
        )

    for field in _written(found.kind):
        names = NAMES.get((found.kind.cls, field.name))
        yield Key(
            name=field.encode_name,
            meaning=meanings.get(field.name, ""),
            unit=_find_unit(field.encode_name),
            default=_default(field),
            allowed=_codes(names) if names else _allowed(field.type),
        )


def _find_unit(key: str) -> str:
    """The unit with which a key ends; empty if it has none."""
    for end, unit in UNITS.items():
        if re.search(f"(^|_){end}$", key):
            return unit
    return ""


def _written(kind: inspect.StructType) -> list[inspect.Field]:
    """The fields that users write. drlctl fills in the others."""
    derived = ((FitJob, "facts"), (Scenario, "fixed_keys"))
    return [field for field in kind.fields if (kind.cls, field.name) not in derived]


def _section(found: Table) -> list[str]:
    parts = [f"## {found.title}"] if found.path else []
    if found.kind.tag is not None:
        parts.append(to_line(found.kind.cls.__doc__))
    elif found.meaning:
        parts.append(found.meaning)
    if found.also:
        verb = "has" if len(found.also) == 1 else "have"
        *others, last = (f"`[{path}]`" for path in found.also)
        parts.append(f"{', '.join(others)}{' and ' * bool(others)}{last} {verb} the same keys.")

    rows = [(f"`{key.name}`", *key[1:]) for key in keys_of(found)]
    return [*parts, table(("key", "meaning", "unit", "default", "allowed"), rows)]


def _structs(kind: inspect.Type) -> Iterator[tuple[inspect.StructType, bool]]:
    """(struct, whether it is an item of an array) for the structs that a value may be."""
    match kind:
        case inspect.StructType():
            yield kind, False
        case inspect.UnionType(types=types):
            for member in types:
                yield from _structs(member)
        case inspect.VarTupleType(item_type=item):
            yield from ((found, True) for found, _ in _structs(item))
        case inspect.DictType(value_type=value):
            yield from _structs(value)


def _default(field: inspect.Field) -> str:
    if field.required:
        return "required"
    value = field.default_factory() if callable(field.default_factory) else field.default
    if value in (None, msgspec.NODEFAULT) or any(_structs(field.type)):
        return ""
    return f"`{_toml(value)}`"


def _toml(value: Any) -> str:
    """A value as a TOML file has it."""
    return msgspec.json.format(msgspec.json.encode(value), indent=0).decode()


def _allowed(kind: inspect.Type) -> str:
    """The values that a type allows, in words."""
    match kind:
        case inspect.Metadata():
            return "path" if kind.extra == {"file": "path"} else _allowed(kind.type)
        case inspect.UnionType(types=types):
            choices = dict.fromkeys(
                _allowed(member) for member in types if not isinstance(member, inspect.NoneType)
            )
            return " or ".join(choices)
        case inspect.StructType():
            return scenario_tables()[kind.cls].link
        case inspect.VarTupleType(item_type=item):
            return f"array of {_allowed(item)}"
        case inspect.TupleType(item_types=types):
            return f"array of {len(types)}, each {_allowed(types[0])}"
        case inspect.DictType(value_type=inspect.StructType() as value):
            return _allowed(value)
        case inspect.DictType():
            return "table"
    return _allowed_scalar(kind)


def _allowed_scalar(kind: inspect.Type) -> str:
    """The values that a type of single values allows, in words."""
    match kind:
        case inspect.LiteralType(values=values):
            return _codes([_toml(value) for value in values])
        case inspect.BoolType():
            return "`true`, `false`"
        case inspect.IntType():
            return f"integer {format_range(kind)}".rstrip()
        case inspect.FloatType():
            return f"number {format_range(kind)}".rstrip()
        case inspect.StrType():
            return "text"
    raise TypeError(f"no text for the type {kind}: add a case to _allowed")


def _codes(names: list[str]) -> str:
    return ", ".join(name if " " in name else f"`{name}`" for name in names)
