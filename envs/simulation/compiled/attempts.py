"""The attempts of requests in the compiled simulator: their slots, lists, sizes and durations.

The device's attempts of a request are a list from `oldest_attempt` on, linked by `sibling`. Those
before `first_attempt` have ended before the request began again as late work. A server makes one
attempt for each Work, which the sender's attempt has as `upstream`. All of them are freed together
with their request.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled.state import (
    DEVICE,
    NEW,
    NONE,
    SimState,
    SimulatedAttempt,
    SimulatedRequest,
)


def allocate(
    sim: SimState, request: SimulatedRequest, node: int, path: int, hop: int
) -> SimulatedAttempt:
    """A new attempt of a request on a node."""
    env = sim.env
    place = env.first_free_attempt
    if place == NONE:
        place = env.num_attempts
        env.num_attempts += 1
    else:
        env.first_free_attempt = sim.attempts[place].following

    attempt = sim.attempts[place]
    attempt.place = place
    attempt.request = request.place
    attempt.node = node
    attempt.tier = sim.nodes[node].tier
    attempt.path = path
    attempt.hop = hop
    attempt.more_bytes = request.more_bytes
    attempt.due_at_s = request.due_at_s
    attempt.expires_at_s = request.expires_at_s
    attempt.is_late = request.is_late
    attempt.state = NEW
    attempt.sibling = attempt.upstream = attempt.end = attempt.chain = NONE
    attempt.has_started = attempt.has_reply = False
    attempt.busy_s = attempt.wasted_s = 0.0
    attempt.acknowledged_at_s = math.inf
    if attempt.tier == DEVICE:
        if request.oldest_attempt == NONE:
            request.oldest_attempt = place
        else:
            sim.attempts[request.newest_attempt].sibling = place
        request.newest_attempt = place
    return attempt


def make_late(sim: SimState, attempt: SimulatedAttempt) -> None:
    """Let an attempt's node treat its request as late work, which is due at its timeout."""
    attempt.is_late = True
    attempt.due_at_s = attempt.expires_at_s
    request = sim.requests[attempt.request]
    if attempt.tier > DEVICE or request.is_late:
        return

    request.is_late = True
    request.due_at_s = request.expires_at_s
    sim.devices[request.node].num_queued_late += request.is_queued
    place = request.first_attempt
    while place != NONE:
        sim.attempts[place].is_late = True
        sim.attempts[place].due_at_s = request.due_at_s
        place = sim.attempts[place].sibling


def is_ahead(sim: SimState, attempt: SimulatedAttempt, request: SimulatedRequest) -> bool:
    """Whether a request would queue behind a device's attempt, as `_select_ahead` says."""
    if request.is_late or not sim.env.constants.grace_s:
        return True
    return not attempt.is_late and sim.env.now_s < attempt.due_at_s


def free_all(sim: SimState, request: SimulatedRequest) -> None:
    """Free the attempts of a request on all nodes."""
    on_device = request.oldest_attempt
    while on_device != NONE:
        place = on_device
        while place != NONE:
            sim.attempts[place].following = sim.env.first_free_attempt
            sim.env.first_free_attempt = place
            place = sim.attempts[place].upstream
        on_device = sim.attempts[on_device].sibling


def find(sim: SimState, place: int, state: int) -> int:
    """The first attempt in this state among the one at `place` and its later siblings, or NONE."""
    while place != NONE and sim.attempts[place].state != state:
        place = sim.attempts[place].sibling
    return place


def append(sim: SimState, first: int, attempt: SimulatedAttempt) -> int:
    """Append an attempt to the list that begins at `first` and is linked by `following`.

    Returns the list's new beginning.
    """
    attempt.following = NONE
    if first == NONE:
        return attempt.place
    _find_before(sim, first, NONE).following = attempt.place
    return first


def remove(sim: SimState, first: int, attempt: SimulatedAttempt) -> int:
    """Remove an attempt from such a list. Returns the list's new beginning."""
    if first == attempt.place:
        return attempt.following
    _find_before(sim, first, attempt.place).following = attempt.following
    return first


def _find_before(sim: SimState, before: int, place: int) -> SimulatedAttempt:
    while sim.attempts[before].following != place:
        before = sim.attempts[before].following
    return sim.attempts[before]


def get_top(sim: SimState, attempt: SimulatedAttempt) -> int:
    """The highest tier of an attempt's decision. An early exit may end it before."""
    return sim.demands[attempt.path].top


def count_bytes(sim: SimState, attempt: SimulatedAttempt, link: int) -> int:
    """The true size of an attempt's Work on the UPLINK or the WAN."""
    demand = sim.demands[attempt.path]
    if demand.video_codec != NONE:
        return attempt.video_bytes
    return int(
        demand.sent_bytes[link] + demand.sent_bytes_per_byte[link] * attempt.more_bytes + 0.5
    )


def compute_work_s(sim: SimState, attempt: SimulatedAttempt) -> float:
    """The true duration of an attempt's job, if it is alone on its node."""
    demand = sim.demands[attempt.path]
    usual_s = (
        demand.work_s[attempt.tier] + demand.work_s_per_byte[attempt.tier] * attempt.more_bytes
    )
    return sim.nodes[attempt.node].time_factor * usual_s


def expect_work_s(sim: SimState, attempt: SimulatedAttempt) -> float:
    """The duration that a node expects of an attempt's job, at slowdown 1."""
    demand = sim.demands[attempt.path]
    decode_s = demand.gets_file[attempt.tier] * estimate_decode_s(
        sim, attempt.tier, attempt.more_bytes
    )
    return sim.nodes[attempt.node].time_factor * (demand.reference_s[attempt.tier] + decode_s)


def estimate_decode_s(sim: SimState, tier: int, more_bytes: float) -> float:
    """The time in which a tier's usual machine decodes an image file.

    The file is `more_bytes` larger than the mean.
    """
    constants = sim.env.constants
    return constants.decode_s[tier] + constants.decode_s_per_byte[tier] * more_bytes
