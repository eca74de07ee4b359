"""The steps of an attempt on any node of the compiled simulator, as in runtime/core/pipeline.py.

    start --> queue --> compute --> send --> reply

An attempt that ends joins the list `env.first_signal`, from which loop.py passes it to its device or server.
While an attempt that goes upstream is LOCAL or UPSTREAM, it is in the list of its hop, and holds a share of the credits.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import attempts, estimator, hops, workers
from drlctl.envs.simulation.compiled.state import (
    CANCEL,
    DEVICE,
    EDGE,
    ENDED,
    ENDING,
    LOCAL,
    LOSS,
    NONE,
    REFUSAL,
    RESULT,
    UPSTREAM,
    WORK,
    SimulatedAttempt,
    World,
)
from drlctl.runtime.core.admission import ROUNDING_S
from drlctl.runtime.core.peers import congestion, contention, heartbeat, link_estimate


def start(world: World, attempt: SimulatedAttempt) -> None:
    """Queue this node's stages or the encoding of the input, or else pass the input on."""
    demand = world.demands[attempt.path]
    if not demand.has_job[attempt.tier]:
        send(world, attempt)
        return
    remainder_s = attempt.estimate.remainder_s
    work_s = attempts.compute_work_s(world, attempt)
    if workers.offer_job(world, attempt.node, attempt.place, work_s, attempts.expect_work_s(world, attempt), attempt.due_at_s, remainder_s):
        _bind(world, attempt, LOCAL)
    else:
        end(world, attempt, REFUSAL)


def start_next(world: World, node: int) -> None:
    """Give the idle workers their next jobs, and refuse the attempts that have waited too long."""
    queue = world.nodes[node]
    while queue.num_waiting and queue.num_running < queue.cores:
        dropped = workers.start_or_drop(world, node)
        if dropped != NONE:
            end(world, world.attempts[dropped], REFUSAL)


def on_computed(world: World, attempt: SimulatedAttempt) -> None:
    """Handle the end of an attempt's job."""
    demand = world.demands[attempt.path]
    if demand.exit_tier == attempt.tier:
        end(world, attempt, RESULT)
        return
    _unbind(world, attempt)
    send(world, attempt)


def send(world: World, attempt: SimulatedAttempt) -> None:
    """Send an attempt upstream, unless the node there is lost, or its response could not be back in time."""
    now_s = world.env.now_s
    hop = world.hops[attempt.hop]
    if not hop.heartbeat.is_reachable:
        end(world, attempt, LOSS)
        return
    link = hop.estimate
    transfers = hops.get_transfers(world, attempt.hop)
    num_bytes = attempts.count_bytes(world, attempt, attempt.tier)
    sending_s = num_bytes / link.rate_bytes_per_s
    if attempt.tier == EDGE:
        contention.add_job(hop.jobs, link_estimate.estimate_until_sent_s(link, transfers, now_s) + sending_s, now_s)
    round_trip_s = link_estimate.estimate_until_ack_s(link, transfers, num_bytes, now_s)
    left_s = attempt.due_at_s - now_s
    if round_trip_s + attempt.estimate.upstream_s > left_s + ROUNDING_S:
        end(world, attempt, REFUSAL)
        return
    request = world.requests[attempt.request]
    hops.forget_transfer(world, attempt.hop, request.arrival)  # of an earlier attempt
    estimate = attempt.estimate
    transfer = hops.add_transfer(world, attempt.hop, request.arrival, num_bytes, estimate.expected_at_s)
    work = hops.send_up(world, attempt.hop, WORK, request.place, num_bytes)
    work.attempt = attempt.place
    slack_s = left_s - round_trip_s - estimate.upstream_s
    work.time_s = link_estimate.convert_deadline_s(link, attempt.due_at_s, estimate.answer_s, slack_s)
    _bind(world, attempt, UPSTREAM)
    if attempt.tier == DEVICE:
        constants = world.env.constants
        transfer.budget_s = constants.deadline_s - estimate.local_s - estimate.upstream_s
        transfer.num_in_flight = hops.count_attempts(world, hop)
        request.uplink_bytes += num_bytes
        request.joules += constants.sending_joules_per_byte * num_bytes + constants.sending_watts * sending_s
        request.joules += hops.transmit(world.env, world.devices[attempt.node], sending_s)


def on_reply(world: World, attempt: SimulatedAttempt, kind: int) -> None:
    """End the attempt to which a server has replied, unless it was cancelled."""
    if attempt.state != UPSTREAM:
        return
    if attempt.acknowledged_at_s == math.inf:  # a failure has overtaken the response with its acknowledgement
        hops.forget_transfer(world, attempt.hop, world.requests[attempt.request].arrival)
    attempt.has_reply = True
    _note_end(world, attempt, kind == RESULT)
    if kind == RESULT and attempt.tier == DEVICE:
        estimator.record_sizes(world, attempt)
    end(world, attempt, kind)


def on_unreachable(world: World, hop: int) -> None:
    """End the attempts that a lost server has."""
    hops.forget_transfers(world, hop, math.inf)
    place = world.hops[hop].first_attempt
    while place != NONE:
        attempt = world.attempts[place]
        place = attempt.following
        if attempt.state == UPSTREAM:
            cancel(world, attempt)
            end(world, attempt, LOSS)


def end(world: World, attempt: SimulatedAttempt, kind: int) -> None:
    """End an attempt on which no node works any more, with a RESULT, REFUSAL or LOSS."""
    _unbind(world, attempt)
    attempt.end = kind
    attempt.state = ENDING
    world.env.first_signal = attempts.append(world, world.env.first_signal, attempt)


def take_ended(world: World) -> int:
    """The next attempt that has ended, or NONE."""
    place = world.env.first_signal
    if place != NONE:
        world.env.first_signal = world.attempts[place].following
        world.attempts[place].state = ENDED
    return place


def is_running(attempt: SimulatedAttempt) -> bool:
    """Whether this node or one upstream works on an attempt."""
    return LOCAL <= attempt.state <= UPSTREAM


def cancel(world: World, attempt: SimulatedAttempt) -> None:
    """Stop whatever this node and those upstream do for a running attempt."""
    if attempt.state == LOCAL:
        workers.cancel_job(world, attempt)
    else:
        _note_end(world, attempt, has_response=False)
        link_estimate.on_abandon(world.hops[attempt.hop].estimate, attempt.estimate.answer_s, world.env.now_s)
        heartbeat.hurry(world.hops[attempt.hop].heartbeat, world.env.now_s)
        hops.send_control(world, attempt.hop, CANCEL, attempt.request).attempt = attempt.place
    _unbind(world, attempt)


def _note_end(world: World, attempt: SimulatedAttempt, has_response: bool) -> None:
    if not world.hops[attempt.hop].heartbeat.is_reachable:
        return
    late_s = world.env.now_s - attempt.estimate.expected_at_s
    state = world.hops[attempt.hop].estimate.congestion
    if has_response or late_s > max(0.0, state.error_s):
        congestion.add_error(state, min(late_s, world.env.constants.deadline_s))


def _bind(world: World, attempt: SimulatedAttempt, state: int) -> None:
    attempt.state = state
    if attempts.get_top(world, attempt) > attempt.tier:
        hop = world.hops[attempt.hop]
        hop.first_attempt = attempts.append(world, hop.first_attempt, attempt)


def _unbind(world: World, attempt: SimulatedAttempt) -> None:
    if is_running(attempt) and attempts.get_top(world, attempt) > attempt.tier:
        hop = world.hops[attempt.hop]
        hop.first_attempt = attempts.remove(world, hop.first_attempt, attempt)
    attempt.state = ENDED
