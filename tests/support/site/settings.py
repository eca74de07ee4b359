"""Another value for each key of a configuration."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
from msgspec import NODEFAULT, inspect

VALUES: dict[str, Any] = {
    "tenants": [{"name": "gold"}, {"name": "rest"}],
    "providers": ["cpu"],
    "always": ["int8"],
    "under_pressure": ["int8"],
    "codecs": ["fp16"],
    "traces_url": "http://hub:4318",
    "queue_factors": [2, 2, 2],
    "load_factors": [1] * 7,
    "max_similarity": 0,
}
"""For the keys whose type does not tell a valid value."""


def list_other_values(
    kind: Any, key: str = "", default: Any = None, needed: tuple[str, ...] = ()
) -> Iterator[tuple[str, Any, tuple[str, ...]]]:
    """Each key below a type, with a value that is not its default, and the settings without which
    its table is incomplete.
    """
    match kind:
        case inspect.Metadata():
            yield from list_other_values(kind.type, key, default, needed)
        case inspect.UnionType():
            for member in kind.types:
                yield from list_other_values(member, key, default, needed)
        case inspect.DictType():
            yield from list_other_values(kind.value_type, f"{key}.one", None, needed)
        case inspect.StructType():
            if kind.tag:
                needed += (f"{key}.{kind.tag_field}={kind.tag}",)
            needed += tuple(
                f"{key}.{field.name}=1" for field in kind.fields if field.required and key
            )
            for field in kind.fields:
                yield from list_other_values(
                    field.type,
                    f"{key}.{field.name}".lstrip("."),
                    getattr(default, field.name, field.default),
                    needed,
                )
        case inspect.NoneType():
            return
        case _:
            yield (
                key,
                VALUES.get(
                    key.rpartition(".")[2],
                    choose_value(kind, None if default is NODEFAULT else default),
                ),
                needed,
            )


def choose_value(kind: Any, default: Any) -> Any:
    match kind:
        case inspect.BoolType():
            return not default
        case inspect.IntType():
            return (default or 1) + (-1 if default and default == kind.le else 1)
        case inspect.FloatType():
            return min(1.25 * (default or 0.5), 0.9 * (kind.le or np.inf))
        case inspect.LiteralType():
            return next((value for value in kind.values if value != default), default)
        case inspect.VarTupleType():
            return [choose_value(kind.item_type, None)]
    return "other"
