"""Reads the scenarios that earlier versions have stored: in files, run folders and releases.

Settings from the command line or from Python are not migrated, so an old key there is an error.
"""

from __future__ import annotations

from typing import Any

from drlctl.envs.lossy import DEFAULT_CODECS
from drlctl.runtime.artifacts.losses import ALL_TECHNIQUES, CONFIDENT_EXITS, DEFAULT_AGREEMENT
from drlctl.runtime.models.spec.zoo import ZOO

RETIRED_KEYS = (
    "difficulty", "distribute", "handover", "model_memory_bytes", "relevance", "root_fraction",
    "subjects", "transfer",
)  # fmt: skip
"""The keys of removed features, which were stored even if the feature was off."""
TABLES_OF_RETIRED_KEYS = ("fit", "techniques", "topology")


def migrate_scenario(tables: dict[str, Any]) -> dict[str, Any]:
    """The tables of a stored scenario, with the keys of earlier versions in their present form.

    Invalid values stay where they are, so that decoding refuses them. So do the keys of removed
    features that are on.
    """
    tables = {
        name: dict(table) if isinstance(table, dict) else table for name, table in tables.items()
    }
    for name in TABLES_OF_RETIRED_KEYS & tables.keys():
        tables[name] = drop_retired_keys(tables[name])
    _translate_inputs(tables)
    lossy = _take_lossy_settings(tables)
    _translate_codecs(tables)
    if tables.get("techniques") == {}:
        del tables["techniques"]

    given = tables.get("lossy", {})
    if lossy and isinstance(given, dict):
        tables["lossy"] = lossy | given
    return tables


def drop_retired_keys(table: Any) -> Any:
    """A table and those inside it, without the keys of removed features that are off.

    A network's `arguments` are its author's, and stay.
    """
    if not isinstance(table, dict):
        return table
    return {
        key: value if key == "arguments" else drop_retired_keys(value)
        for key, value in table.items()
        if not _is_retired(key, value)
    }


def _is_retired(key: str, value: object) -> bool:
    if isinstance(value, dict):  # even an empty table turns its feature on
        return key == "neighbour" and value.get("emulated") is False
    return key in RETIRED_KEYS and not value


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
