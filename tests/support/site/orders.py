"""A site's folder without its controller."""

from __future__ import annotations

from pathlib import Path

from drlctl.runtime.messages import RolloutView
from drlctl.site.releases import ReleaseFolder, RolloutState


def carry_out(site: Path, *, passes_canary: bool = True) -> None:
    """Leave the state that a controller leaves when it is done with the last order."""
    folder = ReleaseFolder(site)
    state = folder.state()
    number, mode = folder.coming()
    present = state.view.present
    earlier = state.earlier
    if number not in (0, present) and (passes_canary or mode != "trial"):
        earlier = earlier[:-1] if mode == "back" else tuple(filter(None, (*earlier, present)))
        present = number

    order = folder.read_last_order()
    assert order is not None
    folder.save(RolloutState(order_id=order.id, earlier=earlier, view=RolloutView(present=present)))
