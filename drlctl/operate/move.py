"""`drlctl release --move` between two addresses.

It checks the target, releases the move, and waits until the devices have left the source.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import msgspec

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import DevicesQuery, DevicesReport, Offer
from drlctl.runtime.transport.session import Session, make_session_ids
from drlctl.runtime.transport.sockets import Context

POLL_S = 0.05


class Moved(msgspec.Struct, frozen=True, kw_only=True):
    """What a move has done. `source` and `target` are the names of the edges."""

    source: str
    target: str
    num_moved: int
    """Devices that have left the source."""
    num_staying: int
    staying: tuple[str, ...]
    """Names of the first few devices that have not left the source."""
    duration_s: float


def move(
    context: Context,
    source: str,
    target: str,
    wait_s: float,
    *,
    tell: Callable[[str], None],
    release: Callable[[], None],
) -> Moved:
    """Move the service between the edges at two addresses.

    `wait_s`: longest wait for the devices. `tell` gets each step.

    `release`: brings a release with the move into use.
    Raises InvalidConfig if the target is unfit, PeerLost and NotAllowed. A move that was
    interrupted can be repeated.
    """
    began_s = time.monotonic()
    ids = make_session_ids()
    with Session(context, source) as old, Session(context, target) as new:
        source_offer = old.offer()
        target_offer = new.offer()
        _check(source_offer, target_offer)
        tell(f"{source_offer.name} sends its devices to {target_offer.name}")

        def ask_devices() -> DevicesReport:
            return old.ask(DevicesQuery(request_id=next(ids)), DevicesReport)[0]

        first = ask_devices()
        release()
        staying = ask_devices()
        until_s = time.monotonic() + wait_s
        while staying.num_devices and time.monotonic() < until_s:
            time.sleep(POLL_S)
            staying = ask_devices()
    return Moved(
        source=source_offer.name,
        target=target_offer.name,
        num_moved=max(0, first.num_devices - staying.num_devices),
        num_staying=staying.num_devices,
        staying=staying.devices,
        duration_s=time.monotonic() - began_s,
    )


def _check(source: Offer, target: Offer) -> None:
    if source.instance == target.instance:
        raise InvalidConfig(f"expected two edges, but both addresses belong to {source.name}")
    if target.stopping:
        raise InvalidConfig(f"{target.name} is stopping; choose another edge")
    if target.models != source.models:
        raise InvalidConfig(
            f"{target.name} does not serve the same release as {source.name}; `drlctl status` shows"
            " why"
        )
    if len(target.load.nodes) < len(source.load.nodes):
        raise InvalidConfig(
            f"{source.name} reaches a cloud and {target.name} does not, so requests would fail; see"
            " `drlctl status`"
        )
