"""Detect that a newer drlctl has written a file or a message.

Versions only add to the formats, so anything unknown is newer.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from drlctl.runtime.errors import NewerFormat

UPGRADE = "upgrade drlctl"
"""The beginning of every error about versions of drlctl."""
_UNKNOWN = object()
"""Stands for the decoded value of a field that this version does not have."""


class _Format(msgspec.Struct):
    format: int = 1
    """Files from before 0.5.0 lack it."""


def check_format(content: bytes | msgspec.Raw, supported: int, origin: object) -> None:
    """Raise NewerFormat if the field `format` of this JSON is above `supported`.

    Nothing else is decoded, because a later format may change it all. Damage is left to the reader.
    """
    try:
        found = msgspec.json.decode(content, type=_Format).format
    except msgspec.MsgspecError, ValueError, RecursionError:
        return
    if found > supported:
        raise NewerFormat(describe_newer_file(origin, f"format {found} against {supported}"))


def has_unknown_name(error: Exception) -> bool:
    """Whether msgspec has met an unknown tag, Literal value or field.

    An unknown field is an error only in a struct that allows no others.
    """
    return str(error).startswith(
        ("Invalid value ", "Invalid enum value ", "Object contains unknown field ")
    )


def find_unknown_fields(value: object, written: object, skipped: Collection[str] = ()) -> list[str]:
    """The paths of the fields that a newer drlctl has filled in, and that decoding has dropped.

    `value` was decoded from the JSON whose plain form is `written`. An empty field, such as null or
    0, means what its absence did, and does not count. Nor does anything in or below the fields with
    the `skipped` names.
    """
    # Each of `parts` is (name, decoded value, written value).
    if isinstance(value, msgspec.Struct) and isinstance(written, dict):
        known = dict(
            zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True)
        )
        known[value.__struct_config__.tag_field or ""] = None
        parts = [
            (name, known.get(name, _UNKNOWN), part)
            for name, part in written.items()
            if name not in skipped
        ]
    elif isinstance(value, dict) and isinstance(written, dict):
        parts = [(name, value.get(name), part) for name, part in written.items()]
    elif isinstance(value, tuple | list) and isinstance(written, list):
        parts = [
            (str(index), *both) for index, both in enumerate(zip(value, written, strict=False))
        ]
    else:
        return []

    unknown = [name for name, decoded, part in parts if decoded is _UNKNOWN and part]
    return unknown + [
        f"{name}.{path}"
        for name, decoded, part in parts
        if isinstance(part, (dict, list))
        for path in find_unknown_fields(decoded, part, skipped)
    ]


def describe_newer_file(origin: object, sign: str) -> str:
    """The error message about a file that only a newer drlctl can use.

    `sign`: the evidence that a newer version made it.
    """
    return f"{UPGRADE} on this host: {origin} was made by a newer version ({sign[:200]})"
