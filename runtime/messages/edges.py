"""Messages with which a device chooses its edge, and with which a service moves to another edge.

An edge is a server near the devices, and its service is the work that it does for them. An operator
moves that service, for example before switching the edge off: the devices change over to another
edge.

    device    OfferQuery   ──► each trusted edge ──► Offer          up to twice a second
    operator  DevicesQuery ──► the old edge      ──► DevicesReport  until its devices have left

Each query may be lost or repeated. The old edge learns of a move from a release, which is the
signed configuration that the site's controller gives to all nodes. Its devices learn of the move
from the next Offer.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from drlctl.runtime.messages.common import Count, Name, Tagged, Version
from drlctl.runtime.messages.control import Pong

Address = Annotated[str, msgspec.Meta(pattern=r"\A(tcp|ipc)://[!-~]{1,400}\Z")]


class OfferQuery(Tagged, kw_only=True):
    """Asks an edge what it serves."""

    request_id: int
    used_by: Name | None = None
    """The name of the querying device, if it sends requests to this edge or awaits responses."""
    is_idle: bool = False
    """Whether its next question may take IDLE_PERIOD_S."""


class Offer(Tagged, kw_only=True):
    """The reply to OfferQuery.

    When its service moves, an edge also sends one to its devices, because idle ones ask rarely.
    """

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


class DevicesQuery(Tagged, kw_only=True):
    """Operator to an edge: which devices use you?"""

    request_id: int


class DevicesReport(Tagged, kw_only=True):
    """The reply to DevicesQuery."""

    request_id: int
    num_devices: Count
    """Devices that still use the edge."""
    devices: tuple[Name, ...]
    """Names of the first few devices that still use the edge."""


ServiceQuery = OfferQuery | DevicesQuery
EdgeMessage = ServiceQuery | Offer | DevicesReport
