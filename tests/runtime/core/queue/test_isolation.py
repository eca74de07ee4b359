"""Tests of how little a noisy tenant affects a quiet one, in virtual time.

Both tenants have equal weights, so that each has half of the worker. The quiet tenant's jobs take
10 ms. The noisy one's load rises from its share (0.5) to ten times as much (5.0). The quiet tenant
can also use time that the noisy one leaves idle. A running job cannot be interrupted, so the quiet
tenant may always wait for one job of the noisy one.
"""

from __future__ import annotations

import functools

import numpy as np
import pytest

from drlctl.runtime.inference.batching import BatchingConfig, estimate_batch_s
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from tests.support.core.queue_simulation import (
    KEY,
    Arrival,
    Fate,
    OneModelQueue,
    busy_fraction,
    percentile_s,
    poisson,
    simulate,
)

pytestmark = pytest.mark.long

SHARE = 0.5
QUIET_S = 0.010


UNTIL_S = {QUIET_S / 5: 6.0, QUIET_S: 30.0, QUIET_S * 5: 60.0}
"""Simulated time for each duration of the noisy tenant's jobs."""
CREDIT_S = TenancyConfig().credit_s

LOUD_S = pytest.mark.parametrize("loud_s", UNTIL_S, ids=["shorter", "equal", "longer"])


@functools.cache
def contend(
    quiet_load: float,
    loud_load: float,
    loud_s: float,
    credit_s: float = CREDIT_S,
    *,
    quota: bool = False,
) -> tuple[Fate, ...]:
    """Results of the quiet tenant's jobs in three runs.

    Their arrivals do not depend on the noisy tenant.
    """
    limits = {"rate_s_per_s": SHARE, "burst_s": 2 * QUIET_S} if quota else {}
    tenants = (TenantConfig(name="quiet"), TenantConfig(name="loud", **limits))  # type: ignore[arg-type]
    fates: list[Fate] = []
    for seed in range(3):
        arrivals = quiet_alone(quiet_load, loud_s, seed)
        arrivals += poisson(
            "loud", loud_load, loud_s, UNTIL_S[loud_s], np.random.default_rng([seed, 2])
        )
        part = simulate(
            OneModelQueue(128, TenancyConfig(tenants=tenants, credit_s=credit_s)), arrivals
        )
        assert busy_fraction(part, UNTIL_S[loud_s]) > 0.99 or loud_load <= SHARE or quota
        fates += [fate for fate in part if fate.arrival.tenant == "quiet"]
    return tuple(fates)


def quiet_alone(load: float, loud_s: float, seed: int) -> list[Arrival]:
    """Load of the quiet tenant while the noisy one's jobs take `loud_s`."""
    return poisson("quiet", load, QUIET_S, UNTIL_S[loud_s], np.random.default_rng([seed, 1]))


def p95_s(
    quiet_load: float,
    loud_load: float,
    loud_s: float,
    credit_s: float = CREDIT_S,
    *,
    quota: bool = False,
) -> float:
    """The quiet tenant's p95 latency."""
    fates = contend(quiet_load, loud_load, loud_s, credit_s, quota=quota)
    return percentile_s(fates, "quiet", 95)


@pytest.mark.parametrize("quiet_load", [0.15, 0.30, 0.45])
@LOUD_S
def test_tenfold_load_delays_another_by_less_than_20_percent(
    quiet_load: float, loud_s: float
) -> None:
    """If the noisy tenant's load rises tenfold, the quiet one's p95 rises by less than 20 %."""
    assert p95_s(quiet_load, 10 * SHARE, loud_s) < 1.2 * p95_s(quiet_load, SHARE, loud_s)


@pytest.mark.parametrize("quiet_load", [0.15, 0.30])
@LOUD_S
def test_up_to_60_percent_of_its_share_a_tenant_is_hardly_delayed(
    quiet_load: float, loud_s: float
) -> None:
    """Up to 60 % of its share, the quiet tenant's p95 rises by at most 10 % plus one job, compared
    with no other tenant.
    """
    assert p95_s(quiet_load, 10 * SHARE, loud_s) <= 1.1 * p95_s(quiet_load, 0.0, loud_s) + loud_s


@LOUD_S
def test_near_its_share_a_tenant_has_half_a_worker(loud_s: float) -> None:
    """At 90 % of its share, a tenant's p95 is at most that on a worker of half the speed, plus one
    job.
    """
    after_s = p95_s(0.45, 10 * SHARE, loud_s)
    assert after_s > 2 * p95_s(0.45, 0.0, loud_s)
    halved: list[Fate] = []
    for seed in range(3):
        same = [
            Arrival(at_s=item.at_s, seconds=2 * QUIET_S, tenant="quiet")
            for item in quiet_alone(0.45, loud_s, seed)
        ]
        halved += simulate(
            OneModelQueue(128, TenancyConfig(tenants=(TenantConfig(name="quiet"),))), same
        )
    assert after_s <= percentile_s(halved, "quiet", 95) + loud_s


def test_without_credit_bursts_wait_longer() -> None:
    """Without credit, the quiet tenant's p95 is more than three times as high."""
    loud_s = QUIET_S / 5
    alone_s = p95_s(0.30, 0.0, loud_s)
    assert p95_s(0.30, 10 * SHARE, loud_s, credit_s=0.0) > 3 * alone_s
    assert p95_s(0.30, 10 * SHARE, loud_s) < 1.2 * alone_s


def test_credit_delays_others_at_most_by_itself() -> None:
    """Another tenant's credit delays a job by at most that credit."""
    rng, bursts = np.random.default_rng(6), []
    for at_s in np.sort(rng.uniform(0, 40, 32)):
        bursts += [Arrival(at_s=float(at_s), seconds=QUIET_S, tenant="loud") for _ in range(50)]

    arrivals = [*poisson("quiet", 0.30, QUIET_S, 40.0, rng), *bursts]
    worst_s = {}
    for credit_s in (0.0, 0.1):
        tenancy = TenancyConfig(
            tenants=(TenantConfig(name="quiet"), TenantConfig(name="loud")), credit_s=credit_s
        )
        worst_s[credit_s] = percentile_s(
            simulate(OneModelQueue(128, tenancy), arrivals), "quiet", 100
        )
    assert worst_s[0.1] <= worst_s[0.0] + 0.1 + 2 * QUIET_S


def test_quota_holds_the_bound_too() -> None:
    """With a rate limit for the noisy tenant, the quiet one's p95 rises by less than 20 %."""
    assert p95_s(0.30, 10 * SHARE, QUIET_S, quota=True) < 1.2 * p95_s(0.30, SHARE, QUIET_S)


def test_first_come_first_served_has_no_isolation() -> None:
    """With a single FIFO queue, most of the quiet tenant's jobs are refused, and the others wait
    long.
    """
    arrivals = poisson("quiet", 0.15, QUIET_S, 20.0, np.random.default_rng(1))
    arrivals += poisson("loud", 10 * SHARE, QUIET_S, 20.0, np.random.default_rng(2))
    arrivals.sort(key=lambda arrival: arrival.at_s)
    shared = simulate(
        OneModelQueue(128),
        [Arrival(at_s=arrival.at_s, seconds=arrival.seconds) for arrival in arrivals],
    )
    quiet = [
        fate for fate, arrival in zip(shared, arrivals, strict=True) if arrival.tenant == "quiet"
    ]
    assert np.mean([fate.refused is not None for fate in quiet]) > 0.5
    fair = contend(0.15, 10 * SHARE, QUIET_S)
    assert np.nanpercentile([fate.latency_s for fate in quiet], 95) > 10 * percentile_s(
        fair, "quiet", 95
    )
    assert all(fate.refused is None for fate in fair)


def test_batching_raises_throughput_within_its_bound() -> None:
    """Batching serves at least 1.3 times as many jobs of two noisy tenants.

    A third tenant's p95 rises by at most twice the allowed stretch.
    """
    stretch_s = 2 * QUIET_S
    config = TenancyConfig(
        tenants=tuple(TenantConfig(name=name, max_waiting=64) for name in ("a", "b", "quiet"))
    )
    arrivals = [
        *poisson("a", 0.9, QUIET_S, 20.0, np.random.default_rng(3), key=KEY),
        *poisson("b", 0.9, QUIET_S, 20.0, np.random.default_rng(4), key=KEY),
        *poisson("quiet", 0.1, QUIET_S, 20.0, np.random.default_rng(5)),
    ]

    def through(batching: BatchingConfig) -> list[Fate]:
        queue = OneModelQueue(192, config, batching)
        return simulate(queue, arrivals, lambda rows: estimate_batch_s(QUIET_S, 0.4, len(rows)))

    alone, together = (
        through(BatchingConfig()),
        through(BatchingConfig(max_batch=4, max_stretch_s=stretch_s)),
    )
    served = [sum(fate.ended_at_s < 20.0 for fate in fates) for fates in (alone, together)]
    assert served[1] > 1.3 * served[0]
    assert percentile_s(together, "quiet", 95) < percentile_s(alone, "quiet", 95) + 2 * stretch_s
