"""Tests of the random scenarios in which the pretrained policy learns."""

from __future__ import annotations

import itertools
from collections import Counter

import msgspec
import pytest

from drlctl.envs.make import load_shipped_profile
from drlctl.experiments.pretraining.scenarios import BASE_MODELS, SampledScenario, draw_scenarios

pytestmark = pytest.mark.slow


def draw_first(count: int) -> list[SampledScenario]:
    profiles = [load_shipped_profile(name) for name in BASE_MODELS]
    return list(itertools.islice(draw_scenarios(profiles, first_seed=0), count))


def test_scenarios_depend_only_on_their_seed() -> None:
    sampled_scenarios = draw_first(3)
    assert msgspec.json.encode(draw_first(3)) == msgspec.json.encode(sampled_scenarios)
    assert len({drawn.scenario.workload.deadline_s for drawn in sampled_scenarios}) == 3


@pytest.mark.long
def test_the_scenarios_cover_all_actions_and_kinds_of_site() -> None:
    counts = Counter[str]()
    for scenario, profile, decisions in draw_first(150):
        has_variant = any(each.variant != profile.full_variant for each in decisions)
        traits = {
            "partition": any(0 < each.cuts[0] < profile.end(each) for each in decisions),
            "cloud": any(each.cuts[1] < profile.end(each) for each in decisions),
            "early exit": any(profile.end(each) < profile.num_stages for each in decisions),
            "confident exit": any(each.early_exit for each in decisions),
            "codec": any(each.codec != "identity" for each in decisions),
            "free variant": has_variant and bool(scenario.lossy.always),
            "degradation": has_variant and bool(scenario.lossy.under_pressure),
            "exact": not scenario.lossy.named,
            "privacy": scenario.workload.max_similarity < 1,
            "large fleet": scenario.topology.num_devices >= 16,
            "fast server": profile.machines["device"].full_model_s
            > 20 * profile.machines["edge"].full_model_s,
            "soft SLO": scenario.workload.soft_slo,
            "hot device": scenario.topology.device.thermal.throttles,
            "radio wake-up": scenario.topology.radio_wake_delay,
            "video": scenario.workload.inputs.video is not None,
            "dear misses": scenario.objective.miss > 30,
            "price of traffic": scenario.objective.uplink_per_byte > 0,
            "cascade": any(each.first for each in decisions),
        }
        counts.update(traits)

    assert 60 <= counts["soft SLO"] <= 90
    assert counts.pop("cascade") >= 2
    assert min(counts.values()) >= 8, counts
