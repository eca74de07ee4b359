"""Profile the training job of a scenario: record live rounds without requests, and fit the convergence model to them."""

from __future__ import annotations

import time

import numpy as np

from drlctl.envs.job_config import JobConfig, decided_tau, fixed_tau
from drlctl.envs.live.training_job import LiveJob, live_job
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.variation import link_in_force
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.node.launch import RunningNodes
from drlctl.runtime.profiling.profile import LinkProfile
from drlctl.runtime.progress import Progress
from drlctl.runtime.training.profile.job_profile import JobProfile
from drlctl.runtime.training.profile.recording import Recording
from drlctl.runtime.transport.emulated_link import draw_rates
from drlctl.runtime.transport.link_rates import RateConfig
from drlctl.runtime.transport.tcp_model import sent_at_s

_SEEDS, _STARTS_S = range(8), tuple(range(0, 60, 5))
"""Seeds of rate traces, and start times in them, over which the time of a transfer is averaged."""

MIN_ROUNDS, MAX_STRETCH = 20, 3.0
"""A recording has at least `MIN_ROUNDS` rounds, more than the model has parameters; for that it may take `MAX_STRETCH` times as long."""


def profile_job_live(scenario: Scenario, nodes: RunningNodes, uplink: LinkProfile, progress: Progress) -> JobProfile | None:
    """Record rounds of the job on the scenario's running nodes and fit the model to them; None for a scenario without a job.

    Raises InvalidInput if there are no rounds after `MAX_STRETCH` times `job.record_s`, SystemFailure if the job fails.
    """
    job = live_job(scenario, nodes)
    if job is None:
        return None
    from drlctl.runtime.training.profile.job_profiler import profile_job  # imports scipy.optimize, which takes a second

    with job:
        fitted, for_evaluation = _record(scenario, job, progress)
    link = link_in_force(scenario.topology.uplink, uplink)

    def links_s(up_bytes: float, down_bytes: float) -> float:
        return mean_transfer_s(link.rate, "up", up_bytes) + mean_transfer_s(link.down_rate, "down", down_bytes) + 2 * link.delay_s

    return profile_job(scenario.fit, fitted, for_evaluation, links_s)


def mean_transfer_s(rate: RateConfig, direction: str, num_bytes: float) -> float:
    """Mean time of a transfer over an idle link, s."""
    traces = [draw_rates(rate, seed, "uplink", direction, 0.0) for seed in _SEEDS]
    times = [sent_at_s(trace, rates.tolist(), num_bytes, start_s) - start_s for trace, rates in traces for start_s in _STARTS_S]
    return float(np.mean(times))


def job_lines(measured: JobProfile) -> list[str]:
    """Lines of text about the measurements."""
    times = f"a local step {measured.step_s * 1e3:.1f} ms, {measured.up_bytes / 1e3:.0f} kB up"
    return [
        f"training job beside the requests: {times}, {measured.aggregation_s * 1e3:.0f} ms per round for aggregation and the other clients",
        *map(str, measured.errors),
    ]


def _record(scenario: Scenario, job: LiveJob, progress: Progress) -> tuple[list[Recording], list[Recording]]:
    """Recordings to fit the model to, and held-out ones: the last recording with random taus, and one with a constant tau."""
    assert scenario.job is not None
    config = scenario.job
    fit = scenario.fit
    rules = [*[decided_tau(fit, fit.tau.tau)] * (config.num_recordings + 1), fixed_tau(fit, config.held_out_tau)]
    recordings = []
    for index, rule in enumerate(rules):
        taus = "random taus" if rule.rule == "decided" else f"tau {rule.tau}"
        progress(f"recording rounds with {taus} for {config.record_s:g} s", index / len(rules))
        job.begin(index, rule)
        _run_all(job, config, np.random.default_rng([fit.seed, index]) if rule.rule == "decided" else None)
        records = job.records
        initial_loss = job.report.initial_loss
        job.end()
        if not records:
            raise InvalidInput(f"no round with {taus} ended within {config.record_s * MAX_STRETCH:g} s: increase record_s in [job]")
        recordings.append(Recording(learning_rate=fit.local.learning_rate, initial_loss=initial_loss, rounds=tuple(records)))
    return recordings[: config.num_recordings], recordings[config.num_recordings :]


def _run_all(job: LiveJob, config: JobConfig, rng: np.random.Generator | None) -> None:
    """Let the job run until the time is over and `MIN_ROUNDS` are done.  With `rng`, a random tau is set after every round."""
    began_at_s = time.perf_counter()
    while (lasted_s := time.perf_counter() - began_at_s) < config.record_s * MAX_STRETCH:
        num_rounds = len(job.records)
        if lasted_s >= config.record_s and num_rounds >= MIN_ROUNDS:
            return
        until_s = config.record_s if num_rounds >= MIN_ROUNDS else config.record_s * MAX_STRETCH
        job.wait(num_rounds + 1, until_s - lasted_s)
        if rng is not None:
            job.decide(int(rng.choice(config.taus)))
