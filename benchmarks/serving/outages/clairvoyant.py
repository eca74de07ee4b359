"""A plan that knows the link and the arrivals in advance, as a mark of what is possible.

It needs no reserve and no probes, and its machines have no noise. It does not know which
predictions will agree. A beam search finds it in the order of arrival, so it is no strict bound.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from benchmarks.serving.outages.ladder import FILE, FULL, find_decoding_time
from benchmarks.serving.outages.physics import CLIENT_S, OutagePhysics, Score
from benchmarks.serving.sites.physics import START_S

BEAM_WIDTH = 25
RESOLUTION = 1 / 30
"""Plans whose link and device are free within this share of the SLO count as alike."""


class _Plan(NamedTuple):
    """The choices for the requests so far. The best plan sorts first."""

    failures: float
    link_free_at_s: float
    device_free_at_s: float
    num_missed: int


def _extend(plan: _Plan, physics: OutagePhysics, index: int) -> Iterator[_Plan]:
    """The plan with each way to answer one more request on time, and with a miss."""
    situation, site = physics.situation, physics.site
    ladder, image = situation.ladder, physics.images[index]
    at_s = START_S + physics.requests[index].at_s
    due_at_s = at_s + site.slo_s - CLIENT_S
    decoding_time = find_decoding_time(ladder.file_bytes[image])
    beyond_link_s = situation.compute_s(site.edge, 1 + decoding_time) + site.round_trip_s

    def find_computed_at_s(time: float) -> float:
        start_s = max(plan.device_free_at_s, at_s)
        return start_s + situation.compute_s(site.device, time + decoding_time)

    yield plan._replace(failures=plan.failures + 1, num_missed=plan.num_missed + 1)
    for variant in (ladder.find(FULL), *ladder.variants):
        if (done_at_s := find_computed_at_s(variant.time)) <= due_at_s:
            failures = plan.failures + 1 - variant.agreement
            yield plan._replace(failures=failures, device_free_at_s=done_at_s)

    for codec in (ladder.find(FILE), *ladder.codecs):
        ready_at_s = find_computed_at_s(codec.time) if codec.time else at_s
        start_s = max(plan.link_free_at_s, ready_at_s)
        sent_at_s = physics.uplink.find_sent_at_s(start_s, codec.sizes_bytes[image])
        if sent_at_s + beyond_link_s <= due_at_s:
            free_at_s = max(plan.device_free_at_s, ready_at_s)
            yield _Plan(plan.failures + 1 - codec.agreement, sent_at_s, free_at_s, plan.num_missed)


def _prune(plans: Iterable[_Plan], next_at_s: float, tolerance_s: float) -> list[_Plan]:
    """The best plans, without those that leave no more time than a better one."""
    kept: list[_Plan] = []
    for plan in sorted(plans):
        link_at_s = max(plan.link_free_at_s, next_at_s) + tolerance_s
        device_at_s = max(plan.device_free_at_s, next_at_s) + tolerance_s
        if not any(
            better.link_free_at_s <= link_at_s and better.device_free_at_s <= device_at_s
            for better in kept
        ):
            kept.append(plan)
        if len(kept) == BEAM_WIDTH:
            break
    return kept


def plan_clairvoyantly(physics: OutagePhysics) -> Score:
    """The score of the best plan that the search finds for the requests of a run."""
    counted = [index for index, request in enumerate(physics.requests) if request.at_s >= 0]
    next_times_s = [*(START_S + physics.requests[index].at_s for index in counted[1:]), math.inf]

    beam = [_Plan(0.0, 0.0, 0.0, 0)]
    for index, next_at_s in zip(counted, next_times_s, strict=True):
        plans = (longer for plan in beam for longer in _extend(plan, physics, index))
        beam = _prune(plans, next_at_s, RESOLUTION * physics.site.slo_s)

    best, percent = beam[0], 100 / len(counted)
    return Score(percent * best.failures, percent * best.num_missed, best.num_missed, len(counted))
