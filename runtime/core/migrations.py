"""Reads the limits for requests that earlier versions have stored."""

from __future__ import annotations

import msgspec

from drlctl.runtime.artifacts.losses import CONFIDENT_EXITS, DEFAULT_AGREEMENT, Allowance


class _OldCascade(msgspec.Struct):
    """The field that switches cascades on in the limits that version 0.3.0 has stored."""

    cascade_below: float = 0.0


def migrate_allowance(stored: Allowance, limits_json: bytes) -> Allowance:
    """The allowance of these stored limits, with a target for agreement if they had cascades.

    Raises msgspec.DecodeError.
    """
    if msgspec.json.decode(limits_json, type=_OldCascade).cascade_below <= 0:
        return stored

    targeted = stored.techniques
    if stored.confident_exits:
        targeted = (*targeted, CONFIDENT_EXITS)
    return Allowance(degrades=bool(stored.degrades), targeted=targeted, agreement=DEFAULT_AGREEMENT)
