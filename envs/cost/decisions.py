"""Lists the decisions that a model has, and those of them that a scenario allows."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from drlctl.envs.cost.video_profile import fit_to_video
from drlctl.envs.scenario import (
    NO_TECHNIQUES,
    Scenario,
    Techniques,
)
from drlctl.runtime.artifacts.losses import JudgedModel
from drlctl.runtime.artifacts.manifest import look_up_similarity
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.transport.codecs import is_for_video, is_lossless
from drlctl.runtime.transport.codecs.video import CAMERA, VIDEO_CODECS


def list_allowed_decisions(profile: Profile, scenario: Scenario) -> tuple[Decision, ...]:
    """The valid decisions whose losses the scenario allows, and that keep its privacy limit."""
    allowance = scenario.allowance
    profile = fit_to_video(profile, scenario)
    candidates = list_valid_decisions(profile, scenario.techniques)
    if scenario.workload.inputs.video is not None:
        known = profile.variants[profile.full_variant].codecs
        codecs = [codec for codec in VIDEO_CODECS if codec in known]
        if scenario.forbids_camera:
            codecs.remove(CAMERA)
        candidates += tuple(list_offered_decisions(candidates, profile, codecs))
    if allowance.agreement:
        candidates += list_cascades(profile)
    valid = tuple(each for each in candidates if allowance.allows(profile, each))

    limit = scenario.workload.max_similarity
    if limit >= 1:
        return valid

    measured = {name: info.reconstruction_ssim for name, info in profile.variants.items()}
    return tuple(
        each
        for each in valid
        if look_up_similarity(measured[each.variant], each, profile.end(each)) <= limit
    )


def list_valid_decisions(
    profile: Profile, techniques: Techniques = NO_TECHNIQUES
) -> tuple[Decision, ...]:
    """List all combinations of variant, exit and partition points 0 <= p <= q <= end.

    With exits after 3, 5 and 7 stages, for example, there are 67 for each variant.

    `techniques` adds codecs for decisions that use a link, and early exit for decisions with an
    earlier exit. Codecs for images are for decisions that send the input, if the profile has them.
    Codecs for tensors do not apply to image files. A model that is only a table has the decisions
    whose stages were measured on their tiers.
    """
    decisions: list[Decision] = []
    for variant in profile.variants:
        may_exit_early = techniques.early_exit and not _has_fitted_exits(profile, variant)
        for exit in range(len(profile.exit_ends)):
            decisions += _list_placements(profile, techniques, variant, exit, early_exit=False)
            if may_exit_early and exit > 0:
                decisions += _list_placements(profile, techniques, variant, exit, early_exit=True)
    return tuple(decisions)


def list_offered_decisions(
    decisions: Sequence[Decision], model: JudgedModel, codecs: Sequence[str]
) -> list[Decision]:
    """List the decisions with these offered codecs, for those that send the plain input.

    To keep action sets small, they have the last exit, and only lossless codecs go with other
    variants than the full one, on the edge.
    """
    last = len(model.exit_ends) - 1
    on_edge = (0, model.exit_ends[last])
    found = []
    for plain in decisions:
        is_whole = plain.exit == last and not plain.early_exit and plain.first is None
        if not is_whole or plain.codec != "identity":
            continue
        if plain.variant == model.full_variant and plain.cuts in (on_edge, (0, 0)):
            found += [replace(plain, codec=codec) for codec in codecs]
        elif plain.cuts == on_edge:
            found += [replace(plain, codec=codec) for codec in codecs if is_lossless(codec)]
    return found


def _list_placements(
    profile: Profile, techniques: Techniques, variant: str, exit: int, *, early_exit: bool
) -> list[Decision]:
    """List the decisions with this variant and exit, for all partition points and codecs."""
    end = profile.exit_ends[exit]
    stops = profile.exit_ends[: exit + 1] if early_exit else (end,)
    all_cuts = [(p, q) for p in range(end + 1) for q in range(p, end + 1)]
    return [
        Decision(
            model=profile.model,
            variant=variant,
            cuts=cuts,
            exit=exit,
            early_exit=early_exit,
            codec=codec,
        )
        for cuts in all_cuts
        if all(profile.variants[variant].can_run(cuts, stop) for stop in stops)
        for codec in _list_codecs(profile, techniques, variant, cuts, end)
    ]


def _has_fitted_exits(profile: Profile, variant: str) -> bool:
    """Return whether the variant's exits answer only in cascades, and so have no thresholds."""
    info = profile.variants[variant]
    return bool(info.checks) and not info.exit_taken


def list_cascades(profile: Profile) -> tuple[Decision, ...]:
    """List the cascades: each calibrated first step, followed by the full model.

    The full model runs in the cloud, or with any partition point between device and edge.
    """
    end = profile.num_stages
    whole = Decision(
        model=profile.model,
        variant=profile.full_variant,
        cuts=(0, 0),
        exit=len(profile.exit_ends) - 1,
    )
    all_cuts = [(0, 0), *((cut, end) for cut in range(end + 1))]
    return tuple(
        replace(whole, cuts=cuts, first=(variant, exit))
        for variant, info in profile.variants.items()
        for exit, checks in enumerate(info.checks.get("validation", ()))
        if checks
        for cuts in all_cuts
    )


def _list_codecs(
    profile: Profile, techniques: Techniques, variant: str, cuts: tuple[int, int], end: int
) -> tuple[str, ...]:
    """List identity, and the codecs that change what is sent at these partition points."""
    p, q = cuts
    if p >= end:  # nothing is sent
        return ("identity",)

    last_sent_cut = q if q < end else p
    sends_tensors = last_sent_cut > 0 or profile.files is None
    codecs = techniques.codecs if sends_tensors else ("identity",)
    if p == 0:
        measured = profile.variants[variant].codecs
        codecs += tuple(
            codec
            for codec in techniques.image_codecs
            if codec in measured and not is_for_video(codec)
        )
    return codecs
