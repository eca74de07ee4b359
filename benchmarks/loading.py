"""Time that requests wait for models on an edge with memory for one variant, live and in the event-driven simulator.

Requests alternate between two variants.  The edge starts without model files and fetches them from the cloud over an EMULATED link.
`fetch` is the wait of each variant's first request for its files and for loading.  `load` is the wait of later requests whose variant
must be loaded again, and `found` counts requests that did not wait.  The simulator uses loading times measured on this machine
(`runtime/profiling/loading.py`), and runs the same requests.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from drlctl.envs.live.system import launch_live
from drlctl.envs.make import shipped_profile
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.system import System, SystemStep
from drlctl.envs.workload import BackgroundConfig, WorkloadConfig
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.segments import segments_of
from drlctl.runtime.host.steal import StealMeter
from drlctl.runtime.messages import Decision, Outcome
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.profiling.loading import measure_loading
from drlctl.runtime.protocol.loading.model_memory import ModelMemory
from drlctl.runtime.topology import LinkConfig
from drlctl.runtime.transport.link_rates import ConstantRate

MODEL = "digits-cnn"
VARIANTS = ("fp32", "int8")
RATE = ConstantRate(bytes_per_s=4e6)
LINK = LinkConfig(rate=RATE, down_rate=RATE, delay_s=0.002)
NUM_REQUESTS, DEADLINE_S, SEED = 24, 10.0, 5
RATES_PER_S = (1.0, 3.0, 6.0)


class Request(NamedTuple):
    """A request's arrival time and outcome."""

    at_s: float
    outcome: Outcome


def alternating(num_stages: int, request_id: int) -> Decision:
    """A decision that runs all stages on the edge, with the variants in turn."""
    return Decision(model=MODEL, variant=VARIANTS[request_id % len(VARIANTS)], cuts=(0, num_stages), exit=2)


def cold_edge_scenario(model_dir: Path, rate_per_s: float, num_requests: int) -> Scenario:
    """A scenario whose edge has no model files, and memory for one variant."""
    manifest, scenario = load_manifest(model_dir), load_scenario("calm")
    chosen = [alternating(manifest.num_stages, each) for each in range(len(VARIANTS))]
    alone = ModelMemory([manifest], None)
    topology = msgspec.structs.replace(
        scenario.topology,
        edge=msgspec.structs.replace(
            scenario.topology.edge, model_memory_bytes=max(alone.needed_bytes(segments_of(manifest, each, "edge")) for each in chosen)
        ),
        uplink=LINK,
        wan=LINK,
        distribute=True,
        decision_budget_s=DEADLINE_S / 4,  # long enough that the device never uses its fallback decision
    )
    workload = WorkloadConfig(num_requests=num_requests, rate_per_s=rate_per_s, burst_rate_per_s=rate_per_s, deadline_s=DEADLINE_S)
    return msgspec.structs.replace(scenario, topology=topology, workload=workload, background=BackgroundConfig())


def run_episode(system: System, num_stages: int, seed: int) -> list[Request]:
    """Run an episode with `alternating` decisions.  Returns its requests by id."""
    step: SystemStep = system.reset(seed)
    at_s, outcomes = {}, list(step.outcomes)
    while step.observation is not None:
        request_id = step.observation.request_id
        at_s[request_id] = step.observation.at_s
        step = system.execute(alternating(num_stages, request_id))
        outcomes += step.outcomes
    return [Request(at_s[outcome.request_id], outcome) for outcome in sorted(outcomes, key=lambda outcome: outcome.request_id)]


def _columns(requests: list[Request]) -> str:
    waits_s = [request.outcome.breakdown.load_s[1] for request in requests]
    fetched_s, loaded_s = waits_s[: len(VARIANTS)], [wait_s for wait_s in waits_s[len(VARIANTS) :] if wait_s > 0]
    latency_s = float(np.median([request.outcome.latency_s for request in requests]))
    num_found = len(waits_s) - len(fetched_s) - len(loaded_s)
    num_failed = sum(request.outcome.status != "ok" for request in requests)
    return (
        f"{np.mean(fetched_s) * 1e3:>10.0f}{np.median(loaded_s) * 1e3 if loaded_s else 0.0:>10.0f}"
        f"{num_found:>8}{latency_s * 1e3:>12.0f}{num_failed:>8}"
    )


def main() -> None:
    directory = ensure_model(MODEL)
    num_stages = load_manifest(directory).num_stages
    profile = msgspec.structs.replace(shipped_profile(MODEL), loading=measure_loading(directory))
    print(
        f"{NUM_REQUESTS} requests, {' and '.join(VARIANTS)} in turn, an edge with memory for one, files over an EMULATED link of 4 MB/s; ms"
    )
    print(f"{'requests/s':<12}{'':<12}{'fetch':>10}{'load':>10}{'found':>8}{'latency':>12}{'failed':>8}")
    for rate_per_s in RATES_PER_S:
        scenario, meter = cold_edge_scenario(directory, rate_per_s, NUM_REQUESTS), StealMeter()
        with launch_live(scenario, profile=profile) as system:
            columns = _columns(run_episode(system, num_stages, SEED))
            print(f"{rate_per_s:<12g}{'live':<12}{columns}   {meter.fraction():.1%} steal time", flush=True)
        simulated = EventSystem(scenario, profile, split="test")
        print(f"{rate_per_s:<12g}{'simulated':<12}{_columns(run_episode(simulated, num_stages, SEED))}", flush=True)


if __name__ == "__main__":
    main()
