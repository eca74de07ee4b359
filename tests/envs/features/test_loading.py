"""Tests of the feature for the loading time of models that are not in memory."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.features.encoder import CANDIDATE_FIELDS, SCHEMA, Encoder, candidate_fields, schema_of
from drlctl.envs.features.loading import LOADING_FIELDS
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.messages import Decision
from tests.envs.observations import to_observation
from tests.envs.profiles import make_observation, make_profile, make_scenario, with_loading
from tests.envs.simulation.event_driven.episodes import DEVICE_ONLY, EDGE_ONLY, steady, with_tier

BOTH = ("digits-cnn/fp32", "digits-cnn/int8")
CHOSEN = (DEVICE_ONLY, EDGE_ONLY, Decision(model="digits-cnn", variant="int8", cuts=(2, 5), exit=2))
LATE = with_tier(make_scenario(), "edge", model_memory_bytes=10_000_000)
MODEL = build_cost_model(with_loading(make_profile(LATE)), LATE, CHOSEN)


def cold(device: tuple[str, ...], edge: tuple[str, ...], cloud: tuple[str, ...]) -> list[float]:
    """The feature of each decision in CHOSEN, in seconds."""
    bare = make_observation()
    loaded = (device, edge, cloud)
    nodes = tuple(msgspec.structs.replace(node, loaded=names) for node, names in zip(bare.nodes, loaded, strict=True))
    features = Encoder(MODEL).encode_one(msgspec.structs.replace(bare, nodes=nodes))
    column: list[float] = (features.candidates[0, :, len(CANDIDATE_FIELDS)] * MODEL.deadline_s).tolist()
    return column


def test_it_is_what_loading_takes_where_the_variant_is_not() -> None:
    """The feature is the time to load weights, session and stages on each tier that lacks the variant."""
    assert cold(BOTH, BOTH, BOTH) == pytest.approx([0.0, 0.0, 0.0])
    assert cold(BOTH, BOTH[1:], BOTH) == pytest.approx([0.0, 0.085, 0.0])
    assert cold((), (), ()) == pytest.approx([0.085, 0.085, (0.060 + 0.065 + 0.060) / 2])


def test_it_is_there_only_where_nodes_load_late() -> None:
    """The feature exists only in scenarios that load models on demand, and changes the feature digest."""
    plain = build_cost_model(make_profile(), make_scenario(), CHOSEN)
    assert candidate_fields(plain) == CANDIDATE_FIELDS
    assert candidate_fields(MODEL) == (*CANDIDATE_FIELDS, *LOADING_FIELDS)
    assert schema_of(plain) == SCHEMA != schema_of(MODEL)
    assert b"load_s" not in msgspec.json.encode(plain)
    assert Encoder(MODEL).space["candidates"].shape == (3, len(CANDIDATE_FIELDS) + 1)


def test_it_stays_with_its_decisions() -> None:
    """Loading times follow their decisions through `restrict` and JSON."""
    fewer = MODEL.restrict(CHOSEN[:0:-1])
    assert fewer.load_s == MODEL.load_s[:0:-1]
    assert msgspec.json.decode(msgspec.json.encode(fewer), type=type(fewer)) == fewer


@pytest.mark.slow
def test_where_nothing_is_told_everything_is_loaded() -> None:
    """The feature is 0 in the compiled simulator, which keeps all models in memory, and follows the memory in the event-driven one."""
    scenario: Scenario = with_tier(steady(5.0, num_requests=30), "edge", model_memory_bytes=10_000_000)
    profile = with_loading(make_profile(scenario))
    compiled, by_events = VectorSim(scenario, profile, 2, decisions=CHOSEN), EventSim(scenario, profile, 2, decisions=CHOSEN)
    encoder = Encoder(by_events.cost_model)
    assert not encoder.encode(compiled.reset([1, 2])).candidates[:, :, -1].any()
    first = encoder.encode(by_events.reset([1, 2])).candidates[:, :, -1]
    np.testing.assert_allclose(first, np.tile([0.0, 0.085, 0.0325], (2, 1)) / by_events.cost_model.deadline_s, rtol=1e-6)
    for _ in range(20):
        step = by_events.step(np.array([1, 1]))
    later = encoder.encode(step.raw).candidates[:, :, -1]
    assert (later[:, 1] == 0).all()
    assert (later[:, 2] > 0).all()


def test_states_keep_what_is_loaded() -> None:
    """Loaded variants survive the conversion to arrays and back."""
    observation = make_observation()
    nodes = tuple(msgspec.structs.replace(node, loaded=BOTH[:index]) for index, node in enumerate(observation.nodes))
    observation = msgspec.structs.replace(observation, nodes=nodes)
    raw = RawState.from_observations([make_observation(), observation])
    assert RawState.part(raw, slice(1, 2)).loaded == [((), BOTH[:1], BOTH)]
    again = to_observation(raw, 1, request_id=1, model="digits-cnn", at_s=0.0)
    assert [node.loaded for node in again.nodes] == [(), BOTH[:1], BOTH]


def test_a_profile_without_it_is_refused() -> None:
    """A profile without loading times is refused for a scenario that loads models on demand."""
    with pytest.raises(InvalidProfile, match="measure it again"):
        build_cost_model(make_profile(LATE), LATE, CHOSEN)
