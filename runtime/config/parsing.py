"""Strict decoding of typed configuration from TOML and JSON.

Each configuration is a subclass of `Config`, defined next to the code that it configures.
Relative paths in a configuration file are relative to the folder of that file.
"""

from __future__ import annotations

import math
import operator
import re
import sys
import tomllib
from collections.abc import Callable, Iterator
from functools import lru_cache
from pathlib import Path
from types import UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    Union,
    dataclass_transform,
    get_args,
    get_origin,
)

import msgspec
from msgspec.structs import replace

from drlctl.runtime.config.units import parse_quantity
from drlctl.runtime.errors import InvalidConfig, find_similar_name
from drlctl.runtime.storage.text import read_text

FilePath = Annotated[str, msgspec.Meta(extra={"file": "path"})]
"""Type of a field with the path of a file or folder."""
NameOrPath = Annotated[str, msgspec.Meta(extra={"file": "name or path"})]
"""Type of a field with a path, or with a name that a node resolves."""
DerivedNames = Annotated[tuple[str, ...], msgspec.Meta(extra={"derived": True})]
"""Type of a field that drlctl fills itself, and that is no key of a file."""


@dataclass_transform(frozen_default=True)
class Config(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A table of a configuration file. It is immutable, and refuses unknown keys."""

    def __post_init__(self) -> None:
        """Raise InvalidConfig for a number outside the range in its field's type.

        msgspec itself checks ranges only when it decodes.
        """
        for name, limits in _list_ranged_fields(type(self)):
            value = getattr(self, name)
            if value is not None and not all(
                COMPARISONS[sign](value, bound) for sign, bound in list_bounds(limits)
            ):
                raise InvalidConfig(f"{name} must be {format_range(limits)}, got {value}")


def decode_config[T](data: dict[str, Any], kind: type[T], origin: str) -> T:
    """Convert plain data to a typed configuration.

    Raises InvalidConfig with the key and the allowed keys.
    """
    try:
        return msgspec.convert(_normalise("", data), kind)
    except msgspec.ValidationError as exc:
        raise InvalidConfig(
            f"{origin}: {exc}{_describe_value(str(exc), data)}{_describe_allowed(str(exc), kind)}"
        ) from exc


def _normalise(key: str, value: Any) -> Any:
    """The value with numbers for texts like `300ms`.

    A network's `arguments` stay as they are.
    """
    if isinstance(value, str):
        return parse_quantity(key, value)
    if isinstance(value, list):
        return [_normalise(key, item) if isinstance(item, dict) else item for item in value]
    if isinstance(value, dict) and key != "arguments":
        return {name: _normalise(name, item) for name, item in value.items()}
    return value


COMPARISONS: dict[str, Callable[[float, float], bool]] = {
    ">=": operator.ge,
    ">": operator.gt,
    "<=": operator.le,
    "<": operator.lt,
}


def list_bounds(limits: msgspec.Meta) -> list[tuple[str, float]]:
    """(sign, bound) for each end of a range. The largest float stands for any finite number."""
    ends = zip(COMPARISONS, (limits.ge, limits.gt, limits.le, limits.lt), strict=True)
    return [(sign, bound) for sign, bound in ends if bound is not None]


def format_range(limits: msgspec.Meta) -> str:
    """A range in words: `>= 1 and <= 64`."""
    return " and ".join(
        f"{sign} {bound:g}"
        for sign, bound in list_bounds(limits)
        if abs(bound) < sys.float_info.max
    )


def load_toml(path: Path) -> dict[str, Any]:
    """Read a TOML file.

    Raises InvalidConfig if it cannot be read or parsed, or contains an infinite number or NaN.
    """
    text = read_text(path, InvalidConfig)
    try:
        return tomllib.loads(text, parse_float=_parse_finite)
    except ValueError as exc:  # from tomllib and _parse_finite
        raise InvalidConfig(f"{path} is not valid TOML: {exc}") from exc


def parse_setting(setting: str) -> dict[str, Any]:
    """`a.b=1` as the tables `{"a": {"b": 1}}`.

    The value is TOML, a number with a unit, or else text. Raises InvalidConfig.
    """
    key, equals, text = setting.partition("=")
    if not equals:
        raise InvalidConfig(
            f"a setting has the form KEY=VALUE, like workload.rate_per_s=20, got {setting!r}"
        )

    try:
        value = tomllib.loads(f"value = {text}", parse_float=_parse_finite)["value"]
    except ValueError:
        value = parse_quantity(key.strip(), text)

    first, *inner = key.strip().split(".")
    for name in reversed(inner):
        value = {name: value}
    return {first: value}


@lru_cache
def list_fields(kind: type[msgspec.Struct]) -> tuple[msgspec.structs.FieldInfo, ...]:
    """The fields of a struct. msgspec itself evaluates their annotations in each call."""
    return msgspec.structs.fields(kind)


def locate_files[S: msgspec.Struct](config: S, folder: Path) -> S:
    """Make the relative paths in FilePath and NameOrPath fields absolute, relative to `folder`.

    Default values are not paths and stay as they are.
    """
    changes: dict[str, Any] = {}
    for field in list_fields(type(config)):
        value = getattr(config, field.name)
        located = _locate_field(field, value, folder)
        if located is not value:
            changes[field.name] = located

    if changes:
        return replace(config, **changes)
    return config


def _locate_field(field: msgspec.structs.FieldInfo, value: Any, folder: Path) -> Any:
    """The value of a field with its paths made absolute, or `value` itself if it has none."""
    if isinstance(value, msgspec.Struct):
        return locate_files(value, folder)
    if _are_structs(value):
        return {name: locate_files(each, folder) for name, each in value.items()}
    if value == field.default:
        return value

    if field.type == FilePath:
        return str(folder.absolute() / value)
    if field.type == tuple[FilePath, ...]:
        return tuple(str(folder.absolute() / path) for path in value)
    if field.type == NameOrPath:
        return locate_named(value, folder)
    if field.type == dict[str, NameOrPath]:
        return {name: locate_named(path, folder) for name, path in value.items()}
    return value


def list_named_files(config: msgspec.Struct) -> Iterator[str]:
    """The values of all FilePath and NameOrPath fields that are not the default."""
    for field in list_fields(type(config)):
        value = getattr(config, field.name)
        if isinstance(value, msgspec.Struct):
            yield from list_named_files(value)
        elif _are_structs(value):
            yield from (path for each in value.values() for path in list_named_files(each))
        elif field.type in (FilePath, NameOrPath) and value != field.default:
            yield value


def _are_structs(value: object) -> bool:
    return (
        isinstance(value, dict)
        and bool(value)
        and all(isinstance(each, msgspec.Struct) for each in value.values())
    )


def locate_named(name_or_path: str, folder: Path) -> str:
    """The absolute path if the file or folder exists; else the argument, which is a name."""
    located = folder.absolute() / name_or_path
    if located.exists():
        return str(located)
    return name_or_path


def _parse_finite(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"expected a finite number, got {text}; leave the key out for no limit")
    return number


@lru_cache
def _list_ranged_fields(kind: type[msgspec.Struct]) -> list[tuple[str, msgspec.Meta]]:
    """(name, range) of the fields that hold one number, or None."""
    found = []
    for field in list_fields(kind):
        for member in (
            get_args(field.type) if get_origin(field.type) in (Union, UnionType) else (field.type,)
        ):
            found += [
                (field.name, limits)
                for limits in getattr(member, "__metadata__", ())
                if list_bounds(limits)
            ]
    return found


def _describe_value(message: str, data: Any) -> str:
    """`, got VALUE` for an error of msgspec that names the place but not the value."""
    place = re.fullmatch(r"Expected [^,]* - at `\$((\.\w+|\[\d+\])+)`", message)
    if place is None:
        return ""
    for key, index in re.findall(r"\.(\w+)|\[(\d+)\]", place[1]):
        data = data[key] if key else data[int(index)]
    return f", got {data!r}"


def _describe_allowed(message: str, kind: Any) -> str:
    """A hint that lists the allowed keys or values for an error message of msgspec.

    It is empty unless the error is about an unknown key, a missing key or an invalid value.
    """
    phrases = ("unknown field", "missing required field", "Invalid enum value", "Invalid value")
    if not any(phrase in message for phrase in phrases):
        return ""

    paths = {
        name: f"{table}.{name}"
        for table, inner in reversed(_map_fields(kind).items())
        for name in _map_fields(inner)
    }

    # msgspec ends a message with the place, as in "- at `$.topology.edge`". The loop follows it to
    # the type of that field.
    place = message.rsplit("- at `$", 1)[1].rstrip("`") if "- at `$" in message else ""
    parent = None
    for name in [part for part in place.split(".") if part]:
        parent = kind
        kind = _map_fields(kind).get(name.split("[")[0])

    if "Invalid value" in message:  # of the field that chooses among several structs
        names = _list_tags(parent, place.rpartition(".")[2])
    elif "enum value" in message:
        names = _list_literals(kind)
    else:
        names = list(_map_fields(kind))
    if not names:
        return ""

    similar = _suggest_name(message, names, paths)
    suggestion = f"; did you mean {similar!r}?" if similar else ""
    return f"{suggestion} (allowed: {', '.join(names)})"


def _suggest_name(message: str, names: list[str], paths: dict[str, str]) -> str:
    """The name that the user may have meant in place of a wrong key or value, or else "".

    Args:
        message: The error message, whose first quoted word is the wrong key or value.
        names: The keys or values that are allowed in its place.
        paths: The keys of all tables, each with its path `table.key`.
    """
    wrong = re.search(r"`(.*?)`|'(.*?)'", message)
    if wrong is None or "missing" in message:
        return ""

    key, value = wrong.groups(default="")
    if key:
        similar = find_similar_name(key, [*names, *paths])
    else:
        similar = find_similar_name(value, names)
    if similar in names:
        return similar
    return paths.get(similar, "")  # a key of another table


def _list_literals(kind: Any) -> list[str]:
    """The values of a Literal, or of an optional one."""
    return [
        str(value)
        for member in (*_list_members(kind), kind)
        for value in get_args(member)
        if get_origin(member) is Literal
    ]


def _list_tags(kind: Any, field: str) -> list[str]:
    """The values by which `field` chooses one of a union's structs."""
    configs = [struct.__struct_config__ for struct in _list_structs(kind)]
    return [str(config.tag) for config in configs if config.tag_field == field]


def _map_fields(kind: Any) -> dict[str, Any]:
    """Name in a file -> type, for the fields of a struct or of a union's structs."""
    return {
        field.encode_name: field.type
        for struct in _list_structs(kind)
        for field in list_fields(struct)
        if field.type != DerivedNames
    }


def _list_structs(kind: Any) -> list[type[msgspec.Struct]]:
    return [
        member
        for member in _list_members(kind)
        if isinstance(member, type) and issubclass(member, msgspec.Struct)
    ]


def _list_members(kind: Any) -> tuple[Any, ...]:
    """The alternatives of a union, the items of an array, or the type itself."""
    if get_origin(kind) is Annotated:
        kind = get_args(kind)[0]
    args = getattr(kind, "__args__", ())
    if args and not isinstance(kind, type):
        return tuple(args)
    return (kind,)
