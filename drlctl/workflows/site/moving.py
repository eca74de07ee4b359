"""The move of an edge's service within a site, as a release."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from drlctl.runtime.artifacts.release import ReleasedMove
from drlctl.runtime.errors import InvalidRelease
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.transport.sockets import Context
from drlctl.system.move import Moved, move
from drlctl.workflows.publishing import publish
from drlctl.workflows.releasing import follow
from drlctl.workflows.site.founding import edge_address


def move_in_site(site: Path, source: str, target: str, wait_s: float, tell: Callable[[str], None]) -> Moved:
    """`move` between the site's edges of these names.  Raises as it does, and InvalidInput and InvalidRelease."""
    old, new = (edge_address(site, name) for name in (source, target))

    def release() -> None:
        made, order = publish(
            site, way="direct", move=ReleasedMove(source=source, source_key=split_address(old)[1], target=target, target_address=new)
        )
        tell(f"release {made.number}: {made.label}")
        if (end := follow(site, order, tell)).result == "withdrawn":
            raise InvalidRelease(end.reason)

    with Context(str(site / "keys")) as context:
        return move(context, old, new, wait_s, tell, release)
