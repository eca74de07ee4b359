"""The workers of the tiers. Each computes one job at a time, and jobs start in the order of their arrival."""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled.events import request_of
from drlctl.envs.simulation.compiled.state import DEVICE, Environment, QueuedJob, QueueReport, World
from drlctl.runtime.protocol.admission import longest_wait_s


def backlog_s(env: Environment, tier: int) -> float:
    """Seconds until a further job would start on the tier."""
    workers = env.workers[tier]
    if workers.num_running < workers.cores:
        return 0.0
    return workers.waiting_s * workers.speedup / workers.cores + workers.done_at_s - env.now_s


def report_queue(env: Environment, tier: int, report: QueueReport) -> None:
    """Write the tier's present queue into a report."""
    report.backlog_s = backlog_s(env, tier)
    report.num_waiting = env.workers[tier].num_waiting


def offer_job(world: World, tier: int, request: int, work_s: float, due_at_s: float) -> bool:
    """Queue a job that must end by `due_at_s`. False if the tier refuses it."""
    env = world.env
    workers = env.workers[tier]
    if workers.num_waiting >= env.constants.max_waiting or backlog_s(env, tier) > longest_wait_s(due_at_s - env.now_s - work_s):
        return False
    job = job_at(world, tier, workers.first + workers.num_waiting)
    job.request = request
    job.work_s = work_s
    workers.num_waiting += 1
    workers.waiting_s += work_s
    start_next(world, tier)
    return True


def job_at(world: World, tier: int, turn: int) -> QueuedJob:
    """A job of the tier's ring."""
    jobs = world.jobs[tier]
    return jobs[turn & (len(jobs) - 1)]


def start_next(world: World, tier: int) -> None:
    """Start waiting jobs on idle workers. A device skips the jobs of requests that have ended."""
    env = world.env
    workers = env.workers[tier]
    while workers.num_waiting and workers.num_running < workers.cores:
        job = job_at(world, tier, workers.first)
        workers.num_waiting -= 1
        workers.waiting_s = workers.waiting_s - job.work_s if workers.num_waiting else 0.0
        job.started_at_s = env.now_s
        job.done_at_s = env.now_s + job.work_s * (workers.speedup if workers.num_running or workers.num_waiting else 1.0)
        workers.first += 1
        workers.num_running += 1
        if tier == DEVICE and not request_of(world, job.request).is_open:
            _remove(world, tier, workers.first - 1)
            continue
        workers.done_at_s = min(workers.done_at_s, job.done_at_s)
        workers.idle_at_s = max(workers.idle_at_s, job.done_at_s)
        if tier == DEVICE:
            _interrupt_steps(env, workers.idle_at_s)


def finish_job(world: World, tier: int) -> tuple[int, float]:
    """End the job that is done now, and start the next. Returns its request and its duration."""
    workers = world.env.workers[tier]
    turn = workers.first - workers.num_running
    while job_at(world, tier, turn).done_at_s > workers.done_at_s:
        turn += 1
    job = job_at(world, tier, turn)
    request = job.request
    took_s = job.done_at_s - job.started_at_s
    _remove(world, tier, turn)
    workers.done_at_s = math.inf
    for other in range(workers.first - workers.num_running, workers.first):
        workers.done_at_s = min(workers.done_at_s, job_at(world, tier, other).done_at_s)
    start_next(world, tier)
    return request, took_s


def running_s(world: World, tier: int, request: int) -> float:
    """For how long the request's job has been running; 0 if it has none."""
    workers = world.env.workers[tier]
    for turn in range(workers.first - workers.num_running, workers.first):
        if job_at(world, tier, turn).request == request:
            return world.env.now_s - job_at(world, tier, turn).started_at_s
    return 0.0


def _remove(world: World, tier: int, turn: int) -> None:
    """Remove a running job. The one at the ring's end takes its place."""
    workers = world.env.workers[tier]
    job = job_at(world, tier, turn)
    last = job_at(world, tier, workers.first - workers.num_running)
    job.request = last.request
    job.started_at_s = last.started_at_s
    job.done_at_s = last.done_at_s
    workers.num_running -= 1


def steps_left_s(env: Environment) -> float:
    """Duration of the training job's local steps that are left in this round."""
    return max(0.0, env.steps.left_s - max(0.0, env.now_s - env.steps.resumes_at_s))


def resume_steps(env: Environment, left_s: float, at_s: float) -> None:
    """Local steps of this duration run from `at_s` on, until a request interrupts them."""
    if left_s > 0:
        env.steps.left_s = left_s
        env.steps.resumes_at_s = at_s
        env.steps.done_at_s = at_s + left_s


def _interrupt_steps(env: Environment, until_s: float) -> None:
    resume_steps(env, steps_left_s(env), until_s)
