"""A cache for the results of slow measurements, so that a second start need not repeat them."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable

import msgspec

from drlctl.runtime.storage.files import get_cache_dir, write_atomically


def measure_once[T](key: object, kind: type[T], measure: Callable[[], T]) -> T:
    """Return the cached result for a key, or else measure and cache it.

    A damaged or read-only cache only costs the time of the measurement.

    Args:
        key: Everything that the result depends on, in a form that msgspec can encode.
        kind: The type of the result.
        measure: Makes the result.
    """
    digest = hashlib.sha256(msgspec.json.encode(key, order="deterministic")).hexdigest()
    path = get_cache_dir() / "measurements" / f"{digest}.msgpack"
    with contextlib.suppress(OSError, msgspec.DecodeError):
        return msgspec.msgpack.decode(path.read_bytes(), type=kind)

    result = measure()
    with contextlib.suppress(OSError):
        write_atomically(path, msgspec.msgpack.encode(result))
    return result
