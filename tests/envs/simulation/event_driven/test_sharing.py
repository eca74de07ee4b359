"""Tests of batching, tenants and admission control in the event-driven simulator."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.inference.batching import BatchingConfig, estimate_batch_s
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from drlctl.runtime.messages import Outcome
from tests.support.envs.busy import without_admission
from tests.support.envs.event_driven import EDGE_ONLY, SEED, outcomes_with, steady, with_tier
from tests.support.envs.profiles import make_profile

FRACTION = 0.6
TENANTS = TenancyConfig(tenants=(TenantConfig(name="ours"), TenantConfig(name="others")))


def alone_s() -> float:
    """Edge time of one EDGE_ONLY request."""
    model = build_cost_model(make_profile(), steady(1.0), [EDGE_ONLY])
    return float(model.mean("edge_s")[0])


def wide(scenario: Scenario) -> Scenario:
    """The scenario with an uplink that never delays requests, and a device that leaves them all to
    the edge.
    """
    uplink = scenario.topology.wan
    return msgspec.structs.replace(
        scenario,
        topology=msgspec.structs.replace(
            scenario.topology, uplink=uplink, max_in_flight=512, hedge=False
        ),
    )


def median_s(outcomes: list[Outcome]) -> float:
    """Median latency."""
    return float(np.median([outcome.latency_s for outcome in outcomes]))


@pytest.mark.slow
def test_batches_take_what_the_profile_says() -> None:
    """A batch takes the fixed part plus a time per row, and has at most `max_batch` rows."""
    load_per_s = 1.3 / alone_s()
    scenario = with_tier(
        wide(steady(load_per_s)),
        "edge",
        batching=BatchingConfig(max_batch=4, fixed_fraction=FRACTION),
    )
    outcomes = [outcome for outcome in outcomes_with(scenario, EDGE_ONLY) if outcome.status == "ok"]
    sizes = {outcome.batch[1] for outcome in outcomes}
    assert {1, 2, 3, 4} >= sizes > {1}
    for outcome in outcomes:
        assert outcome.breakdown.compute_s[1] == pytest.approx(
            estimate_batch_s(alone_s(), FRACTION, outcome.batch[1])
        )


@pytest.mark.slow
def test_batching_reduces_latency_under_load() -> None:
    """Batching reduces latency on an overloaded edge."""
    plain = wide(steady(1.3 / alone_s()))
    batching = with_tier(
        plain, "edge", batching=BatchingConfig(max_batch=8, fixed_fraction=FRACTION)
    )
    assert median_s(outcomes_with(batching, EDGE_ONLY)) < 0.6 * median_s(
        outcomes_with(plain, EDGE_ONLY)
    )


def test_batch_times_are_measured_or_configured() -> None:
    """Batch times come from the profile or the scenario, and a scenario with batching is refused
    without them.
    """
    scenario = with_tier(steady(10.0), "edge", batching=BatchingConfig(max_batch=4))
    with pytest.raises(InvalidProfile, match=r"edge\.batching\.fixed_fraction"):
        EventSystem(scenario, make_profile())

    profile = make_profile()
    variants = {
        name: msgspec.structs.replace(info, batch_fixed_fraction=0.3)
        for name, info in profile.variants.items()
    }
    constants = SimulationConstants(
        scenario, msgspec.structs.replace(profile, variants=variants), "validation"
    )
    assert constants.fixed_fractions["edge"] == {profile.model: {"fp32": 0.3, "int8": 0.3}}


@pytest.mark.slow
def test_a_tenant_is_isolated_from_an_overload() -> None:
    """A tenant within its share waits for at most a few requests, even if another tenant overloads
    the edge.
    """
    flooded = wide(steady(0.2 / alone_s(), neighbours_per_s=1.5 / alone_s()))
    shared = outcomes_with(without_admission(flooded), EDGE_ONLY)
    shielded = outcomes_with(with_tier(flooded, "edge", tenancy=TENANTS), EDGE_ONLY)
    assert all(outcome.status == "ok" for outcome in shielded)
    assert median_s(shielded) < 0.25 * median_s(shared)
    assert np.quantile([outcome.breakdown.queue_s[1] for outcome in shielded], 0.9) < 4 * alone_s()


@pytest.mark.slow
def test_credit_shortens_the_wait_of_bursts() -> None:
    """A tenant waits less for its bursts if it has more credit."""
    flooded = wide(steady(0.35 / alone_s(), neighbours_per_s=1.5 / alone_s()))
    waits_s = []
    for credit_s in (0.0, 20 * alone_s()):
        tenancy = msgspec.structs.replace(TENANTS, credit_s=credit_s)
        outcomes = outcomes_with(with_tier(flooded, "edge", tenancy=tenancy), EDGE_ONLY)
        waits_s.append(np.quantile([outcome.breakdown.queue_s[1] for outcome in outcomes], 0.9))
    assert waits_s[1] < 0.5 * waits_s[0]
    assert waits_s[1] < 2 * alone_s()


def test_quotas_refuse_the_rest() -> None:
    """Requests above a tenant's rate limit are refused with `overload`."""
    limited = TenancyConfig(
        tenants=(TenantConfig(name="ours", rate_requests_per_s=2.0, burst_requests=1.0),)
    )
    outcomes = outcomes_with(with_tier(wide(steady(10.0)), "edge", tenancy=limited), EDGE_ONLY)
    refused = [outcome for outcome in outcomes if outcome.status == "overload"]
    assert 0.6 < len(refused) / len(outcomes) < 0.95
    assert all("exceeds its rate" in outcome.message for outcome in refused)


@pytest.mark.slow
def test_admission_refuses_what_would_be_late() -> None:
    """Requests that would miss their deadline are shed before they are sent, at no cost to the
    others.
    """
    overloaded = wide(steady(1.6 / alone_s()))
    hasty = msgspec.structs.replace(overloaded.workload, deadline_s=0.2)
    overloaded = msgspec.structs.replace(overloaded, workload=hasty)
    hopeful, strict = (
        outcomes_with(without_admission(overloaded), EDGE_ONLY),
        outcomes_with(overloaded, EDGE_ONLY),
    )
    shed = [
        outcome for outcome in strict if outcome.status == "overload" and not outcome.link_bytes[0]
    ]
    assert len(shed) > 20
    assert max(outcome.latency_s for outcome in shed) < hasty.deadline_s - 0.99 * alone_s()
    assert sum(outcome.status == "ok" for outcome in strict) >= sum(
        outcome.status == "ok" for outcome in hopeful
    )
    assert "deadline" in {outcome.status for outcome in hopeful}
    assert {outcome.status for outcome in strict} == {"ok", "overload"}


def test_a_full_queue_refuses() -> None:
    """The queue refuses requests beyond `max_waiting`.

    Other users fill it, because credits keep a device from doing so.
    """
    outcomes = outcomes_with(
        with_tier(wide(steady(0.5 / alone_s(), 1.5 / alone_s())), "edge", max_waiting=5),
        EDGE_ONLY,
        SEED,
    )
    assert any("full with 5 jobs" in outcome.message for outcome in outcomes)
    waited = [outcome.breakdown.queue_s[1] for outcome in outcomes if outcome.status == "ok"]
    assert max(waited) <= 6 * alone_s() + 1e-9
