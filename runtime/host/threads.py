"""Computations for many examples at once, in one thread per core that this process may use."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from drlctl.runtime.host.limits import count_usable_cores


def map_in_threads[Item, Reply](
    function: Callable[[Item], Reply], items: Iterable[Item]
) -> list[Reply]:
    """The function's results, in the order of the items.

    This is faster than a loop for functions that release Python's lock for most of their time: ONNX
    Runtime, and Pillow's codecs.
    """
    with ThreadPoolExecutor(count_usable_cores()) as pool:
        return list(pool.map(function, items))
