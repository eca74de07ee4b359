"""The event loop of nodes and HTTP servers."""

from __future__ import annotations

import asyncio


def make_event_loop() -> asyncio.AbstractEventLoop:
    """A new uvloop, which needs far less CPU time per event than asyncio's own loop.

    Its timers have a resolution of 1 ms.
    """
    import uvloop  # Windows has none, and runs neither nodes nor controllers

    return uvloop.new_event_loop()
