"""The routes that a request can take from its device, and the rules that choose one.

    device --- uplink --- edge --- wan --- cloud     one route for each edge that the device reaches
    device --- cloud_uplink -------------- cloud     and perhaps a direct one

A route has one or two legs, each a link with the server at its end. A device chooses the route
first. Its policy then sees that route, and decides the variant, the exit and the partition points.
So every policy works with any number of edges, and an edge that joins needs no training. On the
direct route, the policy sees the cloud as the edge, with nothing upstream of it.

A device with several routes calls `score` for each usable one, takes the lowest, and calls
`note_choice` (runtime/core/device/routes.py). `note_request` keeps the averages of the offloaded
requests. The rules estimate times for such a usual request.

The compiled simulator compiles this module.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import dataclass, field
from typing import Literal, get_args

from drlctl.runtime.core.latency import estimate_done_s
from drlctl.runtime.messages import LinkView
from drlctl.runtime.messages.route_map import MAX_EDGES
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S
from drlctl.runtime.transport.tcp_model import hash_to_fraction

Routing = Literal["home", "round-robin", "least-outstanding", "two-choices", "c3", "price"]
ROUTINGS: tuple[Routing, ...] = get_args(Routing)
HOME, ROUND_ROBIN, LEAST_OUTSTANDING, TWO_CHOICES, C3, PRICE = range(len(ROUTINGS))

# The tuning constants are judgements, unless they name a measurement or a source.
SMOOTHING = 0.1
"""The weight of the latest request in a moving average, which so covers about ten requests.

That is few enough to follow a change of the policy, and one odd request rarely changes the route.
"""

# The next four constants of the rule `price` come from simulated fleets of 4 to 64 devices. Other
# values near them changed the cost by less than 2 %.
OTHERS_FACTOR = 0.3
"""The weight of the delay that a request causes to the jobs of other devices."""
OWN_FACTOR = 2.0
"""The weight of the delay that it causes to the device's own jobs."""
DISTRUST = 10.0
"""How fast a reported backlog loses weight as `Router.crowd` grows.

At 0, all devices would rush to the edge that has last reported the shortest queue.
"""
SPREAD = 8.0
"""The scale of the random term, in compute times of a usual request.

It spreads a crowd over the edges, and fades out for a device that is alone.
"""

MOST_CLOUD_SHARE = 0.5
"""The cap on the cloud's weight in a route's price.

The edge always counts for at least half, so that a device that has used only the cloud still finds
a good edge again.
"""


@dataclass(slots=True)
class Leg:
    """A link and the server at its end."""

    queue_s: float = 0.0
    """Seconds until the link has sent the data that is waiting for it."""
    rate_bytes_per_s: float = 1e12
    delay_s: float = 0.0
    backlog_s: float = 0.0
    """Backlog of the server."""
    time_factor: float = 1.0
    """Computations take this many times as long there as on the usual machine of its tier."""


@dataclass(slots=True)
class Route:
    """What a device knows about one of its routes."""

    edge: Leg = field(default_factory=Leg)
    cloud: Leg = field(default_factory=Leg)
    """The leg from edge to cloud.

    It has no backlog: all routes share the cloud, so a rule would only pick the lowest stale
    report.
    """
    reaches_cloud: bool = False
    is_direct: bool = False
    """Whether the server of `edge` is the cloud."""
    cores: float = 1.0
    """Cores of the edge, multiplied by its throughput gain from batches."""
    num_own: int = 0
    """Unfinished requests of this device."""
    edge_jobs: float = 0.0
    """Jobs of other devices (runtime/core/peers/contention.py)."""
    last_turn: int = 0
    """`Router.turn` when the device last chose it."""


@dataclass(slots=True)
class UsualRequest:
    """Moving averages over the requests that the device has offloaded."""

    uplink_bytes: float
    edge_s: float
    """The mean compute time on the usual edge machine, over the requests that use an edge."""
    wan_bytes: float = 0.0
    """Mean bytes sent to the cloud, over the requests that the cloud computes."""
    cloud_s: float = 0.0
    cloud_share: float = 0.0
    """Share of the offloaded requests that compute in the cloud."""


@dataclass(slots=True)
class Router:
    """The routing rule of one device, and its state."""

    rule: int
    """Index into ROUTINGS."""
    salt: int
    """Determines its random choices."""
    num_devices: int
    """Number of devices that share the edges."""
    usual: UsualRequest
    turn: int = 0
    """Number of routes chosen so far."""
    crowd: float = 0.0
    """Moving average of the jobs of other devices on the edges that it has chosen."""


def make_leg(link: LinkView, backlog_s: float, time_factor: float) -> Leg:
    """A leg from the view of its link."""
    sending_s = link.outstanding_bytes / max(link.rate_bytes_per_s, FLOOR_BYTES_PER_S)
    queue_s = sending_s + link.overdue_s
    return Leg(queue_s, link.rate_bytes_per_s, link.delay_s, backlog_s, time_factor)


def estimate_finish_s(leg: Leg, start_s: float, num_bytes: float, work_s: float) -> float:
    """Seconds from now until a leg's server has computed work that can be sent in `start_s`.

    The way back takes `delay_s` more. envs/cost/predictor.py computes the same for many decisions
    at once.
    """
    sent_s = max(start_s, leg.queue_s) + num_bytes / max(leg.rate_bytes_per_s, FLOOR_BYTES_PER_S)
    return estimate_done_s(sent_s + leg.delay_s, leg.backlog_s, work_s * leg.time_factor)


def make_router(routing: Routing, device: str, num_devices: int, deadline_s: float) -> Router:
    """The router of a device that has sent nothing yet.

    It assumes a small request that needs a tenth of its deadline on the edge.
    """
    return Router(
        ROUTINGS.index(routing),
        zlib.crc32(device.encode()),
        num_devices,
        UsualRequest(uplink_bytes=4096.0, edge_s=deadline_s / 10),
    )


def note_request(
    usual: UsualRequest, uplink_bytes: float, edge_s: float, wan_bytes: float, cloud_s: float
) -> None:
    """Update the moving averages with a request that a decision sends to an edge."""
    usual.uplink_bytes = _smooth(usual.uplink_bytes, uplink_bytes)
    usual.edge_s = _smooth(usual.edge_s, edge_s)
    usual.wan_bytes = _smooth(usual.wan_bytes, wan_bytes)
    usual.cloud_s = _smooth(usual.cloud_s, cloud_s)
    usual.cloud_share += SMOOTHING * ((cloud_s > 0) - usual.cloud_share)


def note_choice(router: Router, route: Route) -> None:
    """Count a turn of the router, in which it has chosen this route."""
    router.turn += 1
    router.crowd += SMOOTHING * (route.edge_jobs - router.crowd)


def _smooth(mean: float, value: float) -> float:
    """A moving average that skips values of 0, and starts at the first other value."""
    if mean and value:
        return mean + SMOOTHING * (value - mean)
    return max(mean, value)


def score(router: Router, route: Route, index: int, num_routes: int) -> float:
    """The score of the route at `index` among the `num_routes` usable ones.

    The device takes the route with the lowest score, and the first of equal ones.
    """
    # Below 1, and lowest for the route that has been unused for longest.
    recency = route.last_turn / (router.turn + 1)
    if router.rule == ROUND_ROBIN:
        return recency
    if router.rule == LEAST_OUTSTANDING:
        return route.num_own + recency
    if router.rule == TWO_CHOICES:
        if _is_drawn(router, index, num_routes):
            return _estimate_response_s(route, router.usual)
        return math.inf
    if router.rule == C3:
        return _score_c3_s(router, route)
    return _score_price_s(router, route, index)


def _estimate_response_s(route: Route, usual: UsualRequest) -> float:
    """Seconds until the edge's response to a usual request is back."""
    return estimate_finish_s(route.edge, 0.0, usual.uplink_bytes, usual.edge_s) + route.edge.delay_s


def _is_drawn(router: Router, index: int, num_routes: int) -> bool:
    """Whether a route is one of two random ones. Source: Mitzenmacher, IEEE TPDS 12(10), 2001."""
    first = int(hash_to_fraction(router.salt, 2 * router.turn) * num_routes)
    step = 1 + int(hash_to_fraction(router.salt, 2 * router.turn + 1) * (num_routes - 1))
    return index == first or index == (first + step) % num_routes


def _score_c3_s(router: Router, route: Route) -> float:
    """The time on the link, plus the cube of the estimated queue in service times.

    Source: Suresh et al., NSDI 2015, section 3.1.
    """
    link_s = estimate_finish_s(route.edge, 0.0, router.usual.uplink_bytes, 0.0) + route.edge.delay_s
    queue = 1 + route.num_own * router.num_devices + route.edge_jobs
    return link_s + queue**3 * router.usual.edge_s * route.edge.time_factor / route.cores


def _score_price_s(router: Router, route: Route, index: int) -> float:
    """The time of a usual request, plus the delay that it causes other jobs, plus a random term.

    Devices that act on the same old reports rush to the same edge. So the more others there are,
    the less a reported backlog counts, and the more the choice is random, weighted by capacity.
    Source: Dahlin, Interpreting stale load information, IEEE TPDS 11(10), 2000.
    """
    usual = router.usual
    edge = route.edge
    arrives_s = estimate_finish_s(edge, 0.0, usual.uplink_bytes, 0.0)
    work_s = usual.edge_s * edge.time_factor
    wait_s = max(0.0, edge.backlog_s - arrives_s) / (1 + DISTRUST * router.crowd)
    weighted_jobs = OTHERS_FACTOR * route.edge_jobs + OWN_FACTOR * route.num_own
    imposed_s = work_s / route.cores * weighted_jobs
    on_edge_s = arrives_s + wait_s + work_s + imposed_s

    # An edge that does not reach the cloud gets twice its own time for the requests that would go
    # there.
    in_cloud_s = on_edge_s if route.is_direct else 2 * on_edge_s
    if route.reaches_cloud:
        finish_s = estimate_finish_s(route.cloud, arrives_s, usual.wan_bytes, usual.cloud_s)
        in_cloud_s = finish_s + route.cloud.delay_s

    cloud_share = min(usual.cloud_share, MOST_CLOUD_SHARE)
    mean_s = (1 - cloud_share) * on_edge_s + cloud_share * in_cloud_s + edge.delay_s

    # Gumbel's trick: the route with the lowest log(-log(chance)) - log(weight) is drawn with a
    # probability in proportion to its weight.
    chance = max(hash_to_fraction(router.salt, MAX_EDGES * router.turn + index), 1e-9)
    log_weight = (1 - usual.cloud_share) * math.log(route.cores / edge.time_factor)
    random_term = math.log(-math.log(chance)) - log_weight
    spread_s = SPREAD * usual.edge_s * router.crowd / (1 + router.crowd)
    return mean_s + spread_s * random_term
