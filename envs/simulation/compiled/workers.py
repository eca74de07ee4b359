"""The workers of the nodes in the compiled simulator. Each computes one job at a time, and jobs start in the order of their arrival.

A job is one request's computation on one node. `World` is here the state of one simulated environment, and `node` and `request` are
indices into its lists. `use` and `release` count the references to a request, so that its slot is not reused while it has a job.
`work_s` is the duration of a job that runs alone on several threads. `workers.done_at_s` is when the next running job ends.

A node keeps its jobs in a ring buffer. A `turn` is a position in that ring, which `get_job` wraps around:

    first - num_running ... first - 1      the jobs that run
    first ... first + num_waiting - 1      the jobs that wait

The last functions keep the time of a training job's local steps, which run only while the device computes no request.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled.events import release, use
from drlctl.envs.simulation.compiled.state import DEVICE, Environment, NodeWorkers, QueuedJob, QueueReport, World
from drlctl.runtime.protocol.admission import compute_max_wait_s


def compute_backlog_s(workers: NodeWorkers, now_s: float) -> float:
    """Seconds until a further job would start."""
    if workers.num_running < workers.cores:
        return 0.0
    return workers.waiting_s * workers.speedup / workers.cores + workers.done_at_s - now_s


def report_queue(workers: NodeWorkers, now_s: float, report: QueueReport) -> None:
    """Write a node's present queue into a report."""
    report.backlog_s = compute_backlog_s(workers, now_s)
    report.num_waiting = workers.num_waiting


def offer_job(world: World, node: int, request: int, work_s: float, due_at_s: float) -> bool:
    """Queue a job that must end by `due_at_s`. False if the node refuses it."""
    env = world.env
    workers = world.nodes[node]
    if workers.num_waiting >= workers.max_waiting or compute_backlog_s(workers, env.now_s) > compute_max_wait_s(
        due_at_s - env.now_s - work_s
    ):
        return False
    if not workers.num_running:
        workers.first = 0  # so that only the start of a long ring is in the processor's cache
    use(world, request)
    job = get_job(world, node, workers.first + workers.num_waiting)
    job.request = request
    job.work_s = work_s
    workers.num_waiting += 1
    workers.waiting_s += work_s
    env.most_jobs = max(env.most_jobs, workers.num_running + workers.num_waiting)
    start_next(world, node)
    return True


def get_job(world: World, node: int, turn: int) -> QueuedJob:
    """A job of the node's ring."""
    jobs = world.jobs[node]
    return jobs[turn & (len(jobs) - 1)]  # the length is a power of two


def start_next(world: World, node: int) -> None:
    """Start waiting jobs on idle workers. A device skips the jobs of requests that have ended."""
    env = world.env
    workers = world.nodes[node]
    while workers.num_waiting and workers.num_running < workers.cores:
        job = get_job(world, node, workers.first)
        workers.num_waiting -= 1
        workers.waiting_s = workers.waiting_s - job.work_s if workers.num_waiting else 0.0
        job.started_at_s = env.now_s
        # A job that is not alone has only one thread, and so takes `speedup` times as long.
        job.done_at_s = env.now_s + job.work_s * (workers.speedup if workers.num_running or workers.num_waiting else 1.0)
        workers.first += 1
        workers.num_running += 1
        if workers.tier == DEVICE and not world.requests[job.request].is_open:
            release(world, job.request)
            _remove(world, node, workers.first - 1)
            continue
        workers.done_at_s = min(workers.done_at_s, job.done_at_s)
        workers.idle_at_s = max(workers.idle_at_s, job.done_at_s)
        if workers.tier == DEVICE:
            _interrupt_steps(env, workers.idle_at_s)


def finish_job(world: World, node: int) -> tuple[int, float]:
    """End the job that is done now, and start the next. Returns its request, which the caller releases, and its duration."""
    workers = world.nodes[node]
    turn = workers.first - workers.num_running
    while get_job(world, node, turn).done_at_s > workers.done_at_s:
        turn += 1
    job = get_job(world, node, turn)
    request = job.request
    took_s = job.done_at_s - job.started_at_s
    _remove(world, node, turn)
    workers.done_at_s = math.inf
    for other in range(workers.first - workers.num_running, workers.first):
        workers.done_at_s = min(workers.done_at_s, get_job(world, node, other).done_at_s)
    start_next(world, node)
    return request, took_s


def measure_running_s(world: World, node: int, request: int) -> float:
    """For how long the request's job has been running; 0 if it has none."""
    workers = world.nodes[node]
    for turn in range(workers.first - workers.num_running, workers.first):
        if get_job(world, node, turn).request == request:
            return world.env.now_s - get_job(world, node, turn).started_at_s
    return 0.0


def _remove(world: World, node: int, turn: int) -> None:
    """Remove a running job. The running job at the lowest position takes its place, so that no gap remains."""
    workers = world.nodes[node]
    job = get_job(world, node, turn)
    lowest = get_job(world, node, workers.first - workers.num_running)
    job.request = lowest.request
    job.started_at_s = lowest.started_at_s
    job.done_at_s = lowest.done_at_s
    workers.num_running -= 1


def compute_steps_left_s(env: Environment) -> float:
    """Duration of the training job's local steps that are left in this round."""
    return max(0.0, env.steps.left_s - max(0.0, env.now_s - env.steps.resumes_at_s))


def resume_steps(env: Environment, left_s: float, at_s: float) -> None:
    """Local steps of this duration run from `at_s` on, until a request interrupts them."""
    if left_s > 0:
        env.steps.left_s = left_s
        env.steps.resumes_at_s = at_s
        env.steps.done_at_s = at_s + left_s


def _interrupt_steps(env: Environment, until_s: float) -> None:
    resume_steps(env, compute_steps_left_s(env), until_s)
