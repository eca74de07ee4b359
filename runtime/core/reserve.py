"""The rules of a device's safety net: when a request gets a backup, and which one.

A *backup* is an attempt on the device, beside or in place of the one that the policy has decided.
Its possible variants are the *rungs* of a ladder, from the most accurate to the fastest.

A request is *insured* while the device keeps the time to give it the fastest rung. That time is its
*claim*, all claims together are the *reserve*, and no other work may take it. An insured request
gets its backup from an idle worker once its offload is at risk, and at the last moment in any case.
An uninsured one gets a backup when its offload is at risk, if there is time left for one then.

No time is kept for requests that have yet to come. If a burst overbooks the reserve, slower rungs
are preempted. If that is not enough, the requests with the likeliest offloads give up their claims.
A new request also preempts the slow backup of an offload that will probably be on time.

These are pure functions, which the compiled simulator compiles too. device/safety_net.py collects
their arguments. Claims are always in the order of their deadlines. The constants were chosen with
`python -m benchmarks.serving.outages`, on other situations than those of the published results.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from drlctl.runtime.core.latency import OVERDUE_S

NO_CLAIM = -1
"""In place of the index of a claim."""
RUNG_FACTOR = 1.1
"""The factor on the time of a job that must end before the reserve, or by its deadline."""
DELIVERY_SHARE = 0.04
"""A response leaves the device when this share of its deadline is left, at the latest."""
MIN_DELIVERY_S = 0.01
"""The least time that is left for that delivery, because a short deadline does not speed it up."""
LOAD_DEADLINES = 6.0
"""The load is a mean over this many deadlines, so that a single burst is no overload."""
BURSTY_LOAD = 0.7
"""Bursts lower the load from which a device is overloaded, from 1 down to this.

Near full load, their reserve would leave no time for any better variant.
"""
RECOVERED_LOAD = 0.8
"""An overload lasts until the load is below this share of that, so that the net is steady."""
GAP_SMOOTHING = 0.05
"""The weight of the latest arrival in the mean time between arrivals."""
LEAST_GAP_S = 1e-6
"""Arrivals count as at least this far apart, so that their rate is finite."""
BURST_SIZE = 4.0
"""With more requests than this waiting, a mean gap below the fastest rung is an overload too.

That shows an overload much sooner than the load does.
"""
BURST_DECAY = 0.9
"""With each arrival, the longest recent wait in a burst shrinks by this factor."""
TROUBLE_S = 10.0
"""For so long after it has had to degrade, a device does not wait until an offload is overdue."""
DOUBT_FACTOR = 1.3
"""An offload is doubtful if it would be late with this factor on its expected latency."""
INSURED_OVERDUE, INSURED_OVERDUE_S = 1.1, 0.01
"""An insured offload is overdue after this multiple of its expected latency, plus this time.

That is sooner than for others, because its backup takes only a worker that would be idle.
"""
LATENCY_SPREAD = 0.2
"""The scale of the error in the logarithm of an offload's expected latency."""
OVERDUE_CHANCE = 0.2
"""The highest chance that an overdue offload is still on time."""
YIELDING_CHANCE = 0.5
"""A backup gives way to a new request if its offload has at least this chance of being on time.

That request may need the worker to encode its input, or for a better rung.
"""
PRICE_SHARE = 0.9
"""The price of the device's time, as a share of what the best rung gains with it.

Below 1, the best rung is taken whenever it fits, since the next request may not need the device.
"""
FREE_LOAD = 0.5
"""The device's time has no price while the best rung for every request would load it this much."""
ENCODING_DECAY = 0.99
"""With each arrival, the measured time of a codec shrinks by this factor.

No profile tells a node that time, and a single slow encoding must not rule a codec out for good.
"""
WAIVED_CHANCE = 0.8
"""Only an offload with at least this chance of being on time may give up its claim."""
MAX_WAIVERS = 3.0
"""The most waivers that a device saves up, so that one outage cannot use those of a whole day."""

BACKUP_RESERVE = 1.25
"""The factor on the time of an uninsured backup, for a device that is slower than expected.

It starts near its last moment, so without a reserve any delay would make it late. Each increase
starts more backups that turn out to be needless.
"""
OVERDUE = 1.5
"""An uninsured offload is overdue after this multiple of its expected latency, plus `OVERDUE_S`.

A backup doubles the work, so attempts that are merely a little slow do not get one.
"""


@dataclass(slots=True)
class Rung:
    """A variant on the device, for one request."""

    time_s: float = 0.0
    agreement: float = 0.0


@dataclass(slots=True)
class Claim:
    """The part of the reserve that belongs to one insured request."""

    reserve_s: float = 0.0
    """The time for its fastest rung."""
    deadline_s: float = 0.0
    """The time that its client has given it."""
    finish_by_s: float = 0.0
    is_wanted: bool = False
    """Whether its backup should start as soon as a worker is idle."""
    chance: float = 0.0
    """The probability that its offload is on time; 0 without one."""
    agreement: float = 0.0
    """That of its offload's response."""
    overdue_at_s: float = 0.0
    done_at_s: float = 0.0
    """When its job on the device will end; 0 if it has had none."""


@dataclass(slots=True)
class NetState:
    """What the net knows about a device's recent requests."""

    num_arrivals: int = 0
    arrived_at_s: float = -math.inf
    gap_s: float = 0.0
    """The mean time between arrivals."""
    load: float = 0.0
    """The share of the workers' time that the fastest rung for every request would take."""
    is_overloaded: bool = False
    """If so, the device also gives up the claims whose backups are not wanted yet."""
    free_at_s: float = -math.inf
    """When the workers would be free, with the fastest rung for every request."""
    burst_s: float = 0.0
    """The longest wait that a recent request would have had in that case."""
    troubled_until_s: float = -math.inf
    waivers: float = 0.0
    """The number of requests that may still go uninsured."""


# ---------------------------------------------------------------- the reserve


def find_finish_by_s(due_at_s: float, deadline_s: float) -> float:
    """When a response has to leave the device, to reach its client on time."""
    return due_at_s - max(MIN_DELIVERY_S, DELIVERY_SHARE * deadline_s)


def open_claim(claim: Claim, fastest_s: float, due_at_s: float, deadline_s: float) -> None:
    """Fill in the claim of a new request, whose fastest rung takes `fastest_s`."""
    claim.reserve_s = RUNG_FACTOR * fastest_s
    claim.deadline_s = deadline_s
    claim.finish_by_s = find_finish_by_s(due_at_s, deadline_s)
    claim.is_wanted = False
    claim.chance = claim.agreement = claim.overdue_at_s = claim.done_at_s = 0.0


def admit_claim(
    state: NetState, claim: Claim, num_workers: int, on_time_goal: float, at_s: float
) -> bool:
    """Count an arrival, and return whether the device can insure it.

    It cannot if the fastest rung is too slow for the deadline or for the load. In overload, a
    reserve would fill the workers with backups, while other requests get nothing.

    `on_time_goal` is the share of requests that must be on time, or 0 without such a goal. The
    rest may go uninsured.
    """
    if at_s + claim.reserve_s > claim.finish_by_s:
        return False

    work_s = claim.reserve_s / RUNG_FACTOR / num_workers
    window_s = LOAD_DEADLINES * claim.deadline_s
    gap_s = at_s - state.arrived_at_s
    earlier_load = state.load * math.exp(-gap_s / window_s)
    state.load = earlier_load + work_s / window_s
    state.arrived_at_s = at_s
    weight = max(GAP_SMOOTHING, 1 / max(1, state.num_arrivals))
    state.gap_s += weight * (min(max(gap_s, LEAST_GAP_S), window_s) - state.gap_s)
    state.num_arrivals += 1

    wait_s = min(max(0.0, state.free_at_s - at_s), claim.deadline_s)
    state.free_at_s = at_s + wait_s + work_s
    state.burst_s = max(wait_s, BURST_DECAY * state.burst_s)
    state.waivers = min(state.waivers + 1 - on_time_goal, MAX_WAIVERS) if on_time_goal else 0.0
    falls_behind = work_s > state.gap_s and wait_s > BURST_SIZE * work_s
    most_load = max(BURSTY_LOAD, 1 - state.burst_s / claim.deadline_s)
    most_load *= RECOVERED_LOAD if state.is_overloaded else 1.0
    state.is_overloaded = earlier_load >= most_load or falls_behind
    return not state.is_overloaded


def find_last_start_s(claims: Sequence[Claim], without: int, num_workers: int) -> float:
    """The last moment from which all claims but the one at `without` can be served in turn."""
    last_start_s = math.inf
    ahead_s = 0.0
    for index in range(len(claims)):
        if index != without:
            claim = claims[index]
            last_start_s = min(last_start_s, claim.finish_by_s - claim.reserve_s - ahead_s)
            ahead_s += claim.reserve_s / num_workers
    return last_start_s


def find_spare_s(claims: Sequence[Claim], own: int, num_workers: int, at_s: float) -> float:
    """The time within which the device must have computed a request, to leave the reserve.

    The request has the claim at `own`, or NO_CLAIM.
    """
    until_s = find_last_start_s(claims, own, num_workers)
    if own != NO_CLAIM:
        until_s = min(until_s, claims[own].finish_by_s)
    return max(0.0, until_s - at_s)


def should_preempt(
    claims: Sequence[Claim], job: Claim, num_workers: int, wait_s: float, at_s: float
) -> bool:
    """Whether a job on the device gives way to a new request, which would wait `wait_s` for it.

    It does if it would take the reserve, or if it backs up an offload that will probably be on
    time. In both cases, its own fastest rung must end sooner than the job would.
    """
    takes_reserve = at_s + wait_s > find_last_start_s(claims, NO_CLAIM, num_workers)
    may_be_needless = estimate_chance(job, at_s) >= YIELDING_CHANCE
    can_end_sooner = at_s + RUNG_FACTOR * job.reserve_s < job.done_at_s
    return (takes_reserve or may_be_needless) and can_end_sooner


def estimate_chance(claim: Claim, at_s: float) -> float:
    """The probability that a request's offload is on time, if it has no response by this time."""
    return claim.chance if at_s < claim.overdue_at_s else min(claim.chance, OVERDUE_CHANCE)


def find_overbooked(claims: Sequence[Claim], num_workers: int, free_at_s: float) -> int:
    """The claim to give up, if a burst has brought more than the workers can serve; or NO_CLAIM.

    Of the claims up to one that would be late, it is the one with the likeliest offload. The
    workers are free from `free_at_s` on.
    """
    likeliest = NO_CLAIM
    most_chance = 0.0
    start_s = free_at_s
    for index in range(len(claims)):
        claim = claims[index]
        chance = estimate_chance(claim, free_at_s)
        if chance > most_chance:
            likeliest = index
            most_chance = chance

        work_s = claim.reserve_s / RUNG_FACTOR  # without margins, so that jitter drops no claim
        if index and start_s + work_s > claim.finish_by_s + MIN_DELIVERY_S and most_chance:
            return likeliest
        start_s += work_s / num_workers
    return NO_CLAIM


def can_insure_stages(state: NetState, claim: Claim, done_at_s: float, at_s: float) -> bool:
    """Whether a partitioned request stays insured, if its stages on the device end at this time.

    The device must have time for both its stages and its backup, before the next request too.
    Otherwise insurance would degrade responses even on a perfect link.
    """
    return done_at_s + claim.reserve_s <= min(claim.finish_by_s, at_s + state.gap_s)


def note_trouble(state: NetState, at_s: float) -> None:
    """An offload is overdue, or the device has had to degrade."""
    state.troubled_until_s = at_s + TROUBLE_S


# ---------------------------------------------------------------- insured requests


def watch_offload(claim: Claim, expected_at_s: float, agreement: float, at_s: float) -> None:
    """Note what an insured request can expect of its offload."""
    latency_s = expected_at_s - at_s
    left_s = claim.finish_by_s - at_s
    claim.chance = 0.0
    if left_s > 0:
        claim.chance = 1 / (1 + (latency_s / left_s) ** (1 / LATENCY_SPREAD))
    claim.agreement = agreement
    claim.overdue_at_s = at_s + INSURED_OVERDUE * latency_s + INSURED_OVERDUE_S


def take_waiver(state: NetState, claim: Claim, at_s: float) -> bool:
    """Whether a request that is being offloaded gives up its claim, as the owner's goal allows.

    That pays only in times of trouble, when other requests need the device.
    """
    if state.waivers < 1 or claim.chance < WAIVED_CHANCE or at_s >= state.troubled_until_s:
        return False
    state.waivers -= 1
    return True


def choose_insured_risk_at_s(
    state: NetState,
    claim: Claim,
    rungs: Sequence[Rung],
    is_doubtful: bool,  # noqa: FBT001  # numba compiles it
    at_s: float,
) -> float:
    """When an insured offload counts as at risk, so that an idle worker starts its backup.

    That is at once if it or its server is doubtful, and otherwise when it is overdue. In times of
    trouble, it is early enough for the best rung.
    """
    left_s = claim.finish_by_s - at_s
    latency_s = (claim.overdue_at_s - INSURED_OVERDUE_S - at_s) / INSURED_OVERDUE
    if is_doubtful or DOUBT_FACTOR * latency_s > left_s:
        return at_s
    if at_s >= state.troubled_until_s:
        return claim.overdue_at_s

    best_s = rungs[_find_best_rung(rungs, left_s)].time_s
    best_start_s = claim.finish_by_s - BACKUP_RESERVE * best_s
    return max(at_s, min(claim.overdue_at_s, best_start_s))


def want_backup(
    state: NetState,
    claim: Claim,
    has_offload: bool,  # noqa: FBT001  # numba compiles it
    needs_worker: bool,  # noqa: FBT001
    at_s: float,
) -> None:
    """Let the next idle worker back up an insured request that is at risk.

    It `has_offload` if one waits or runs. If a waiting one `needs_worker`, that goes first.
    """
    if not has_offload:
        claim.chance = 0.0
    if not has_offload or at_s >= claim.overdue_at_s:
        note_trouble(state, at_s)
    claim.is_wanted = not needs_worker


def pick_claim(claims: Sequence[Claim], num_workers: int, num_jobs: int, at_s: float) -> int:
    """The claim whose backup should start now, beside the device's `num_jobs`; or NO_CLAIM."""
    if at_s >= find_last_start_s(claims, NO_CLAIM, num_workers):
        return 0
    if num_jobs < num_workers:
        for index in range(len(claims)):
            if claims[index].is_wanted:
                done_at_s = at_s + claims[index].reserve_s
                may_overtake = done_at_s <= find_last_start_s(claims, index, num_workers)
                return index if may_overtake else 0
    return NO_CLAIM


def choose_insured_rung(
    state: NetState, claim: Claim, rungs: Sequence[Rung], available_s: float, start_s: float
) -> int:
    """The rung that adds the most expected agreement, less the price of the device's time.

    It starts at `start_s`, and may take `available_s`. Only the time after the next expected
    arrival has a price. So a rung in the middle is passed over where taking turns between the best
    and the fastest gives more.
    """
    chosen = fastest = len(rungs) - 1
    best = _find_best_rung(rungs, (1 - DELIVERY_SHARE) * claim.deadline_s)
    extra_s = rungs[best].time_s - rungs[fastest].time_s
    if extra_s <= 0:
        return best if RUNG_FACTOR * rungs[best].time_s <= available_s else fastest

    gain_per_s = (rungs[best].agreement - rungs[fastest].agreement) / extra_s
    scarcity = (rungs[best].time_s / state.gap_s - FREE_LOAD) / (1 - FREE_LOAD)
    price_per_s = PRICE_SHARE * gain_per_s * min(max(0.0, scarcity), 1.0)
    free_s = max(0.0, state.arrived_at_s + state.gap_s - start_s)
    chance = estimate_chance(claim, start_s)

    most = -math.inf
    for index in range(fastest, best - 1, -1):
        rung = rungs[index]
        expected = rung.agreement + chance * max(0.0, claim.agreement - rung.agreement)
        value = expected - price_per_s * max(0.0, rung.time_s - free_s)
        fits = index == fastest or RUNG_FACTOR * rung.time_s <= available_s
        if fits and value > most:
            chosen = index
            most = value
    return chosen


def _find_best_rung(rungs: Sequence[Rung], available_s: float) -> int:
    """The first rung that fits into this time, or else the last."""
    for index in range(len(rungs)):
        if RUNG_FACTOR * rungs[index].time_s <= available_s:
            return index
    return len(rungs) - 1


# ---------------------------------------------------------------- uninsured requests


def choose_risk_at_s(
    expected_at_s: float,
    backup_s: float,
    due_at_s: float,
    is_doubtful: bool,  # noqa: FBT001  # numba compiles it
    at_s: float,
) -> float:
    """When an uninsured offload counts as at risk, so that its request may get another attempt.

    That is usually halfway between its expected response and the last moment for a backup. If the
    response is expected after that moment, the attempt is at risk at once if it seems too late or
    its server is doubtful, and otherwise when it is overdue.

    Source: Dean and Barroso, The tail at scale, CACM 2013.

    Args:
        expected_at_s: When the response is expected.
        backup_s: The time of the fastest rung.
        due_at_s: The request's deadline.
        is_doubtful: Whether the server has been silent since the device was idle, or other devices
            share a congested link to it. It counts only while a backup can be on time.
        at_s: The current time.
    """
    latest_at_s = due_at_s - BACKUP_RESERVE * backup_s
    if expected_at_s < latest_at_s:
        return (expected_at_s + latest_at_s) / 2
    if expected_at_s > due_at_s or (is_doubtful and at_s + backup_s < due_at_s):
        return at_s
    return at_s + OVERDUE * (expected_at_s - at_s) + OVERDUE_S


def choose_rung(rungs: Sequence[Rung], wait_s: float, left_s: float) -> int:
    """The first rung that needs at most half of the time left, or else the last.

    Half of the time is kept, because other requests may be at risk too.
    """
    for index in range(len(rungs)):
        if wait_s + rungs[index].time_s <= left_s / 2:
            return index
    return len(rungs) - 1
