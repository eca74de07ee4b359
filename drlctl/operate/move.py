"""The steps of `drlctl move`, which hands one edge's devices and cached answers to another.  site_move.py calls them for a site.

1. The target copies the source's cache of answers.
2. A release tells the source to send its devices to the target.
3. When they have left, or the wait is over, the target copies the answers that the source has cached since step 1.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import msgspec

from drlctl.runtime.errors import InvalidConfig, PeerError
from drlctl.runtime.messages import DevicesQuery, DevicesReport, Offer, TakenOver, TakeOver
from drlctl.runtime.transport.session import Session, make_session_ids
from drlctl.runtime.transport.sockets import Context

POLL_S = 0.05


class Moved(msgspec.Struct, frozen=True, kw_only=True):
    """What a move has done. `source` and `target` are the names of the edges."""

    source: str
    target: str
    num_answers: int
    """Cached answers that the target has stored."""
    num_moved: int
    """Devices that have left the source."""
    num_staying: int
    staying: tuple[str, ...]
    """Names of the first few devices that have not left the source."""
    duration_s: float


def move(context: Context, source: str, target: str, wait_s: float, tell: Callable[[str], None], release: Callable[[], None]) -> Moved:
    """Move the service between the edges at two addresses. `wait_s`: longest wait for the devices. `tell` gets each step.

    `release`: brings a release with the move into use.
    Raises InvalidConfig if the target is unfit, PeerError if it cannot take over, PeerLost and NotAllowed. No device is redirected
    before the target is ready, and a move that was interrupted can be repeated.
    """
    began_s = time.monotonic()
    ids = make_session_ids()
    with Session(context, source) as old, Session(context, target) as new:
        source_offer = old.offer()
        target_offer = new.offer()
        _check(source_offer, target_offer)
        tell(f"{target_offer.name} copies the cache of {source_offer.name}")
        copied = _take_over(new, target_offer.name, TakeOver(request_id=next(ids), source=source))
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
        rest = _take_over(new, target_offer.name, TakeOver(request_id=next(ids), source=source, after=copied.last))
    return Moved(
        source=source_offer.name,
        target=target_offer.name,
        num_answers=copied.num_answers + rest.num_answers,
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
        raise InvalidConfig(f"{target.name} does not serve the same release as {source.name}; `drlctl status` shows why")
    if len(target.load.nodes) < len(source.load.nodes):
        raise InvalidConfig(f"{source.name} reaches a cloud and {target.name} does not, so requests would fail; see `drlctl status`")


def _take_over(session: Session, name: str, query: TakeOver) -> TakenOver:
    """Poll the target edge until it has taken over. The edge gives up by itself if the source does not answer."""
    while (report := session.ask(query, TakenOver)[0]).phase != "done":
        if report.phase == "failed":
            raise PeerError(f"{name} cannot take over: {report.error}")
        time.sleep(POLL_S)
    return report
