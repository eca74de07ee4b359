"""Prediction error of the convergence model of federated training.

The model is fitted to runs with three values of tau (local steps per round) and also evaluated on runs with three others.
"""

from __future__ import annotations

import time

from benchmarks.federated_runs import record_run
from drlctl.runtime.training.profile.convergence_fit import error, fit
from drlctl.runtime.training.profile.recording import Recording

NUM_STEPS, LEAST_ROUNDS = 320, 10
FITTED, HELD_OUT = (1, 5, 20), (2, 10, 50)


def record(tau: int, *, seed: int = 0, num_clients: int = 8) -> Recording:
    """A run with about the same number of local steps for every tau."""
    return record_run(tau, max(NUM_STEPS // tau, LEAST_ROUNDS), seed=seed, num_clients=num_clients)


def main() -> None:
    runs = {tau: record(tau) for tau in (*FITTED, *HELD_OUT)}
    began_s = time.perf_counter()
    model = fit([runs[tau] for tau in FITTED])
    print(f"fitted to tau {FITTED} in {time.perf_counter() - began_s:.1f} s: {model}")
    print(f"{'tau':>4} {'':9} {'rounds':>6} {'last loss':>9} {'|error|':>8} {'relative':>8} {'worst':>6}")
    for tau, run in sorted(runs.items()):
        off = error(model, [run])
        kind = "fitted" if tau in FITTED else "held out"
        print(
            f"{tau:4} {kind:9} {off.num_rounds:6} {run.losses()[-1]:9.3f} "
            f"{off.mean_absolute:8.3f} {off.mean_relative:8.1%} {off.worst_relative:6.1%}"
        )
