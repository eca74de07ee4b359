"""Latency and missed deadlines at an overloaded edge, with and without peer offloading to its neighbour.

Two edge nodes have EMULATED workers (the full model takes `JOB_S`) and an EMULATED link between them.  Requests arrive over real
sockets as Poisson processes that do not wait for answers, with `BUSY_LOAD` of the worker's capacity at one edge and a load from
`NEIGHBOUR_LOADS` at the other.  In each round, the same arrivals run first without and then with peer offloading.  Latency is measured
from the scheduled arrival to the answer, and a request without an answer counts with its deadline.  The columns `neighbour` are the
latency of the neighbour's own users.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.messages import Decision, Failure, Result, Work
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.launch import launch_node
from drlctl.runtime.protocol.peers.handover import HandoverConfig
from drlctl.runtime.topology import LinkConfig, TierConfig, Topology
from drlctl.runtime.transport.frames import from_frames
from drlctl.runtime.transport.link_rates import ConstantRate
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context, Poller

MODEL = "digits-cnn"
JOB_S, BUDGET_S = 0.02, 0.2
BUSY_LOAD, NEIGHBOUR_LOADS = 1.3, (0.0, 0.3, 0.6)
ROUND_S, ROUNDS = 6.0, 3
LINK = LinkConfig(rate=ConstantRate(bytes_per_s=12.5e6), down_rate=ConstantRate(bytes_per_s=12.5e6), delay_s=0.002)
SETTLE_S = 30.0


class Answers(NamedTuple):
    """The outcome of one round."""

    busy_s: list[float]
    """Latencies at the busy edge; the deadline for requests without an answer."""
    neighbour_s: list[float]
    """The same at its neighbour."""
    missed: int
    handed_over: int


@contextlib.contextmanager
def pair(directory: Path, handover: HandoverConfig | None, context: Context) -> Iterator[tuple[Session, Session]]:
    """Start two edges, and connect a client to the busy one and to its neighbour."""
    topology = Topology(edge=TierConfig(full_model_s=JOB_S, handover=handover), num_edges=2, neighbour=LINK)

    def config(name: str, *neighbours: str) -> NodeConfig:
        models = (str(directory),)
        return NodeConfig(name=name, tier="edge", model_dirs=models, neighbours=neighbours, topology=topology, exit_with_parent=True)

    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        neighbour = launch_node(config("edge-1"), folder)
        stack.callback(neighbour.stop)
        address = str(neighbour.ready["address"])
        busy = launch_node(config("edge", address), folder)
        stack.callback(busy.stop)
        sessions = [stack.enter_context(Session(context, each)) for each in (str(busy.ready["address"]), address)]
        until_s = time.perf_counter() + SETTLE_S
        while not sessions[0].status().neighbours:
            if time.perf_counter() > until_s:
                raise TimeoutError(f"the edges were not connected to each other within {SETTLE_S:g} s")
        yield sessions[0], sessions[1]


def arrivals(neighbour_load: float, rng: np.random.Generator) -> list[tuple[float, int]]:
    """(arrival time, index of the edge) of every request, sorted by time."""
    schedule = []
    for edge, load in enumerate((BUSY_LOAD, neighbour_load)):
        number = rng.poisson(load * ROUND_S / JOB_S)
        schedule += [(float(at_s), edge) for at_s in rng.uniform(0, ROUND_S, number)]
    return sorted(schedule)


def run_round(
    sessions: tuple[Session, Session], schedule: list[tuple[float, int]], first_id: int, decision: Decision, image: np.ndarray
) -> Answers:
    """Send every request at its scheduled time, and wait until all have ended."""
    poller, zero_s = Poller([session.dealer for session in sessions]), time.perf_counter() + 0.1
    latency_s: dict[int, float] = {}
    num_sent = missed = num_offloaded = 0
    while len(latency_s) < len(schedule):
        while num_sent < len(schedule) and zero_s + schedule[num_sent][0] <= time.perf_counter():
            sessions[schedule[num_sent][1]].send(Work(request_id=first_id + num_sent, decision=decision, stage=0, budget_s=BUDGET_S), image)
            num_sent += 1
        rest_s = zero_s + schedule[num_sent][0] - time.perf_counter() if num_sent < len(schedule) else 1.0
        poller.wait(min(max(rest_s, 0.0), 1.0))
        for session in sessions:
            while (frames := session.dealer.recv()) is not None:
                message, _ = from_frames(frames)
                if not isinstance(message, Result | Failure):
                    continue
                at_s, edge = schedule[message.request_id - first_id]
                ok = isinstance(message, Result)
                latency_s[message.request_id - first_id] = time.perf_counter() - zero_s - at_s if ok else BUDGET_S
                missed += not ok and edge == 0
                num_offloaded += isinstance(message, Result) and edge == 0 and message.spans[0].handed_over
    busy, neighbour = ([latency_s[index] for index, (_, edge) in enumerate(schedule) if edge == which] for which in (0, 1))
    return Answers(busy, neighbour, missed, num_offloaded)


def main() -> None:
    directory = ensure_model(MODEL)
    manifest, image = load_manifest(directory), load_examples(directory, "test").images[0]
    decision = Decision(model=MODEL, variant="fp32", cuts=(0, manifest.num_stages), exit=len(manifest.exit_ends) - 1)
    print(f"An EMULATED edge worker ({JOB_S * 1e3:g} ms per request) at {BUSY_LOAD:.0%} load, deadline {BUDGET_S * 1e3:g} ms;")
    print(f"a neighbour over an EMULATED link of {LINK.delay_s * 1e3:g} ms and 100 Mbit/s.  {ROUNDS} rounds of {ROUND_S:g} s")
    print(
        f"{'neighbour load':<16}{'offloading':>11}{'offloaded':>11}{'p50 ms':>9}{'p95 ms':>9}{'missed':>9}"
        f"{'neighbour p50 ms':>18}{'p95 ms':>9}"
    )
    with Context() as context, pair(directory, None, context) as off, pair(directory, HandoverConfig(), context) as on:
        first_id = 0
        for load in NEIGHBOUR_LOADS:
            rounds: dict[str, list[Answers]] = {"off": [], "on": []}
            for number in range(ROUNDS):
                schedule = arrivals(load, np.random.default_rng(number))
                for name, sessions in (("off", off), ("on", on)):
                    rounds[name].append(run_round(sessions, schedule, first_id, decision, image))
                    first_id += len(schedule)
            for name, answers in rounds.items():
                print(_row(load, name, answers), flush=True)


def _row(load: float, name: str, rounds: list[Answers]) -> str:
    busy_s = np.concatenate([answers.busy_s for answers in rounds])
    neighbour_s = np.concatenate([answers.neighbour_s for answers in rounds])
    p50, p95 = np.percentile(busy_s, [50, 95]) * 1e3
    busy = f"{p50:>9.1f}{p95:>9.1f}{sum(answers.missed for answers in rounds) / len(busy_s):>9.1%}"
    neighbour = "{:>18.1f}{:>9.1f}".format(*np.percentile(neighbour_s, [50, 95]) * 1e3) if len(neighbour_s) else f"{'-':>18}{'-':>9}"
    return f"{load:<16.0%}{name:>11}{sum(answers.handed_over for answers in rounds) / len(busy_s):>11.1%}{busy}{neighbour}"


if __name__ == "__main__":
    main()
