"""Random networks for pretraining.

Each has a profile with other stage times and sizes, its owner's rules, and the actions that these
leave.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.envs.cost.action_set import build_action_set, list_always_included
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_allowed_decisions
from drlctl.envs.inputs import InputsConfig, VideoConfig
from drlctl.envs.lossy import DEFAULT_CODECS, LossyConfig
from drlctl.envs.objective import Objective
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import WorkloadConfig
from drlctl.experiments.pretraining.mixes import Mix
from drlctl.runtime.artifacts.losses import CONFIDENT_EXITS, Evidence
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile, VariantProfile, read_bits
from drlctl.runtime.transport.codecs.video import QUANTISERS

NUM_CANDIDATES = 24
"""Largest number of actions, unless an action set must have more.

Fewer than usual make training faster, and the scorer works for any number.
"""
VIDEO_SHARE = 0.2
"""The share of the networks without a privacy limit whose requests are a camera's frames."""
CASCADE_SHARE = 0.03
"""Few networks have cascades, because they need the slow event-driven simulator."""
NUM_SAMPLES = 1000
"""The examples on which the agreement of a made-up variant counts as measured."""


class Network(NamedTuple):
    """A model with its owner's rules."""

    profile: Profile
    lossy: LossyConfig
    max_similarity: float
    inputs: InputsConfig
    decisions: tuple[Decision, ...]


def draw_log(rng: np.random.Generator, low: float, high: float) -> float:
    """A number whose logarithm is uniform."""
    return float(math.exp(rng.uniform(math.log(low), math.log(high))))


def draw_network(profile: Profile, number: int, mix: Mix) -> Network:
    """The network with this number among those that resemble the profile's."""
    rng = np.random.default_rng([number, profile.num_stages])
    lossy = mix.rules[number % len(mix.rules)]
    changed = _vary_stages(profile, rng)
    ladder_share = 0.75 if lossy.under_pressure else 0.4
    if rng.random() < CASCADE_SHARE:
        lossy = LossyConfig(agreement=rng.uniform(0.95, 0.995))
        changed = _add_first_step(changed, rng)
    elif CONFIDENT_EXITS not in lossy.always and rng.random() < ladder_share:
        changed = make_ladder(changed, rng)

    similarities = changed.variants[changed.full_variant].reconstruction_ssim[1:-1]
    max_similarity = (
        min(0.999, float(rng.choice(similarities)) + 1e-3)
        if similarities and rng.random() < mix.private_share
        else 1.0
    )
    has_video = max_similarity == 1 and rng.random() < VIDEO_SHARE
    inputs = _draw_video(rng) if has_video else InputsConfig()
    owner = Scenario(
        name="rules",
        model=profile.model,
        lossy=lossy,
        workload=WorkloadConfig(max_similarity=max_similarity, inputs=inputs),
        objective=Objective(error=draw_log(rng, 2, 20)),
    )

    has_cloud = rng.random() < 0.6
    allowed = [
        each
        for each in list_allowed_decisions(changed, owner)
        if each.cuts[1] == changed.end(each) or (has_cloud and each.cuts[0] == each.cuts[1])
    ]
    costs = build_cost_model(changed, owner, allowed)
    limit = max(NUM_CANDIDATES, len(list_always_included(costs)))
    action_set = build_action_set(costs, limit, samples=720)
    return Network(changed, lossy, max_similarity, inputs, action_set.decisions)


def _draw_video(rng: np.random.Generator) -> InputsConfig:
    """A camera's stream, whose packets are within a factor of a few of the default ones."""
    frame_bytes = draw_log(rng, 2500, 12_000)
    encoded_bytes = frame_bytes * draw_log(rng, 0.15, 0.6)
    video = VideoConfig(
        key_every=int(draw_log(rng, 10, 50)),
        key_bytes=round(frame_bytes * draw_log(rng, 3, 15)),
        frame_bytes=round(frame_bytes),
        encoded_key_bytes=round(encoded_bytes * draw_log(rng, 3, 12)),
        encoded_frame_bytes=round(encoded_bytes),
    )
    return InputsConfig(stream="camera", video=video)


def _add_first_step(profile: Profile, rng: np.random.Generator) -> Profile:
    """Keep the full model, and add a fast variant that can begin a cascade.

    Its margins are small where it is wrong, so most of those requests escalate.
    """
    full = profile.variants[profile.full_variant]
    small = full.scale_times(dict.fromkeys(full.stage_s, rng.uniform(0.15, 0.5)))
    hard_share = rng.uniform(0.1, 0.6)

    def draw_checks(correct: str) -> tuple[tuple[float, ...], ...]:
        is_hard = ~read_bits(correct) | (rng.random(len(read_bits(correct))) < hard_share)
        margins = np.where(is_hard, rng.normal(0.3, 1, len(is_hard)), 8.0)
        return (*[()] * (len(profile.exit_ends) - 1), tuple(margins.tolist()))

    checks = {split: draw_checks(exits[-1]) for split, exits in full.correct.items()}
    variants = {profile.full_variant: full, "small": replace(small, checks=checks)}
    return replace(profile, variants=variants)


def _vary_stages(profile: Profile, rng: np.random.Generator) -> Profile:
    """Scale each stage's time, and the bytes at each partition point, by random factors."""
    time_factors = np.exp(rng.normal(0, 0.5, profile.num_stages))
    size_factors = np.exp(rng.normal(0, 0.8, profile.num_stages + 1))

    def vary_times(times_s: tuple[float, ...]) -> tuple[float, ...]:
        varied_s = time_factors * times_s
        return tuple((varied_s * sum(times_s) / varied_s.sum()).tolist())

    def vary_sizes(sizes: tuple[float, ...]) -> tuple[int, ...]:
        return tuple(
            max(1, round(size * factor)) for size, factor in zip(sizes, size_factors, strict=True)
        )

    def vary(info: VariantProfile) -> VariantProfile:
        return replace(
            info,
            stage_s={tier: vary_times(times_s) for tier, times_s in info.stage_s.items()},
            cut_bytes=vary_sizes(info.cut_bytes),
            codecs={
                name: replace(codec, cut_bytes=vary_sizes(codec.cut_bytes))
                for name, codec in info.codecs.items()
            },
        )

    return replace(profile, variants={name: vary(info) for name, info in profile.variants.items()})


def make_ladder(profile: Profile, rng: np.random.Generator) -> Profile:
    """Make a profile like that of a user's model with unlabelled samples.

    Each variant is faster than the last, and agrees less often with the full model.
    """
    full = profile.variants[profile.full_variant]
    full = replace(
        full, accuracy={split: (1.0,) * len(profile.exit_ends) for split in full.accuracy}
    )
    variants = {profile.full_variant: full}
    changed: dict[tuple[str, ...], float] = {(): 0.0}

    time_share = 1.0
    disagreement = 0.0
    for index in range(rng.integers(1, 5)):
        time_share *= rng.uniform(0.4, 0.8)
        disagreement += draw_log(rng, 0.01, 0.15)
        inner_bytes = (max(200, round(size * time_share / 3)) for size in full.cut_bytes[1:])
        faster = full.scale_times(dict.fromkeys(full.stage_s, time_share))
        variants[f"small{index}"] = replace(
            faster, cut_bytes=(full.cut_bytes[0], *inner_bytes), codecs=full.codecs
        )
        changed[f"small{index}",] = disagreement

    of_codecs = {codec: draw_log(rng, 0.02, 0.2) for codec in DEFAULT_CODECS[::2]}
    changed |= {
        (*names, codec): share + more
        for names, share in changed.items()
        for codec, more in of_codecs.items()
    }
    of_quantisers = np.cumsum([draw_log(rng, 0.01, 0.08) for _ in QUANTISERS])
    changed |= {(name,): share for name, share in zip(QUANTISERS, of_quantisers, strict=True)}
    evidence = {
        ", ".join(names): Evidence(
            techniques=names,
            num_examples=NUM_SAMPLES,
            num_changed=round(NUM_SAMPLES * share),
            saved_time=0,
            saved_traffic=0,
        )
        for names, share in changed.items()
        if names
    }
    return replace(profile, variants=variants, evidence=evidence)
