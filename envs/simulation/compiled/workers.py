"""The workers of the tiers. Each computes one job at a time, in the order of their arrival."""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled.events import request_of
from drlctl.envs.simulation.compiled.state import DEVICE, NO_REQUEST, Environment, QueueReport, World
from drlctl.runtime.protocol.admission import longest_wait_s


def backlog_s(env: Environment, tier: int) -> float:
    """Seconds until all accepted work of the tier is done."""
    worker = env.workers[tier]
    return worker.waiting_s + worker.done_at_s - env.now_s if worker.done_at_s < math.inf else 0.0


def report_queue(env: Environment, tier: int, report: QueueReport) -> None:
    """Write the tier's present queue into a report."""
    report.backlog_s = backlog_s(env, tier)
    report.num_waiting = env.workers[tier].num_waiting


def offer_job(world: World, tier: int, request: int, work_s: float, due_at_s: float) -> bool:
    """Queue a job that must end by `due_at_s`. False if the tier refuses it."""
    env = world.env
    worker = env.workers[tier]
    if worker.num_waiting >= env.constants.max_waiting or backlog_s(env, tier) > longest_wait_s(due_at_s - env.now_s - work_s):
        return False
    jobs = world.jobs[tier]
    job = jobs[(worker.first + worker.num_waiting) & (len(jobs) - 1)]
    job.request = request
    job.work_s = work_s
    worker.num_waiting += 1
    worker.waiting_s += work_s
    if worker.done_at_s == math.inf:
        start_next(world, tier)
    return True


def start_next(world: World, tier: int) -> None:
    """The worker is free. A device skips the jobs of requests that have ended."""
    env = world.env
    worker = env.workers[tier]
    jobs = world.jobs[tier]
    worker.request = NO_REQUEST
    worker.done_at_s = math.inf
    while worker.num_waiting:
        job = jobs[worker.first & (len(jobs) - 1)]
        worker.first += 1
        worker.num_waiting -= 1
        worker.waiting_s = worker.waiting_s - job.work_s if worker.num_waiting else 0.0
        if tier != DEVICE or request_of(world, job.request).is_open:
            worker.request = job.request
            worker.started_at_s = env.now_s
            worker.done_at_s = env.now_s + job.work_s
            if tier == DEVICE:
                _interrupt_steps(env, worker.done_at_s)
            return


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
