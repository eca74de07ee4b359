"""A device's dispatcher in the compiled simulator, for one tenant.

It follows runtime/core/device/dispatcher.py.

All requests have the same time limit. So the queue, earliest deadline first, is the device's open
requests that have `is_queued`: first those that can be on time, and then the late ones. A request's
options are its attempts in the state WAITING.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import attempts, estimator, hops, pipeline, safety_net, workers
from drlctl.envs.simulation.compiled.estimator import NOTHING_AHEAD, Ahead
from drlctl.envs.simulation.compiled.state import (
    CLOUD,
    DEVICE,
    EDGE,
    ENDED,
    LOSS,
    NEW,
    NONE,
    REFUSAL,
    WAITING,
    Hop,
    SimState,
    SimulatedAttempt,
    SimulatedRequest,
)
from drlctl.runtime.core import accounts
from drlctl.runtime.core.admission import fits_queue
from drlctl.runtime.core.device import late_throttle
from drlctl.runtime.core.device.dispatcher import (
    LAST_SHARE,
    LONG_OUTAGE_S,
    NUM_LATE_SCANNED,
    NUM_SCANNED,
)
from drlctl.runtime.core.latency import STALL_S, is_device_fast_enough, is_safe
from drlctl.runtime.core.peers import congestion, link_estimate

# ---------------------------------------------------------------- one request


def hold_undecided(sim: SimState, request: SimulatedRequest) -> bool:
    """Let a request wait for its decision, unless it can be decided now.

    Returns whether it waits.
    """
    device = sim.devices[request.node]
    if not (device.num_queued or device.num_questions) and _may_decide(sim, request):
        return False
    _enqueue(sim, request, request.due_at_s - LAST_SHARE * sim.env.constants.deadline_s)
    return True


def submit(sim: SimState, request: SimulatedRequest, attempt: SimulatedAttempt) -> None:
    """Start the attempt that follows a request's decision, queue it for a credit, or refuse it."""
    demand = sim.demands[attempt.path]
    estimator.update(sim, attempt, NOTHING_AHEAD)
    fits = demand.top == DEVICE and fits_queue(attempt.estimate, request.due_at_s, sim.env.now_s)
    if fits and safety_net.admits(sim, attempt):
        start(sim, attempt)
    elif _is_unreachable(sim, attempt):
        pipeline.end(sim, attempt, LOSS)
    elif attempt.estimate.least_s > request.due_at_s - sim.env.now_s:
        pipeline.end(sim, attempt, REFUSAL)
    elif _is_next(sim, attempt) and _may_start(sim, attempt):
        start(sim, attempt)
    else:
        estimator.update(sim, attempt, sum_waiting(sim, request, attempt.hop))
        request.risk_at_s = safety_net.choose_risk_at_s(sim, request, attempt)
        attempt.state = WAITING
        _await_credit(sim, request)


def offer(sim: SimState, request: SimulatedRequest) -> None:
    """Start the fastest of a request's NEW attempts that is on time and has a credit.

    If there is none, those for servers wait.
    """
    forget(sim, request)
    best = NONE
    best_at_s = math.inf
    place = attempts.find(sim, request.first_attempt, NEW)
    while place != NONE:
        option = sim.attempts[place]
        place = option.sibling
        estimator.update(sim, option, NOTHING_AHEAD)
        is_backup = attempts.get_top(sim, option) == DEVICE
        at_s = option.estimate.expected_at_s
        if (
            at_s <= request.due_at_s
            and at_s < best_at_s
            and (safety_net.admits(sim, option) if is_backup else _may_start(sim, option))
        ):
            best = option.place
            best_at_s = at_s
        option.state = (
            WAITING if not is_backup and _may_return(sim.hops[option.hop], sim.env.now_s) else ENDED
        )

    if best == NONE:
        _await_credit(sim, request)
    else:
        start(sim, sim.attempts[best])


def start_backup(sim: SimState, request: SimulatedRequest) -> None:
    """Start the backup of an insured request, unless it would be late. Offloads go on."""
    path = safety_net.choose_backup_path(sim, request)
    backup = attempts.allocate(sim, request, request.node, path, request.hop)
    safety_net.note_start(sim, request, backup)
    estimator.update(sim, backup, NOTHING_AHEAD)
    if backup.estimate.expected_at_s > request.due_at_s:
        backup.state = ENDED
        return

    first = sim.attempts[request.first_attempt]
    if first.state == WAITING and attempts.get_top(sim, first) == DEVICE:
        first.state = ENDED
    request.last_attempt = backup.place
    backup.has_started = True
    pipeline.start(sim, backup)


def forget(sim: SimState, request: SimulatedRequest) -> None:
    """Take a request out of the queue, and stop its timer."""
    sim.devices[request.node].num_queued -= request.is_queued
    sim.devices[request.node].num_queued_late -= request.is_queued and request.is_late
    request.is_queued = False
    request.timer_at_s = math.inf


def _await_credit(sim: SimState, request: SimulatedRequest) -> None:
    """Queue a request until the first of its options passes its last moment."""
    until_s = _drop_options(sim, request, sim.env.now_s)
    if until_s < math.inf:
        _enqueue(sim, request, min(request.risk_at_s, until_s))
    else:
        request.timer_at_s = request.risk_at_s


def _drop_options(sim: SimState, request: SimulatedRequest, at_s: float) -> float:
    """Drop the options whose last moment is `at_s` or earlier.

    Returns the first last moment of the others.
    """
    until_s = math.inf
    place = attempts.find(sim, request.first_attempt, WAITING)
    while place != NONE:
        option = sim.attempts[place]
        place = attempts.find(sim, option.sibling, WAITING)
        latest_s = request.due_at_s - option.estimate.least_s
        if at_s < latest_s:
            until_s = min(until_s, latest_s)
        else:
            option.state = ENDED
    return until_s


def _enqueue(sim: SimState, request: SimulatedRequest, until_s: float) -> None:
    sim.devices[request.node].num_queued += 1
    sim.devices[request.node].num_queued_late += request.is_late
    request.is_queued = True
    request.timer_at_s = until_s


def start(sim: SimState, attempt: SimulatedAttempt) -> None:
    """Start an attempt, and drop the other options of its request."""
    request = sim.requests[attempt.request]
    _drop_options(sim, request, math.inf)
    request.risk_at_s = math.inf
    request.last_attempt = attempt.place
    attempt.has_started = True
    if attempts.get_top(sim, attempt) > DEVICE:
        is_used_up = accounts.is_used_up(hops.update_accounts(sim, request.node).traffic)
        if is_used_up or not sim.hops[attempt.hop].heartbeat.is_reachable:
            pipeline.end(sim, attempt, REFUSAL if is_used_up else LOSS)
            return
    if request.is_insured:
        safety_net.note_start(sim, request, attempt)
    if attempts.get_top(sim, attempt) > DEVICE:
        request.timer_at_s = request.risk_at_s = safety_net.choose_risk_at_s(sim, request, attempt)
        late_throttle.note_offload(
            sim.devices[request.node].throttle,
            attempt.estimate,
            sim.env.constants.deadline_s,
            request.is_late,
            sim.hops[attempt.hop].upstream_report.num_others,
            sim.env.now_s,
        )
    pipeline.start(sim, attempt)


# ---------------------------------------------------------------- all waiting requests


def advance(sim: SimState, node: int) -> int:
    """Start the attempts that have credits, until a request should be decided.

    Returns that request, or NONE.
    """
    device = sim.devices[node]
    device.retry_at_s = math.inf
    while device.num_queued and not device.num_questions:
        request, option = _pick(sim, node)
        if request == NONE and device.num_queued_late:
            request, option = pick_late(sim, node)
        if option == NONE:
            return request
        forget(sim, sim.requests[request])
        start(sim, sim.attempts[option])
    return NONE


def _pick(sim: SimState, node: int) -> tuple[int, int]:
    """The request that gets the next credit, and the option that starts. Late work does not count.

    The option is NONE if the request is undecided.
    """
    device = sim.devices[node]
    num_timely = device.num_queued - device.num_queued_late
    risky_request = risky_option = NONE
    position = 0
    following = device.first_open
    while position < num_timely:
        request = sim.requests[following]
        following = request.following
        if not request.is_queued or request.is_late:
            continue

        position += 1
        is_in_middle = NUM_SCANNED < position <= num_timely - NUM_SCANNED
        if is_in_middle and not _is_first_for_machine(sim, request):
            continue
        if request.first_attempt == NONE and _may_decide(sim, request):
            return request.place, NONE

        option, starts_now = _choose_option(sim, request)
        if starts_now:
            return request.place, option
        if option != NONE:
            risky_request = request.place
            risky_option = option
    return risky_request, risky_option


def pick_late(sim: SimState, node: int) -> tuple[int, int]:
    """The first of the oldest late requests that can use a credit, and the option that starts."""
    device = sim.devices[node]
    num_left = min(device.num_queued_late, NUM_LATE_SCANNED)
    following = device.first_open
    while num_left:
        request = sim.requests[following]
        following = request.following
        if request.is_queued and request.is_late:
            num_left -= 1
            option = _choose_option(sim, request)[0]
            if option != NONE:
                return request.place, option
    return NONE, NONE


def _choose_option(sim: SimState, request: SimulatedRequest) -> tuple[int, bool]:
    """The option of a request that could take a credit or NONE, and whether it should start now.

    If not, it is risky, and starts only if no better request waits.
    """
    now_s = sim.env.now_s
    risky = NONE
    place = attempts.find(sim, request.first_attempt, WAITING)
    while place != NONE:
        option = sim.attempts[place]
        if place == request.first_attempt and _is_unreachable(sim, option):
            return place, True  # it fails at once, so that the request can go elsewhere

        if _may_start(sim, option) and not _is_stale(sim, option):
            estimator.update(sim, option, NOTHING_AHEAD)
            expected_at_s = option.estimate.expected_at_s
            has_reserve = expected_at_s + _estimate_reserve_s(sim, option) <= request.due_at_s
            if has_reserve and is_safe(
                expected_at_s - now_s, request.due_at_s - now_s, sim.env.constants.deadline_s
            ):
                return place, True
            may_be_on_time = expected_at_s <= request.due_at_s or _may_try_anyway(sim, option)
            if may_be_on_time and not _is_needless_risk(sim, option):
                risky = place
        place = attempts.find(sim, option.sibling, WAITING)
    return risky, False


def _is_unreachable(sim: SimState, attempt: SimulatedAttempt) -> bool:
    return (
        attempts.get_top(sim, attempt) > DEVICE and not sim.hops[attempt.hop].heartbeat.is_reachable
    )


def _estimate_reserve_s(sim: SimState, attempt: SimulatedAttempt) -> float:
    if attempts.get_top(sim, attempt) == DEVICE:
        return 0.0
    return congestion.estimate_reserve_s(sim.hops[attempt.hop].estimate.congestion)


def _is_stale(sim: SimState, attempt: SimulatedAttempt) -> bool:
    hop = sim.hops[attempt.hop]
    if attempts.get_top(sim, attempt) == DEVICE or not hop.upstream_report.num_others:
        return False
    left_s = attempt.due_at_s - sim.env.now_s
    return congestion.is_stale(hop.estimate.congestion, left_s, sim.env.constants.deadline_s)


def _is_needless_risk(sim: SimState, attempt: SimulatedAttempt) -> bool:
    if _may_try_anyway(sim, attempt):
        return False
    return congestion.is_needless_risk(
        sim.hops[attempt.hop].estimate.congestion, attempt.estimate, attempt.due_at_s
    )


def _is_next(sim: SimState, attempt: SimulatedAttempt) -> bool:
    should_yield = _is_stale(sim, attempt) or _is_needless_risk(sim, attempt)
    return not sim.devices[attempt.node].num_queued and not should_yield


def _may_try_anyway(sim: SimState, attempt: SimulatedAttempt) -> bool:
    if attempts.get_top(sim, attempt) == DEVICE:
        return True
    return not _count_ahead(sim, sim.requests[attempt.request], sim.hops[attempt.hop])


def _count_ahead(sim: SimState, request: SimulatedRequest, hop: Hop) -> int:
    """The number of a hop's attempts behind which a request would queue."""
    number = 0
    place = hop.first_attempt
    while place != NONE:
        number += attempts.is_ahead(sim, sim.attempts[place], request)
        place = sim.attempts[place].following
    return number


def _is_first_for_machine(sim: SimState, request: SimulatedRequest) -> bool:
    machine = _find_machine(sim, request)
    other = sim.requests[sim.devices[request.node].first_open]
    while other.is_late or not other.is_queued or _find_machine(sim, other) != machine:
        other = sim.requests[other.following]
    return other.place == request.place


def _find_machine(sim: SimState, request: SimulatedRequest) -> tuple[int, int]:
    """The hop and the tier for which a request waits, or NONE twice if no attempt waits."""
    first = _find_first_option(sim, request)
    if first == NONE:
        return NONE, NONE
    return sim.attempts[first].hop, attempts.get_top(sim, sim.attempts[first])


def sum_waiting(sim: SimState, request: SimulatedRequest, hop: int) -> Ahead:
    """The work on the device and on a route of the offloads that wait before a request.

    What seems too late does not count.
    """
    device_s, uplink_bytes, edge_s, cloud_s = NOTHING_AHEAD
    place = sim.devices[request.node].first_open
    while place != NONE:
        other = sim.requests[place]
        place = other.following
        is_newer = other.expires_at_s > request.expires_at_s
        if is_newer and not request.is_late:
            break

        is_behind = other.is_late and (is_newer or not request.is_late)
        first = NONE if is_behind else _find_first_option(sim, other)
        if first == NONE:
            continue

        option = sim.attempts[first]
        if (
            option.estimate.expected_at_s > other.due_at_s
            or attempts.get_top(sim, option) == DEVICE
        ):
            continue

        device_s += option.estimate.local_s
        if option.hop == hop:
            uplink_bytes += option.estimate.uplink_bytes
            edge_s += option.estimate.edge_load_s
            cloud_s += option.estimate.cloud_load_s
    return device_s / sim.nodes[request.node].cores, uplink_bytes, edge_s, cloud_s


def estimate_device_wait_s(sim: SimState, request: SimulatedRequest) -> float:
    """The device's backlog before a request.

    It includes the device's own stages of the attempts that wait for a credit.
    """
    return (
        workers.estimate_wait_s(sim, request.node, request.due_at_s)
        + sum_waiting(sim, request, NONE)[0]
    )


def count_waiting(sim: SimState, hop: int) -> int:
    """The number of requests that wait for a route."""
    number = 0
    place = sim.devices[sim.hops[hop].lower].first_open
    while place != NONE:
        its_hop, tier = _find_machine(sim, sim.requests[place])
        number += its_hop == hop and tier > DEVICE
        place = sim.requests[place].following
    return number


def _find_first_option(sim: SimState, request: SimulatedRequest) -> int:
    return attempts.find(sim, request.first_attempt, WAITING) if request.is_queued else NONE


# ---------------------------------------------------------------- credits


def _may_decide(sim: SimState, request: SimulatedRequest) -> bool:
    """Whether a machine has a credit for a request.

    The device's counts only if it is fast enough, or if no server may return.
    """
    now_s = sim.env.now_s
    may_return = has_server = False
    for hop in hops.list_node_hops(sim, request.node):
        has_server |= sim.hops[hop].heartbeat.is_reachable
        may_return |= _may_return(sim.hops[hop], now_s)
        for tier in range(EDGE, CLOUD + 1):
            if hops.has_server(sim.hops[hop], tier) and _has_open_window(sim, request, hop, tier):
                return True

    if not _has_idle_worker(sim, request):
        return False
    backup_s = safety_net.estimate_fastest_s(sim, request)
    return not may_return or is_device_fast_enough(
        backup_s, request.due_at_s - now_s, sim.env.constants.deadline_s, has_server
    )


def _may_start(sim: SimState, attempt: SimulatedAttempt) -> bool:
    top = attempts.get_top(sim, attempt)
    request = sim.requests[attempt.request]
    if not safety_net.admits(sim, attempt):
        return False
    if top == DEVICE:
        return _has_idle_worker(sim, request)
    if request.is_late and not _may_send_late(sim, attempt):
        return False
    return _has_open_window(sim, request, attempt.hop, top)


def _may_send_late(sim: SimState, attempt: SimulatedAttempt) -> bool:
    """Whether late work may use the link now. If it is throttled, a timer is set."""
    device = sim.devices[attempt.node]
    hop = sim.hops[attempt.hop]
    late_throttle.note_contention(device.throttle, hop.contended_at_s)
    open_at_s = late_throttle.find_open_at_s(device.throttle, attempt.estimate.link_s)
    if sim.env.now_s < open_at_s:
        device.retry_at_s = min(device.retry_at_s, open_at_s)
        return False
    if not late_throttle.is_protecting(device.throttle, sim.env.now_s):
        return True

    # Beside requests that can be on time, only one late attempt goes, and only on an idle link.
    if hop.estimate.congestion.window < math.inf or hops.expect_queue(sim, attempt.hop)[0]:
        return False
    place = hop.first_attempt
    while place != NONE and not sim.attempts[place].is_late:
        place = sim.attempts[place].following
    return place == NONE


def _has_idle_worker(sim: SimState, request: SimulatedRequest) -> bool:
    node = sim.nodes[request.node]
    if request.is_late:
        return node.num_wanted < node.cores
    return workers.count_due_after(sim, request.node, sim.env.now_s) < node.cores


def _has_open_window(sim: SimState, request: SimulatedRequest, index: int, tier: int) -> bool:
    hop = sim.hops[index]
    if _awaits_downlink(sim, hop) or _is_link_stuck(sim, index) or not hop.heartbeat.is_reachable:
        return False
    num_ahead = _count_ahead(sim, request, hop)
    if hop.estimate.congestion.window < math.inf and not _fits_congested_link(sim, hop, num_ahead):
        return False
    if not num_ahead:
        return True

    share = link_share = 0.0
    local_s = safety_net.estimate_lead_s(sim, request)
    place = hop.first_attempt
    while place != NONE:
        attempt = sim.attempts[place]
        place = attempt.following
        if not attempts.is_ahead(sim, attempt, request):
            continue

        link_share += attempt.estimate.link_share
        local_s = max(local_s, attempt.estimate.local_s)
        if attempts.get_top(sim, attempt) == tier:
            share += attempt.estimate.window_share

    if share >= 1 or link_share >= 1:
        return False
    outstanding_bytes, overdue_s = hops.expect_queue(sim, index)
    wait_s = outstanding_bytes / hop.estimate.rate_bytes_per_s - local_s
    lead_s = link_estimate.compute_lead_s(hop.estimate)
    if wait_s > lead_s:
        device = sim.devices[hop.lower]
        device.retry_at_s = min(device.retry_at_s, sim.env.now_s + wait_s - lead_s / 2)
    return wait_s <= lead_s and overdue_s < STALL_S


def _awaits_downlink(sim: SimState, hop: Hop) -> bool:
    until_s = hop.estimate.abandoned_until_s
    if sim.env.now_s >= until_s:
        return False
    device = sim.devices[hop.lower]
    device.retry_at_s = min(device.retry_at_s, until_s)
    return True


def _is_link_stuck(sim: SimState, index: int) -> bool:
    if not sim.hops[index].upstream_report.num_others:
        return False
    _, overdue_s = hops.expect_queue(sim, index)
    return overdue_s >= min(STALL_S, sim.env.constants.deadline_s)


def _fits_congested_link(sim: SimState, hop: Hop, num_ahead: int) -> bool:
    state = hop.estimate.congestion
    if hop.upstream_report.num_others and sim.env.now_s < state.paused_until_s:
        device = sim.devices[hop.lower]
        device.retry_at_s = min(device.retry_at_s, state.paused_until_s)
        return False
    num_in_flight = max(num_ahead, sim.hops[hop.owner].num_transfers)
    return congestion.fits_window(state, num_in_flight, hop.upstream_report.num_others)


def _may_return(hop: Hop, at_s: float) -> bool:
    return hop.pong_at_s > 0 and (
        hop.heartbeat.is_reachable or at_s - hop.heartbeat.heard_at_s < LONG_OUTAGE_S
    )
