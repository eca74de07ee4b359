"""One device's report of its routes, and the map of all devices, for status and dashboard."""

from __future__ import annotations

from typing import Annotated

import msgspec

from drlctl.runtime.messages.common import Count, Name, NotNegative

MAX_EDGES = 32
"""Most edges that a device knows. It has a socket for each."""
IN_USE, READY, SILENT = "in use", "ready", "does not answer"


class RouteReport(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """An edge as one device sees it. Figures that it does not know are 0."""

    edge: Name
    """The edge's name, which `Outcome.route` also uses."""
    state: Name
    """`in use`, `ready`, or why the device does not use the edge."""
    slowdown: NotNegative = 0.0
    """Time of the full model there, over its reference time."""
    cores: Count = 0
    backlog_s: NotNegative = 0.0
    rate_bytes_per_s: NotNegative = 0.0
    """The rate of the link to the edge."""
    reaches_cloud: bool = False
    num_sent: Count = 0
    """Requests since the device has started."""


RouteReports = Annotated[tuple[RouteReport, ...], msgspec.Meta(max_length=MAX_EDGES)]
"""The route reports of one device, with its home edge first."""


class MappedEdge(msgspec.Struct, frozen=True, kw_only=True):
    """An edge as all devices see it."""

    seen: RouteReport
    """The best state, the median figures of the devices in that state, and the requests of all."""
    speed: NotNegative
    """The speed of one core, relative to the fastest edge; 0 if it is unknown."""
    num_devices: Count
    """Devices that use it now."""


class MappedDevices(msgspec.Struct, frozen=True, kw_only=True):
    """Devices with the same routes."""

    label: str
    """Such as `phone` or `48 x camera`."""
    num_devices: Count
    sent: dict[str, Count]
    """Edge that the devices use or have used -> number of requests that they have sent to it."""
    lost: tuple[str, ...]
    """Edges that do not answer them."""


class RouteMap(msgspec.Struct, frozen=True, kw_only=True):
    """Which devices use which edges.

    If there are too many edges or groups, only those with the most devices are listed.
    """

    edges: tuple[MappedEdge, ...] = ()
    groups: tuple[MappedDevices, ...] = ()
    num_devices: Count = 0
    """Number of all devices, including those in no listed group."""
