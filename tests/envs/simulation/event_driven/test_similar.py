"""Tests of cached predictions for similar inputs in the event-driven simulator."""

from __future__ import annotations

import msgspec
import pytest

from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.profiling.profile import Profile
from tests.support.envs.event_driven import (
    DEVICE_ONLY,
    EDGE_ONLY,
    SEED,
    run_episode,
    steady,
    with_tier,
)
from tests.support.envs.profiles import make_profile
from tests.support.envs.reusing import make_examples

NUM = 120
NOISY = {"zipf_exponent": 1.2, "perturbation": "noise", "perturbed_fraction": 0.7}


def flawless(profile: Profile) -> Profile:
    """The profile with only correct predictions."""
    variants = {
        name: msgspec.structs.replace(
            info,
            correct={
                split: tuple("1" * len(bits) for bits in lines)
                for split, lines in info.correct.items()
            },
        )
        for name, info in profile.variants.items()
    }
    return msgspec.structs.replace(profile, variants=variants)


@pytest.mark.slow
def test_noisy_versions_of_an_image_share_its_prediction() -> None:
    """With a distance bound, noisy versions of an image reuse its prediction."""
    scenario = steady(10.0, num_requests=NUM, **NOISY)
    for distance, similar in ((24, True), (None, False)):
        caching = with_tier(scenario, "edge", cache=CacheConfig(max_distance=distance))
        outcomes = run_episode(
            caching, flawless(make_profile()), SEED, [EDGE_ONLY] * NUM, make_examples()
        ).outcomes
        reused = [outcome.reused for outcome in outcomes]
        assert ("cache-similar" in reused) is similar
        assert "cache-exact" in reused
        assert all(outcome.correct for outcome in outcomes if outcome.status == "ok")


def test_errors_of_sharing_are_counted() -> None:
    """A reused prediction is correct only if both images have the same label."""
    scenario = with_tier(
        steady(10.0, num_requests=NUM, zipf_exponent=0.1),
        "device",
        cache=CacheConfig(max_distance=160),
    )
    examples = make_examples()
    outcomes = run_episode(
        scenario, flawless(make_profile()), SEED, [DEVICE_ONLY] * NUM, examples
    ).outcomes
    similar = [outcome.correct for outcome in outcomes if outcome.reused == "cache-similar"]
    assert len(similar) > 60
    assert 0.02 < sum(map(bool, similar)) / len(similar) < 0.4
    assert all(
        outcome.correct for outcome in outcomes if outcome.reused == "no" and outcome.status == "ok"
    )


@pytest.mark.slow
def test_without_classes_a_prediction_fits_only_its_own_image() -> None:
    """Predictions such as segmentation maps are correct only for their own image."""
    profile = msgspec.structs.replace(flawless(make_profile()), classes=())
    noisy = with_tier(
        steady(10.0, num_requests=NUM, **NOISY), "edge", cache=CacheConfig(max_distance=24)
    )
    others = with_tier(
        steady(10.0, num_requests=NUM, zipf_exponent=0.1),
        "edge",
        cache=CacheConfig(max_distance=160),
    )
    for scenario, right in ((noisy, True), (others, False)):
        outcomes = run_episode(scenario, profile, SEED, [EDGE_ONLY] * NUM, make_examples()).outcomes
        similar = {outcome.correct for outcome in outcomes if outcome.reused == "cache-similar"}
        assert similar == {right}
        assert {
            (outcome.correct, outcome.prediction) for outcome in outcomes if outcome.reused == "no"
        } == {(True, None)}
