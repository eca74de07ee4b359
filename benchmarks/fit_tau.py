"""Training loss after the same time with adaptive tau (local steps per round) and with fixed values of tau.

    python -m benchmarks.fit_tau           # takes some minutes on one core
    python -m benchmarks.fit_tau search    # the search for adaptive tau's parameter phi

This is the federated job of benchmarks/fit_accuracy.py with a smaller network.  Times are MODELLED: a local step takes `STEP_S`, and a
round also takes the transfers of weights and updates on the links of the scenario `calm`, where all clients share the wan.  A run ends
when the budget does not suffice for another round.  Adaptive tau (Wang et al., JSAC 2019, algorithm 2) needs one more gradient per
round, which counts as a step, and a sketch of a gradient with each update, which counts as sent bytes.  Runs are compared by the loss
on all clients' examples, because the algorithm minimises it.
"""

from __future__ import annotations

import statistics
import sys

import msgspec

from benchmarks.fit_accuracy import SEARCH_SEEDS, SEEDS, accuracies, percent, seeds_interval
from benchmarks.in_process import JOB, Clock, JobResult, run_job, seeded_job
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.messages import NetworkSpec
from drlctl.runtime.topology import Topology
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.network import make_job_network
from drlctl.runtime.training.tau.control import MORE_BYTES, MORE_GRADIENTS, AdaptiveTau, FixedTau, TauController
from drlctl.runtime.transport.link_rates import ConstantRate, RateConfig

TAUS = (1, 2, 5, 10, 20, 50, 100)
BUDGET_S = 20.0
STEP_S = 0.03
"""Of 32 pictures of 64 x 64, on one core of a shared machine."""
PHI = 0.0002
PHIS = (0.025, 0.005, 0.001, 0.0002, 0.00005)
ENDLESS = msgspec.structs.replace(JOB, rounds=1 << 20, network=NetworkSpec(arguments={"pool": 4, "width": 0.5}))
NUM_SEEDS = 5


def main() -> None:
    clock = Clock(step_s=STEP_S, exchange_s=exchange_s(load_scenario("calm").topology, JOB.data.num_clients))
    print(f"MODELLED: budget {BUDGET_S:g} s, local step {clock.step_s * 1e3:g} ms, transfers of a round {clock.exchange_s * 1e3:.0f} ms")
    print(f"{'tau':<22}{'rounds':>7}{'steps':>7}{'train loss':>12}   {'test accuracy':<22} by seed (loss)")
    losses = {f"fixed {tau}": report(f"fixed {tau}", FixedTau(tau=tau, budget=BUDGET_S), clock, SEEDS[:NUM_SEEDS]) for tau in TAUS}
    adaptive = report("adaptive", _adaptive(PHI), clock, SEEDS[:NUM_SEEDS])
    medians = [statistics.median(by_seed) for by_seed in zip(*losses.values(), strict=True)]
    ratio = seeds_interval([own / median for own, median in zip(adaptive, medians, strict=True)])
    better = sum(statistics.mean(adaptive) <= statistics.mean(fixed) for fixed in losses.values())
    print(
        f"loss with adaptive tau / median loss with fixed tau, by seed: {ratio.mean:.2f} [{ratio.low:.2f}, {ratio.high:.2f}]; "
        "the target is at most 1"
    )
    print(f"adaptive is as good as or better than {better} of {len(TAUS)} fixed taus")


def search() -> None:
    clock = Clock(step_s=STEP_S, exchange_s=exchange_s(load_scenario("calm").topology, JOB.data.num_clients))
    for phi in PHIS:
        report(f"adaptive, phi {phi:g}", _adaptive(phi), clock, SEARCH_SEEDS)


def report(name: str, controller: TauController, clock: Clock, seeds: tuple[int, ...]) -> list[float]:
    """Run the job with each seed and print a line.  Returns the losses on the training examples."""
    if isinstance(controller, AdaptiveTau):
        more_s = MORE_GRADIENTS * clock.step_s + _up_s(load_scenario("calm").topology, JOB.data.num_clients, MORE_BYTES)
        clock = clock._replace(exchange_s=clock.exchange_s + more_s)
    results = [run_job(seeded_job(ENDLESS, seed), controller, clock) for seed in seeds]
    losses = [result.train_loss for result in results]
    rounds = statistics.mean(len(result.taus) for result in results)
    steps = statistics.mean(sum(result.taus) for result in results)
    accuracy = percent(seeds_interval([result.accuracy for result in results]))
    print(
        f"{_label(name, results[0]):<22}{rounds:>7.0f}{steps:>7.0f}{statistics.mean(losses):>12.4f}   {accuracy:<22} "
        f"{' '.join(f'{loss:.3f}' for loss in losses)}   {accuracies(results)}",
        flush=True,
    )
    return losses


def exchange_s(topology: Topology, num_clients: int) -> float:
    """Seconds of a round's transfers: in parallel on the clients' uplinks, and one after the other on the shared wan."""
    uplink, wan = topology.uplink, topology.wan
    num_bytes = 4 * flat.num_elements(make_job_network(ENDLESS))
    down_s = num_bytes * (1 / _rate(uplink.down_rate) + num_clients / _rate(wan.down_rate))
    return _up_s(topology, num_clients, num_bytes) + down_s + 2 * (uplink.delay_s + wan.delay_s)


def _up_s(topology: Topology, num_clients: int, num_bytes: int) -> float:
    return num_bytes * (1 / _rate(topology.uplink.rate) + num_clients / _rate(topology.wan.rate))


def _rate(rate: RateConfig) -> float:
    assert isinstance(rate, ConstantRate), "the links of `calm` have constant rates"
    return rate.bytes_per_s


def _adaptive(phi: float) -> AdaptiveTau:
    return AdaptiveTau(learning_rate=JOB.local.learning_rate, budget=BUDGET_S, phi=phi)


def _label(name: str, result: JobResult) -> str:
    return f"{name}: {min(result.taus)}-{max(result.taus)}" if len(set(result.taus)) > 2 else name


if __name__ == "__main__":
    search() if sys.argv[1:] == ["search"] else main()
