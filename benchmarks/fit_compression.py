"""Uplink bytes and accuracy of federated training with compressed updates.

    python -m benchmarks.fit_compression [TAU ...]    # local steps per round: 1 (every gradient is sent), 5 or 10; default: all
    python -m benchmarks.fit_compression search       # the hyperparameter search

This is the federated job of benchmarks/fit_accuracy.py with 600 steps per client.  Each compressor is compared with no compression
at the same tau, paired by seed.  Bytes are those of the clients' frames with headers.  Each line takes 1.5 minutes per seed.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping

import msgspec

from benchmarks.fit_accuracy import SEARCH_SEEDS, SEEDS, accuracies, percent, seeds_interval, settings
from benchmarks.in_process import JOB, JobResult, run_job, seeded_job
from drlctl.runtime.messages import FitJob, LocalSpec, TauSpec

AIM_FACTOR, AIM_POINTS = 100, -0.5
NUM_STEPS = 600
COMPRESSORS = {
    1: ("identity", "topk3+sign+ef", "topk1+sign+ef"),
    5: ("identity", "topk3+sign+ef"),
    10: ("identity", "topk3+sign+ef", "topk2+qsgd4+ef"),
}
"""Tau -> compressors.  The first is the baseline."""
SEARCH = {
    f"{name} lr {rate:g}": msgspec.structs.replace(JOB, compressor=name, local=LocalSpec(learning_rate=rate))
    for name in ("topk3+sign+ef", "topk1+sign+ef", "topk2+qsgd4+ef", "dgc+qsgd8")
    for rate in (0.03, 0.1, 0.2)
}


def main(taus: tuple[int, ...]) -> None:
    print(f"Uplink bytes and test accuracy; the target is {AIM_FACTOR} times fewer bytes with at most {-AIM_POINTS} points less accuracy")
    for tau in taus:
        rounds = NUM_STEPS // tau
        print(f"{rounds} rounds of {tau} step{'s' if tau > 1 else ''}")
        job = msgspec.structs.replace(JOB, tau=TauSpec(tau=tau), rounds=rounds)
        report({name: msgspec.structs.replace(job, compressor=name) for name in COMPRESSORS[tau]}, SEEDS)


def search() -> None:
    print(f"Seeds {SEARCH_SEEDS}; hyperparameters are chosen by validation accuracy")
    report({"identity": JOB, **SEARCH}, SEARCH_SEEDS)


def report(jobs: Mapping[str, FitJob], seeds: tuple[int, ...]) -> None:
    """Run the jobs and print a line for each, compared with the first one."""
    baseline: list[JobResult] = []
    for name, job in jobs.items():
        results = [run_job(seeded_job(job, seed)) for seed in seeds]
        baseline = baseline or results
        num_bytes = sum(result.up_bytes for result in results) / len(results)
        difference = seeds_interval([result.accuracy - other.accuracy for result, other in zip(results, baseline, strict=True)])
        validation = sum(result.validation for result in results) / len(results)
        accuracy = percent(seeds_interval([result.accuracy for result in results]))
        print(
            f"{name:<24}{settings(job):<34}{num_bytes / 1e3:>10.1f} kB up, {baseline[0].up_bytes / num_bytes:>6.1f} times fewer   "
            f"validation {validation:.1%}   test {accuracy}, {percent(difference, points=True)}   {accuracies(results)}",
            flush=True,
        )


if __name__ == "__main__":
    if sys.argv[1:] == ["search"]:
        search()
    elif set(sys.argv[1:]) <= set(map(str, COMPRESSORS)):
        main(tuple(map(int, sys.argv[1:])) or tuple(COMPRESSORS))
    else:
        sys.exit(f"{sys.argv[1:]}: expected `search` or some of {', '.join(map(str, COMPRESSORS))}")
