"""Lists the features of a scenario that only the event-driven simulator models, or neither.

    compiled       models fleets, queues, links, outages, backups, late work, background load,
                   codecs, exits, the radio, heat and a job
    event-driven   also models everything else that nodes do, because it runs their state machines

Commands print the features that are not modelled. The error between simulator and live system in a
run's report shows their effect.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache
from importlib.util import find_spec

from msgspec.structs import replace

from drlctl.envs.scenario import Scenario
from drlctl.runtime.core.topology import TierConfig
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.transport.codecs import is_lossless


def list_event_driven_features(scenario: Scenario) -> tuple[str, ...]:
    """The scenario's features that only the event-driven simulator models.

    If there are any, agents train in that one.
    """
    features = [text for tier in TIERS for text in _list_tier_features(scenario, tier)]
    if scenario.lossy.under_pressure and scenario.lossy.max_share < 1:
        features.append("lossy.max_share (the count of degraded responses)")
    if scenario.lossy.agreement:
        features.append("lossy.agreement (cascades)")
    if scenario.topology.neighbours:
        features.append("topology.neighbours (devices that compute for each other)")
    if not has_numba():
        features.append("a missing package (numba, of the extra `site`)")
    return tuple(features)


@cache
def has_numba() -> bool:
    """Whether the compiled simulator can run."""
    return find_spec("numba") is not None


def choose_training_steps(scenario: Scenario) -> int:
    """The number of decisions to train on.

    It is the scenario's `training.timesteps`, or else enough to converge in the built-in scenarios.
    """
    if scenario.training.timesteps:
        return scenario.training.timesteps
    is_long = scenario.job is not None and not list_event_driven_features(scenario)
    return 1_000_000 if is_long else 200_000


def list_unmodelled(scenario: Scenario) -> tuple[str, ...]:
    """The scenario's features that no simulator models."""
    features = []
    has_audits = scenario.workload.soft_slo and list_event_driven_features(scenario)
    if scenario.lossy.under_pressure and not has_audits:
        features.append(
            "lossy.under_pressure (the load of audits, except in the event-driven simulator with a"
            " soft SLO)"
        )
    if scenario.lossy.agreement:
        features.append("lossy.agreement (what a site's cascades learn from its traffic)")

    if scenario.job is not None and scenario.topology.device.thermal.throttles:
        features.append("device.thermal (the heat and the speed of a job's local steps)")

    inputs = scenario.workload.inputs
    if inputs.perturbation != "none" and inputs.perturbed_fraction > 0:
        features.append("workload.inputs.perturbation (its effect on predictions)")
    if inputs.video is not None:
        features.append("workload.inputs.video (the time of its codecs, and changes of the scene)")
    if not all(is_lossless(codec) for codec in scenario.techniques.codecs):
        features.append(
            "codecs (the combined error of a lossy codec on two links, and its effect on early"
            " exits)"
        )
    return tuple(features)


def describe_training_gaps(scenario: Scenario) -> list[str]:
    """Lines to print before training: why the slower simulator is used, and what it lacks."""
    reasons = [
        f"training uses the slower event-driven simulator because of {text}"
        for text in list_event_driven_features(scenario)
    ]
    return reasons + describe_unmodelled(list_unmodelled(scenario))


def describe_unmodelled(texts: Iterable[str]) -> list[str]:
    """One line to print for each feature that the simulator does not model."""
    return [f"not modelled by the simulator: {text}" for text in texts]


def _list_tier_features(scenario: Scenario, tier: Tier) -> Iterator[str]:
    config = scenario.topology.tier(tier)
    if config.cache is not None:
        yield f"{tier}.cache (reused predictions)"
    if config.filter is not None and scenario.workload.inputs.stream:
        yield f"{tier}.filter (frames without a change)"
    if _differs_from_edf(config.tenancy):
        yield f"{tier}.tenancy (shares and quotas, or no admission control)"
    if config.batching.max_batch not in (None, 1):
        yield f"{tier}.batching (requests that run together)"
    if config.max_waiting < _count_most_waiting(scenario, tier):
        yield f"{tier}.max_waiting (requests refused because {config.max_waiting} are waiting)"


def _differs_from_edf(tenancy: TenancyConfig) -> bool:
    """Whether requests may be served in another order than that of their deadlines, or refused."""
    return (
        len(tenancy.tenants) > 1
        or not tenancy.admission
        or _strip_weight(tenancy.tenants[0]) != TenantConfig(name="any")
    )


def _strip_weight(tenant: TenantConfig) -> TenantConfig:
    """The tenant without name and weight, which have no effect on a single tenant."""
    return replace(tenant, name="any", weight=1.0)


def _count_most_waiting(scenario: Scenario, tier: Tier) -> int:
    """Largest number of requests that can wait at a tier.

    Background load is unlimited, so then it is the default limit.
    """
    has_background = scenario.background.rate_per_s > 0 or scenario.background.burst_rate_per_s > 0
    if tier == "edge" and has_background:
        return TierConfig().max_waiting

    num_devices = 1 if tier == "device" else scenario.topology.num_devices
    return min(scenario.topology.max_in_flight * num_devices, TierConfig().max_waiting)
