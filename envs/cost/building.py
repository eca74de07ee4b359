"""Builds the cost model (model.py) of some decisions from a profile and a scenario."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.decisions import list_allowed_decisions, list_cascades
from drlctl.envs.cost.exit_paths import list_exit_paths
from drlctl.envs.cost.model import PER_EXIT_PATH, CostModel, FileInputs
from drlctl.envs.cost.ranges import compute_link_range, compute_shortest_gap_s
from drlctl.envs.cost.training_job import build_training_job
from drlctl.envs.cost.video_profile import fit_to_video
from drlctl.envs.scenario import (
    USUAL_QUEUE_FACTORS,
    Scenario,
)
from drlctl.runtime.artifacts.losses import DEFAULT_AGREEMENT, estimate_agreement
from drlctl.runtime.artifacts.manifest import look_up_similarity
from drlctl.runtime.errors import InvalidConfig, InvalidDecision, InvalidProfile
from drlctl.runtime.messages import TIERS, Decision, Speed
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.profiling.profile import Cores, Profile


def build_cost_model(
    profile: Profile,
    scenario: Scenario,
    decisions: Sequence[Decision] | None = None,
    split: str = "validation",
) -> CostModel:
    """Build a cost model from the profile's measurements.

    Args:
        profile: The measurements of the model.
        scenario: The objective, the links and the allowed techniques.
        decisions: The decisions, by default those from `list_allowed_decisions`.
        split: The split of the data set whose accuracies count.

    Raises:
        InvalidProfile: The profile is of another model, or lacks a measurement that the scenario
            needs.
        InvalidConfig: The scenario has an energy budget, but the profile has measured energies.
        InvalidDecision: The profiled model cannot execute one of the decisions.
    """
    if profile.model != scenario.model:
        raise InvalidProfile(
            f"the profile is for model {profile.model!r}, but the scenario uses {scenario.model!r};"
            " profile that model"
        )

    _check_profile(profile, split)
    profile = fit_to_video(profile, scenario)
    if scenario.goals.energy_joules and any(info.has_energy for info in profile.variants.values()):
        raise InvalidConfig(
            "goals.energy_joules limits modelled energy, but the profile has measured joules;"
            " remove the goal or that column"
        )

    chosen = list_allowed_decisions(profile, scenario) if decisions is None else tuple(decisions)
    for decision in chosen:
        _check_decision(profile, decision)

    per_exit_path = _tabulate_exit_paths(profile, scenario, chosen, split)
    loss_levels: tuple[LossLevel, ...] = ()
    if scenario.allowance.has_degradation:
        loss_levels = tuple(scenario.allowance.classify(profile, each) for each in chosen)

    topology = scenario.topology
    radio_tail_s = topology.radio_power.radio_states.tail_s
    job = build_training_job(scenario, profile)
    return CostModel(
        model=profile.model,
        model_version=profile.model_version,
        tier_cores=_find_tier_cores(profile, scenario),
        speeds=profile.speeds,
        reference_s=tuple(_find_reference_times(profile).items()),
        exit_ends=profile.exit_ends,
        loss_levels=loss_levels,
        decisions=chosen,
        **per_exit_path,
        split=split,
        result_bytes=float(profile.result_bytes),
        overheads=profile.overheads,
        uplink=profile.uplink,
        wan=profile.wan,
        objective=scenario.objective,
        compute_power=topology.compute_power,
        radio_power=topology.radio_power,
        deadline_s=scenario.workload.deadline_s,
        job=job.traits if job is not None else None,
        files=_build_file_inputs(profile, split),
        similarity=_list_similarities(profile, chosen),
        queue_factors=scenario.queue_factors or USUAL_QUEUE_FACTORS,
        fleet_factors=scenario.fleet_factors,
        load_factors=scenario.load_factors,
        link_ranges=(
            compute_link_range(scenario, profile.uplink, "uplink"),
            compute_link_range(scenario, profile.wan, "wan"),
        ),
        shortest_gap_s=compute_shortest_gap_s(scenario),
        heartbeats_keep_radio_awake=topology.telemetry_period_s <= radio_tail_s,
        joules=_list_joules(
            profile, chosen, per_exit_path["exit_path_decision"], per_exit_path["exit_path_exit"]
        ),
        has_prices=scenario.goals.has_prices,
    )


def _tabulate_exit_paths(
    profile: Profile, scenario: Scenario, decisions: Sequence[Decision], split: str
) -> dict[str, Any]:
    """Compute the fields PER_EXIT_PATH of a cost model, by name."""
    # Each row has the values of PER_EXIT_PATH in that order, and each column becomes a field.
    target = scenario.lossy.agreement or DEFAULT_AGREEMENT
    rows = [
        (index, *path)
        for index, decision in enumerate(decisions)
        for path in list_exit_paths(profile, decision, split, target)
    ]
    columns = zip(*rows, strict=True) if rows else [()] * len(PER_EXIT_PATH)
    fields = dict(zip(PER_EXIT_PATH, columns, strict=True))

    if profile.evidence and split == "validation":
        fields["expected_error"] = _estimate_errors_from_agreement(
            profile, decisions, fields["exit_path_decision"], fields["expected_error"]
        )
    return fields


def _estimate_errors_from_agreement(
    profile: Profile,
    decisions: Sequence[Decision],
    owners: Sequence[int],
    measured_errors: Sequence[float],
) -> tuple[float, ...]:
    """Estimate each exit path's validation error from its agreement with the full model.

    Measured accuracies of a few hundred examples would rank the choices by chance, and some above
    the full model. The measured error stays where the agreement is unknown. `owners` has the index
    of each exit path's decision.
    """
    accuracy = profile.variants[profile.full_variant].accuracy["validation"][-1]
    agreements = [
        1.0 if each.first is not None else estimate_agreement(profile, each) for each in decisions
    ]

    errors = []
    for owner, measured in zip(owners, measured_errors, strict=True):
        agreement = agreements[owner]
        errors.append(measured if agreement is None else 1 - accuracy * agreement)
    return tuple(errors)


def list_slowdowns(speed: Speed, variant: str, exit_ends: Sequence[int]) -> np.ndarray:
    """List the slowdown of each stage, and then of each head, float64 [stages + exits]."""
    stages = speed.list_stage_slowdowns(variant, exit_ends[-1])
    return np.array(stages + [stages[end - 1] for end in exit_ends])


def _find_reference_times(profile: Profile) -> dict[str, tuple[float, ...]]:
    """Divide each variant's times on the device by its slowdowns, if the profile has those."""
    if profile.speeds is None:
        return {}
    reference_s = {}
    for name, info in profile.variants.items():
        times_s = info.stage_s["device"] + info.head_s["device"]
        slowdowns = list_slowdowns(profile.speeds[0], name, profile.exit_ends)
        reference_s[name] = tuple((times_s / slowdowns).tolist())
    return reference_s


def _find_tier_cores(profile: Profile, scenario: Scenario) -> tuple[Cores, Cores, Cores] | None:
    device, edge, cloud = (profile.find_cores(scenario.topology, tier) for tier in TIERS)
    if device == edge == cloud == Cores():
        return None
    return (device, edge, cloud)


def _list_joules(
    profile: Profile, decisions: Sequence[Decision], owners: Sequence[int], exits: Sequence[int]
) -> tuple[float, ...]:
    """List each exit path's energy from the profile's table. It is empty without one."""
    if not any(info.has_energy for info in profile.variants.values()):
        return ()
    chosen = [(decisions[owner], exit) for owner, exit in zip(owners, exits, strict=True)]
    return tuple(
        profile.variants[decision.variant].joules(decision.cuts, profile.exit_ends[exit])
        for decision, exit in chosen
    )


def _list_similarities(profile: Profile, decisions: Sequence[Decision]) -> tuple[float, ...]:
    if not any(info.reconstruction_ssim for info in profile.variants.values()):
        return ()
    return tuple(
        look_up_similarity(
            profile.variants[decision.variant].reconstruction_ssim, decision, profile.end(decision)
        )
        for decision in decisions
    )


def _build_file_inputs(profile: Profile, split: str) -> FileInputs | None:
    if profile.files is None:
        return None
    fixed_s, per_byte_s = zip(*(profile.files.decode_s[tier] for tier in TIERS), strict=True)
    return FileInputs(
        mean_bytes=profile.files.compute_mean_bytes(split),
        decode_s_per_byte=per_byte_s,
        decode_s=fixed_s,
    )


def _check_decision(profile: Profile, decision: Decision) -> None:
    """Raise InvalidDecision unless the profiled model can execute the decision."""
    variant = profile.variants.get(decision.variant)
    if decision.model != profile.model or variant is None:
        raise InvalidDecision(
            f"variant {decision.variant!r} of {decision.model!r} was not profiled; the profile has"
            f" {sorted(profile.variants)} of {profile.model!r}"
        )
    if decision.exit >= len(profile.exit_ends):
        raise InvalidDecision(
            f"exit {decision.exit} does not exist; exits are 0..{len(profile.exit_ends) - 1}"
        )

    end = profile.exit_ends[decision.exit]
    if decision.cuts[1] > end:
        raise InvalidDecision(
            f"partition points {decision.cuts} are after exit {decision.exit}, which needs {end}"
            " stages"
        )
    if decision.first is not None and replace(decision, cuts=(0, 0)) not in list_cascades(profile):
        raise InvalidDecision(f"the profile cannot calibrate the cascade {decision.label()}")
    if decision.codec not in ("identity", *variant.codecs):
        raise InvalidDecision(
            f"codec {decision.codec!r} was not profiled; the profile has"
            f" {', '.join(('identity', *variant.codecs))}"
        )


def _check_profile(profile: Profile, split: str) -> None:
    """Raise InvalidProfile unless each variant has all the measurements for a cost model."""
    stages = profile.num_stages
    exits = len(profile.exit_ends)
    for name, variant in profile.variants.items():
        if split not in variant.accuracy:
            raise InvalidProfile(
                f"variant {name!r} has no accuracy on split {split!r}, only on"
                f" {sorted(variant.accuracy)}"
            )

        # Pairs of a length and the expected length.
        sizes = [
            (len(variant.cut_bytes), stages + 1),
            (len(variant.leakage), stages + 1),
            (len(variant.accuracy[split]), exits),
        ]
        for tier in TIERS:
            measured = len(variant.stage_s.get(tier, ()))
            if measured or not profile.table:  # a table may have no stage times for a tier
                sizes.append((measured, stages))
            sizes.append((len(variant.head_s.get(tier, ())), exits))

        if any(got != expected for got, expected in sizes):
            raise InvalidProfile(
                f"variant {name!r} does not have {stages} stages, {stages + 1} cuts and {exits}"
                " exits on every tier"
            )

    if profile.files is not None and not profile.files.num_bytes.get(split):
        raise InvalidProfile(
            f"the profile has no sizes of image files for split {split!r}; profile the model again"
        )
