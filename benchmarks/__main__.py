"""Run benchmarks: all of the first list below, or those named, e.g. `make bench ARGS="codecs overhead"`."""

from __future__ import annotations

import argparse
from types import ModuleType

from benchmarks import (
    baselines,
    batching,
    catalogue,
    codecs,
    compression,
    convergence,
    daemon,
    difficulty,
    edges,
    fit,
    fit_accuracy,
    fit_compression,
    fit_kills,
    fit_tau,
    handover,
    int8_accuracy,
    isolation,
    keys,
    loading,
    onnx_operators,
    overhead,
    reuse,
    sim_speed,
    throughput,
    train_and_serve,
    transfer,
)
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.host.keep_awake import NOTICE, kept_awake


def by_name(*modules: ModuleType) -> dict[str, ModuleType]:
    return {module.__name__.removeprefix("benchmarks."): module for module in modules}


BENCHMARKS = by_name(
    batching, catalogue, codecs, convergence, daemon, difficulty, fit, handover, isolation, keys,
    loading, overhead, reuse, sim_speed, throughput, train_and_serve,
)  # fmt: skip
LONG_BENCHMARKS = by_name(
    baselines, compression, edges, fit_accuracy, fit_compression, fit_kills, fit_tau, int8_accuracy, onnx_operators, transfer
)


def first_lines(benchmarks: dict[str, ModuleType]) -> str:
    return "\n".join(f"  {name:<17}{str(module.__doc__).splitlines()[0]}" for name, module in benchmarks.items())


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=__doc__,
        epilog=f"benchmarks:\n{first_lines(BENCHMARKS)}\n\n"
        f"longer ones, started as `python -m benchmarks.NAME`:\n{first_lines(LONG_BENCHMARKS)}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="a benchmark of the first list; all of them if omitted")
    names = parser.parse_args().names
    if unknown := sorted(set(names) - set(BENCHMARKS)):
        parser.error(f"there is no benchmark {', '.join(unknown)}; expected {', '.join(BENCHMARKS)}")
    with kept_awake() as awake:
        if awake:
            print(NOTICE)
        for name in names or BENCHMARKS:
            print(f"\n== {name}", flush=True)
            try:
                BENCHMARKS[name].main()
            except InvalidProfile as exc:  # some benchmarks need a profile of this machine
                if names:
                    raise
                print(f"NOT RUN: {exc}")


if __name__ == "__main__":
    main()
