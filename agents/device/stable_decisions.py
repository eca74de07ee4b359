"""The regions of observations in which a network's decision is stable, and need not be computed.

Features and network take a quarter of a request's CPU time, and on a steady site they give the
same decision again and again. So once successive requests have got one decision, the range of their
observations is widened to a box, and the network decides the corners of that box in one batch. If
all get this decision too, so does each later observation inside the box, without the network.

A box bounds every input of the network, so it never expires. Each request still has its own
observation, estimate, credit and failover. Only the corners are tested, and
`python -m benchmarks.performance.decision_reuse` counts how often the network would have decided
otherwise between them.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter, le
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import NoDecision
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.messages import Decision, LinkView, NodeView, Observation, Trends
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.messages.offers import CodecOffer
from drlctl.runtime.messages.telemetry import RecentOutcomes

# The tuning constants are judgements. They set how often decisions are reused, and not which.
MIN_STREAK = 8
"""The equal decisions after which a box is tested. A test costs about as much as they do."""
LEAST_SCALE, MAX_SCALE = 1 / 16, 4.0
"""The range of the factor on all margins. It halves after a failed test, and doubles otherwise.

Below 1, the streak must be longer by the same factor, so that an unsteady site tests seldom.
"""
NUM_ENCLOSED = 16
"""A box encloses this many of the latest observations, but each number's extreme eighths.

A single stall of the host would otherwise stretch it into the regions of other decisions.
"""
MAX_BOXES = 4
"""The boxes for each kind of observation. Few suffice for the usual state and its outliers."""
MAX_KINDS = 32
"""At this number of kinds all are forgotten, because clients choose some of their properties."""

DEVICE, UPLINK, EDGE, CLOUD, DEMAND = range(5)
"""The groups of numbers. At a corner, each group is either at its best or at its worst."""


class Margin(NamedTuple):
    """How far a box reaches beyond the observed values of a number."""

    factor: float
    amount: float = 0.0
    deadline_share: float = 0.0
    """A further amount, as a share of the request's deadline."""
    sign: int = 1
    """1 if a larger value is worse for a request, and -1 if a smaller one is."""


TIME = Margin(1.2, deadline_share=0.03)
TIME_LEFT = Margin(1.0, deadline_share=0.03, sign=-1)
AGE = Margin(2.0, 0.2)
COUNT = Margin(1.5, 2.0)
SIZE = Margin(1.25)
QUEUED = Margin(2.0)
SHARE = Margin(1.25, 0.05)
PRICE = Margin(1.25)
RATE = Margin(2.0)
SPEED = Margin(1.5, sign=-1)
GAP = Margin(2.0, sign=-1)

_OF_NODE = {"backlog_s": TIME, "num_waiting": COUNT, "num_own": COUNT, "age_s": AGE}
_OF_LINK = {
    "rate_bytes_per_s": SPEED,
    "delay_s": TIME,
    "outstanding_bytes": QUEUED,
    "age_s": AGE,
    "overdue_s": TIME,
    "mean_jobs": SHARE,
    "response_bytes": SIZE._replace(sign=-1),
    "response_s": TIME,
}
_OF_TRENDS = {
    "num_requests": (DEMAND, Margin(3.0)),
    "gap_s": (DEMAND, GAP),
    "recent_gap_s": (DEMAND, GAP),
    "uplink_bytes_per_s": (UPLINK, SPEED),
    "uplink_spread": (UPLINK, SHARE),
    "edge_backlog_s": (EDGE, TIME),
    "neighbours_load": (EDGE, SHARE),
}
_OF_OUTCOMES = {
    "miss_share": (DEMAND, Margin(1.25, 0.005)),
    "device_excess": (DEVICE, SHARE),
    "device_noise": (DEVICE, SHARE),
    "offload_excess_s": (UPLINK, Margin(1.25, deadline_share=0.01)),
    "offload_noise_s": (UPLINK, Margin(1.25, deadline_share=0.01)),
}
_OF_REQUEST = {
    "deadline_s": (DEMAND, TIME_LEFT),
    "waited_s": (DEMAND, TIME),
    "num_in_flight": (DEMAND, COUNT),
    "arrival_rate_per_s": (DEMAND, RATE),
    "input_scale": (DEMAND, SIZE),
    "frame_gap_s": (DEMAND, GAP),
    "neighbours_load": (EDGE, SHARE),
    "pressure": (EDGE, PRICE),
    "radio_idle_s": (UPLINK, RATE),
    "file_bytes": (UPLINK, SIZE),
    "tensor_bytes": (UPLINK, SIZE),
    "response_bytes": (UPLINK, SIZE),
    "reserve_s": (DEVICE, SIZE),
    "spare_s": (DEVICE, SIZE._replace(sign=-1)),
}
_OF_OFFER = {"num_bytes": (UPLINK, SIZE), "coding_s": (EDGE, SIZE), "worker_s": (DEVICE, SIZE)}
_NUMBERS = (
    *_OF_REQUEST.values(),
    *((group, margin) for group in (DEVICE, EDGE, CLOUD) for margin in _OF_NODE.values()),
    *((group, margin) for group in (UPLINK, CLOUD) for margin in _OF_LINK.values()),
    *_OF_TRENDS.values(),
    *_OF_OUTCOMES.values(),
    *((group, SHARE) for group in (EDGE, CLOUD, CLOUD)),  # the contention
    *((group, PRICE) for group in (DEMAND, UPLINK, DEVICE)),  # of a miss, a byte and a joule
)
"""The group and the margin of each value of `_list_numbers`. Those of any offers follow."""
_IS_WORST = np.array(list(itertools.product((False, True), repeat=DEMAND + 1)))
"""[corners, groups]"""

_PARTS = ("nodes", "links", "trends", "outcomes", "contention", "prices", "offers")
_UNSEEN = ("request_id", "at_s", "routes")
"""The fields that no network sees."""


def _make_rest_reader(struct: Any, *read: str) -> attrgetter[Any]:
    """A reader of all other fields, so that one which is added later must match exactly."""
    return attrgetter(*(name for name in struct.__struct_fields__ if name not in read))


_read_request, _read_node = attrgetter(*_OF_REQUEST), attrgetter(*_OF_NODE)
_read_link, _read_trends = attrgetter(*_OF_LINK), attrgetter(*_OF_TRENDS)
_read_outcomes, _read_offer = attrgetter(*_OF_OUTCOMES), attrgetter(*_OF_OFFER)
_read_request_rest = _make_rest_reader(Observation, *_OF_REQUEST, *_PARTS, *_UNSEEN)
_read_node_rest = _make_rest_reader(NodeView, *_OF_NODE)
_read_offer_rest = _make_rest_reader(CodecOffer, *_OF_OFFER)
assert set(LinkView.__struct_fields__) == set(_OF_LINK)
assert set(Trends.__struct_fields__) == set(_OF_TRENDS)
assert set(RecentOutcomes.__struct_fields__) == set(_OF_OUTCOMES)

Numbers = Sequence[float]


def _find_kind(observation: Observation) -> Hashable:
    """All that must be equal among the observations of a box, such as the privacy limit."""
    has_values = observation.file_bytes > 0, observation.tensor_bytes > 0, observation.reserve_s > 0
    return (
        _read_request_rest(observation),
        has_values,
        *map(_read_node_rest, observation.nodes),
        *map(_read_offer_rest, observation.offers),
    )


def _list_numbers(observation: Observation) -> Numbers:
    device, edge, cloud = observation.nodes
    uplink, wan = observation.links
    return (
        *_read_request(observation),
        *_read_node(device),
        *_read_node(edge),
        *_read_node(cloud),
        *_read_link(uplink),
        *_read_link(wan),
        *_read_trends(observation.trends),
        *_read_outcomes(observation.outcomes),
        *observation.contention,
        *observation.prices,
        *itertools.chain(*map(_read_offer, observation.offers)),
    )


def _replace_numbers(observation: Observation, numbers: Numbers) -> Observation:
    """Invert `_list_numbers`."""
    values = iter(numbers)

    def fill(struct: Any, names: dict[str, Any]) -> Any:
        return replace(struct, **dict(zip(names, values, strict=False)))

    return replace(
        fill(observation, _OF_REQUEST),
        nodes=tuple(fill(node, _OF_NODE) for node in observation.nodes),
        links=tuple(fill(link, _OF_LINK) for link in observation.links),
        trends=fill(observation.trends, _OF_TRENDS),
        outcomes=fill(observation.outcomes, _OF_OUTCOMES),
        contention=tuple(itertools.islice(values, len(observation.contention))),
        prices=tuple(itertools.islice(values, len(observation.prices))),
        offers=tuple(fill(offer, _OF_OFFER) for offer in observation.offers),
    )


class _Box(NamedTuple):
    lows: Numbers
    highs: Numbers
    decision: Decision
    corners: RawState


@dataclass(slots=True)
class _Kind:
    """What is known about the observations of one kind."""

    example: Observation
    boxes: deque[_Box] = field(default_factory=lambda: deque(maxlen=MAX_BOXES))
    last_used: _Box | None = None
    decision: Decision | None = None
    streak: deque[Numbers] = field(
        default_factory=lambda: deque(maxlen=round(MIN_STREAK / LEAST_SCALE))
    )
    """The latest observations outside the boxes, as long as all have got `decision`."""
    scale: float = MAX_SCALE


class StableDecisions:
    """Decides like a network, which it asks only outside the boxes that it has tested."""

    def __init__(self, network: BundlePolicy, predecessor: StableDecisions | None = None) -> None:
        """The boxes last used by a `predecessor` with another cost model are tested again."""
        self.network = network
        self.cost_model = network.bundle.manifest.cost_model
        self._kinds: dict[Hashable, _Kind] = {}
        levels = zip(self.cost_model.decisions, self.cost_model.loss_levels, strict=False)
        self._degraded = {decision for decision, level in levels if level >= LossLevel.DEGRADED}
        """These are never reused, because each request must be shown to need its degradation."""

        for key, kind in predecessor._kinds.items() if predecessor is not None else ():
            successor = self._kinds[key] = _Kind(kind.example, scale=kind.scale)
            if kind.last_used is not None and self._is_stable(kind.last_used):
                successor.boxes.append(kind.last_used)

    def decide(self, observation: Observation) -> Decision:
        """The network's decision. Raises NoDecision."""
        if observation.job is not None:  # the decision may include its tau
            return self._ask(observation)

        kind = self._look_up(observation)
        numbers = _list_numbers(observation)
        for box in kind.boxes:
            if all(map(le, box.lows, numbers, strict=True)) and all(
                map(le, numbers, box.highs, strict=True)
            ):
                kind.last_used = box
                return box.decision

        decision = self._ask(observation)
        if decision != kind.decision:
            kind.decision = decision
            kind.streak.clear()
        kind.streak.append(numbers)
        return decision

    @np.errstate(all="ignore")  # the network checks its scores
    def _ask(self, observation: Observation) -> Decision:
        return self.network.decide(observation)

    def _look_up(self, observation: Observation) -> _Kind:
        key = _find_kind(observation)
        kind = self._kinds.get(key)
        if kind is None:
            if len(self._kinds) == MAX_KINDS:
                self._kinds.clear()
            kind = self._kinds[key] = _Kind(observation)
        return kind

    def test_boxes(self) -> None:
        """Test a box around each streak that is long enough. Call it while no request waits."""
        for kind in self._kinds.values():
            if len(kind.streak) < MIN_STREAK / min(kind.scale, 1.0):
                continue

            box = _enclose(kind)
            kind.streak.clear()
            if self._is_stable(box):
                kind.boxes.appendleft(box)
                kind.scale = min(2 * kind.scale, MAX_SCALE)
            else:
                kind.scale = max(kind.scale / 2, LEAST_SCALE)

    @np.errstate(all="ignore")
    def _is_stable(self, box: _Box) -> bool:
        """Whether a box's decision may be reused, because the network makes it at all corners."""
        if box.decision in self._degraded:
            return False
        try:
            chosen = self.network.choose(box.corners)
        except NoDecision:
            return False
        return all(self.network.decisions[index] == box.decision for index in set(chosen.tolist()))


def _enclose(kind: _Kind) -> _Box:
    """The box around a streak, with the margins."""
    assert kind.decision is not None
    of_offers = tuple(_OF_OFFER.values()) * len(kind.example.offers)
    groups, margins = zip(*_NUMBERS, *of_offers, strict=True)
    factors, amounts, deadline_shares, signs = np.array(margins).T

    seen = np.sort(list(kind.streak)[-NUM_ENCLOSED:], axis=0)
    num_trimmed = len(seen) // 8
    deadline_s, waited_s = kind.streak[-1][:2]
    factors = factors**kind.scale
    amounts = kind.scale * (amounts + deadline_shares * (deadline_s + waited_s))
    lows = np.maximum(seen[num_trimmed] / factors - amounts, 0.0)
    highs = seen[-1 - num_trimmed] * factors + amounts

    corners = np.where(_IS_WORST[:, groups] == (signs > 0), highs, lows).tolist()
    raw = RawState.from_observations([_replace_numbers(kind.example, each) for each in corners])
    return _Box(lows.tolist(), highs.tolist(), kind.decision, raw)
