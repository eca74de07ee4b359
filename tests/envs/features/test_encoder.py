"""Tests of the features that policies receive."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.envs.cost.action_set import sample_states
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel, remove_tuning
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.features.encoder import (
    BOUND,
    CANDIDATE,
    CANDIDATE_FIELDS,
    STATE,
    STATE_FIELDS,
    Encoder,
    Features,
)
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.core.reports.trends import LEAST_GAP_S
from drlctl.runtime.messages import Observation, Trends
from drlctl.runtime.profiling.profile import Cores
from tests.support.envs.observations import to_observation
from tests.support.envs.profiles import make_fixed_scenario, make_observation, make_profile

MODEL = msgspec.structs.replace(
    build_cost_model(make_profile(), make_fixed_scenario()), queue_factors=(1.0, 1.0, 1.0)
)
ENCODER = Encoder(MODEL)


def states(num: int, seed: int) -> RawState:
    rng = np.random.default_rng(seed)
    raw = sample_states(MODEL, num, rng)
    for name in ("num_in_flight", "device_num_own", "edge_num_own", "edge_num_waiting"):
        setattr(raw, name, rng.integers(0, 40, num))
    raw.arrival_rate_per_s = rng.uniform(0, 80, num)
    raw.uplink_age_s = rng.exponential(2.0, num)
    return raw


def observation_of(raw: RawState, index: int) -> Observation:
    return to_observation(raw, index, request_id=index, model=MODEL.model, at_s=0.0)


def in_space(model: CostModel, features: Features) -> bool:
    space = Encoder(model).space
    return all(
        space.contains({"state": state, "candidates": candidates, "mask": mask.view(np.int8)})
        for state, candidates, mask in zip(
            features.state, features.candidates, features.mask, strict=True
        )
    )


def test_shapes_and_types() -> None:
    """Features have the documented shapes and dtypes, and lie in the declared space."""
    features = ENCODER.encode(states(20, seed=0))
    assert features.state.shape == (20, len(STATE_FIELDS))
    assert features.state.dtype == np.float32
    assert features.candidates.shape == (20, 134, len(CANDIDATE_FIELDS))
    assert features.candidates.dtype == np.float32
    assert features.mask.shape == (20, 134)
    assert features.mask.dtype == np.bool_
    assert features.state.flags.c_contiguous
    assert features.candidates.flags.c_contiguous
    assert in_space(MODEL, features)


def test_encode_one_is_a_row_of_encode() -> None:
    """A state's features do not depend on the other states in the batch."""
    raw = states(40, seed=1)
    many = ENCODER.encode(raw)
    for index in range(40):
        one = ENCODER.encode_one(observation_of(raw, index))
        np.testing.assert_allclose(one.state[0], many.state[index], rtol=1e-5, atol=1e-6)
        np.testing.assert_allclose(one.candidates[0], many.candidates[index], rtol=1e-4, atol=2e-5)
        np.testing.assert_array_equal(one.mask[0], many.mask[index])


def test_results_belong_to_the_caller() -> None:
    """A later call does not change returned features."""
    first = ENCODER.encode(states(5, seed=2))
    kept = {name: array.copy() for name, array in first.as_dict().items()}
    ENCODER.encode(states(5, seed=3))
    for name, array in first.as_dict().items():
        np.testing.assert_array_equal(array, kept[name])


def test_candidates_are_the_predictors_numbers() -> None:
    """Candidate features are the scaled and clipped predictions that they name."""
    raw = states(50, seed=4)
    features, prediction = ENCODER.encode(raw).candidates, Predictor(MODEL).predict(raw)
    T = (raw.deadline_s + raw.waited_s)[:, None]
    slack_s = raw.deadline_s[:, None] - prediction.latency_s
    cost = np.where(prediction.allowed, prediction.cost, np.inf)
    best = cost.min(axis=1, keepdims=True)
    of_miss = 4 * T + 1 + 2
    expected = {
        "cost": 4 * cost / of_miss,
        "extra_cost": (cost - best) / (2 * (best + of_miss / 100)),
        "latency": prediction.latency_s / T,
        "wait": prediction.wait_s / T,
        "uplink_s": prediction.sending_s / T,
        "device_s": np.array(MODEL.device_s) / T * np.ones((50, 1)),
        "edge_s": np.array(MODEL.edge_s) / T * np.ones((50, 1)),
        "cloud_s": np.array(MODEL.cloud_s) / T * np.ones((50, 1)),
        "error": np.array(MODEL.expected_error) * np.ones((50, 1)),
        "device_load": np.array(MODEL.device_s) / np.maximum(raw.mean_gap_s, LEAST_GAP_S)[:, None],
        "wan_s": np.array(MODEL.wan_bytes) / raw.wan_rate_bytes_per_s[:, None] / T,
    }
    near = np.abs(slack_s) < 1e-5
    for name, values in expected.items():
        got = features[:, :, CANDIDATE[name]]
        np.testing.assert_allclose(
            got[~near], np.clip(values, -BOUND, BOUND)[~near], rtol=1e-4, atol=1e-4, err_msg=name
        )

    np.testing.assert_allclose(features[:, :, CANDIDATE["miss"]], prediction.miss, atol=1e-4)
    imposed = features[:, :, CANDIDATE["device_imposed"] : CANDIDATE["edge_imposed"] + 1].sum(
        axis=2
    )
    small = prediction.imposed_s < T
    np.testing.assert_allclose(
        imposed[small], (prediction.imposed_s / T)[small], rtol=1e-4, atol=1e-5
    )


def test_state_fields_by_hand() -> None:
    """State features have hand-computed values for a busy observation."""
    observation = make_observation(
        device__backlog_s=0.03,
        device__num_own=4,
        edge__backlog_s=0.09,
        edge__age_s=0.03,
        edge__num_own=2,
        edge__num_waiting=8,
        cloud__backlog_s=0.01,
        cloud__age_s=0.02,
        cloud__reachable=False,
        uplink__rate_bytes_per_s=1e6 * np.e**2,
        uplink__outstanding_bytes=30_000.0 * np.e**2,
        uplink__delay_s=0.03,
        uplink__age_s=3.0,
        wan__rate_bytes_per_s=1e6,
        wan__outstanding_bytes=60_000.0,
        wan__delay_s=0.06,
        deadline_s=0.15,
        num_in_flight=6,
        arrival_rate_per_s=20.0,
        neighbours_load=0.9,
        radio_idle_s=2.0,
        prices=(1.0, 0.5 / float(np.mean(MODEL.uplink_bytes)), 1e6),
        num_other_devices=3,
        uplink__overdue_s=0.015,
        trends=Trends(
            num_requests=1,
            gap_s=0.3 / np.e,
            recent_gap_s=0.3 / np.e**3,
            uplink_bytes_per_s=1e6 * np.e**3,
            uplink_spread=0.2,
            edge_backlog_s=0.06,
            neighbours_load=0.7,
        ),
    )
    expected = {
        "device_backlog": 0.1,
        "edge_backlog": 0.3,
        "cloud_backlog": 1 / 30,
        "uplink_queue": 0.15,
        "wan_queue": 0.2,
        "uplink_delay": 0.1,
        "wan_delay": 0.2,
        "uplink_log_rate": 1.0,
        "wan_log_rate": 0.0,
        "uplink_age": 1.5,
        "edge_age": 0.1,
        "cloud_age": 0.2 / 3,
        "edge_reachable": 1.0,
        "cloud_reachable": 0.0,
        "device_num_own": 0.5,
        "edge_num_own": 0.25,
        "edge_num_waiting": 0.5,
        "num_in_flight": 0.375,
        "arrivals": 1.5,
        "deadline": 0.5,
        "uplink_overdue": 0.4,
        "uplink_trend": -1.0,
        "uplink_spread": 0.2,
        "log_gap": -0.5,
        "arrival_trend": 2.0,
        "mean_edge_backlog": 0.2,
        "neighbours_load": 0.9,
        "mean_neighbours_load": 0.7,
        "radio_idle": 0.0,
        "latency_price": (1.2 / 8.4) ** 0.5,
        "error_price": (2 / 8.4) ** 0.5,
        "byte_price": 0.5,
        "joule_price": 1,
        "log_others": np.log(2),
        "others_on_edge": 0.0,
        "others_on_wan": 0.0,
        "others_in_cloud": 0.0,
    }
    requests_in_crowds = 3 * np.e**3 / 0.3 * MODEL.deadline_s / 300
    expected["crowd"] = requests_in_crowds**2 / (1 + requests_in_crowds**2)
    state = ENCODER.encode_one(msgspec.structs.replace(observation, waited_s=0.15)).state[0]
    assert {*expected, "log_stakes", *list(STATE)[STATE["least_miss"] :]} == set(STATE)
    for name, value in expected.items():
        assert state[STATE[name]] == pytest.approx(value, abs=1e-5), name


def test_no_feature_depends_on_the_heuristics_factors() -> None:
    raw = states(100, seed=5)
    tuned = Encoder(msgspec.structs.replace(MODEL, queue_factors=(9.0, 0.0, 90.0)))
    np.testing.assert_equal(tuned.encode(raw), ENCODER.encode(raw))


def test_features_that_are_not_needed_stay_zero_and_change_no_other() -> None:
    raw = states(100, seed=5)
    needed = list(CANDIDATE)[:-4]
    whole, fewer = ENCODER.encode(raw), Encoder(MODEL, needed).encode(raw)
    np.testing.assert_array_equal(fewer.state, whole.state)
    np.testing.assert_array_equal(fewer.candidates[:, :, :-4], whole.candidates[:, :, :-4])
    assert not fewer.candidates[:, :, -4:].any()


def test_the_bottleneck_is_the_busiest_of_device_edge_and_uplink() -> None:
    candidates = ENCODER.encode(states(100, seed=5)).candidates
    loads = candidates[:, :, [CANDIDATE[f"{name}_load"] for name in ("device", "edge", "uplink")]]
    assert set(loads.argmax(axis=2).ravel()) == {0, 1, 2}
    np.testing.assert_array_equal(candidates[:, :, CANDIDATE["bottleneck_load"]], loads.max(axis=2))


def test_the_price_of_a_miss_changes_the_cheapest_candidate_but_not_the_cheapest_on_time() -> None:
    raw = states(300, seed=5)
    objective = msgspec.structs.replace(MODEL.objective, miss=50 * MODEL.objective.miss)
    dear = Encoder(msgspec.structs.replace(MODEL, objective=objective))
    usual = ENCODER.encode(raw).candidates
    least_if_dear = dear.encode(raw).candidates.argmin(axis=1, keepdims=True)
    extra = np.take_along_axis(usual, least_if_dear, axis=1).max(axis=(0, 1))
    assert extra[CANDIDATE["extra_cost"]] > 0.1
    assert extra[CANDIDATE["extra_on_time_cost"]] < 0.001


def test_two_features_mark_the_choice_of_the_queue_price() -> None:
    raw = states(300, seed=5)
    candidates = ENCODER.encode(raw).candidates
    chosen = candidates[np.arange(len(raw)), QueuePrice(remove_tuning(MODEL)).choose(raw)]
    assert not chosen[:, CANDIDATE["pruned"]].any()
    assert chosen[:, CANDIDATE["queue_regret"]].max() < 0.01
    assert candidates[:, :, CANDIDATE["pruned"]].any()


def test_only_the_heuristics_price_depends_on_the_usual_deadline() -> None:
    raw = states(100, seed=5)
    features = ENCODER.encode(raw)
    other = Encoder(msgspec.structs.replace(MODEL, deadline_s=7.0)).encode(raw)
    np.testing.assert_allclose(other.state, features.state, rtol=1e-4, atol=1e-5)
    differs = ~np.isclose(other.candidates, features.candidates, rtol=1e-4, atol=1e-5)
    assert differs.any(axis=(0, 1)).nonzero()[0].tolist() == [CANDIDATE["queue_regret"]]


@pytest.mark.parametrize(
    ("edge", "cloud"), [(True, True), (True, False), (False, True), (False, False)]
)
def test_mask_follows_reachability(*, edge: bool, cloud: bool) -> None:
    """Candidates that need an unreachable tier are masked."""
    mask = ENCODER.encode_one(make_observation(edge__reachable=edge, cloud__reachable=cloud)).mask[
        0
    ]
    for index, decision in enumerate(MODEL.decisions):
        (p, q), end = decision.cuts, MODEL.exit_ends[decision.exit]
        is_reachable = (edge or p == end) and (cloud or q == end)
        assert mask[index] <= is_reachable, decision.label()
        if {p, q} <= {0, end}:  # others may be detours
            assert mask[index] == is_reachable, decision.label()


def test_without_device_only_everything_can_be_masked() -> None:
    """If all candidates are remote and the edge is unreachable, all are masked and features stay
    finite.
    """
    remote = MODEL.restrict([d for d in MODEL.decisions if d.cuts[0] < MODEL.exit_ends[d.exit]])
    features = Encoder(remote).encode_one(make_observation(edge__reachable=False))
    assert not features.mask.any()
    assert in_space(remote, features)


reals = st.floats(min_value=0, allow_nan=False, allow_infinity=False)
counts = st.integers(0, 2**63)
nodes = {
    "backlog_s": reals,
    "num_waiting": counts,
    "num_own": counts,
    "age_s": reals,
    "reachable": st.booleans(),
}
links = {"rate_bytes_per_s": reals, "delay_s": reals, "outstanding_bytes": reals, "age_s": reals}
observations = st.fixed_dictionaries(
    {
        **{
            f"{tier}__{name}": values
            for tier in ("device", "edge", "cloud")
            for name, values in nodes.items()
        },
        **{
            f"{link}__{name}": values
            for link in ("uplink", "wan")
            for name, values in links.items()
        },
        "deadline_s": reals,
        "num_in_flight": counts,
        "arrival_rate_per_s": reals,
    }
)


@pytest.mark.slow
@settings(max_examples=150)
@given(fields=observations)
def test_any_valid_observation_has_features_in_the_space(fields: dict[str, Any]) -> None:
    """Any valid observation has features in the declared space."""
    assert in_space(MODEL, ENCODER.encode_one(make_observation(**fields)))


def test_extreme_cost_models_stay_in_the_space() -> None:
    """Extreme weights, decisions and deadlines give features in the declared space."""
    objective = msgspec.structs.replace(MODEL.objective, latency_per_s=1e6, energy_per_joule=1e6)
    model = msgspec.structs.replace(
        MODEL,
        objective=objective,
        deadline_s=1e-4,
        device_s=(1e3,) * 134,
        uplink_bytes=(1e9,) * 134,
    )
    assert in_space(model, Encoder(model).encode(states(10, seed=6)))


def test_features_carry_over_to_another_time_scale() -> None:
    """If all times are longer by the same factor, features stay the same except rates, delays in
    seconds and costs.
    """
    slow = 3.0
    model = msgspec.structs.replace(
        MODEL,
        **{
            name: tuple(v * slow for v in getattr(MODEL, name))
            for name in ("device_s", "edge_s", "cloud_s")
        },
        overheads=msgspec.structs.replace(
            MODEL.overheads, base_s=0.006, uplink_s=0.003, wan_s=0.0045
        ),
        deadline_s=MODEL.deadline_s * slow,
        uplink_down_bytes_per_s=MODEL.uplink_down_bytes_per_s / slow,
        wan_down_bytes_per_s=MODEL.wan_down_bytes_per_s / slow,
    )
    raw = states(30, seed=7)
    slower = RawState(raw.matrix.copy())
    for name in (
        "device_backlog_s",
        "edge_backlog_s",
        "cloud_backlog_s",
        "edge_age_s",
        "cloud_age_s",
        "uplink_delay_s",
        "wan_delay_s",
        "deadline_s",
    ):
        setattr(slower, name, getattr(raw, name) * slow)

    for name in ("uplink_rate_bytes_per_s", "wan_rate_bytes_per_s", "arrival_rate_per_s"):
        setattr(slower, name, getattr(raw, name) / slow)
    fast, other = ENCODER.encode(raw).candidates, Encoder(model).encode(slower).candidates
    for name in (
        "latency",
        "wait",
        "uplink_s",
        "wan_s",
        "device_imposed",
        "uplink_imposed",
        "edge_imposed",
        "device_s",
        "error",
    ):
        np.testing.assert_allclose(
            fast[:, :, CANDIDATE[name]],
            other[:, :, CANDIDATE[name]],
            rtol=1e-3,
            atol=1e-4,
            err_msg=name,
        )


def test_feature_names_are_unique() -> None:
    """Feature names are unique."""
    names = [field.name for field in STATE_FIELDS + CANDIDATE_FIELDS]
    assert len(set(names)) == len(names)
    assert CANDIDATE_FIELDS[0].name == "extra_cost"


def test_the_state_summarises_the_alternatives() -> None:
    raw = states(50, seed=5)
    features = ENCODER.encode(raw)
    all_allowed = Predictor(MODEL).find_allowed(raw)
    is_local = MODEL.mean("uplink_bytes") == 0
    assert not all_allowed.all()

    for state, candidates, allowed in zip(
        features.state, features.candidates, all_allowed, strict=True
    ):
        column = dict(zip(CANDIDATE, candidates.T, strict=True))
        bottleneck = np.max(
            [column["device_load"], column["edge_load"], column["uplink_load"]], axis=0
        )
        values = {
            "least_miss": column["miss"][allowed],
            "least_error": column["error"][allowed],
            "least_device_load": column["device_load"][allowed],
            "local_extra_cost": column["extra_cost"][allowed & is_local],
            "local_load": column["device_load"][allowed & is_local],
            "offloaded_extra_cost": column["extra_cost"][allowed & ~is_local],
            "offloaded_load": bottleneck[allowed & ~is_local],
            "degraded_load": bottleneck,
            "degraded_error": column["error"].max(keepdims=True),
        }
        for name, among in values.items():
            assert state[STATE[name]] == pytest.approx(
                np.arcsinh(20 * among.min(initial=BOUND)) / 2, abs=1e-5
            ), name


def test_more_cores_lower_the_load_of_a_machine() -> None:
    """The device has four cores. The edge has eight, and a request uses two of them."""
    cores = (Cores(4), Cores(8, speedup=2.0), Cores())
    observation = make_observation(trends=Trends(num_requests=50, gap_s=0.5, recent_gap_s=0.5))
    loads = [CANDIDATE[name] for name in ("device_load", "edge_load", "uplink_load")]

    single = ENCODER.encode_one(observation).candidates[0][:, loads]
    encoder = Encoder(msgspec.structs.replace(MODEL, tier_cores=cores))
    several = encoder.encode_one(observation).candidates[0][:, loads]

    assert single.max(axis=0).min() > 0
    np.testing.assert_allclose(several, single * [1 / 4, 2 / 8, 1], rtol=1e-6)
