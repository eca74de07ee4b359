"""Tests of live answers that are no classes."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from drlctl.envs.cost.exit_paths import find_correct_predictions
from drlctl.envs.live.system import LiveSystem
from drlctl.envs.lossy import LossyConfig
from drlctl.envs.scenario import load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.system import System
from drlctl.envs.workload import draw_requests
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.artifacts.losses import name_codec
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.messages import Decision, Outcome
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.profiling.reference import build_reference_profile
from tests.support.models.output_networks import unlabelled_images

pytestmark = [pytest.mark.live, pytest.mark.long]
SEED = 5
CODEC = "topk10"
"""It keeps a tenth of the values."""


def play(system: System, decision: Decision) -> list[Outcome]:
    """The outcomes of an episode in which every request gets the same decision, by request."""
    step = system.reset(SEED)
    outcomes = list(step.outcomes)
    while step.observation is not None:
        step = system.execute(decision)
        outcomes += step.outcomes
    return sorted(outcomes, key=lambda outcome: outcome.request_id)


def test_segmentation_maps_are_right_or_wrong_everywhere(tmp_path: Path) -> None:
    """Live systems and simulators find the same predictions right that the profile has, with and
    without a lossy codec.
    """
    options = msgspec.structs.replace(
        unlabelled_images(tmp_path / "images"),
        settings=Settings(prediction_type="map", preprocess="imagenet"),
    )
    directory = build_spec(
        add_spec("tests.support.models.output_networks:Segmenter", options), tmp_path / "cache"
    )
    manifest, examples = load_manifest(directory), load_sample(directory, "test")
    scenario = load_scenario("calm").replace_model(manifest.model)
    workload = msgspec.structs.replace(
        scenario.workload, num_requests=12, rate_per_s=5.0, burst_rate_per_s=5.0, deadline_s=30.0
    )

    # `all` leaves out the codecs that the build has not measured.
    lossy = LossyConfig(always=(name_codec(CODEC),))
    scenario = msgspec.structs.replace(
        scenario, workload=workload, codecs=(*scenario.codecs, CODEC), lossy=lossy
    )
    with launch_nodes(
        scenario.topology, directory, limits=RequestLimits(allowance=scenario.allowance)
    ) as nodes:
        profile = build_reference_profile(directory, (CODEC,), is_for_experiments=True)
        with LiveSystem(
            scenario, nodes.device_address, nodes.edge_address, manifest, examples, profile=profile
        ) as live:
            systems: tuple[System, ...] = (live, EventSystem(scenario, profile, split="test"))
            for codec in ("identity", CODEC):
                decision = Decision(
                    model=manifest.model,
                    variant="fp32",
                    cuts=(1, manifest.num_stages),
                    exit=0,
                    codec=codec,
                )
                requests = draw_requests(workload, SEED, len(examples.labels))
                expected = (
                    find_correct_predictions(profile, decision, 0, "test")[requests.example]
                    .astype(bool)
                    .tolist()
                )
                assert [
                    [outcome.correct for outcome in play(system, decision)] for system in systems
                ] == [expected] * 2

    whole, sparse = (
        profile.variants["fp32"].correct["test"],
        profile.variants["fp32"].codecs[CODEC].correct["test"],
    )
    assert set(whole[0]) == {"1"}
    assert set(sparse[1][0]) == {"0"}
