"""Tests of result caches and the frame filter in the event-driven simulator."""

from __future__ import annotations

import msgspec
import pytest

from drlctl.envs.cost.decisions import list_valid_decisions
from drlctl.envs.inputs import InputsConfig
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.messages import Decision
from tests.support.envs.event_driven import SEED
from tests.support.envs.reusing import (
    EDGE_LOOKUP_S,
    EDGE_LOOKUP_S_PER_BYTE,
    LOOKUP_S,
    THUMBNAIL_S,
    make_examples,
    reusing,
)

pytestmark = pytest.mark.slow

CAMERA = InputsConfig(
    frames_per_image=6.0, perturbation="noise", perturbed_fraction=0.7, stream="camera"
)
STILL = FilterConfig(threshold=12.0, max_age_s=2.0)
BLIND = FilterConfig(threshold=100.0, max_age_s=0.6, measure="mean", side=8)
"""A bound on the distance at which most images count as similar."""


def test_a_hit_on_the_device_takes_a_look_up_and_nothing_else() -> None:
    """A cache hit on the device takes the look-up time, and no compute or link."""
    scenario, profile = reusing(InputsConfig(zipf_exponent=8.0), {"cache": CacheConfig()}, {})
    end = profile.num_stages
    decision = Decision(
        model=profile.model, variant="int8", cuts=(end, end), exit=len(profile.exit_ends) - 1
    )
    outcomes = EventSystem(scenario, profile).replay(SEED, dict.fromkeys(range(300), decision))
    hits = [outcome for outcome in outcomes if outcome.reused == "cache-exact"]
    assert len(hits) > 100
    for hit in hits:
        assert hit.latency_s == pytest.approx(profile.overheads.base_s + LOOKUP_S)
        assert sum(hit.breakdown.compute_s) == sum(hit.link_bytes) == 0
        assert (hit.reused_at, hit.leakage) == ("device", 0.0)

    for outcome in (outcome for outcome in outcomes if outcome.status == "ok"):
        assert outcome.breakdown.reuse_s == pytest.approx((LOOKUP_S, 0.0, 0.0))
        assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)


def test_a_hit_at_the_edge_crosses_the_uplink_and_nothing_else() -> None:
    """A cache hit on the edge uses the uplink, and neither compute nor the wan."""
    scenario, profile = reusing(InputsConfig(zipf_exponent=8.0), {}, {"cache": CacheConfig()})
    decision = Decision(
        model=profile.model, variant="int8", cuts=(0, 3), exit=len(profile.exit_ends) - 1
    )
    outcomes = EventSystem(scenario, profile).replay(SEED, dict.fromkeys(range(300), decision))
    hits = [outcome for outcome in outcomes if outcome.reused == "cache-exact"]
    assert len(hits) > 50
    look_s = EDGE_LOOKUP_S + EDGE_LOOKUP_S_PER_BYTE * profile.variants["int8"].cut_bytes[0]
    for hit in hits:
        assert hit.reused_at == "edge"
        assert sum(hit.breakdown.compute_s) == hit.link_bytes[1] == hit.down_bytes[1] == 0
        assert hit.link_bytes[0] == profile.variants["int8"].cut_bytes[0]

    for outcome in (
        outcome for outcome in outcomes if outcome.status == "ok" and outcome.decision == decision
    ):
        assert outcome.breakdown.reuse_s == pytest.approx((0.0, look_s, 0.0))
        assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)


def test_a_skipped_frame_is_never_observed() -> None:
    """The device answers an unchanged frame without a decision, compute or transfer."""
    scenario, profile = reusing(CAMERA, {"filter": STILL, "cache": CacheConfig()}, {})
    system = EventSystem(scenario, profile, examples=make_examples())
    end = profile.num_stages
    decision = Decision(
        model=profile.model, variant="int8", cuts=(end, end), exit=len(profile.exit_ends) - 1
    )
    step = system.reset(SEED)
    observed, outcomes = 0, list(step.outcomes)
    while step.observation is not None:
        observed += 1
        step = system.execute(decision)
        outcomes += step.outcomes

    skipped = [outcome for outcome in outcomes if outcome.reused == "filter-unchanged"]
    assert observed == len(outcomes) - len(skipped) - sum(
        outcome.status == "overload" for outcome in outcomes
    )
    assert len(skipped) > 50
    for outcome in skipped:
        assert outcome.latency_s == pytest.approx(profile.overheads.base_s + LOOKUP_S + THUMBNAIL_S)
        assert (outcome.decision, outcome.decided_by, outcome.exit) == (
            None,
            "nobody",
            decision.exit,
        )
        assert sum(outcome.breakdown.compute_s) == sum(outcome.link_bytes) == outcome.leakage == 0


def test_without_a_stream_or_a_threshold_nothing_is_skipped() -> None:
    """The filter skips nothing without a stream or a threshold, and takes time only if it compares
    frames.
    """
    for inputs, filter_, look_s in (
        (msgspec.structs.replace(CAMERA, stream=""), STILL, 0.0),
        (CAMERA, FilterConfig(threshold=0.0), THUMBNAIL_S),
    ):
        scenario, profile = reusing(inputs, {"filter": filter_}, {})
        decision = list_valid_decisions(profile)[0]
        outcomes = EventSystem(scenario, profile, examples=make_examples()).replay(
            SEED, dict.fromkeys(range(300), decision)
        )
        assert {outcome.reused for outcome in outcomes} == {"no"}
        assert {
            round(outcome.breakdown.reuse_s[0], 9) for outcome in outcomes if outcome.status == "ok"
        } == {look_s}


def test_other_images_than_the_profile_s_are_refused() -> None:
    """Images that the profile was not measured with are refused."""
    scenario, profile = reusing(CAMERA, {"filter": STILL}, {})
    examples = make_examples()
    fewer = Examples(images=examples.images[1:], labels=examples.labels[1:])
    with pytest.raises(InvalidProfile, match="measure it again"):
        EventSystem(scenario, profile, examples=fewer)
