"""Contention: how many jobs of other devices wait at a shared server or link.

The queue price charges a request for delaying them.

    a server or a link    adds up how long the jobs of the downstream nodes will stay. By Little's
                          law, that is their mean number there
    its Pong              has this number, and the share of the jobs that came from other nodes than
                          the receiver
    a device              multiplies the two

Job counts show a burst only after it has begun. So a server also reports how many other nodes send
it heartbeats.

Requests that clients send directly to a server do not count, so a device that is alone sees no
contention. The compiled simulator compiles this module. Source: Little, A proof for the queuing
formula L = lambda W, Operations Research 1961.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

# The tuning constants are judgements, unless they name a measurement or a source.
MEMORY_PERIODS = 8.0
"""Time constant of the means, in periods of heartbeats.

In simulated fleets, 4 and 16 were within 2 %, and 1 cost up to 10 % more.
"""
PRESENT_WEIGHT = 0.2
"""Weight of the jobs that wait now, beside the mean.

Without them, simulated fleets cost up to 4 % more. With a weight near 1, the queue price would
follow every fluctuation of the queue.
"""
WINDOW_PERIODS = 2.0
"""Length of a window in which nodes are counted, in periods of heartbeats.

With two periods, each window has a heartbeat of every busy node, even if one is delayed. An idle
node sends so few that it rarely counts.
"""


@dataclass(slots=True)
class RecentJobs:
    """Sums over jobs, in which each fades with the time constant `memory_s`."""

    memory_s: float
    number: float = 0.0
    stay_s: float = 0.0
    at_s: float = -math.inf


def add_job(jobs: RecentJobs, stay_s: float, at_s: float) -> None:
    """A job has arrived. If it is accepted, it waits and runs for `stay_s`."""
    left = _compute_decay(jobs, at_s)
    jobs.number = jobs.number * left + 1
    jobs.stay_s = jobs.stay_s * left + stay_s
    jobs.at_s = at_s


def compute_mean_jobs(jobs: RecentJobs, at_s: float) -> float:
    """The recent mean number of jobs that were there."""
    return jobs.stay_s * _compute_decay(jobs, at_s) / jobs.memory_s


def compute_others_share(of_all: RecentJobs, own: RecentJobs, at_s: float) -> float:
    """The share of the recent jobs that came from others.

    The next own job counts too, so the share is 0 after a long silence.
    """
    number = of_all.number * _compute_decay(of_all, at_s)
    return max(0.0, number - own.number * _compute_decay(own, at_s)) / (number + 1)


@dataclass(slots=True)
class NodeCount:
    """The different nodes that have sent a heartbeat in this time window, and in the one before."""

    window_s: float
    window: int = 0
    number: int = 0
    number_before: int = 0


def count_node(count: NodeCount, last_window: int, at_s: float) -> int:
    """Count a node's heartbeat, and return the index of its window.

    `last_window`: the window of the node's previous heartbeat, or -1.
    """
    window = int(at_s / count.window_s)
    if window != count.window:
        count.number_before = count.number if window == count.window + 1 else 0
        count.number = 0
        count.window = window
    count.number += last_window != window
    return window


def count_others(count: NodeCount) -> int:
    """Number of recently active nodes, not counting the one whose heartbeat came last."""
    return max(count.number, count.number_before, 1) - 1


def compute_contention(  # noqa: PLR0917  # numba compiles it
    edge_share: float,
    cloud_share: float,
    edge_jobs: float,
    wan_jobs: float,
    cloud_jobs: float,
    edge_waiting: int,
    cloud_waiting: int,
) -> tuple[float, float, float]:
    """The jobs of other devices on edge, wan and cloud.

    `cloud_share`: of other edges. `*_jobs`: results of `compute_mean_jobs`.
    """
    # A job in the cloud is the device's own only if it came from its edge, and was its own there.
    cloud_share = 1 - (1 - edge_share) * (1 - cloud_share)
    return (
        edge_share * (edge_jobs + PRESENT_WEIGHT * (edge_waiting - edge_jobs)),
        edge_share * wan_jobs,
        cloud_share * (cloud_jobs + PRESENT_WEIGHT * (cloud_waiting - cloud_jobs)),
    )


def expect_free_at_s(
    backlog_s: float, reported_at_s: float, others_load: float, at_s: float
) -> float:
    """When a server will have done its reported backlog, and what others have added since.

    Others add `others_load` seconds of work each second.
    """
    return reported_at_s + backlog_s + (at_s - reported_at_s) * min(1.0, others_load)


def _compute_decay(jobs: RecentJobs, at_s: float) -> float:
    return math.exp(min(0.0, jobs.at_s - at_s) / jobs.memory_s)
