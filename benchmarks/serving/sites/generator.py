"""Draws random sites, and names a few that show one problem each."""

from __future__ import annotations

import math
import random
from statistics import fmean

from benchmarks.serving.sites.spec import BYTES_PER_MBIT, Disturbance, Hardware, ModelSpec, SiteSpec

RATES_PER_S = (8.0, 300.0)
"""The range of a site's total load. Fewer requests give noisy figures, and more take long."""
NUM_REQUESTS = 600
RECOVERY_S = 5.0
"""Requests that arrive this long after a disturbance should not be affected by it."""
FIRST_WITH_OUTAGES = 200_000
"""Only sites from this number on may have an outage, because tests name earlier ones by number."""
OUTAGE_SHARE = 0.15
OUTAGES_S = (0.5, 8.0)
"""From a handover to the restart of an access point."""

SMALL_GPU = Hardware(1 / 6, cores=16, provider="cuda")
GPU = SMALL_GPU._replace(slowdown=0.1)
BATCHING_GPU = SMALL_GPU._replace(fixed_fraction=0.8)
NAMED_SITES = {
    "gpu-1.2x": SiteSpec((120,), 0.1, SMALL_GPU, num_cameras=4, duration_s=4),
    "busy-client": SiteSpec(
        (120,), 0.1, SMALL_GPU, client_delay_s=0.01, num_cameras=4, duration_s=4
    ),
    "gpu-stall": SiteSpec((90,), 0.1, SMALL_GPU, disturbance=Disturbance("stall", 1, 2.5)),
    "gpu-batches": SiteSpec((100, 100), 0.1, BATCHING_GPU, num_cameras=4, duration_s=3),
    "two-models": SiteSpec(
        (60,),
        0.1,
        GPU._replace(slowdown=1 / 60, launch_s=0.002),
        models=(*[ModelSpec(0.006)] * 3, ModelSpec(0.48)),
        duration_s=4,
    ),
    "idle-cores": SiteSpec((30,), 0.15, Hardware(10 / 3, cores=32, thread_exponent=0.8)),
    "backend": SiteSpec((120,), 0.3, Hardware(1.0, 2, "backend", instances=6), duration_s=4),
    "full-uplink": SiteSpec((50,), 0.15, GPU, uplink_mbit=5, round_trip_s=0.04),
    "full-downlink": SiteSpec(
        (50,), 0.2, GPU, models=(ModelSpec(0.06, 50_000),), downlink_mbit=15, round_trip_s=0.02
    ),
    "shared-uplink": SiteSpec((12,) * 4, 0.3, GPU, uplink_mbit=5, shares_link=True),
    "slow-shared-uplink": SiteSpec(
        (5,) * 4,
        0.24,
        GPU,
        request_bytes=67_000,
        uplink_mbit=5.4,
        shares_link=True,
        round_trip_s=0.012,
        num_cameras=0,
        duration_s=20,
    ),
    "uplink-dip": SiteSpec(
        (15,),
        0.15,
        GPU,
        uplink_mbit=12,
        round_trip_s=0.04,
        disturbance=Disturbance("uplink dip", 2, 4, 0.05),
        duration_s=20,
    ),
}


def draw_site(seed: int) -> SiteSpec:
    """A site whose bottleneck has 30 to 250 % load, and whose idle server can meet the SLO."""
    rng = random.Random(seed)
    while True:
        site = _draw_hardware(rng)
        rate_per_s = _estimate_capacity_per_s(site) * _draw_log(rng, 0.3, 2.5)
        if RATES_PER_S[0] <= rate_per_s <= RATES_PER_S[1]:
            break

    slo_s = max(0.05, _estimate_idle_latency_s(site) * _draw_log(rng, 1.5, 10))
    duration_s = max(5.0, 10 * slo_s, NUM_REQUESTS / rate_per_s)
    disturbance = _draw_disturbance(rng, start_s=duration_s / 3)
    if seed >= FIRST_WITH_OUTAGES and rng.random() < OUTAGE_SHARE:
        disturbance = _draw_outage(rng, start_s=duration_s / 3)
    if disturbance is not None:
        duration_s = max(duration_s, disturbance.end_s + RECOVERY_S + duration_s / 3)
    return site._replace(
        rates_per_s=tuple(rate_per_s * share for share in site.rates_per_s),
        slo_s=slo_s,
        duration_s=duration_s,
        disturbance=disturbance,
        num_cameras=rng.choice([0, 0, 1, 4]),
        has_hard_deadlines=rng.random() < 0.4,
        degrades=rng.random() < 0.25,
    )


def _draw_log(rng: random.Random, low: float, high: float) -> float:
    return math.exp(rng.uniform(math.log(low), math.log(high)))


def _draw_hardware(rng: random.Random) -> SiteSpec:
    """A site without an SLO, and with a total load of one request a second."""
    weights = [_draw_log(rng, 1, 4) for _ in range(rng.choice([1, 1, 1, 2, 4, 8, 24]))]
    round_trip_s = _draw_log(rng, 0.001, 0.12)
    models = [
        ModelSpec(rng.choice([0.006, 0.06, 0.06, 0.48]), rng.choice([400, 4000, 4000, 50_000]))
        for _ in range(rng.choice([1, 1, 2, 3]))
    ]
    request_bytes = round(_draw_log(rng, 3000, 200_000))
    return SiteSpec(
        rates_per_s=tuple(weight / sum(weights) for weight in weights),
        slo_s=math.inf,
        device=_draw_cpu(rng, _draw_log(rng, 2, 30), rng.choice([1, 2, 4])),
        edge=_draw_server(rng),
        cloud=_draw_server(rng) if rng.random() < 0.15 else None,
        models=tuple(models),
        request_bytes=request_bytes,
        decode_s=0.0005 + 5e-8 * request_bytes,
        uplink_mbit=_draw_log(rng, 3, 1000),
        downlink_mbit=_draw_log(rng, 5, 1000),
        shares_link=rng.random() < 0.5,
        round_trip_s=round_trip_s,
        jitter_s=round_trip_s * rng.choice([0, 0.03, 0.15]),
        client_delay_s=rng.choice([0, 0.002, 0.008]),
    )


def _draw_cpu(rng: random.Random, slowdown: float, cores: int) -> Hardware:
    return Hardware(
        slowdown,
        cores,
        thread_exponent=rng.choice([0, 0.5, 0.8]),
        memory_contention=rng.uniform(0, 0.5),
        noise=rng.uniform(0.03, 0.15),
    )


def _draw_server(rng: random.Random) -> Hardware:
    kind = rng.choices(["cpu", "cuda", "backend"], [4, 5, 1])[0]
    if kind == "cpu":
        return _draw_cpu(rng, _draw_log(rng, 0.5, 3), rng.choice([1, 2, 4, 8, 16, 32]))

    gpu = Hardware(
        _draw_log(rng, 0.03, 0.5),
        cores=rng.choice([4, 8, 16, 32]),
        provider="cuda",
        launch_s=rng.uniform(0, 0.003),
        noise=rng.uniform(0.03, 0.15),
    )
    if kind == "backend":
        return gpu._replace(provider="backend", instances=rng.choice([1, 2, 4, 8]))
    return gpu._replace(fixed_fraction=rng.choice([0, 0.5, 0.8]), is_time_sliced=rng.random() < 0.3)


def _draw_disturbance(rng: random.Random, start_s: float) -> Disturbance | None:
    end_s = start_s + rng.uniform(0.5, 2.5)
    disturbances = [
        Disturbance("burst", start_s, end_s, rng.uniform(2, 5)),
        Disturbance("stall", start_s, end_s),
        Disturbance("uplink dip", start_s, end_s, _draw_log(rng, 0.02, 0.3)),
        Disturbance("downlink dip", start_s, end_s, _draw_log(rng, 0.02, 0.3)),
    ]
    return rng.choice(disturbances) if rng.random() < 0.5 else None


def _draw_outage(rng: random.Random, start_s: float) -> Disturbance:
    """The uplink carries nothing. What was sent arrives afterwards, as with TCP."""
    return Disturbance("uplink dip", start_s, start_s + _draw_log(rng, *OUTAGES_S), factor=0.0)


def estimate_capacities_per_s(site: SiteSpec) -> dict[str, float]:
    """Roughly how many requests a second the edge and each direction of the links can take."""
    edge = site.edge
    reference_s = fmean(model.reference_s for model in site.models)
    if edge.provider == "cpu":
        edge_per_s = edge.cores / (edge.compute_s(reference_s) + site.decode_s)
    else:
        edge_per_s = 4 * edge.instances / edge.compute_s(reference_s, batch_size=4)

    num_links = 1 if site.shares_link else len(site.rates_per_s)
    response_bytes = fmean(model.response_bytes for model in site.models)
    return {
        "edge": edge_per_s,
        "uplink": num_links * site.uplink_mbit * BYTES_PER_MBIT / site.request_bytes,
        "downlink": num_links * site.downlink_mbit * BYTES_PER_MBIT / response_bytes,
    }


def _estimate_capacity_per_s(site: SiteSpec) -> float:
    return min(estimate_capacities_per_s(site).values())


def _estimate_idle_latency_s(site: SiteSpec) -> float:
    """The latency of the largest model and response on the idle edge, with up to four threads."""
    edge = site.edge
    speedup = min(4, edge.cores) ** edge.thread_exponent
    compute_s = edge.compute_s(max(model.reference_s for model in site.models)) / speedup
    response_bytes = max(model.response_bytes for model in site.models)
    up_s = site.request_bytes / (site.uplink_mbit * BYTES_PER_MBIT)
    down_s = response_bytes / (site.downlink_mbit * BYTES_PER_MBIT)
    delays_s = site.round_trip_s + 2 * site.jitter_s + 2 * site.client_delay_s
    return up_s + site.decode_s + compute_s + down_s + delays_s
