"""Fits any scenario and the profile of any model together, so that both describe the same machines.

The scenario has links, load and objective. The profile has the model and its times on each tier.
Both can give the speed of a tier:

- If the scenario gives it (`full_model_s` or `slowdown`), the profile's times are converted to that
  speed.
- Otherwise the tier is as fast as in the profile, and emulated if it was.

A profile from a table (runtime/profiling/tables) has the speeds of the machines in the table.
`slowdown` is relative to them, and `full_model_s` counts only in a scenario that names the table's
model.
"""

from __future__ import annotations

import math
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_allowed_decisions
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.ranges import compute_median_rate
from drlctl.envs.lossy import DEFAULT_CODECS
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import LONGER_KEYS, SOFT_SLO_KEY, Scenario
from drlctl.runtime.artifacts.losses import FINE_WEBP, Evidence, select_image_codecs
from drlctl.runtime.core.topology import TierConfig
from drlctl.runtime.errors import InvalidConfig, InvalidDecision, InvalidProfile
from drlctl.runtime.host.advice import quote
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.profiling.profile import Machine, Profile
from drlctl.runtime.transport.codecs.video import CAMERA


class ProfiledScenario(NamedTuple):
    """A scenario and a profile that fit."""

    scenario: Scenario
    profile: Profile


def pair(scenario: Scenario, profile: Profile) -> ProfiledScenario:
    """Fit a scenario and a profile together.

    The scenario gets the profile's model, and both get the same machine speeds.

    Raises:
        InvalidProfile: A measurement is missing, such as of a codec, a real link or a training job.
        InvalidConfig: The scenario cannot run with this model. No decision can meet its deadline,
            or its background requests use a variant that the model does not have.
    """
    scenario = adopt_image_codecs(scenario, profile.evidence)
    if profile.table:
        chosen = _stretch_to_table(scenario, profile)
    else:
        chosen = stretch_to_model(scenario, profile.model, profile.host_full_model_s)

    # The background's variant may have been chosen for another model.
    may_replace_variant = profile.table or profile.model != scenario.model
    if may_replace_variant and chosen.background.variant not in profile.variants:
        background = replace(chosen.background, variant=_choose_background_variant(profile))
        chosen = replace(chosen, background=background)

    if profile.scenario_digest != chosen.hash_topology():
        chosen, profile = _match_machines(chosen, profile)

    _check_measured(chosen, profile)
    _check_deadline(chosen, profile)
    return ProfiledScenario(chosen, profile)


def adopt_image_codecs(scenario: Scenario, evidence: dict[str, Evidence] | None) -> Scenario:
    """The scenario with the codecs that a model's build has tested, in place of the default ones.

    The profiles of a model without evidence for FINE_WEBP have the default ones, so these stay.
    """
    chosen = select_image_codecs(evidence)
    if scenario.codecs != DEFAULT_CODECS or FINE_WEBP not in chosen:
        return scenario
    named = (codec for codec in DEFAULT_CODECS if codec in scenario.lossy.named)
    # The default allows a camera's own packets, and any other list has to name them.
    return replace(scenario, codecs=tuple(dict.fromkeys((*chosen, *named, CAMERA))))


def _choose_background_variant(profile: Profile) -> str:
    """Choose the first variant by name, if possible among those that the edge can run alone."""
    on_edge = [name for name in profile.variants if _can_run_on_edge(profile, name)]
    return min(on_edge) if on_edge else min(profile.variants)


def _can_run_on_edge(profile: Profile, variant: str) -> bool:
    """Return whether the profile has the times of the whole variant on the edge."""
    end = profile.num_stages
    return profile.variants[variant].can_run((0, end), end)


def stretch_to_model(scenario: Scenario, model: str, host_full_model_s: float) -> Scenario:
    """Return the scenario with requests to another model.

    That model takes `host_full_model_s` on this host without emulation. The emulated speeds hold
    for the scenario's own model. If this host needs longer for the other model than the scenario's
    fastest emulated tier, all of the scenario's times are stretched by the same whole factor. The
    values that the user has set stay as they are.
    """
    if model == scenario.model:
        return scenario

    times_s = [
        scenario.topology.tier(tier).full_model_s
        for tier in TIERS
        if f"topology.{tier}.full_model_s" not in scenario.fixed_keys
    ]
    fastest_s = min((time_s for time_s in times_s if time_s is not None), default=math.inf)
    factor = max(1, math.ceil(host_full_model_s / fastest_s))
    return scenario.replace_model(model).stretch(factor)


def _stretch_to_table(scenario: Scenario, profile: Profile) -> Scenario:
    """The scenario with requests to a model that is only a table.

    A scenario for another model keeps its links, and its tiers get the speeds of the table. Its
    times are stretched by the ratio of the devices' speeds, so that a deadline stays as hard as it
    was for a device on its own.
    """
    if profile.model == scenario.model:
        return scenario
    topology = scenario.topology
    device_s = scenario.topology.device.full_model_s
    tiers = {tier: replace(topology.tier(tier), full_model_s=None) for tier in TIERS}
    factor = 1.0 if device_s is None else profile.machines["device"].full_model_s / device_s
    chosen = scenario.replace_model(profile.model).stretch(max(1, math.ceil(factor)))
    return replace(chosen, topology=replace(topology, **tiers))


def describe_stretch(scenario: Scenario, chosen: Scenario) -> list[str]:
    """A line that reports by how much the times of `chosen` are stretched relative to `scenario`.

    The result is empty if they are not.
    """
    keys = [key for key in LONGER_KEYS if not key.startswith("topology.")]
    factor = max(attrgetter(key)(chosen) / attrgetter(key)(scenario) for key in keys)
    if factor == 1:
        return []

    load = chosen.workload
    fixed_keys = [key for key in chosen.fixed_keys if key != SOFT_SLO_KEY]
    kept = f"; not stretched: {', '.join(fixed_keys)}" if fixed_keys else ""
    return [
        (
            f"{chosen.model!r} is slower than the model that scenario {scenario.name!r} is written"
            f" for, so its times are stretched by {factor:g}: deadline {load.deadline_s:g} s,"
            f" {load.rate_per_s:.3g} requests/s, {load.burst_rate_per_s:.3g} in bursts{kept}"
        )
    ]


# ---------------------------------------------------------------- machines


def _match_machines(scenario: Scenario, profile: Profile) -> ProfiledScenario:
    """Give the scenario and the profile the same speed on each tier.

    It is the scenario's where that sets one, and otherwise the profile's.
    """
    topology = scenario.topology
    if not profile.machines:
        raise InvalidProfile(
            f"the profile was measured for scenario {profile.scenario!r}, and does not contain the"
            " speeds of its machines because it is of an earlier version;"
            f" {_suggest_remedy(scenario, profile)}"
        )
    _check_real_links(scenario, profile)

    tiers = dict[str, TierConfig]()
    factors = dict[str, float]()
    machines = dict(profile.machines)
    for tier in TIERS:
        config = topology.tier(tier)
        machine = profile.machines[tier]
        wanted_s = _find_full_model_s(config, tier, scenario, profile)
        if wanted_s is None:
            tiers[tier] = (
                replace(config, full_model_s=machine.full_model_s) if machine.emulated else config
            )
        elif wanted_s != machine.full_model_s:
            factors[tier] = wanted_s / machine.full_model_s
            machines[tier] = Machine(full_model_s=wanted_s, emulated=True)

    if "device" in factors and profile.job is not None:
        job = replace(profile.job, step_s=factors["device"] * profile.job.step_s)
        profile = replace(profile, job=job)

    common = replace(topology, **tiers)
    if factors:
        profile = replace(profile.scale_times(factors), machines=machines)
    return ProfiledScenario(replace(scenario, topology=common), profile)


def _check_real_links(scenario: Scenario, profile: Profile) -> None:
    """Raise an error if the scenario uses a real link that the profile has not measured."""
    for link in ("uplink", "wan"):
        is_unused = profile.table and link == "wan" and not _uses_cloud(profile)
        if getattr(scenario.topology, link).emulated or is_unused:
            continue
        if profile.table:
            raise InvalidConfig(
                f"scenario {scenario.name!r} uses the real {link}, but {profile.model!r} is only a"
                f" table; give the link a rate: [topology.{link}] with delay_s and rate"
            )
        if link not in profile.real_links:
            raise InvalidProfile(
                f"scenario {scenario.name!r} uses the real {link}, but it was emulated when the"
                f" profile was measured; {_suggest_remedy(scenario, profile)}"
            )


def _uses_cloud(profile: Profile) -> bool:
    """Whether any stage was measured in the cloud."""
    return any(
        info.stage_s.get("cloud") or "cloud" in info.runs for info in profile.variants.values()
    )


def _find_full_model_s(
    config: TierConfig, tier: Tier, scenario: Scenario, profile: Profile
) -> float | None:
    """Seconds of the full fp32 model at the speed that the scenario gives the tier.

    The result is None if it gives none.
    """
    if not config.emulated:
        return None
    if profile.table:
        if config.full_model_s:
            return config.full_model_s
        return profile.machines[tier].full_model_s * config.slowdown
    if config.full_model_s is None and profile.host_full_model_s == 0:
        raise InvalidProfile(
            f"topology.{tier}.slowdown of scenario {scenario.name!r} is relative to this host, on"
            f" which the profile was not measured; set topology.{tier}.full_model_s, or"
            f" {_suggest_remedy(scenario, profile)}"
        )
    return config.compute_full_model_s(profile.host_full_model_s)


# ---------------------------------------------------------------- checks


def _suggest_remedy(scenario: Scenario, profile: Profile) -> str:
    """Say how to get a missing measurement, for the end of an error message."""
    if profile.table:
        return (
            f"{profile.table} does not have it, and `drlctl profile` can measure only a model with"
            " a network"
        )
    if profile.of_running_nodes:
        return f"measure again with `drlctl profile {quote(profile.model)} --site`"
    return f"measure a new one with `drlctl profile {quote(profile.model, scenario.argument)}`"


def _check_measured(scenario: Scenario, profile: Profile) -> None:
    """Check that the profile has the measurements that the scenario needs.

    Raises:
        InvalidProfile: A codec or a cascade was not profiled.
        InvalidConfig: The background requests use a variant that is unknown, or has no times on the
            edge.
    """
    wanted = scenario.techniques.codecs
    if profile.takes_images:
        wanted += scenario.techniques.image_codecs
    for variant, info in profile.variants.items():
        missing = [codec for codec in wanted if codec not in ("identity", *info.codecs)]
        if missing:
            raise InvalidProfile(
                f"scenario {scenario.name!r} allows the codec {missing[0]!r}, which was not"
                f" profiled on {variant!r}; {_suggest_remedy(scenario, profile)}, or remove the"
                " codec"
            )

    has_lossy_steps = len(profile.variants) > 1 or len(profile.exit_ends) > 1
    can_calibrate = any(info.checks for info in profile.variants.values())
    if scenario.lossy.agreement and profile.classes and has_lossy_steps and not can_calibrate:
        raise InvalidProfile(
            f"scenario {scenario.name!r} has lossy.agreement, but the profile cannot calibrate a"
            f" cascade; {_suggest_remedy(scenario, profile)}, or remove that setting"
        )

    background = scenario.background
    if background.variant not in profile.variants:
        raise InvalidConfig(
            f"background.variant of scenario {scenario.name!r} is {background.variant!r}, but the"
            f" profile of {profile.model!r} has only {', '.join(sorted(profile.variants))}; set it"
            " to one of them"
        )

    has_background = max(background.rate_per_s, background.burst_rate_per_s) > 0
    if has_background and not _can_run_on_edge(profile, background.variant):
        raise InvalidConfig(
            f"scenario {scenario.name!r} has [background] requests to the edge, but {profile.table}"
            " has no times of the whole model there; set their rates to 0"
        )


def _check_deadline(scenario: Scenario, profile: Profile) -> None:
    """Raise InvalidConfig if no decision can meet the deadline.

    It assumes idle nodes, and links at their median rates.
    """
    valid = list_allowed_decisions(profile, scenario)

    # First try the decisions that compute on one tier. They are few, and mostly enough.
    whole = {
        (exit, cuts)
        for exit, end in enumerate(profile.exit_ends)
        for cuts in ((end, end), (0, end), (0, 0))
    }
    on_one_tier = [each for each in valid if (each.exit, each.cuts) in whole]
    try:
        cost_model = build_cost_model(profile, scenario, on_one_tier or valid)
        fastest_s = _predict_fastest_s(cost_model, scenario)
    except InvalidDecision as exc:
        raise InvalidProfile(
            f"scenario {scenario.name!r}: {exc}; {_suggest_remedy(scenario, profile)}"
        ) from exc

    deadline_s = scenario.workload.deadline_s
    if fastest_s > deadline_s:
        cost_model = build_cost_model(profile, scenario, valid)
        fastest_s = min(fastest_s, _predict_fastest_s(cost_model, scenario))
    if fastest_s > deadline_s:
        raise InvalidConfig(
            f"no decision can meet the deadline of scenario {scenario.name!r}, {deadline_s:g} s:"
            f" with {profile.model!r} the fastest one takes {fastest_s:.3g} s on idle nodes; raise"
            " workload.deadline_s with --slo, give the scenario faster machines or links, or use a"
            " smaller model or variant"
        )


def _predict_fastest_s(cost_model: CostModel, scenario: Scenario) -> float:
    """Latency of the fastest decision in an idle system."""
    idle = RawState.empty(1)
    topology = scenario.topology
    idle.deadline_s = cost_model.deadline_s
    idle.uplink_rate_bytes_per_s = compute_median_rate(topology.uplink, cost_model.uplink, "uplink")
    idle.wan_rate_bytes_per_s = compute_median_rate(topology.wan, cost_model.wan, "wan")
    idle.uplink_delay_s = (
        topology.uplink.delay_s if topology.uplink.emulated else cost_model.uplink.delay_s
    )
    idle.wan_delay_s = topology.wan.delay_s if topology.wan.emulated else cost_model.wan.delay_s
    return float(Predictor(cost_model).predict(idle).latency_s.min())
