"""Test accuracy of federated averaging and of centralised training on the same examples.

    python -m benchmarks.fit_accuracy           # takes 12 minutes on one core
    python -m benchmarks.fit_accuracy search    # the hyperparameter search, half an hour

Federated: digits, 8 clients, Dirichlet(0.5) (Hsu et al., 2019: two or three classes per client), 60 rounds of 10 steps with batches of
32.  Centralised: 600 steps with batches of 256, so that both take the same number of sequential steps and examples.  Hyperparameters of
both were chosen on the validation split, with other seeds than those reported.  Jobs run in one process (benchmarks/in_process.py).
"""

from __future__ import annotations

import itertools
import statistics
import sys

import msgspec
import numpy as np

from benchmarks.in_process import JOB, JobResult, run_job, seeded_job
from drlctl.experiments.results.stats import Estimate, mean_interval
from drlctl.runtime.messages import FitJob, LocalSpec

SEEDS, SEARCH_SEEDS = (1, 2, 3, 4, 5), (101, 102)
LEARNING_RATES, MOMENTA = (0.03, 0.1, 0.3), (0.0, 0.9)
AGGREGATORS = ("fedavg", "fedavgm")
BEST = {
    "federated": JOB,
    "centralised": msgspec.structs.replace(JOB, architecture="centralised", local=LocalSpec(learning_rate=0.1, momentum=0.0)),
}


def main() -> None:
    print("Test accuracy on digits after 60 rounds of 10 steps, 8 clients, Dirichlet(0.5); mean and 95 % interval over seeds")
    results = {name: [run_job(seeded_job(job, seed)) for seed in SEEDS] for name, job in BEST.items()}
    for name, job in BEST.items():
        accuracy = percent(seeds_interval([result.accuracy for result in results[name]]))
        print(f"{name:<14}{settings(job):<40}{accuracy}   by seed {accuracies(results[name])}")
    differences = [federated.accuracy - centralised.accuracy for federated, centralised in zip(*results.values(), strict=True)]
    print(f"federated - centralised, paired by seed: {percent(seeds_interval(differences), points=True)}; the target is above -1 point")


def search() -> None:
    print(f"Validation accuracy, mean of seeds {SEARCH_SEEDS}")
    for architecture, rate, momentum in itertools.product(BEST, LEARNING_RATES, MOMENTA):
        for aggregator in AGGREGATORS if architecture == "federated" else AGGREGATORS[:1]:
            local = LocalSpec(learning_rate=rate, momentum=momentum)
            job = msgspec.structs.replace(JOB, architecture=architecture, local=local, aggregator=aggregator)
            results = [run_job(seeded_job(job, seed)) for seed in SEARCH_SEEDS]
            print(f"{architecture:<14}{settings(job):<40}{statistics.mean(result.validation for result in results):.1%}", flush=True)


def settings(job: FitJob) -> str:
    """The hyperparameters of the search."""
    return f"lr {job.local.learning_rate:g}, momentum {job.local.momentum:g}, {job.aggregator}"


def seeds_interval(values: list[float]) -> Estimate:
    """`mean_interval` of one value per seed."""
    return mean_interval([np.array([value]) for value in values])


def percent(interval: Estimate, *, points: bool = False) -> str:
    """Mean and interval in percent, or as a difference in percentage points."""
    mean, low, high = (100 * value for value in (interval.mean, interval.low, interval.high))
    return f"{mean:+.1f} points [{low:+.1f}, {high:+.1f}]" if points else f"{mean:.1f} % [{low:.1f}, {high:.1f}]"


def accuracies(results: list[JobResult]) -> str:
    """Accuracy of each result, in percent."""
    return " ".join(f"{100 * result.accuracy:.1f}" for result in results)


if __name__ == "__main__":
    search() if sys.argv[1:] == ["search"] else main()
