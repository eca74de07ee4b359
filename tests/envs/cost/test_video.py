"""Tests of the decisions with a video codec: their predictions, their mask, and their choice."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.heuristics.pretrained import build_pretrained_bundle
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.bundle import Provenance
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.envs.cost.action_set import build_action_set_costs, sample_states
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_allowed_decisions
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.offers import add_offered_actions, list_offered_codecs
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.lossy import LossyConfig
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.runtime.core.topology import LinkConfig
from drlctl.runtime.messages import Observation
from drlctl.runtime.messages.offers import CodecOffer
from drlctl.runtime.transport.codecs.video import VIDEO_CODECS
from drlctl.runtime.transport.link_rates import ConstantRate
from tests.support.core.video_site import make_image_manifest
from tests.support.envs.compiled import changed
from tests.support.envs.profiles import (
    make_observation,
    make_profile,
    with_files,
    with_h264,
    with_video,
)

DEGRADING = LossyConfig(under_pressure=("all",))
SCENARIO = changed(lossy=DEGRADING)
PROFILE = with_h264(with_files(make_profile(SCENARIO)))
OFFERED = {"camera": 9_000.0, "h264-24": 4_000.0, "h264-30": 1_900.0, "h264-36": 900.0}


@pytest.fixture(scope="module")
def released() -> CostModel:
    """The full model on each tier."""
    allowed = list_allowed_decisions(PROFILE, SCENARIO)
    whole = [one for one in allowed if one.variant == "fp32" and set(one.cuts) <= {0, 7}]
    return build_cost_model(PROFILE, SCENARIO, whole)


@pytest.fixture(scope="module")
def extended(released: CostModel) -> CostModel:
    """With the video codecs, as a device has it."""
    return add_offered_actions(released, PROFILE, VIDEO_CODECS, SCENARIO.allowance)


def observe_frame(bytes_per_s: float = 1e6, frame_gap_s: float = 0.1) -> Observation:
    """A frame on a device that is too busy for it."""
    idle = make_observation(tensor_bytes=150_000, deadline_s=0.5)
    return replace(
        idle,
        frame_gap_s=frame_gap_s,
        nodes=(replace(idle.nodes[0], backlog_s=5.0), *idle.nodes[1:]),
        links=(replace(idle.links[0], rate_bytes_per_s=bytes_per_s), idle.links[1]),
        offers=tuple(CodecOffer(codec, "edge", size) for codec, size in OFFERED.items()),
    )


def test_other_requests_have_the_features_that_they_had(
    released: CostModel, extended: CostModel
) -> None:
    states = sample_states(released, 200, np.random.default_rng(0))
    before, after = (Encoder(model).encode(states) for model in (released, extended))

    num = released.num_decisions
    assert extended.num_decisions == num + 8
    assert not after.mask[:, num:].any()
    assert (after.mask[:, :num] == before.mask).all()
    np.testing.assert_allclose(after.state, before.state, atol=1e-5)
    np.testing.assert_allclose(after.candidates[:, :num], before.candidates, atol=1e-5)


def test_h264_needs_the_evidence_of_a_build(released: CostModel) -> None:
    codecs = list_offered_codecs(replace(make_image_manifest(), evidence={}))
    model = add_offered_actions(released, PROFILE, codecs)
    assert [one.label() for one in model.decisions[released.num_decisions :]] == [
        "fp32 x2 d0-e0 camera",
        "fp32 x2 d0-e0 compact",
        "fp32 x2 d0-e7 camera",
        "fp32 x2 d0-e7 compact",
    ]


@pytest.mark.parametrize("tier", ["edge", "cloud"])
def test_packets_are_predicted_like_a_plain_input_of_their_size(
    tier: str, extended: CostModel
) -> None:
    offer = CodecOffer("camera", tier, 30_160.0)
    frame = replace(observe_frame(), tensor_bytes=30_000, arrival_rate_per_s=20.0, offers=(offer,))
    predicted = Predictor(extended).predict_one(frame)

    (camera,) = np.flatnonzero(predicted.allowed & extended.needs_offer)
    plain = extended.find(replace(extended.decisions[camera], codec="identity"))
    assert extended.decisions[camera].cuts == {"edge": (0, 7), "cloud": (0, 0)}[tier]
    for name in ("latency_s", "sending_s", "wan_s", "imposed_s", "energy_joules", "cost"):
        values = getattr(predicted, name)
        assert values[camera] == pytest.approx(values[plain], rel=1e-6), name

    slow = replace(frame, offers=(replace(offer, coding_s=0.02),))
    latency_s = Predictor(extended).predict_one(slow).latency_s[camera]
    assert latency_s == pytest.approx(predicted.latency_s[camera] + 0.02)


@pytest.mark.parametrize(
    ("bytes_per_s", "codec"),
    [(1e9, "camera"), (1e6, "camera"), (80e3, "h264-24"), (30e3, "h264-30"), (15e3, "h264-36")],
)
def test_policies_take_the_best_codec_that_the_link_can_carry_for_every_frame(
    bytes_per_s: float, codec: str, extended: CostModel
) -> None:
    provenance = Provenance(scenario="", seed=0, timesteps=0, profile_digest="", created_at="")
    pretrained = BundlePolicy(build_pretrained_bundle(extended, provenance))
    frame = observe_frame(bytes_per_s)
    frame = replace(frame, nodes=(*frame.nodes[:2], replace(frame.nodes[2], reachable=False)))

    assert pretrained.decide(frame).codec == codec
    assert QueuePrice(extended).decide(frame).codec == codec


@pytest.mark.parametrize("limit", [{"max_similarity": 0.99}, {"max_loss": 0}])
def test_limits_apply_to_the_video_codecs(limit: dict[str, float], extended: CostModel) -> None:
    allowed = Predictor(extended).predict_one(replace(observe_frame(15e3), **limit)).allowed
    codecs = {extended.decisions[index].codec for index in np.flatnonzero(allowed)}
    assert codecs == ({"identity"} if "max_similarity" in limit else {"identity", "camera"})


def list_codecs(scenario: Scenario) -> set[str]:
    return {decision.codec for decision in list_allowed_decisions(PROFILE, scenario)}


def test_a_scenario_has_the_video_codecs_that_it_allows() -> None:
    assert list_codecs(SCENARIO) == {"identity"}
    assert list_codecs(with_video(SCENARIO)) == {"identity", *OFFERED}
    assert list_codecs(with_video(changed(lossy=LossyConfig()))) == {"identity", "camera"}
    assert "camera" not in list_codecs(with_video(changed(codecs=("webp30",))))


@pytest.mark.slow
def test_a_simulated_camera_gets_through_a_link_that_its_pixels_would_not() -> None:
    link = LinkConfig(rate=ConstantRate(bytes_per_s=40_000), delay_s=0.01)
    scenario = changed(lossy=DEGRADING, topology__uplink=link, workload__num_requests=100)
    profile = PROFILE.scale_times({"device": 20.0})

    def measure_on_time(scenario: Scenario) -> float:
        policy = QueuePrice(build_action_set_costs(scenario, profile))
        sim = VectorSim(scenario, profile, 4, pool_size=1)
        raw = sim.reset(range(4))
        answered = []
        for _ in range(sim.num_requests):
            step = sim.step(policy.choose(raw))
            raw = step.raw
            answered += step.ended.answered.tolist()
        return float(np.mean(answered))

    assert measure_on_time(scenario) < 0.4
    assert measure_on_time(with_video(scenario)) > 0.7
