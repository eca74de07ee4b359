"""The version of a model: a hash of everything in its manifest that decides the predictions."""

from __future__ import annotations

import functools
import hashlib

import msgspec

NOT_IN_VERSION = frozenset({
    "format", "built_on", "dataset", "is_unlabelled",
    "stage_reference_s", "head_reference_s", "decode_s", "decode_s_per_byte",
    "accuracy", "exit_shares", "checks", "reconstruction_ssim",
    "size_bytes", "num_parameters", "flops",
    "largest_difference", "parameters", "origins", "notes", "warnings",
    "saved_time", "saved_traffic",
})  # fmt: skip
"""Fields of a manifest, at any depth, that are measured or belong to a host.

All other fields count.
"""
VERSION_DIGITS = 16


def compute_version(manifest: msgspec.Struct) -> str:
    """The first digits of the SHA-256 of a manifest.

    Fields with their default are left out, so a new field changes no version.
    """
    return hashlib.sha256(
        msgspec.json.encode(_select_counted(manifest), order="deterministic")
    ).hexdigest()[:VERSION_DIGITS]


def _select_counted(value: object) -> object:
    """The part of a value that counts for the version, as plain data."""
    if isinstance(value, msgspec.Struct):
        defaults = _collect_defaults(value.__class__)
        stored = zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True)
        fields = {
            name: _select_counted(field) for name, field in stored if name not in NOT_IN_VERSION
        }
        return {name: field for name, field in fields.items() if field != defaults[name]}
    if isinstance(value, dict):
        return {key: _select_counted(item) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return [_select_counted(item) for item in value]
    return value


@functools.cache
def _collect_defaults(kind: type[msgspec.Struct]) -> dict[str, object]:
    """Field -> its default, as `_select_counted` gives it; NODEFAULT for a required field."""
    return {
        field.encode_name: _select_counted(
            field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        )
        for field in msgspec.structs.fields(kind)
    }
