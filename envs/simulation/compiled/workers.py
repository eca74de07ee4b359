"""The workers of the nodes in the compiled simulator.

Each computes one job at a time, and the earliest deadline starts first.

A job is one attempt's computation on one node, as in runtime/core/queue. `SimState` is the state of
one simulated environment. `work_s` is the duration of a job that runs alone on several threads.
`workers.done_at_s` is when the next running job ends.

A node keeps its jobs in a ring buffer. A `turn` is a position in that ring, which `get_job` wraps
around:

    first - num_running ... first - 1      the jobs that run
    first ... first + num_waiting - 1      the jobs that wait

A late job waits in a list of its own, and starts only while no other job waits. A running job is
preempted once it is late and another job needs its worker. It then starts again from the beginning.

The last functions keep the time of a training job's local steps, which run only while the device
computes no request.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import attempts
from drlctl.envs.simulation.compiled.state import (
    NONE,
    TRAINER,
    Environment,
    NodeWorkers,
    QueuedJob,
    SimState,
    SimulatedAttempt,
)
from drlctl.runtime.core.admission import CURRENT_S, ROUNDING_S, SMOOTHING, compute_max_wait_s
from drlctl.runtime.core.queue.scheduler import PREEMPTED_FACTOR
from drlctl.runtime.core.queue.tenant_queue import LATE_RESERVE
from drlctl.runtime.energy import thermal


def estimate_slowdown(workers: NodeWorkers, now_s: float) -> float:
    """The recent duration of a node's jobs, relative to the expected one."""
    return workers.slowdown if now_s - workers.measured_at_s <= CURRENT_S else 1.0


def estimate_least_slowdown(workers: NodeWorkers, now_s: float) -> float:
    """An optimistic estimate of the slowdown, on which refusals are based."""
    return (
        min(workers.slowdown, workers.latest_slowdown)
        if now_s - workers.measured_at_s <= CURRENT_S
        else 1.0
    )


def estimate_wait_s(sim: SimState, node: int, expires_at_s: float) -> float:
    """Expected seconds until a further job with this deadline would start.

    With an infinite one, this is the backlog.
    """
    now_s = sim.env.now_s
    workers = sim.nodes[node]
    num_idle = workers.cores - workers.num_running
    if workers.num_waiting < num_idle:
        return 0.0

    slowdown = estimate_slowdown(workers, now_s)
    ahead_s = _find_turn(sim, node, expires_at_s)[1]
    free_in_s = math.inf
    if num_idle:  # each idle worker is about to take a waiting job of the mean duration
        free_in_s = ahead_s / workers.num_waiting
        ahead_s -= num_idle * free_in_s

    for turn in range(workers.first - workers.num_running, workers.first):
        job = get_job(sim, node, turn)
        free_in_s = min(
            free_in_s,
            0.0 if job.gives_way else slowdown * job.expected_s - (now_s - job.started_at_s),
        )
    return max(0.0, free_in_s) + max(0.0, ahead_s) / workers.cores


def estimate_own_wait_s(sim: SimState, attempt: SimulatedAttempt) -> float:
    """Expected seconds until an attempt's job would start."""
    wait_s = estimate_wait_s(sim, attempt.node, attempt.due_at_s)
    return wait_s + estimate_late_s(sim, attempt.node) if attempt.is_late else wait_s


def estimate_late_s(sim: SimState, node: int) -> float:
    """How much longer a late job waits than others, because of the node's other late work."""
    now_s = sim.env.now_s
    workers = sim.nodes[node]
    late_s = 0.0
    for turn in range(workers.first - workers.num_running, workers.first):
        job = get_job(sim, node, turn)
        late_s += job.expected_s if job.late_at_s <= now_s else 0.0

    place = workers.first_late
    while place != NONE:
        late_s += attempts.expect_work_s(sim, sim.attempts[place])
        place = sim.attempts[place].next_late
    return estimate_slowdown(workers, now_s) * late_s / workers.cores


def count_due_after(sim: SimState, node: int, at_s: float) -> int:
    """The number of a device's jobs that are no late work, and are due after this time."""
    workers = sim.nodes[node]
    if not sim.env.constants.grace_s:
        return workers.num_wanted

    number = 0
    for turn in range(workers.first - workers.num_running, workers.first + workers.num_waiting):
        place = get_job(sim, node, turn).attempt
        if place != NONE and not sim.attempts[place].is_late:
            number += at_s < sim.attempts[place].due_at_s
    return number


def _find_turn(sim: SimState, node: int, expires_at_s: float) -> tuple[int, float]:
    """Where a job with this deadline would wait, and the expected seconds before it.

    The jobs of other users keep their places.
    """
    workers = sim.nodes[node]
    ahead_s = workers.waiting_s
    for turn in range(workers.first + workers.num_waiting, workers.first, -1):
        before = get_job(sim, node, turn - 1)
        if before.expires_at_s <= expires_at_s or before.attempt == NONE:
            return turn, max(0.0, ahead_s)
        ahead_s -= before.accepted_s
    return workers.first, 0.0


def offer_attempt(sim: SimState, attempt: SimulatedAttempt) -> bool:
    """Queue an attempt's job. False if the node refuses it."""
    workers = sim.nodes[attempt.node]
    expected_s = attempts.expect_work_s(sim, attempt)
    remainder_s = attempt.estimate.remainder_s

    # A request with a soft SLO is also computed if it is late, so it gets no optimistic estimate.
    if attempt.due_at_s < attempt.expires_at_s:
        needed_s = estimate_slowdown(workers, sim.env.now_s) * expected_s + remainder_s
        if compute_max_wait_s(attempt.due_at_s - sim.env.now_s - needed_s) < 0:
            return False
    if not _admits(sim, attempt.node, expected_s, attempt.due_at_s, remainder_s):
        return False

    if attempt.is_late:
        return _append_late(sim, attempt)
    _insert_attempt(sim, attempt)
    workers.num_wanted += 1
    return True


def offer_background(sim: SimState, node: int, work_s: float, expires_at_s: float) -> None:
    """Queue the job of another user, unless the node refuses it."""
    if _admits(sim, node, work_s, expires_at_s, 0.0):
        job = _insert(sim, node, work_s, expires_at_s)
        job.attempt = NONE
        job.work_s = work_s
        job.due_at_s = expires_at_s
        sim.nodes[node].num_wanted += 1


def _admits(
    sim: SimState, node: int, expected_s: float, expires_at_s: float, remainder_s: float
) -> bool:
    """Whether a node accepts a job whose request needs `remainder_s` after it."""
    now_s = sim.env.now_s
    workers = sim.nodes[node]
    least_s = estimate_least_slowdown(workers, now_s) * expected_s
    max_wait_s = compute_max_wait_s(expires_at_s - remainder_s - now_s - least_s)
    has_room = workers.num_waiting < workers.max_waiting
    return has_room and estimate_wait_s(sim, node, expires_at_s) <= max_wait_s


def _insert_attempt(sim: SimState, attempt: SimulatedAttempt) -> None:
    job = _insert(sim, attempt.node, attempts.expect_work_s(sim, attempt), attempt.due_at_s)
    job.attempt = attempt.place
    job.work_s = attempts.compute_work_s(sim, attempt)
    job.due_at_s = attempt.due_at_s - attempt.estimate.remainder_s
    job.updates_slowdown &= sim.demands[attempt.path].has_stages[attempt.tier] > 0
    if attempt.is_late:
        job.late_at_s = sim.env.now_s
    elif attempt.due_at_s < attempt.expires_at_s:
        job.late_at_s = attempt.due_at_s


def _insert(sim: SimState, node: int, expected_s: float, expires_at_s: float) -> QueuedJob:
    """A new waiting job of the ring. The caller sets its attempt, its work and when it is due."""
    env = sim.env
    workers = sim.nodes[node]
    if not (workers.num_running or workers.num_waiting):
        workers.first = 0  # so that only the start of a long ring is in the processor's cache

    turn = _find_turn(sim, node, expires_at_s)[0]
    for later in range(workers.first + workers.num_waiting, turn, -1):
        _move(sim, node, later - 1, later)

    job = get_job(sim, node, turn)
    job.expected_s = expected_s
    job.accepted_s = estimate_slowdown(workers, env.now_s) * expected_s
    job.expires_at_s = expires_at_s
    job.late_at_s = math.inf
    job.is_stopping = job.gives_way = False
    job.updates_slowdown = expected_s > 0
    workers.num_waiting += 1
    workers.waiting_s += job.accepted_s
    env.most_jobs = max(env.most_jobs, workers.num_running + workers.num_waiting)
    return job


def _append_late(sim: SimState, attempt: SimulatedAttempt) -> bool:
    """Let a late job wait behind the others. False if too many jobs wait."""
    workers = sim.nodes[attempt.node]
    num_waiting = workers.num_waiting
    last = NONE
    place = workers.first_late
    while place != NONE:
        num_waiting += 1
        last = place
        place = sim.attempts[place].next_late
    if num_waiting >= workers.max_waiting:
        return False

    attempt.next_late = NONE
    if last == NONE:
        workers.first_late = attempt.place
    else:
        sim.attempts[last].next_late = attempt.place
    workers.num_wanted += 1
    return True


def _remove_late(sim: SimState, attempt: SimulatedAttempt) -> bool:
    """Take an attempt out of the waiting late work. False if it is not there."""
    workers = sim.nodes[attempt.node]
    if workers.first_late == attempt.place:
        workers.first_late = attempt.next_late
        return True

    place = workers.first_late
    while place != NONE:
        if sim.attempts[place].next_late == attempt.place:
            sim.attempts[place].next_late = attempt.next_late
            return True
        place = sim.attempts[place].next_late
    return False


def get_job(sim: SimState, node: int, turn: int) -> QueuedJob:
    """A job of the node's ring."""
    jobs = sim.jobs[node]
    return jobs[turn & (len(jobs) - 1)]  # the length is a power of two


def _move(sim: SimState, node: int, source: int, target: int) -> None:
    jobs = sim.jobs[node]
    jobs[target & (len(jobs) - 1)] = get_job(sim, node, source)


def start_or_drop(sim: SimState, node: int) -> int:
    """Start the first waiting job on an idle worker, or else the first late one, and return NONE.

    If it would end too late, drop it and return its attempt.
    """
    env = sim.env
    workers = sim.nodes[node]
    is_late = not workers.num_waiting
    if is_late:
        _insert_attempt(sim, sim.attempts[workers.first_late])
        workers.first_late = sim.attempts[workers.first_late].next_late

    job = get_job(sim, node, workers.first)
    if _may_time_out(sim, workers, job) if is_late else _is_too_late(sim, workers, job):
        attempt = job.attempt
        _drop(sim, node, workers.first)
        return attempt

    _end_wait(workers, job)
    job.started_at_s = env.now_s
    step = workers.first_step + int(env.now_s / env.constants.speed_step_s)
    work_s = job.work_s * sim.time_factors[step % len(sim.time_factors)][workers.tier]
    work_s *= thermal.compute_time_factor(workers.heat, env.now_s)

    # A job that is not alone has only one thread, and so takes `speedup` times as long.
    job.done_at_s = env.now_s + work_s * (
        workers.speedup if workers.num_running or workers.num_waiting else 1.0
    )
    workers.first += 1
    workers.num_running += 1
    workers.done_at_s = min(workers.done_at_s, job.done_at_s)
    _interrupt_steps(sim, node)
    return NONE


def _is_too_late(sim: SimState, workers: NodeWorkers, job: QueuedJob) -> bool:
    now_s = sim.env.now_s
    done_at_s = now_s + estimate_least_slowdown(workers, now_s) * job.expected_s
    return now_s >= job.expires_at_s or done_at_s > job.due_at_s + ROUNDING_S


def _may_time_out(sim: SimState, workers: NodeWorkers, job: QueuedJob) -> bool:
    """Whether a late job is so near its timeout that another late one should get the worker."""
    done_at_s = sim.env.now_s + LATE_RESERVE * job.accepted_s
    return workers.first_late != NONE and done_at_s > job.due_at_s


def preempt_late(sim: SimState, node: int) -> None:
    """Stop one late job for each job that lacks a worker, as `Scheduler._preempt_late` does."""
    workers = sim.nodes[node]
    workers.late_at_s = math.inf
    num_needed = workers.num_waiting
    for turn in range(workers.first - workers.num_running, workers.first):
        job = get_job(sim, node, turn)
        if sim.env.now_s < job.late_at_s and not job.is_stopping:
            workers.late_at_s = min(workers.late_at_s, job.late_at_s)
            continue

        job.gives_way = True
        if num_needed > 0:
            _stop(sim, node, job)
        num_needed -= 1


def _stop(sim: SimState, node: int, job: QueuedJob) -> None:
    job.is_stopping = job.gives_way = True
    job.done_at_s = sim.nodes[node].done_at_s = sim.env.now_s
    _interrupt_steps(sim, node)


def _end_wait(workers: NodeWorkers, job: QueuedJob) -> None:
    workers.num_waiting -= 1
    workers.waiting_s = max(0.0, workers.waiting_s - job.accepted_s) if workers.num_waiting else 0.0


def _drop(sim: SimState, node: int, turn: int) -> None:
    """Remove a waiting job."""
    workers = sim.nodes[node]
    _end_wait(workers, get_job(sim, node, turn))
    workers.num_wanted -= 1
    for later in range(turn, workers.first + workers.num_waiting):
        _move(sim, node, later + 1, later)


def cancel_job(sim: SimState, attempt: SimulatedAttempt) -> None:
    """Remove an attempt's job from the queue, or let it end now."""
    workers = sim.nodes[attempt.node]
    if attempt.is_late and _remove_late(sim, attempt):
        workers.num_wanted -= 1
        return

    turn = workers.first - workers.num_running
    while get_job(sim, attempt.node, turn).attempt != attempt.place:
        turn += 1

    if turn >= workers.first:
        _drop(sim, attempt.node, turn)
        return

    job = get_job(sim, attempt.node, turn)
    job.attempt = NONE
    workers.num_wanted -= 1
    attempt.busy_s = sim.env.now_s - job.started_at_s
    _stop(sim, attempt.node, job)


def finish_job(sim: SimState, node: int) -> int:
    """End the job that is done now. Returns its attempt if that is computed, or else NONE."""
    workers = sim.nodes[node]
    turn = lowest = workers.first - workers.num_running
    while get_job(sim, node, turn).done_at_s > workers.done_at_s:
        turn += 1

    job = get_job(sim, node, turn)
    _measure(workers, job)
    thermal.add_job(workers.heat, job.done_at_s - job.started_at_s, job.done_at_s)
    attempt = NONE if job.is_stopping else job.attempt
    if attempt != NONE:
        sim.attempts[attempt].busy_s = job.done_at_s - job.started_at_s
    elif job.attempt != NONE:  # it was preempted, and goes before the other late work
        attempts.make_late(sim, sim.attempts[job.attempt])
        sim.attempts[job.attempt].wasted_s += job.done_at_s - job.started_at_s
        sim.attempts[job.attempt].next_late = workers.first_late
        workers.first_late = job.attempt
    elif not job.is_stopping:
        note_served(workers, NONE, job.done_at_s)

    workers.num_wanted -= not job.is_stopping
    workers.num_running -= 1
    for later in range(turn, lowest, -1):  # close the gap
        _move(sim, node, later - 1, later)

    workers.done_at_s = math.inf
    for other in range(lowest + 1, workers.first):
        workers.done_at_s = min(workers.done_at_s, get_job(sim, node, other).done_at_s)
    return attempt


def _measure(workers: NodeWorkers, job: QueuedJob) -> None:
    """Learn from a job's duration. If it was cut short, the node is at least this slow."""
    took_s = job.done_at_s - job.started_at_s
    is_preempted = job.is_stopping and job.attempt != NONE
    known = estimate_slowdown(workers, job.done_at_s) if is_preempted else workers.slowdown
    if not job.updates_slowdown or (job.is_stopping and took_s <= known * job.expected_s):
        return

    workers.latest_slowdown = (PREEMPTED_FACTOR if is_preempted else 1.0) * took_s / job.expected_s
    workers.slowdown *= 1 + SMOOTHING * min(workers.latest_slowdown / workers.slowdown - 1, 1.0)
    workers.measured_at_s = job.done_at_s


def note_served(workers: NodeWorkers, hop: int, at_s: float) -> None:
    """A server answers the sender on this hop on time, or with NONE another user."""
    if hop != workers.served_hop:
        workers.other_served_at_s = workers.served_at_s
    workers.served_hop = hop
    workers.served_at_s = at_s


def compute_steps_left_s(env: Environment) -> float:
    """Duration of the training job's local steps that are left in this round."""
    return max(0.0, env.steps.left_s - max(0.0, env.now_s - env.steps.resumes_at_s))


def resume_steps(env: Environment, left_s: float, at_s: float) -> None:
    """Local steps of this duration run from `at_s` on, until a request interrupts them."""
    if left_s > 0:
        env.steps.left_s = left_s
        env.steps.resumes_at_s = at_s
        env.steps.done_at_s = at_s + left_s


def find_idle_at_s(sim: SimState, node: int) -> float:
    """When the last of a node's running jobs ends; now if there are none."""
    workers = sim.nodes[node]
    idle_at_s = sim.env.now_s
    for turn in range(workers.first - workers.num_running, workers.first):
        idle_at_s = max(idle_at_s, get_job(sim, node, turn).done_at_s)
    return idle_at_s


def _interrupt_steps(sim: SimState, node: int) -> None:
    if node == TRAINER:
        resume_steps(sim.env, compute_steps_left_s(sim.env), find_idle_at_s(sim, node))
