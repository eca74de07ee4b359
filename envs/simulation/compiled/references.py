"""Lets compiled code pass a named tuple by its address.

numba passes a tuple by value, and a `SimState` has over a hundred fields. A copy in each call would
make the loop twice as slow, and inlining all calls would double the time to compile it.
"""

from __future__ import annotations


def refer_to[T](named_tuple: T) -> T:
    """The same tuple in Python, and its address in compiled code (reference_type.py).

    The tuple is on the caller's stack, so the caller must not return the result.
    """
    return named_tuple
