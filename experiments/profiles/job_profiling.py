"""Profile a scenario's training job: record live rounds, and fit the convergence model to them.

No requests run beside these rounds.

The convergence model predicts the job's loss for any taus. `profile_job_live` records two groups of
runs:

1. Two held-out runs on the scenario's nodes. They give the times of a round, and validate the
   convergence model.
2. The runs to which that model is fitted. The fit needs many rounds, and the loss does not depend
   on their times. So these runs use nodes without emulation, which are much faster.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.envs.job_config import make_adaptive_tau, make_decided_tau, make_fixed_tau
from drlctl.envs.live.training_job import LiveJob, make_live_job
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.variation import emulate_link
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.messages import RoundRecord, TauSpec
from drlctl.runtime.node.launch import RunningNodes
from drlctl.runtime.profiling.profile import LinkProfile
from drlctl.runtime.training.profile.job_profile import JobProfile
from drlctl.runtime.training.profile.recording import Recording
from drlctl.runtime.transport.emulated_link import draw_rates
from drlctl.runtime.transport.link_rates import RateConfig
from drlctl.runtime.transport.tcp_model import compute_sent_at_s

_SEEDS, _STARTS_S = range(8), tuple(range(0, 60, 5))
"""Seeds of rate traces, and start times in them, over which the time of a transfer is averaged."""

MIN_ROUNDS, MAX_STRETCH = 5, 3.0
"""A recording has at least MIN_ROUNDS rounds, and may take MAX_STRETCH times `job.record_s`.

It takes longer than `job.record_s` only to get those rounds.
"""
EPISODES_COVERED = 2.0
"""Length of a fitted run, in mean episodes.

It is more than one, because episodes differ in length.
"""
PHIS = (1e-4, 1e-6)
"""Values of phi for the fitted runs with adaptive tau, which give small and large taus.

Only these runs estimate the loss surface.
"""


class _Run(NamedTuple):
    name: str
    rule: TauSpec
    taus: Sequence[int] = ()
    """Taus that are set in turn, each for the same share of the run."""


def profile_job_live(
    scenario: Scenario,
    nodes: RunningNodes,
    start_fast_nodes: Callable[[], AbstractContextManager[RunningNodes]],
    wan: LinkProfile,
    progress: Progress,
) -> JobProfile | None:
    """Record rounds of the job and fit the model to them; None for a scenario without a job.

    `nodes` are the scenario's, and `start_fast_nodes` starts as many without emulation.
    Raises InvalidInput if there are no rounds after `MAX_STRETCH` times `job.record_s`,
    SystemFailure if the job fails.
    """
    config = scenario.job
    if config is None:
        return None
    # Imports scipy.optimize, which takes a second.
    from drlctl.runtime.training.profile.job_profiler import measure_step_s, profile_job

    fit = scenario.fit
    rng = np.random.default_rng(fit.seed)
    orders: list[list[int]] = [
        rng.permutation(config.taus).tolist() for _ in range(config.num_recordings + 1)
    ]
    first, *changing = (
        _Run("changing taus", make_decided_tau(fit, order[0]), order) for order in orders
    )
    constant = _Run(f"tau {config.held_out_tau}", make_fixed_tau(fit, config.held_out_tau))
    held_out = _record(scenario, nodes, [first, constant], lambda _: 0.0, progress)

    timed = [record for recording in held_out for record in recording.rounds]
    step_s = measure_step_s(timed)
    transfer_s = float(np.median([record.transfer_s for record in timed]))
    covered_s = (
        EPISODES_COVERED
        * scenario.workload.num_requests
        / compute_mean_rate_per_s(scenario.workload)
    )
    adaptive = [
        _Run(
            "adaptive tau",
            replace(make_adaptive_tau(fit), phi=phi, budget_s=MAX_STRETCH * config.record_s),
        )
        for phi in PHIS
    ]
    with start_fast_nodes() as fast:
        # A round counts with the time that it would take on the scenario's nodes.
        fitted = _record(
            scenario,
            fast,
            [*changing, *adaptive],
            lambda record: (record.tau * step_s + transfer_s) / covered_s,
            progress,
        )
    return profile_job(fit, fitted, held_out, make_wan_model(scenario, wan))


def make_wan_model(scenario: Scenario, wan: LinkProfile) -> Callable[[float, float], float]:
    """A function that gives the seconds that a round of the job spends between edge and server.

    Its arguments are the bytes of an update and the bytes of the weights.
    """
    link = emulate_link(scenario.topology.wan, wan)

    def estimate_wan_s(up_bytes: float, down_bytes: float) -> float:
        if scenario.fit.root == "edge":
            return 0.0
        to_all_s = estimate_transfer_s(
            link.down_rate, "down", scenario.fit.data.num_clients * down_bytes
        )
        return estimate_transfer_s(link.rate, "up", up_bytes) + to_all_s + 2 * link.delay_s

    return estimate_wan_s


def estimate_transfer_s(rate: RateConfig, direction: str, num_bytes: float) -> float:
    """Mean time of a transfer over the idle wan, s."""
    traces = [draw_rates(rate, seed, "wan", direction, 0.0) for seed in _SEEDS]
    times = [
        compute_sent_at_s(trace, rates.tolist(), num_bytes, start_s) - start_s
        for trace, rates in traces
        for start_s in _STARTS_S
    ]
    return float(np.mean(times))


def describe_job_profile(measured: JobProfile) -> list[str]:
    """Lines of text about the measurements."""
    times = f"a local step {measured.step_s * 1e3:.1f} ms, {measured.up_bytes / 1e3:.0f} kB up"
    return [
        (
            f"training job beside the requests: {times}, {measured.aggregation_s * 1e3:.0f} ms per"
            " round for the wan and the aggregation"
        ),
        *(str(error) for error in measured.errors if error.held_out),
    ]


def _record(
    scenario: Scenario,
    nodes: RunningNodes,
    runs: Sequence[_Run],
    share_of: Callable[[RoundRecord], float],
    progress: Progress,
) -> list[Recording]:
    """Record each run for `job.record_s`, or until the shares of its rounds add up to 1.

    `share_of`: the share of a complete run that a round stands for. If it is always 0, only the
    time ends a run.
    """
    job = make_live_job(scenario, nodes)
    assert job is not None
    assert scenario.job is not None
    record_s = scenario.job.record_s
    recordings = []
    with job:
        for index, run in enumerate(runs):
            progress(
                f"recording rounds with {run.name} for up to {record_s:g} s", index / len(runs)
            )
            job.begin(index, run.rule)
            _follow(job, run.taus, record_s, share_of)
            if not job.records:
                raise InvalidInput(
                    f"no round with {run.name} ended within {record_s * MAX_STRETCH:g} s: increase"
                    " record_s in [job]"
                )
            recordings.append(Recording(initial_loss=job.report.initial_loss, rounds=job.records))
    return recordings


def _follow(
    job: LiveJob, taus: Sequence[int], record_s: float, share_of: Callable[[RoundRecord], float]
) -> None:
    """Set the taus of a run until it is over and has `MIN_ROUNDS` rounds."""
    began_at_s = time.perf_counter()
    while (lasted_s := time.perf_counter() - began_at_s) < record_s * MAX_STRETCH:
        records = job.records
        share = max(lasted_s / record_s, sum(map(share_of, records)))
        has_enough = len(records) >= MIN_ROUNDS
        if share >= 1 and has_enough:
            return
        if taus:
            # A run that needs more rounds begins again with the first tau.
            job.decide(taus[int(share * len(taus)) % len(taus)])
        job.wait(len(records) + 1, record_s * (1 if has_enough else MAX_STRETCH) - lasted_s)
