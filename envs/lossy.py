"""The section [lossy] of a scenario: which lossy techniques may be used, and when."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any

import msgspec

from drlctl.runtime.artifacts.losses import (
    ALL_TECHNIQUES,
    CONFIDENT_EXITS,
    DEFAULT_AGREEMENT,
    EXITS,
    Allowance,
    name_codec,
)
from drlctl.runtime.config.parsing import Config
from drlctl.runtime.core.topology import require
from drlctl.runtime.errors import InvalidConfig, describe_unknown_name
from drlctl.runtime.models.spec.variant_names import FORM_NAMES, GRAPH_NAMES
from drlctl.runtime.models.spec.zoo import ZOO
from drlctl.runtime.transport.codecs import CODECS, is_for_images
from drlctl.runtime.transport.codecs.video import QUANTISERS

DEFAULT_CODECS = ("jpeg20", "webp1", "webp30")
RENAMED_KEYS = {
    ("goals", "degrade"): "lossy.under_pressure",
    ("goals", "max_degraded"): "lossy.max_share",
    ("workload", "allow_lossy"): "lossy.always",
    ("techniques", "early_exit"): f"the technique {CONFIDENT_EXITS} in lossy.always",
    ("techniques", "cascade_below"): "lossy.agreement",
    ("techniques", "codecs"): "codecs",
    ("techniques", "picture_codecs"): "codecs",
}
"""The table and key of each setting of version 0.3.0 -> what has replaced it."""


class LossyConfig(Config, kw_only=True):
    """By default, your own model is exact, and built-in models use their techniques at any time."""

    always: tuple[str, ...] = ()
    """Techniques that the policy may use at any time.

    They are variants such as `int8-160`, `exits`, `confident-exits`, codecs such as `webp30` or
    `fp16-codec`, or `all`.
    """
    under_pressure: tuple[str, ...] | None = None
    """Techniques for graceful degradation, when nothing better meets the SLO or the budgets.

    `--degrade` sets it to `["all"]`.
    """
    agreement: Annotated[float, msgspec.Meta(ge=0.5, lt=1)] | None = None
    """Target share of predictions that equal the full model's, such as 0.99.

    A classifier then gets cascades that aim at it, and `always` allows nothing below it. Without
    either list, it allows all techniques at any time.
    """
    max_share: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1.0
    """Largest share of a device's responses in `goals.period_s` that may be degraded.

    It limits the techniques of `under_pressure`.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.max_share < 1 and self.under_pressure is None:
            raise ValueError(
                "lossy.max_share limits graceful degradation, which is off; also give --degrade"
            )

    @property
    def named(self) -> tuple[str, ...]:
        """The techniques of both lists."""
        return (*self.always, *(self.under_pressure or ()))

    @property
    def allowance(self) -> Allowance:
        """These settings in the form that nodes get."""
        always = self.always
        if self.agreement and not always and self.under_pressure is None:
            always = (ALL_TECHNIQUES,)

        under_pressure = self.under_pressure or ()
        degrades = None
        if self.under_pressure is not None or self.agreement:
            degrades = ALL_TECHNIQUES in under_pressure

        return Allowance(
            degrades=degrades,
            degrading=() if degrades else under_pressure,
            techniques=() if self.agreement else always,
            confident_exits=CONFIDENT_EXITS in always and not self.agreement,
            targeted=always if self.agreement else (),
            agreement=self.agreement or 0.0,
        )

    def check_techniques(self, variants: Iterable[str]) -> None:
        """Raise InvalidConfig for a name that is no technique of drlctl, nor one of `variants`."""
        known = {
            ALL_TECHNIQUES,
            EXITS,
            CONFIDENT_EXITS,
            *FORM_NAMES,
            *GRAPH_NAMES,
            *map(name_codec, CODECS),
            *QUANTISERS,
            *variants,
        }
        for name in self.named:
            is_known = name in known or known.issuperset(name.split("+")) or is_for_images(name)
            require(is_known, describe_unknown_name("technique in [lossy]", name, sorted(known)))


def refuse_renamed_keys(tables: dict[str, Any], origin: str) -> None:
    """Raise InvalidConfig for a key of version 0.3.0, and name its successor."""
    for (table, key), successor in RENAMED_KEYS.items():
        if isinstance(tables.get(table), dict) and key in tables[table]:
            raise InvalidConfig(f"{origin}: {table}.{key} has been replaced by {successor}")


def translate_renamed_keys(tables: dict[str, Any]) -> dict[str, Any]:
    """The tables of a file, with the keys of version 0.3.0 in their present form.

    Invalid values stay where they are, so that decoding refuses them.
    """
    tables = {
        name: dict(table) if isinstance(table, dict) else table for name, table in tables.items()
    }
    _translate_inputs(tables)
    lossy = _take_lossy_settings(tables)
    _translate_codecs(tables)
    if tables.get("techniques") in ({}, {"difficulty": False}):  # files of 0.1 have that key
        del tables["techniques"]

    given = tables.get("lossy", {})
    if lossy and isinstance(given, dict):
        tables["lossy"] = lossy | given
    return tables


def _take(tables: dict[str, Any], table: str, key: str, kind: Any, default: Any) -> Any:
    """Remove and return a value if it has the type `kind`, and otherwise return the default.

    A table that this leaves empty is removed too.
    """
    values = tables.get(table)
    if not isinstance(values, dict) or not isinstance(values.get(key), kind):
        return default

    value = values.pop(key)
    if not values:
        del tables[table]
    return value


def _translate_inputs(tables: dict[str, Any]) -> None:
    """Rename `frames_per_picture` in [workload.inputs], in place."""
    inputs = _take(tables, "workload", "inputs", dict, None)
    if inputs is not None:
        renamed = {
            key.replace("frames_per_picture", "frames_per_image"): value
            for key, value in inputs.items()
        }
        tables.setdefault("workload", {})["inputs"] = renamed


def _take_lossy_settings(tables: dict[str, Any]) -> dict[str, Any]:
    """Remove the keys that [lossy] has replaced, and return their values as a [lossy] table."""
    degrade = _take(tables, "goals", "degrade", bool, None)
    max_share = _take(tables, "goals", "max_degraded", int | float, 1)
    always = list(_take(tables, "workload", "allow_lossy", list | tuple, ()))
    early_exit = _take(tables, "techniques", "early_exit", bool, default=False)
    cascade_below = _take(tables, "techniques", "cascade_below", int | float, 0)

    is_built_in = str(tables.get("model", "digits-cnn")) in ZOO
    allowed_all = is_built_in and degrade is None and not always
    if early_exit:
        always = [ALL_TECHNIQUES, CONFIDENT_EXITS] if allowed_all else [*always, CONFIDENT_EXITS]

    lossy: dict[str, Any] = {}
    if degrade is not None:
        lossy["under_pressure"] = [ALL_TECHNIQUES] if degrade else []
    if max_share != 1:
        lossy["max_share"] = max_share
    if always:
        lossy["always"] = always
    if cascade_below and (always or degrade or allowed_all):
        lossy["agreement"] = DEFAULT_AGREEMENT
    return lossy


def _translate_codecs(tables: dict[str, Any]) -> None:
    """Join the two lists of codecs in [techniques] into the key `codecs`, in place."""
    for_tensors = _take(tables, "techniques", "codecs", list | tuple, ())
    for_images = _take(tables, "techniques", "picture_codecs", list | tuple, DEFAULT_CODECS)
    codecs = [*(name for name in for_tensors if name != "identity"), *for_images]
    if codecs != list(DEFAULT_CODECS):
        tables.setdefault("codecs", codecs)
