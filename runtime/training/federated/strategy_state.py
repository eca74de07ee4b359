"""The attributes of a custom strategy as arrays for a checkpoint, without pickle.

The array INDEX_NAME is JSON with each attribute's structure. Numbers, texts and None stand for
themselves, and any other value is a pair of its kind and its content.
"""

from __future__ import annotations

import json
import logging
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import numpy as np

log = logging.getLogger(__name__)

INDEX_NAME = "strategy"
_COLLECTIONS: dict[str, type] = {"list": list, "tuple": tuple, "set": set}


def pack_attributes(strategy: object) -> dict[str, np.ndarray]:
    """The attributes that are plain data, and the names of the others."""
    arrays: dict[str, np.ndarray] = {}
    saved, unsaved = {}, []
    for name, value in getattr(strategy, "__dict__", {}).items():
        try:
            saved[name] = _pack(value, arrays)
        except TypeError, RecursionError:
            unsaved.append(name)

    index = json.dumps({"saved": saved, "unsaved": unsaved})
    return arrays | {INDEX_NAME: np.frombuffer(index.encode(), np.uint8)}


def restore_attributes(strategy: object, arrays: Mapping[str, np.ndarray]) -> None:
    """Give a new strategy the packed attributes. Raises ValueError and KeyError for damage."""
    if INDEX_NAME not in arrays:  # a checkpoint of version 0.4.0
        return

    index = json.loads(arrays[INDEX_NAME].tobytes())
    for name, packed in index["saved"].items():
        value, fresh = _unpack(packed, arrays), vars(strategy).get(name)
        if isinstance(fresh, defaultdict) and isinstance(value, dict):
            value = defaultdict(fresh.default_factory, value)
        vars(strategy)[name] = value

    if index["unsaved"]:
        log.warning(
            "the strategy resumes with new values of %s, because only plain data are saved",
            ", ".join(index["unsaved"]),
        )


def _pack(value: Any, arrays: dict[str, np.ndarray], *, is_inner: bool = False) -> Any:
    """The JSON of a value, whose arrays are added to `arrays`. Raises TypeError."""
    kind = type(value)
    if value is None or kind in (bool, int, float, str):
        return value
    if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in "biuf":
        name = f"{INDEX_NAME}.{len(arrays)}"
        arrays[name] = np.array(value, order="C")
        return ["array" if kind is np.ndarray else "scalar", name]
    if kind is np.random.Generator and type(value.bit_generator) is np.random.PCG64:
        return ["generator", value.bit_generator.state]
    if kind in _COLLECTIONS.values():
        return [kind.__name__, [_pack(each, arrays, is_inner=True) for each in value]]
    # Only for a whole attribute does the new strategy have the factory of a defaultdict.
    if kind is dict or (kind is defaultdict and not is_inner):
        return ["dict", [_pack(item, arrays, is_inner=True) for item in value.items()]]
    raise TypeError(f"{kind.__name__} is not plain data")


def _unpack(packed: Any, arrays: Mapping[str, np.ndarray]) -> Any:
    if not isinstance(packed, list):
        return packed

    kind, content = packed
    if kind == "array":
        return arrays[content].copy()
    if kind == "scalar":
        return arrays[content][()]
    if kind == "generator":
        generator = np.random.default_rng()
        generator.bit_generator.state = content
        return generator
    return (_COLLECTIONS | {"dict": dict})[kind](_unpack(each, arrays) for each in content)
