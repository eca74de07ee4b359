"""A device's safety net in the compiled simulator, as in runtime/core/device/safety_net.py.

Both collect the arguments of the same rules, those of runtime/core/reserve.py. All requests have
the same time limit, so a device's open requests are in the order of their claims.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from drlctl.envs.simulation.compiled import attempts, pipeline, workers
from drlctl.envs.simulation.compiled.state import (
    DEVICE,
    ENDED,
    LOCAL,
    NONE,
    UPLINK,
    UPSTREAM,
    WAITING,
    SimState,
    SimulatedAttempt,
    SimulatedRequest,
)
from drlctl.runtime.core import reserve
from drlctl.runtime.core.latency import OVERDUE_S
from drlctl.runtime.core.reserve import ENCODING_DECAY, NO_CLAIM, RUNG_FACTOR, Claim

# ---------------------------------------------------------------- the reserve


def insure(sim: SimState, request: SimulatedRequest) -> None:
    """Keep the time for a new request's fastest backup, if its device can."""
    device = sim.devices[request.node]
    for key in range(len(sim.encodings_s[request.node])):
        sim.encodings_s[request.node][key] *= ENCODING_DECAY

    deadline_s = sim.env.constants.deadline_s
    reserve.open_claim(
        request.claim, estimate_fastest_s(sim, request), request.due_at_s, deadline_s
    )
    request.is_insured = reserve.admit_claim(
        device.net, request.claim, _get_cores(sim, request), device.balance.in_time, sim.env.now_s
    )
    device.num_insured += request.is_insured
    if request.is_insured:
        _preempt(sim, request)

    place = device.first_open if device.net.is_overloaded and device.num_insured else NONE
    while place != NONE:
        if not sim.requests[place].claim.is_wanted:
            release(sim, sim.requests[place])
        place = sim.requests[place].following


def _preempt(sim: SimState, new: SimulatedRequest) -> None:
    """Cancel the jobs that give way to a new request, and insure their requests again."""
    device = sim.devices[new.node]
    place = device.first_open
    while place != NONE:
        request = sim.requests[place]
        place = request.following
        job = attempts.find(sim, request.first_attempt, LOCAL)
        has_begun_again = request.first_attempt != request.oldest_attempt  # without its claim
        if job == NONE or has_begun_again or attempts.get_top(sim, sim.attempts[job]) > DEVICE:
            continue

        _collect_claims(sim, new.node, NONE)
        claims = get_claims(sim, new.node)
        wait_s = workers.estimate_wait_s(sim, new.node, new.due_at_s)
        cores = _get_cores(sim, new)
        if reserve.should_preempt(claims, request.claim, cores, wait_s, sim.env.now_s):
            pipeline.cancel(sim, sim.attempts[job])
            request.is_insured = True
            device.num_insured += 1
            want_backup(sim, request)


def release(sim: SimState, request: SimulatedRequest) -> None:
    """Give up a request's claim, if it has one."""
    sim.devices[request.node].num_insured -= request.is_insured
    request.is_insured = False


def get_claims(sim: SimState, node: int) -> Sequence[Claim]:
    """The claims that `_collect_claims` has last copied for this device."""
    return sim.claims[: sim.devices[node].num_insured]


def _collect_claims(sim: SimState, node: int, own_place: int) -> int:
    """Copy a device's claims into `sim.claims`. Returns the index of one request's, or NO_CLAIM."""
    own = NO_CLAIM
    index = 0
    place = sim.devices[node].first_open
    while place != NONE:
        request = sim.requests[place]
        if request.is_insured:
            sim.claims[index] = request.claim
            own = index if place == own_place else own
            index += 1
        place = request.following
    return own


def find_spare_s(sim: SimState, request: SimulatedRequest) -> float:
    """The time within which the device must have computed a request, to leave the reserve."""
    node = request.node
    own = _collect_claims(sim, node, request.place)
    return reserve.find_spare_s(get_claims(sim, node), own, _get_cores(sim, request), sim.env.now_s)


def admits(sim: SimState, attempt: SimulatedAttempt) -> bool:
    """Whether the device's part of an attempt may start now."""
    if not (sim.env.constants.may_degrade and sim.demands[attempt.path].has_job[DEVICE]):
        return True
    return leaves_reserve(sim, attempt)


def leaves_reserve(sim: SimState, attempt: SimulatedAttempt) -> bool:
    """Whether an attempt's job would leave the reserve, and be its request's only job."""
    request = sim.requests[attempt.request]
    if _is_on_device(sim, request):
        return False
    if request.is_late or not sim.devices[request.node].num_insured:
        return True

    demand = sim.demands[attempt.path]
    done_in_s = _estimate_done_in_s(sim, attempt)
    if demand.top == DEVICE:
        return done_in_s <= find_spare_s(sim, request)
    own = _collect_claims(sim, request.node, request.place if demand.has_stages[DEVICE] else NONE)
    claims = get_claims(sim, request.node)
    last_start_s = reserve.find_last_start_s(claims, own, _get_cores(sim, request))
    return sim.env.now_s + done_in_s <= last_start_s


def _estimate_done_in_s(sim: SimState, attempt: SimulatedAttempt) -> float:
    work_s = _get_encoding_s(sim, attempt)
    if sim.demands[attempt.path].has_stages[DEVICE]:
        slowdown = workers.estimate_slowdown(sim.nodes[attempt.node], sim.env.now_s)
        work_s = slowdown * attempts.expect_work_s(sim, attempt)
    return workers.estimate_wait_s(sim, attempt.node, attempt.due_at_s) + RUNG_FACTOR * work_s


def _get_encoding_s(sim: SimState, attempt: SimulatedAttempt) -> float:
    key = sim.demands[attempt.path].size_key[UPLINK]
    return 0.0 if key == NONE else sim.encodings_s[attempt.node][key]


def estimate_lead_s(sim: SimState, request: SimulatedRequest) -> float:
    """How long before the link is free a request needs its credit, to encode its input."""
    if not request.is_insured:
        return 0.0
    if request.first_attempt != NONE:
        decided = sim.demands[request.exit_path]
        if decided.has_job[DEVICE] and not decided.has_stages[DEVICE]:
            return math.inf

    lead_s = 0.0
    for key in range(len(sim.encodings_s[request.node])):
        lead_s = max(lead_s, sim.encodings_s[request.node][key])
    return lead_s


def _get_cores(sim: SimState, request: SimulatedRequest) -> int:
    return sim.nodes[request.node].cores


def _is_on_device(sim: SimState, request: SimulatedRequest) -> bool:
    return attempts.find(sim, request.first_attempt, LOCAL) != NONE


# ---------------------------------------------------------------- attempts


def note_start(sim: SimState, request: SimulatedRequest, attempt: SimulatedAttempt) -> None:
    """Release an insured request whose attempt starts, unless that is an offload to cover."""
    now_s = sim.env.now_s
    state = sim.devices[request.node].net
    demand = sim.demands[attempt.path]
    is_released = demand.top == DEVICE
    if is_released:
        request.claim.done_at_s = now_s + _estimate_done_in_s(sim, attempt)
    elif demand.has_stages[DEVICE]:
        done_at_s = now_s + _estimate_done_in_s(sim, attempt)
        is_released = not reserve.can_insure_stages(state, request.claim, done_at_s, now_s)
    if not is_released:
        _watch(sim, request, attempt)
        is_released = reserve.take_waiver(state, request.claim, now_s)
    if is_released:
        release(sim, request)


def _watch(sim: SimState, request: SimulatedRequest, offload: SimulatedAttempt) -> None:
    demand = sim.demands[offload.path]
    expected_at_s = offload.estimate.expected_at_s
    if not demand.has_stages[DEVICE]:
        expected_at_s += _get_encoding_s(sim, offload)
    reserve.watch_offload(request.claim, expected_at_s, demand.agreement, sim.env.now_s)


def note_response(sim: SimState, answered: SimulatedAttempt) -> None:
    """Learn from the attempt whose response a client gets."""
    demand = sim.demands[answered.path]
    if demand.top == DEVICE and demand.is_lossy:
        reserve.note_trouble(sim.devices[answered.node].net, sim.env.now_s)


def choose_risk_at_s(sim: SimState, request: SimulatedRequest, attempt: SimulatedAttempt) -> float:
    """When an attempt that starts, or begins to wait, puts its request at risk."""
    now_s = sim.env.now_s
    if request.kept != NONE:
        return _find_last_delivery_s(sim, request)
    if attempts.get_top(sim, attempt) == DEVICE:
        return now_s if request.is_insured else math.inf
    if sim.env.constants.is_pinned:
        return max(now_s, request.arrival_s + sim.env.constants.pin_timeout_s)
    if request.is_late and sim.env.constants.may_degrade:
        return now_s + reserve.OVERDUE * (attempt.estimate.expected_at_s - now_s) + OVERDUE_S

    hop = sim.hops[attempt.hop]
    is_contended = hop.estimate.congestion.window < math.inf and hop.upstream_report.num_others > 0
    is_doubtful = hop.heartbeat.is_unconfirmed or is_contended
    if request.is_insured:
        return choose_insured_risk_at_s(sim, request, attempt, is_doubtful)
    fastest_s = estimate_fastest_s(sim, request)
    return reserve.choose_risk_at_s(
        attempt.estimate.expected_at_s, fastest_s, request.due_at_s, is_doubtful, now_s
    )


def choose_insured_risk_at_s(
    sim: SimState, request: SimulatedRequest, offload: SimulatedAttempt, is_doubtful: bool
) -> float:
    """The same for the offload of an insured request."""
    device = sim.devices[request.node]
    _watch(sim, request, offload)
    if device.balance.energy.limit:
        return request.claim.overdue_at_s
    _time_rungs(sim, request)
    return reserve.choose_insured_risk_at_s(
        device.net, request.claim, sim.rungs, is_doubtful, sim.env.now_s
    )


# ---------------------------------------------------------------- backups


def want_backup(sim: SimState, request: SimulatedRequest) -> None:
    """Let the next idle worker back up an insured request that is at risk."""
    has_offload = needs_worker = False
    place = request.first_attempt
    while place != NONE:
        attempt = sim.attempts[place]
        place = attempt.sibling
        demand = sim.demands[attempt.path]
        if demand.top > DEVICE and WAITING <= attempt.state <= UPSTREAM:
            has_offload = True
            needs_worker |= attempt.state == WAITING and demand.has_job[DEVICE] > 0

    state = sim.devices[request.node].net
    reserve.want_backup(state, request.claim, has_offload, needs_worker, sim.env.now_s)


def pick(sim: SimState, node: int) -> int:
    """The insured request whose backup should start now, or NONE. It may be undecided."""
    device = sim.devices[node]
    index = _pick_claim(sim, node)
    while index == 0 and _release_overbooked(sim, node):
        index = _pick_claim(sim, node)
    if index == NO_CLAIM:
        claims = get_claims(sim, node)
        device.backup_at_s = reserve.find_last_start_s(claims, NO_CLAIM, sim.nodes[node].cores)
        return NONE

    device.backup_at_s = math.inf
    request = _find_insured(sim, node, index)
    is_being_decided = request.first_attempt == NONE and device.num_questions > 0
    return NONE if is_being_decided or _is_on_device(sim, request) else request.place


def _pick_claim(sim: SimState, node: int) -> int:
    _collect_claims(sim, node, NONE)
    cores = sim.nodes[node].cores
    num_jobs = workers.count_due_after(sim, node, -math.inf)
    return reserve.pick_claim(get_claims(sim, node), cores, num_jobs, sim.env.now_s)


def _release_overbooked(sim: SimState, node: int) -> bool:
    """Give up one of the collected claims if the workers cannot serve all. True if it did."""
    wait_s = workers.estimate_wait_s(sim, node, _find_insured(sim, node, 0).due_at_s)
    claims = get_claims(sim, node)
    index = reserve.find_overbooked(claims, sim.nodes[node].cores, sim.env.now_s + wait_s)
    if index != NO_CLAIM:
        release(sim, _find_insured(sim, node, index))
    return index != NO_CLAIM


def _find_insured(sim: SimState, node: int, index: int) -> SimulatedRequest:
    """The request that has the claim at this index."""
    place = sim.devices[node].first_open
    while index or not sim.requests[place].is_insured:
        index -= sim.requests[place].is_insured
        place = sim.requests[place].following
    return sim.requests[place]


def choose_backup_path(sim: SimState, request: SimulatedRequest) -> int:
    """The exit path of the rung that suits a request now."""
    now_s = sim.env.now_s
    _time_rungs(sim, request)
    wait_s = workers.estimate_wait_s(sim, request.node, request.due_at_s)
    if request.is_late:
        wait_s += workers.estimate_late_s(sim, request.node)

    if request.is_late and sim.env.constants.may_degrade:
        index = len(sim.rungs) - 1
    elif request.is_insured:
        state = sim.devices[request.node].net
        available_s = find_spare_s(sim, request) - wait_s
        index = reserve.choose_insured_rung(
            state, request.claim, sim.rungs, available_s, now_s + wait_s
        )
    else:
        index = reserve.choose_rung(sim.rungs, wait_s, request.due_at_s - now_s)
    return sim.env.constants.first_backup + index


def estimate_fastest_s(sim: SimState, request: SimulatedRequest) -> float:
    """The time of a request's fastest backup, without waiting."""
    return _estimate_backup_s(sim, request, len(sim.backups_s) - 1)


def _time_rungs(sim: SimState, request: SimulatedRequest) -> None:
    for index in range(len(sim.rungs)):
        sim.rungs[index].time_s = _estimate_backup_s(sim, request, index)


def _estimate_backup_s(sim: SimState, request: SimulatedRequest, index: int) -> float:
    node = sim.nodes[request.node]
    slowdown = workers.estimate_slowdown(node, sim.env.now_s) * node.time_factor
    decode_s = attempts.estimate_decode_s(sim, DEVICE, request.more_bytes)
    return slowdown * (sim.backups_s[index] + decode_s)


# ---------------------------------------------------------------- responses


def keep_best(sim: SimState, request: SimulatedRequest, answered: SimulatedAttempt) -> None:
    """Put a response aside, unless the request has a better one."""
    release(sim, request)
    agreement = sim.demands[answered.path].agreement
    if request.kept == NONE or agreement > sim.demands[sim.attempts[request.kept].path].agreement:
        request.kept = answered.place
    request.risk_at_s = _find_last_delivery_s(sim, request)


def awaits_better(sim: SimState, request: SimulatedRequest) -> bool:
    """Whether a request keeps its degraded response, because a better one may still be on time."""
    kept = sim.demands[sim.attempts[request.kept].path]
    if not (sim.env.constants.may_degrade and kept.is_lossy):
        return False
    if request.is_late or sim.env.now_s >= _find_last_delivery_s(sim, request):
        return False

    place = request.first_attempt
    while place != NONE:
        attempt = sim.attempts[place]
        place = attempt.sibling
        if attempt.state != ENDED and sim.demands[attempt.path].agreement > kept.agreement:
            return True
    return False


def _find_last_delivery_s(sim: SimState, request: SimulatedRequest) -> float:
    return reserve.find_finish_by_s(request.due_at_s, sim.env.constants.deadline_s)
