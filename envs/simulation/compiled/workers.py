"""The workers of the nodes in the compiled simulator.

Each computes one job at a time, and the earliest deadline starts first.

A job is one attempt's computation on one node, as in runtime/core/queue. `SimState` is the state of
one simulated environment. `work_s` is the duration of a job that runs alone on several threads.
`workers.done_at_s` is when the next running job ends.

A node keeps its jobs in a ring buffer. A `turn` is a position in that ring, which `get_job` wraps
around:

    first - num_running ... first - 1      the jobs that run
    first ... first + num_waiting - 1      the jobs that wait

The last functions keep the time of a training job's local steps, which run only while the device
computes no request.
"""

from __future__ import annotations

import math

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
            0.0 if job.is_cancelled else slowdown * job.expected_s - (now_s - job.started_at_s),
        )
    return max(0.0, free_in_s) + max(0.0, ahead_s) / workers.cores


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


def offer_job(
    sim: SimState,
    node: int,
    attempt: int,
    work_s: float,
    expected_s: float,
    expires_at_s: float,
    remainder_s: float,
) -> bool:
    """Queue a job whose request needs `remainder_s` after it. False if the node refuses it."""
    env = sim.env
    workers = sim.nodes[node]
    slack_s = (
        expires_at_s
        - remainder_s
        - env.now_s
        - estimate_least_slowdown(workers, env.now_s) * expected_s
    )
    if workers.num_waiting >= workers.max_waiting or estimate_wait_s(
        sim, node, expires_at_s
    ) > compute_max_wait_s(slack_s):
        return False
    if not (workers.num_running or workers.num_waiting):
        workers.first = 0  # so that only the start of a long ring is in the processor's cache

    turn = _find_turn(sim, node, expires_at_s)[0]
    for later in range(workers.first + workers.num_waiting, turn, -1):
        _move(sim, node, later - 1, later)

    job = get_job(sim, node, turn)
    job.attempt = attempt
    job.work_s = work_s
    job.expected_s = expected_s
    job.accepted_s = estimate_slowdown(workers, env.now_s) * expected_s
    job.expires_at_s = expires_at_s
    job.due_at_s = expires_at_s - remainder_s
    job.is_cancelled = False
    job.updates_slowdown = expected_s > 0 and (
        attempt == NONE or sim.demands[sim.attempts[attempt].path].has_stages[workers.tier] > 0
    )
    workers.num_waiting += 1
    workers.num_wanted += 1
    workers.waiting_s += job.accepted_s
    env.most_jobs = max(env.most_jobs, workers.num_running + workers.num_waiting)
    return True


def get_job(sim: SimState, node: int, turn: int) -> QueuedJob:
    """A job of the node's ring."""
    jobs = sim.jobs[node]
    return jobs[turn & (len(jobs) - 1)]  # the length is a power of two


def _move(sim: SimState, node: int, source: int, target: int) -> None:
    jobs = sim.jobs[node]
    jobs[target & (len(jobs) - 1)] = get_job(sim, node, source)


def start_or_drop(sim: SimState, node: int) -> int:
    """Start the first waiting job on an idle worker, and return NONE.

    If it would end too late, drop it and return its attempt.
    """
    env = sim.env
    workers = sim.nodes[node]
    job = get_job(sim, node, workers.first)
    done_at_s = env.now_s + estimate_least_slowdown(workers, env.now_s) * job.expected_s
    if env.now_s >= job.expires_at_s or done_at_s > job.due_at_s + ROUNDING_S:
        attempt = job.attempt
        _drop(sim, node, workers.first)
        return attempt

    _end_wait(workers, job)
    job.started_at_s = env.now_s
    step = workers.first_step + int(env.now_s / env.constants.speed_step_s)
    work_s = job.work_s * sim.time_factors[step % len(sim.time_factors)][workers.tier]

    # A job that is not alone has only one thread, and so takes `speedup` times as long.
    job.done_at_s = env.now_s + work_s * (
        workers.speedup if workers.num_running or workers.num_waiting else 1.0
    )
    workers.first += 1
    workers.num_running += 1
    workers.done_at_s = min(workers.done_at_s, job.done_at_s)
    _interrupt_steps(sim, node)
    return NONE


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
    turn = workers.first - workers.num_running
    while get_job(sim, attempt.node, turn).attempt != attempt.place:
        turn += 1

    if turn >= workers.first:
        _drop(sim, attempt.node, turn)
        return

    job = get_job(sim, attempt.node, turn)
    job.attempt = NONE
    job.is_cancelled = True
    job.done_at_s = workers.done_at_s = sim.env.now_s
    workers.num_wanted -= 1
    attempt.busy_s = job.done_at_s - job.started_at_s
    _interrupt_steps(sim, attempt.node)


def finish_job(sim: SimState, node: int) -> int:
    """End the job that is done now. Returns its attempt, or NONE."""
    workers = sim.nodes[node]
    turn = lowest = workers.first - workers.num_running
    while get_job(sim, node, turn).done_at_s > workers.done_at_s:
        turn += 1

    job = get_job(sim, node, turn)
    attempt = job.attempt
    took_s = job.done_at_s - job.started_at_s
    if attempt != NONE:
        sim.attempts[attempt].busy_s = took_s

    # A job that was cut short shows only that the node is at least this slow.
    if job.updates_slowdown and (
        not job.is_cancelled or took_s > workers.slowdown * job.expected_s
    ):
        workers.latest_slowdown = took_s / job.expected_s
        workers.slowdown *= 1 + SMOOTHING * min(workers.latest_slowdown / workers.slowdown - 1, 1.0)
        workers.measured_at_s = job.done_at_s

    workers.num_wanted -= not job.is_cancelled
    workers.num_running -= 1
    for later in range(turn, lowest, -1):  # close the gap
        _move(sim, node, later - 1, later)

    workers.done_at_s = math.inf
    for other in range(lowest + 1, workers.first):
        workers.done_at_s = min(workers.done_at_s, get_job(sim, node, other).done_at_s)
    return attempt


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
