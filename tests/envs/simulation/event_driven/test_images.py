"""Test of simulated inputs from a large test split."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.envs.cost.decisions import list_valid_decisions
from drlctl.envs.scenario import NO_TECHNIQUES, Scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.runtime.artifacts.examples import MAX_SAMPLE, Examples, save_examples
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.profiling.profile import Profile, VariantProfile
from tests.support.envs.event_driven import steady, with_tier
from tests.support.envs.profiles import NUM_EXAMPLES, make_profile

NUM_IMAGES = MAX_SAMPLE + 500
CAMERA = steady(20.0, num_requests=40, frames_per_image=6.0, stream="camera")


def of_many(info: VariantProfile) -> VariantProfile:
    """The profile for a split with more examples than are used as inputs."""
    correct = {
        split: tuple(bits * (MAX_SAMPLE // NUM_EXAMPLES) for bits in rows)
        for split, rows in info.correct.items()
    }
    return msgspec.structs.replace(info, correct=correct)


@pytest.fixture
def profile() -> Profile:
    plain = make_profile()
    return msgspec.structs.replace(
        plain, variants={name: of_many(info) for name, info in plain.variants.items()}
    )


@pytest.fixture
def large_splits(digits_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A model cache whose digits-cnn has more images per split than are used as inputs."""
    folder = tmp_path / "models" / digits_model.name
    shutil.copytree(digits_model, folder)
    images = np.random.default_rng(0).integers(0, 256, (NUM_IMAGES, 1, 1, 64, 64), dtype=np.uint8)
    examples = Examples(images=images, labels=np.arange(NUM_IMAGES) % 10)
    save_examples(
        folder, {"validation": examples, "test": examples}, {"validation": {}, "test": {}}
    )
    monkeypatch.setenv("DRLCTL_CACHE", str(tmp_path))


@pytest.mark.usefixtures("large_splits")
@pytest.mark.parametrize(
    "scenario",
    [
        with_tier(CAMERA, "device", filter=FilterConfig(threshold=1.0, max_age_s=60.0)),
        with_tier(CAMERA, "edge", cache=CacheConfig(max_distance=4)),
    ],
    ids=["filter", "cache of similar inputs"],
)
def test_a_large_split_uses_the_images_of_live_requests(
    scenario: Scenario, profile: Profile
) -> None:
    """The simulated cache and frame filter compare the same images that live requests send."""
    edge_only = list_valid_decisions(profile, NO_TECHNIQUES)[0]
    system = EventSystem(scenario, profile, split="test")
    outcomes = system.replay(3, dict.fromkeys(range(40), edge_only))
    assert {outcome.reused for outcome in outcomes} & {
        "filter-unchanged",
        "cache-exact",
        "cache-similar",
    }
