"""Import a large library, such as torch, into a process that keeps it until its end."""

from __future__ import annotations

import gc
import importlib
import sys


def import_for_good(name: str) -> None:
    """Import a module, and hide all objects that exist then from the garbage collector.

    Raises what the import raises.

    The collector would otherwise search torch's objects several times during the import, and in
    each full collection after it.
    """
    if name in sys.modules:
        return
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        importlib.import_module(name)
        gc.freeze()
    finally:
        if was_enabled:
            gc.enable()
