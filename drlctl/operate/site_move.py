"""`drlctl release --move` hands the devices of one edge to another, as before maintenance.

move.py has the steps. This module finds the two edges by name, and publishes the release that makes
the first send its devices away.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from drlctl.operate.founding import find_edge_address
from drlctl.operate.move import Moved, move
from drlctl.operate.releasing import follow
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.release import ReleasedMove
from drlctl.runtime.errors import InvalidRelease
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.transport.sockets import Context


def move_in_site(
    site: Path, source: str, target: str, wait_s: float, tell: Callable[[str], None]
) -> Moved:
    """Move devices between two edges, given by name.

    Raises like `move`, and InvalidInput and InvalidRelease.
    """
    old, new = (find_edge_address(site, name) for name in (source, target))

    def release() -> None:
        made, order = publish(
            site,
            mode="direct",
            move=ReleasedMove(
                source=source, source_key=split_address(old)[1], target=target, target_address=new
            ),
        )
        tell(f"release {made.number}: {made.label}")
        if (end := follow(site, order, tell)).result == "withdrawn":
            raise InvalidRelease(end.reason)

    with Context(str(site / "keys")) as context:
        return move(context, old, new, wait_s, tell=tell, release=release)
