"""A scripted episode for any scenario.

Its phases are calm, a load spike, a shrinking link, an outage, and the recovery.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.envs.scenario import Scenario
from drlctl.runtime.storage.files import write_atomically
from drlctl.runtime.transport.link_rates import TraceRate


class StressPhase(NamedTuple):
    """A part of the episode."""

    length: float
    """Relative to the other phases."""
    bandwidth: float = 1.0
    """Relative to the usual one."""
    is_burst: bool = False


PHASES = (
    StressPhase(5),
    StressPhase(4, is_burst=True),
    StressPhase(3),
    *(StressPhase(1.5, bandwidth=0.5**halvings) for halvings in range(1, 6)),
    StressPhase(3, bandwidth=0.0),
    StressPhase(4),
)


def write_stress_episode(
    scenario: Scenario, usual_bytes_per_s: float, seed: int, folder: Path
) -> Scenario:
    """Write traces of arrivals and uplink into `folder`, and return the scenario that replays them.

    The phases last as long as the scenario's requests take at its calm and burst rates. Within a
    phase, arrivals are Poisson. Raises OSError.
    """
    load = scenario.workload
    lengths = np.array([phase.length for phase in PHASES])
    rates_per_s = np.array(
        [load.burst_rate_per_s if phase.is_burst else load.rate_per_s for phase in PHASES]
    )
    lengths_s = lengths * load.num_requests / (lengths @ rates_per_s)
    bounds_s = np.cumsum([0, *lengths_s])

    # Draw points on the scale of the expected number of requests so far, and map them to times.
    expected_counts = np.cumsum([0, *(lengths_s * rates_per_s)])
    counts = np.random.default_rng(seed).uniform(0, load.num_requests, load.num_requests)
    arrivals_s = np.interp(np.sort(counts), expected_counts, bounds_s).tolist()

    arrivals = folder.resolve() / "arrivals-stress.csv"
    write_atomically(arrivals, "\n".join(map(str, [0, *arrivals_s])).encode())
    # A replay scales its gaps to the workload's rate.
    mean_per_s = load.num_requests / arrivals_s[-1]
    workload = replace(
        load,
        arrivals=str(arrivals),
        arrivals_from_start=True,
        rate_per_s=mean_per_s,
        burst_rate_per_s=mean_per_s,
    )

    link = arrivals.with_name("link-stress.jsonl")
    mbps = [8e-6 * usual_bytes_per_s * phase.bandwidth for phase in (*PHASES, PHASES[-1])]
    write_atomically(link, msgspec.json.encode({"t": bounds_s.tolist(), "mbps": mbps}))
    uplink = replace(scenario.topology.uplink, rate=TraceRate(path=str(link), from_start=True))
    return replace(scenario, workload=workload, topology=replace(scenario.topology, uplink=uplink))
