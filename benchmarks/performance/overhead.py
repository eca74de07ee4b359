"""Latency of live requests, relative to ONNX Runtime plus raw ZeroMQ round trips.

The reference runs the same model segments in one process, and a ZeroMQ round trip with the same
bytes for every hop. Nothing is emulated. Every round measures requests and reference. The reference
is measured in a tight loop, and also with pauses of a millisecond, because a node also pauses while
another one computes, and its caches are colder then.
"""

from __future__ import annotations

import statistics
import time
from pathlib import Path

import numpy as np

from benchmarks.performance.echo import Echo
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import TIERS, Decision, Result, Span, Submit, Work
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.transport.frames import to_frames
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context

ROUNDS, REPEATS = 8, 40
PAUSE_S = 1e-3
CASES = [
    *(("fp32", cuts, 2) for cuts in ((7, 7), (0, 7), (3, 7), (0, 0), (2, 5))),
    *(("int8", cuts, 2) for cuts in ((3, 7), (2, 5))),
]


def sizes(message: object, tensors: list[np.ndarray]) -> list[int]:
    return [len(frame) for frame in to_frames(message, tensors)]  # type: ignore[arg-type]


class Reference:
    """A decision's model segments and message sizes, to be measured without the runtime."""

    def __init__(self, engine: Engine, decision: Decision, image: np.ndarray) -> None:
        manifest = engine.manifest
        self.engine, self.decision = engine, decision
        self.segments = []
        self.hops = [
            sizes(
                Submit(request_id=1 << 40, model=decision.model, deadline_s=1.0, decision=decision),
                [image],
            )
        ]
        tensors = [image]
        for tier in TIERS:
            start, stop = manifest.get_stage_range(decision, tier)
            if tier != "device" and start < manifest.end(decision):
                self.hops.append(
                    sizes(
                        Work(request_id=1 << 40, decision=decision, stage=start, budget_s=1.0),
                        tensors,
                    )
                )
            if start < stop:
                exit = decision.exit if stop == manifest.end(decision) else None
                self.segments.append((start, stop, exit, tensors))
                tensors = engine.run(decision.variant, start, stop, exit, tensors)

    def compute_p50_s(self, pause_s: float = 0.0) -> float:
        times = []
        for _ in range(REPEATS):
            if pause_s:
                time.sleep(pause_s)
            start_s = time.perf_counter()
            for start, stop, exit, tensors in self.segments:
                self.engine.run(self.decision.variant, start, stop, exit, tensors)
            times.append(time.perf_counter() - start_s)
        return statistics.median(times)


def cells(live: list[float], references: list[tuple[float, float]]) -> str:
    """The medians over rounds, as cells of a row.

    They are the milliseconds of computing and of round trips, and a request's latency relative to
    their sum.
    """
    compute, echoes = (statistics.median(values) * 1e3 for values in zip(*references, strict=True))
    ratio = statistics.median(
        latency / sum(reference) for latency, reference in zip(live, references, strict=True)
    )
    return f"{compute:>10.3f}{echoes:>10.3f}{ratio:>8.2f}"


def main() -> None:
    model_dir: Path = ensure_model("digits-cnn")
    engine = Engine(model_dir)
    engine.preload()
    image = load_examples(model_dir, "test").images[0]
    reply = sum(
        sizes(
            Result(request_id=1 << 40, exit=2, spans=(Span(), Span())),
            [np.zeros((1, 10), np.float32)],
        )
    )
    print(
        "Overhead of the runtime: live p50 / (ONNX Runtime + raw ZeroMQ round trips), without"
        " emulation"
    )
    print(f"{'':<39}{'reference in a loop':>28}{f'with {PAUSE_S * 1e3:g} ms pauses':>28}")
    columns = f"{'compute':>10}{'echoes':>10}{'ratio':>8}"
    print(f"{'decision':<24}{'hops':>5}{'live ms':>10}{columns}{columns}")
    with (
        launch_nodes(Topology(), model_dir) as nodes,
        Context() as context,
        Session(context, nodes.device_address) as session,
        Echo(reply) as echo,
    ):
        for variant, cuts, exit in CASES:
            decision = Decision(model="digits-cnn", variant=variant, cuts=cuts, exit=exit)
            reference = Reference(engine, decision, image)
            live, loop, paused = [], [], []
            for _ in range(ROUNDS):
                times = []
                for _ in range(REPEATS):
                    start_s = time.perf_counter()
                    outcome = session.infer("digits-cnn", image, 5.0, decision)
                    times.append(time.perf_counter() - start_s)
                    assert outcome.status == "ok", outcome
                live.append(statistics.median(times))
                loop.append(
                    (
                        reference.compute_p50_s(),
                        sum(echo.p50_s(hop, REPEATS) for hop in reference.hops),
                    )
                )
                paused.append(
                    (
                        reference.compute_p50_s(PAUSE_S),
                        sum(echo.p50_s(hop, REPEATS, PAUSE_S) for hop in reference.hops),
                    )
                )
            live_ms = statistics.median(live) * 1e3
            row = f"{decision.label():<24}{len(reference.hops):>5}{live_ms:>10.3f}"
            print(row + cells(live, loop) + cells(live, paused), flush=True)


if __name__ == "__main__":
    main()
