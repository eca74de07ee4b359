"""Tests of the decisions with the codec `compact`: their predictions, and who takes them."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.heuristics import HEURISTICS
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_allowed_decisions
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.offers import add_offered_actions
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.features.encoder import Encoder
from drlctl.runtime.messages import Decision, Observation
from drlctl.runtime.messages.offers import CodecOffer
from tests.support.envs.compiled import changed
from tests.support.envs.profiles import make_observation, make_profile, with_files

SCENARIO = changed()
PROFILE = with_files(make_profile(SCENARIO))
PLAIN = Decision(model=PROFILE.model, variant="fp32", cuts=(0, 7), exit=2)
COMPACT = replace(PLAIN, codec="compact")
OFFER = CodecOffer("compact", "edge", 30_160.0)


@pytest.fixture(scope="module")
def released() -> CostModel:
    """The full model on each tier. The device takes 5 s for it, and 0.1 s to decode a megabyte."""
    allowed = list_allowed_decisions(PROFILE, SCENARIO)
    whole = [
        one
        for one in allowed
        if (one.variant, one.exit, one.codec) == ("fp32", 2, "identity") and set(one.cuts) <= {0, 7}
    ]
    built = build_cost_model(PROFILE, SCENARIO, whole)
    device_s = tuple(5.0 if each else 0.0 for each in built.device_s)
    files = replace(built.files, decode_s_per_byte=(1e-7, 1e-8, 1e-8))
    objective = replace(built.objective, energy_per_joule=0.0)
    return replace(built, device_s=device_s, files=files, objective=objective)


@pytest.fixture(scope="module")
def extended(released: CostModel) -> CostModel:
    return add_offered_actions(released, PROFILE, ["compact"])


def observe(bytes_per_s: float = 1e6, offer: CodecOffer = OFFER, **fields: float) -> Observation:
    idle = replace(make_observation(deadline_s=3.0), **fields)
    links = tuple(replace(link, rate_bytes_per_s=bytes_per_s) for link in idle.links)
    return replace(idle, links=links, offers=(offer,))


def test_without_an_offer_a_policy_sees_what_it_saw(
    released: CostModel, extended: CostModel
) -> None:
    observation = make_observation(file_bytes=20_000)
    before, after = (Encoder(model).encode_one(observation) for model in (released, extended))
    num = released.num_decisions
    assert after.mask.tolist() == [[*before.mask[0], False, False]]
    np.testing.assert_allclose(after.state, before.state, atol=1e-5)
    np.testing.assert_allclose(after.candidates[:, :num], before.candidates, atol=1e-5)


def test_the_device_decodes_the_file_in_place_of_the_server(extended: CostModel) -> None:
    predict = Predictor(extended).predict_one
    large, pixels = predict(observe(file_bytes=4_000_000)), predict(observe(tensor_bytes=30_000))
    compact, plain = extended.find(COMPACT), extended.find(PLAIN)
    assert large.device_s[compact] == pytest.approx(0.4 + extended.files.decode_s[0], abs=2e-4)
    assert large.edge_s[compact] == pytest.approx(pixels.edge_s[plain])
    assert large.sending_s[compact] == pytest.approx(0.03016)
    assert pixels.device_s[compact] < 2e-4


@pytest.mark.parametrize("scale", [1.0, 120.0])
def test_an_offer_counts_as_it_is_for_an_input_of_any_size(
    scale: float, extended: CostModel
) -> None:
    predict = Predictor(extended).predict_one
    sizes = {"tensor_bytes": 600_000, "input_scale": scale, "deadline_s": 1000.0}
    free = predict(observe(**sizes))
    slow = predict(observe(offer=replace(OFFER, worker_s=0.25), **sizes))
    index = extended.find(COMPACT)
    assert free.sending_s[index] == pytest.approx(0.03016)
    assert slow.device_s[index] - free.device_s[index] == pytest.approx(0.25)
    joules = extended.compute_power.compute_above_idle_joules(0.25)
    assert slow.energy_joules[index] - free.energy_joules[index] == pytest.approx(joules)


@pytest.mark.parametrize("policy", ["pretrained", "queue-price", "greedy", "edge-only"])
@pytest.mark.parametrize(
    ("bytes_per_s", "codec"), [(250e3, "compact"), (2.5e6, "compact"), (125e6, "identity")]
)
def test_a_large_file_is_resized_unless_the_link_is_fast(
    policy: str, bytes_per_s: float, codec: str, extended: CostModel
) -> None:
    decide = HEURISTICS[policy](extended, extended).decide
    decision = decide(observe(bytes_per_s, file_bytes=4_000_000))
    assert (decision.cuts[0], decision.codec) == (0, codec)
