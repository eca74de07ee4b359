"""The CPU time of a request with a tiny model, beside an earlier version, HAProxy and KServe.

    python -m benchmarks.performance.request_cost [--baseline COMMIT] [--kserve PYTHON] [--quota]

Each version of drlctl gets a joined site with default settings and an SLO of 100 ms. One device
offloads, and one computes itself. Requests come over HTTP. The servers take turns in each round,
and the tables have the medians over the rounds. A machine's CPU time is that of all its processes,
with heartbeats and reports. All servers and the load share the host's cores. It needs Linux.

HAProxy takes part if it is installed. It passes requests over TLS to a server that does nothing.
"""

from __future__ import annotations

import argparse
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from benchmarks.performance.request_cost.inputs import write_models
from benchmarks.performance.request_cost.load import Load, play
from benchmarks.performance.request_cost.servers import SLO_S, Server, ServerStarter, limit_cpu
from benchmarks.tables import ROOT, Recorder

QUOTA_SHARE = 0.25
MACHINES = ("device", "edge", "controller")


class Case(NamedTuple):
    """The requests of some rows."""

    is_offloaded: bool
    model: str
    load: Load

    def __str__(self) -> str:
        place = "offloaded" if self.is_offloaded else "local"
        return f"{place} {self.model.replace('jpeg', 'JPEG')}, {self.load}"


CASES = (
    Case(is_offloaded=True, model="jpeg", load=Load(rate_per_s=10)),
    Case(is_offloaded=True, model="jpeg", load=Load(rate_per_s=200)),
    Case(is_offloaded=True, model="tensor", load=Load(num_callers=32)),
    Case(is_offloaded=False, model="tensor", load=Load(rate_per_s=10)),
    Case(is_offloaded=False, model="tensor", load=Load(num_callers=16)),
)


class Figures(NamedTuple):
    """The figures of one turn."""

    responses_per_s: float
    on_time_percent: float
    cpu_ms: dict[str, float]
    """The CPU time for a request, by machine."""


def measure(server: Server, model: str, load: Load, duration_s: float) -> Figures:
    request = server.encode_request(model)
    play(server.port, request, load, duration_s / 4)

    before_s = server.read_cpu_s()
    latencies_s = play(server.port, request, load, duration_s)
    after_s = server.read_cpu_s()
    return Figures(
        responses_per_s=sum(each < float("inf") for each in latencies_s) / duration_s,
        on_time_percent=100 * fmean(each <= SLO_S for each in latencies_s),
        cpu_ms={key: 1e3 * (after_s[key] - before_s[key]) / len(latencies_s) for key in after_s},
    )


def summarise(turns: Sequence[Figures]) -> Figures:
    return Figures(
        median(each.responses_per_s for each in turns),
        median(each.on_time_percent for each in turns),
        {key: median(each.cpu_ms[key] for each in turns) for key in turns[0].cpu_ms},
    )


def compare_costs(
    recorder: Recorder, servers: dict[bool, list[Server]], num_rounds: int, duration_s: float
) -> None:
    """`servers`: those that offload, and those that do not."""
    columns = {"requests": "", "server": "", "responses/s": ".0f", "on time, %": ".0f"}
    table = recorder.start_table(
        "request-cost",
        "Live requests with a tiny model, and the CPU time for each in ms",
        columns | dict.fromkeys(MACHINES, ".2f"),
    )
    for case in CASES:
        chosen = servers[case.is_offloaded]
        rounds = [
            [measure(server, case.model, case.load, duration_s) for server in chosen]
            for _ in range(num_rounds)
        ]
        for server, turns in zip(chosen, zip(*rounds, strict=True), strict=True):
            rate_per_s, on_time, cpu_ms = summarise(turns)
            table.add(str(case), server.name, rate_per_s, on_time, *map(cpu_ms.get, MACHINES))


def compare_under_quota(recorder: Recorder, servers: list[Server], duration_s: float) -> None:
    """Offer each server twice the rate that saturates the first."""
    with limit_cpu(servers[0], QUOTA_SHARE):
        saturated = measure(servers[0], "jpeg", Load(num_callers=4), duration_s)

    load = Load(rate_per_s=2 * saturated.responses_per_s)
    table = recorder.start_table(
        "request-cost-quota",
        f"Offloaded JPEG files on a device with {QUOTA_SHARE:.0%} of a core, at {load}, which is"
        f" twice the rate that saturates {servers[0].name}",
        {"server": "", "on time, %": ".1f"},
    )
    for server in reversed(servers):  # an overloaded device goes on with its late work
        with limit_cpu(server, QUOTA_SHARE):
            table.add(server.name, measure(server, "jpeg", load, duration_s).on_time_percent)


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--baseline", metavar="COMMIT", help="an earlier version in this clone")
    parser.add_argument("--kserve", metavar="PYTHON", help="with kserve and onnxruntime")
    parser.add_argument("--quota", action="store_true", help="also with a CPU quota; needs root")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4.0, help="of each turn")
    given = parser.parse_args()

    recorder = Recorder()
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        write_models(work)
        starter = ServerStarter(stack, work)
        checkouts = {given.baseline: starter.check_out(given.baseline)} if given.baseline else {}
        sites = [starter.start_site(*each) for each in (checkouts | {"drlctl": ROOT}).items()]
        offloading, local = map(list, zip(*sites, strict=True))
        if shutil.which("haproxy"):
            offloading.append(starter.start_haproxy())
        if given.kserve:
            local.append(starter.start_kserve(given.kserve))

        compare_costs(recorder, {True: offloading, False: local}, given.rounds, given.seconds)
        if given.quota:
            compare_under_quota(recorder, offloading, 2 * given.seconds)


if __name__ == "__main__":
    main()
