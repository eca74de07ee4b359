"""The error of the dashboard's estimates of "device only" and "server only".

    python -m benchmarks.serving.without_drlctl --first 400000 --count 150

SIMULATED, on generated sites (sites/). Each is played three times with the same arrivals: with
drlctl, which makes the estimates, and with each baseline as the forced decision of every request.
A site takes about 1.5 CPU-seconds. The estimator was tuned on sites from 200000 to 300149.
"""

from __future__ import annotations

import argparse
import math
import random
from collections import defaultdict
from statistics import fmean
from typing import NamedTuple, cast

import numpy as np

from benchmarks.serving.sites.generator import draw_site
from benchmarks.serving.sites.nodes import SiteNodes
from benchmarks.serving.sites.physics import SitePhysics
from benchmarks.serving.sites.spec import Disturbance, SiteSpec
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.node_spec import DEVICE, EDGE

SEED = 1
TOLERANCE_POINTS = 10


class BaselineScore(NamedTuple):
    """The percentage of a site's requests that are on time with one baseline."""

    estimated: float
    real: float

    @property
    def error_points(self) -> float:
        return self.estimated - self.real


def draw_varied_site(number: int) -> SiteSpec:
    """A generated site. Half have devices with 30 to 250 % load, and a third have an outage.

    Otherwise "device only" would be near 0 % on most sites, which is easy to estimate.
    """
    site = draw_site(number)
    rng = random.Random(-number)
    if rng.random() < 1 / 2:
        load = math.exp(rng.uniform(math.log(0.3), math.log(2.5)))
        work_per_s = fmean(site.rates_per_s) * fmean(model.reference_s for model in site.models)
        slowdown = load * site.device.cores / work_per_s
        site = site._replace(device=site.device._replace(slowdown=slowdown))
    if rng.random() < 1 / 3:
        start_s = site.duration_s / 4
        end_s = start_s + site.duration_s * rng.uniform(0.2, 0.6)
        site = site._replace(disturbance=Disturbance("uplink dip", start_s, end_s, factor=0.0))
    return site


def play(site: SiteSpec, forced_tier: int | None = None) -> list[DeviceMachine]:
    """Play a site until all requests are counted, and return its devices."""
    physics = SitePhysics(site, SEED)
    nodes = SiteNodes(physics, forced_tier)
    devices = [cast(DeviceMachine, nodes.hosts[name].machine) for name in physics.devices]
    for device in devices:
        device.node.is_on_site = True

    physics.run(nodes.submit)
    for device in devices:
        device.slo.count_overdue(math.inf)
    return devices


def score_baselines(site: SiteSpec) -> dict[str, BaselineScore]:
    """The estimate and the real run of each baseline."""
    percent_per_request = 100 / len(site.draw_requests(SEED))

    def score(num_estimated: int, tier: int) -> BaselineScore:
        num_real = sum(device.node.counters["slo_on_time"] for device in play(site, tier))
        return BaselineScore(percent_per_request * num_estimated, percent_per_request * num_real)

    totals = [each for device in play(site) for each in device.slo.totals]
    return {
        "device only": score(sum(each.num_device_only for each in totals), DEVICE),
        "server only": score(sum(each.num_server_only for each in totals), EDGE),
    }


def print_errors(title: str, errors_points: list[float]) -> None:
    sizes = np.abs(errors_points)
    median, p90 = np.quantile(sizes, (0.5, 0.9))
    print(
        f"{title}: {sum(sizes <= TOLERANCE_POINTS)} of {len(sizes)} within {TOLERANCE_POINTS}"
        f" points; median {median:.1f}, p90 {p90:.1f}, from {min(errors_points):+.1f} to"
        f" {max(errors_points):+.1f}"
    )


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--first", type=int, default=400_000, help="the first site's number")
    parser.add_argument("--count", type=int, default=20)
    given = parser.parse_args()

    errors_points = defaultdict[str, list[float]](list)
    print("SIMULATED, % on time: estimated / real")
    for number in range(given.first, given.first + given.count):
        site = draw_varied_site(number)
        size = "one device" if len(site.rates_per_s) == 1 else "several devices"
        cells = []
        for name, score in score_baselines(site).items():
            errors_points[f"{name}, {size}"].append(score.error_points)
            cells.append(f"{name} {score.estimated:3.0f} / {score.real:3.0f}")
        print(number, *cells, size, sep="   ", flush=True)

    print()
    for title in sorted(errors_points):
        print_errors(title, errors_points[title])


if __name__ == "__main__":
    main()
