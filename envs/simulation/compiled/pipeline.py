"""The steps of an attempt on any node of the compiled simulator, as in runtime/core/pipeline.py.

    start --> queue --> compute --> send --> reply

An attempt that ends joins the list `env.first_signal`, from which loop.py passes it to its device
or server. While an attempt that goes upstream is LOCAL or UPSTREAM, it is in the list of its hop,
and holds a share of the credits.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import attempts, estimator, hops, video, workers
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
    UPLINK,
    UPSTREAM,
    WORK,
    SimState,
    SimulatedAttempt,
)
from drlctl.runtime.core.admission import ROUNDING_S
from drlctl.runtime.core.peers import congestion, contention, heartbeat, link_estimate


def start(sim: SimState, attempt: SimulatedAttempt) -> None:
    """Queue this node's stages or the encoding of the input, or else pass the input on."""
    demand = sim.demands[attempt.path]
    if demand.video_codec != NONE and not demand.has_job[attempt.tier]:
        _send_video(sim, attempt)
        return
    if not demand.has_job[attempt.tier]:
        send(sim, attempt)
        return

    if workers.offer_attempt(sim, attempt):
        _bind(sim, attempt, LOCAL)
    else:
        end(sim, attempt, REFUSAL)


def start_next(sim: SimState, node: int) -> None:
    """Give the idle workers their next jobs, and preempt late work.

    It refuses the attempts that have waited too long.
    """
    queue = sim.nodes[node]
    has_waiting = queue.num_waiting > 0 or queue.first_late != NONE
    while (queue.num_waiting or queue.first_late != NONE) and queue.num_running < queue.cores:
        dropped = workers.start_or_drop(sim, node)
        if dropped != NONE:
            end(sim, sim.attempts[dropped], REFUSAL)

    is_due = has_waiting or sim.env.now_s >= queue.late_at_s
    if is_due and sim.env.constants.grace_s:
        workers.preempt_late(sim, node)


def on_computed(sim: SimState, attempt: SimulatedAttempt) -> None:
    """Handle the end of an attempt's job."""
    demand = sim.demands[attempt.path]
    if demand.exit_tier == attempt.tier:
        end(sim, attempt, RESULT)
        return
    _unbind(sim, attempt)
    send(sim, attempt)
    has_only_encoded = attempt.tier == DEVICE and not demand.has_stages[DEVICE]
    if has_only_encoded and attempt.state == UPSTREAM and demand.size_key[UPLINK] != NONE:
        sim.encodings_s[attempt.node][demand.size_key[UPLINK]] = attempt.busy_s


def _send_video(sim: SimState, attempt: SimulatedAttempt) -> None:
    """Send a frame's packets. Only an attempt that may go continues its chain."""
    if attempt.tier == EDGE:
        send(sim, attempt)
        if attempt.state != UPSTREAM:
            video.end_chain(sim, sim.attempts[attempt.downstream])
        return

    attempt.video_bytes = video.estimate_bytes(sim, attempt)
    hop = sim.hops[attempt.hop]
    round_trip_s = link_estimate.estimate_until_ack_s(
        hop.estimate, hops.get_transfers(sim, attempt.hop), attempt.video_bytes, sim.env.now_s
    )
    if hop.heartbeat.is_reachable and not _is_too_late(sim, attempt, round_trip_s):
        attempt.video_bytes = video.advance(sim, attempt)
    send(sim, attempt)
    if attempt.state != UPSTREAM:
        video.end_chain(sim, attempt)


def _is_too_late(sim: SimState, attempt: SimulatedAttempt, round_trip_s: float) -> bool:
    left_s = attempt.due_at_s - sim.env.now_s
    return round_trip_s + attempt.estimate.upstream_s > left_s + ROUNDING_S


def send(sim: SimState, attempt: SimulatedAttempt) -> None:
    """Send an attempt upstream, unless the node there is lost or could not respond on time."""
    now_s = sim.env.now_s
    hop = sim.hops[attempt.hop]
    if not hop.heartbeat.is_reachable:
        end(sim, attempt, LOSS)
        return

    link = hop.estimate
    transfers = hops.get_transfers(sim, attempt.hop)
    num_bytes = attempts.count_bytes(sim, attempt, attempt.tier)
    sending_s = num_bytes / link.rate_bytes_per_s
    if attempt.tier == EDGE:
        contention.add_job(
            hop.jobs, link_estimate.estimate_until_sent_s(link, transfers, now_s) + sending_s, now_s
        )

    round_trip_s = link_estimate.estimate_until_ack_s(link, transfers, num_bytes, now_s)
    left_s = attempt.due_at_s - now_s
    if _is_too_late(sim, attempt, round_trip_s):
        end(sim, attempt, REFUSAL)
        return

    request = sim.requests[attempt.request]
    hops.forget_transfer(sim, attempt.hop, request.arrival)  # of an earlier attempt
    estimate = attempt.estimate
    reply_at_s = math.inf if attempt.is_late else estimate.expected_at_s
    transfer = hops.add_transfer(sim, attempt.hop, request.arrival, num_bytes, reply_at_s)
    work = hops.send_up(sim, attempt.hop, WORK, request.place, num_bytes)
    work.attempt = attempt.place
    attempt.was_sent_late = attempt.is_late
    slack_s = left_s - round_trip_s - estimate.upstream_s
    work.time_s = link_estimate.convert_deadline_s(
        link, attempt.due_at_s, estimate.response_s, slack_s
    )
    _bind(sim, attempt, UPSTREAM)
    if attempt.tier == DEVICE:
        constants = sim.env.constants
        transfer.budget_s = constants.deadline_s - estimate.local_s - estimate.upstream_s
        transfer.num_in_flight = 0 if attempt.is_late else hops.count_attempts(sim, hop)
        request.uplink_bytes += num_bytes
        request.joules += (
            constants.sending_joules_per_byte * num_bytes + constants.sending_watts * sending_s
        )
        request.joules += hops.transmit(sim.env, sim.devices[attempt.node], sending_s)


def on_reply(sim: SimState, attempt: SimulatedAttempt, kind: int) -> None:
    """End the attempt to which a server has replied, unless it was cancelled."""
    if attempt.state != UPSTREAM:
        return
    # A failure has overtaken the response with its acknowledgement.
    if attempt.acknowledged_at_s == math.inf:
        hops.forget_transfer(sim, attempt.hop, sim.requests[attempt.request].arrival)
    attempt.has_reply = True
    _note_end(sim, attempt, kind == RESULT)
    if kind == RESULT and attempt.tier == DEVICE:
        estimator.record_sizes(sim, attempt)
    end(sim, attempt, kind)


def on_unreachable(sim: SimState, hop: int) -> None:
    """End the attempts that a lost server has."""
    hops.forget_transfers(sim, hop, math.inf)
    video.end_chains(sim.hops[hop])
    place = sim.hops[hop].first_attempt
    while place != NONE:
        attempt = sim.attempts[place]
        place = attempt.following
        if attempt.state == UPSTREAM:
            cancel(sim, attempt)
            end(sim, attempt, LOSS)


def end(sim: SimState, attempt: SimulatedAttempt, kind: int) -> None:
    """End an attempt on which no node works any more, with a RESULT, REFUSAL or LOSS."""
    _unbind(sim, attempt)
    attempt.end = kind
    attempt.state = ENDING
    sim.env.first_signal = attempts.append(sim, sim.env.first_signal, attempt)


def take_ended(sim: SimState) -> int:
    """The next attempt that has ended, or NONE."""
    place = sim.env.first_signal
    if place != NONE:
        sim.env.first_signal = sim.attempts[place].following
        sim.attempts[place].state = ENDED
    return place


def is_running(attempt: SimulatedAttempt) -> bool:
    """Whether this node or one upstream works on an attempt."""
    return LOCAL <= attempt.state <= UPSTREAM


def cancel(sim: SimState, attempt: SimulatedAttempt) -> None:
    """Stop whatever this node and those upstream do for a running attempt."""
    if attempt.state == LOCAL:
        workers.cancel_job(sim, attempt)
    else:
        _note_end(sim, attempt, has_response=False)
        link_estimate.on_abandon(
            sim.hops[attempt.hop].estimate, attempt.estimate.response_s, sim.env.now_s
        )
        heartbeat.hurry(sim.hops[attempt.hop].heartbeat, sim.env.now_s)
        hops.send_control(sim, attempt.hop, CANCEL, attempt.request).attempt = attempt.place
    _unbind(sim, attempt)


def _note_end(sim: SimState, attempt: SimulatedAttempt, has_response: bool) -> None:
    if attempt.is_late or not sim.hops[attempt.hop].heartbeat.is_reachable:
        return
    late_s = sim.env.now_s - attempt.estimate.expected_at_s
    state = sim.hops[attempt.hop].estimate.congestion
    if has_response or late_s > max(0.0, state.error_s):
        congestion.add_error(state, min(late_s, sim.env.constants.deadline_s))


def _bind(sim: SimState, attempt: SimulatedAttempt, state: int) -> None:
    attempt.state = state
    if attempts.get_top(sim, attempt) > attempt.tier:
        hop = sim.hops[attempt.hop]
        hop.first_attempt = attempts.append(sim, hop.first_attempt, attempt)


def _unbind(sim: SimState, attempt: SimulatedAttempt) -> None:
    if is_running(attempt) and attempts.get_top(sim, attempt) > attempt.tier:
        hop = sim.hops[attempt.hop]
        hop.first_attempt = attempts.remove(sim, hop.first_attempt, attempt)
    attempt.state = ENDED
