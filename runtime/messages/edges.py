"""Messages with which a device chooses its edge, and with which a service moves to another edge.

An edge is a server near the devices, and its service is the work that it does for them.  An operator moves that service, for example before
switching the edge off: the new edge copies the cached answers, and the devices change over to it.

    device    OfferQuery    ──►  each edge that it trusts  ──►  Offer          twice a second
    operator  TakeOver      ──►  the new edge              ──►  TakenOver      repeated until it is done
    new edge  CacheQuery    ──►  the old edge              ──►  CachePage
    operator  DevicesQuery  ──►  the old edge              ──►  DevicesReport  repeated until its devices have left

Each question may be lost or repeated. The old edge learns of a move from a release, which is the signed configuration
that the site's controller gives to all nodes. Its devices learn of the move from the next Offer.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from drlctl.runtime.messages.common import Count, Name, Version
from drlctl.runtime.messages.control import Pong

Address = Annotated[str, msgspec.Meta(pattern=r"\A(tcp|ipc)://[!-~]{1,400}\Z")]


class OfferQuery(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Asks an edge what it serves."""

    request_id: int
    used_by: Name | None = None
    """Name of the device that asks, if it sends its requests to this edge or still waits for answers."""
    is_idle: bool = False
    """Whether its next question may take IDLE_PERIOD_S."""


class Offer(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Answer to OfferQuery. When its service moves, an edge also sends one to its devices, because idle ones ask rarely."""

    request_id: int
    """The id of the OfferQuery; 0 for an offer that the edge sends unasked."""
    name: Name
    instance: Name
    """Identifies the edge's process, which may have several addresses."""
    models: dict[Name, Version]
    """Model -> its version."""
    load: Pong
    """Telemetry of the edge and its cloud, as after a ping."""
    stopping: bool = False
    moved_to: Address | None = None
    """The edge that devices should use instead, if they trust it."""


class TakeOver(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Operator to an edge: copy the result cache of the edge at `source`. Repeated with the same id, it asks for the progress."""

    request_id: int
    source: Address
    after: Count = 0
    """`last` of an earlier TakenOver: copy only the answers that were cached since."""


class TakenOver(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Answer to TakeOver."""

    request_id: int
    phase: Literal["copying", "done", "failed"]
    error: str = ""
    num_answers: Count = 0
    """Cached answers that it has stored."""
    last: Count = 0
    """The number of the last copied answer in the source's cache."""


class CacheQuery(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Asks an edge for the cached answers after the one with this number. They are numbered from 1 as they are stored."""

    request_id: int
    after: Count


class CachePage(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Answer to CacheQuery. One uint8 tensor follows, with some of the answers (runtime/inference/cache/pages.py)."""

    request_id: int
    last: Count
    """The number of the last answer in this page."""
    has_more: bool


class DevicesQuery(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Operator to an edge: which devices use you?"""

    request_id: int


class DevicesReport(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Answer to DevicesQuery."""

    request_id: int
    num_devices: Count
    """Devices that still use the edge."""
    devices: tuple[Name, ...]
    """Names of the first few devices that still use the edge."""


ServiceQuery = OfferQuery | TakeOver | CacheQuery | DevicesQuery
EdgeMessage = ServiceQuery | Offer | TakenOver | CachePage | DevicesReport
