"""Tests of predictions against hand-computed values and a sequential reference."""

from __future__ import annotations

import copy
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.envs.cost.action_set import sample_states
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.objective import Objective, compute_cost_terms
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Techniques
from drlctl.runtime.core.routes import estimate_finish_s, make_leg
from drlctl.runtime.energy.model import RadioPower, RadioStates, estimate_request_joules
from drlctl.runtime.messages import Breakdown, Decision, Observation, Outcome
from drlctl.runtime.profiling.profile import Cores, Overheads, Profile
from tests.support.envs.observations import to_observation
from tests.support.envs.predictions import COST_MODEL, PREDICTOR, predicted
from tests.support.envs.profiles import (
    HEADER_BYTES,
    make_fixed_scenario,
    make_observation,
    make_profile,
    make_rich_profile,
    unemulated,
    with_cores,
    with_files,
    with_techniques,
)

# Constants of the profile for the arithmetic below.
BASE_S, UPLINK_OVERHEAD_S, WAN_OVERHEAD_S = 0.002, 0.001, 0.0015
RESULT_BYTES = HEADER_BYTES + 40
UPLINK_DOWN, WAN_DOWN = 2_500_000, 12_500_000
ALL_DEVICE_S, HEAD_S = 0.054, 0.001


def test_a_late_acknowledgement_lengthens_the_queue_of_the_uplink() -> None:
    """A request that is sent at once waits that much longer."""
    on_time, late = (
        predicted(0, 0, make_observation(uplink__overdue_s=overdue_s))["latency_s"]
        for overdue_s in (0.0, 0.04)
    )
    assert late - on_time == pytest.approx(0.04)


@pytest.mark.parametrize(
    ("idle_s", "gap_s", "joules"), [(0.5, 1.0, 1.0), (60.0, 3.0, 6.0), (60.0, 30.0, 20.0 + 0.75)]
)
def test_the_radio_by_hand(idle_s: float, gap_s: float, joules: float) -> None:
    """Sending pays for the tail since the last transmission, at most for one gap between requests,
    and for the tail until the prediction.
    """
    states = RadioStates(promotion_s=0.25, promotion_watts=3.0, tail_s=10.0, tail_watts=2.0)
    radio = Predictor(msgspec.structs.replace(COST_MODEL, radio_power=RadioPower(states=states)))
    raw = RawState.from_observation(make_observation(radio_idle_s=idle_s, deadline_s=5.0))
    raw.recent_gap_s = gap_s
    plain, found = PREDICTOR.predict(raw), radio.predict(raw)
    sends = plain.sending_s > 0
    np.testing.assert_allclose(
        found.energy_joules - plain.energy_joules,
        sends * (joules + 2.0 * (plain.latency_s - plain.sending_s)),
    )


def test_a_copy_of_a_used_predictor_sees_new_observations() -> None:
    """Evaluations with several devices copy policies that have already decided."""
    slow = make_observation(uplink__rate_bytes_per_s=100.0)
    PREDICTOR.predict_one(make_observation())
    np.testing.assert_array_equal(
        copy.deepcopy(PREDICTOR).predict_one(slow).cost, PREDICTOR.predict_one(slow).cost
    )


# ---------------------------------------------------------------- image files


FILES = with_files(make_rich_profile())
FILE_TECHNIQUES = Techniques(codecs=("identity", "int8+zstd"), image_codecs=("webp30",))


def file_model(profile: Profile) -> CostModel:
    """The cost model of a profile with image files."""
    return build_cost_model(profile, with_techniques(make_fixed_scenario(), FILE_TECHNIQUES))


@pytest.mark.slow
@pytest.mark.parametrize("num_bytes", [500, 21_000, 90_000])
def test_a_prediction_is_that_for_files_of_this_size(num_bytes: int) -> None:
    """The prediction for a file equals that of a cost model whose files all have its size."""
    assert FILES.files is not None
    equal = msgspec.structs.replace(
        FILES.files, num_bytes=dict.fromkeys(("validation", "test"), (num_bytes,) * 200)
    )
    states = sample_states(COST_MODEL, 50, np.random.default_rng(0))
    states.file_bytes = np.full(50, float(num_bytes))
    model = file_model(FILES)
    got, due = (
        Predictor(each).predict(states)
        for each in (model, file_model(msgspec.structs.replace(FILES, files=equal)))
    )
    assert model.files is not None
    assert num_bytes != model.files.mean_bytes
    for name in ("latency_s", "miss", "energy_joules", "cost", "sending_s", "wait_s"):
        np.testing.assert_allclose(
            getattr(got, name), getattr(due, name), rtol=1e-9, atol=1e-12, err_msg=name
        )


def test_a_small_file_earns_nothing_from_the_requests_behind_it() -> None:
    states = sample_states(COST_MODEL, 50, np.random.default_rng(0))
    states.file_bytes = np.full(50, 500.0)
    states.arrival_rate_per_s = np.full(50, 30.0)
    states.uplink_rate_bytes_per_s = np.full(50, 5e3)
    predictor = Predictor(file_model(FILES))
    timeline = predictor.run(states)
    assert (predictor.compute_queue_cost(timeline) >= timeline.cost).all()


def test_a_file_is_sent_as_it_came_by_hand() -> None:
    """A file of 30 kB to the edge takes its own time on the uplink and in the edge's decoder;
    webp30 costs time on the device.
    """
    model = file_model(FILES)
    prediction = Predictor(model).predict_one(
        make_observation(file_bytes=30_000, uplink__rate_bytes_per_s=1e6)
    )

    def latency_s(cuts: tuple[int, int], codec: str) -> float:
        index = model.find(
            Decision(model="digits-cnn", variant="fp32", cuts=cuts, exit=2, codec=codec)
        )
        return float(prediction.latency_s[index])

    link_s = BASE_S + 2 * 0.010 + UPLINK_OVERHEAD_S + RESULT_BYTES / UPLINK_DOWN
    edge_s = (ALL_DEVICE_S + HEAD_S) / 6
    assert latency_s((0, 7), "identity") == pytest.approx(
        link_s + (30_000 + 160) / 1e6 + (0.002 + 30_000 * 1e-7) / 6 + edge_s
    )
    encoding_s = 0.002 + 30_000 * 1e-7 + 0.003
    assert latency_s((0, 7), "webp30") == pytest.approx(
        link_s + encoding_s + (1500 + HEADER_BYTES) / 1e6 + 0.001 / 6 + edge_s
    )


def test_pixels_are_sent_with_their_own_size_and_not_decoded() -> None:
    """Against a file of the same size, they save the time and the energy of its decoding."""
    model = file_model(FILES)
    file, pixels = (
        Predictor(model).predict_one(
            make_observation(uplink__rate_bytes_per_s=1e6, **{kind: 150_000})
        )
        for kind in ("file_bytes", "tensor_bytes")
    )
    decode_s = 0.002 + 150_000 * 1e-7
    on_device, on_edge = (
        model.find(decision) for decision in FILES.list_tier_decisions("fp32")[:2]
    )
    assert (
        pixels.sending_s[on_edge] == file.sending_s[on_edge] == pytest.approx((150_000 + 160) / 1e6)
    )
    assert (file.latency_s - pixels.latency_s)[[on_device, on_edge]] == pytest.approx(
        [decode_s, decode_s / 6]
    )
    joules = model.compute_power.compute_above_idle_joules(decode_s)
    assert (file.cost - pixels.cost)[on_device] == pytest.approx(4 * decode_s + 0.2 * joules)
    device_s, edge_s, sending_s = (
        ALL_DEVICE_S + HEAD_S,
        (ALL_DEVICE_S + HEAD_S) / 6,
        pixels.sending_s[on_edge],
    )
    assert pixels.imposed_s[[on_device, on_edge]] == pytest.approx(
        [15 * device_s**2 / 2, 15 * (sending_s**2 + edge_s**2) / 2]
    )


def test_several_cores_by_hand() -> None:
    """A request that finds a backlog has one thread, and adds one core's share of that time to the
    backlog.
    """
    model = build_cost_model(
        with_cores(make_profile(), Cores(4, 1.5)), unemulated(make_fixed_scenario())
    )
    index = model.find(Decision(model="digits-cnn", variant="fp32", cuts=(7, 7), exit=2))
    idle, busy = (
        Predictor(model).predict_one(make_observation(device__backlog_s=backlog_s))
        for backlog_s in (0.0, 0.05)
    )
    alone_s = ALL_DEVICE_S + HEAD_S
    assert (idle.latency_s[index], busy.latency_s[index]) == pytest.approx(
        (BASE_S + alone_s, BASE_S + 0.05 + 1.5 * alone_s)
    )
    assert busy.device_s[index] == pytest.approx(0.05 + 1.5 * alone_s)
    added_s = 1.5 * alone_s / 4
    assert busy.imposed_s[index] == pytest.approx(15 * added_s * (0.05 + added_s / 2))


def test_codecs_are_offered_where_they_have_an_effect() -> None:
    """Codecs for images need a decision that sends the input, and codecs for tensors one that sends
    tensors.
    """
    cuts = {
        codec: {
            decision.cuts for decision in file_model(FILES).decisions if decision.codec == codec
        }
        for codec in ("int8+zstd", "webp30")
    }
    assert {p for p, _ in cuts["webp30"]} == {0}
    assert (0, 0) not in cuts["int8+zstd"]
    assert (0, 7) not in cuts["int8+zstd"]
    assert {(0, 3), (3, 7)} <= cuts["int8+zstd"]


# ---------------------------------------------------------------- by hand


def test_device_only_by_hand() -> None:
    """Device-only takes the base time, the device's backlog and all stages, and no radio energy."""
    got = predicted(
        7,
        7,
        make_observation(
            device__backlog_s=0.020, edge__backlog_s=9.0, uplink__outstanding_bytes=1e6
        ),
    )
    latency_s = BASE_S + 0.020 + ALL_DEVICE_S + HEAD_S  # 0.077
    joules = (7.3 - 2.56) * (ALL_DEVICE_S + HEAD_S)  # computing above idle
    assert got["latency_s"] == pytest.approx(latency_s) == pytest.approx(0.077)
    assert got["device_s"] == pytest.approx(0.020 + 0.055)
    assert got["energy_joules"] == pytest.approx(joules)
    assert got["miss"] == 0.0
    assert got["cost"] == pytest.approx(4.0 * latency_s + 2.0 * 0.03 + 0.2 * joules)


def test_edge_only_by_hand() -> None:
    """Edge-only waits for the uplink's queue and for the edge's remaining backlog on arrival."""
    observation = make_observation(
        device__backlog_s=5.0,  # not used
        uplink__rate_bytes_per_s=100_000.0,
        uplink__outstanding_bytes=2_000.0,
        uplink__delay_s=0.010,
        edge__backlog_s=0.200,
        edge__age_s=0.030,
    )
    got = predicted(0, 7, observation)
    wait_uplink_s = 2_000 / 100_000  # 0.020
    sending_s = (4096 + HEADER_BYTES) / 100_000  # 0.04396
    at_edge_s = wait_uplink_s + sending_s + 0.010 + UPLINK_OVERHEAD_S  # 0.07496
    wait_edge_s = 0.200 - at_edge_s  # 0.12504; the report's age changes nothing
    edge_s = (ALL_DEVICE_S + HEAD_S) / 6
    back_s = RESULT_BYTES / UPLINK_DOWN + 0.010
    assert got["latency_s"] == pytest.approx(BASE_S + at_edge_s + wait_edge_s + edge_s + back_s)
    assert got["edge_s"] == pytest.approx(wait_edge_s + edge_s)
    assert got["uplink_s"] == pytest.approx(at_edge_s + back_s)
    assert got["wait_s"] == pytest.approx(wait_uplink_s + wait_edge_s)
    assert got["sending_s"] == pytest.approx(sending_s)
    assert got["device_s"] == got["wan_s"] == got["cloud_s"] == 0.0
    slope = 438.39e-3 * 8 / 1e6
    assert got["energy_joules"] == pytest.approx(
        slope * (4096 + HEADER_BYTES) + 1.28804 * sending_s
    )


def test_cloud_only_by_hand() -> None:
    """Cloud-only crosses both links and waits in their queues, but not for the edge's processor."""
    observation = make_observation(
        edge__backlog_s=3.0,  # not used: it only relays
        wan__rate_bytes_per_s=1_000_000.0,
        wan__outstanding_bytes=60_000.0,
        wan__delay_s=0.030,
        cloud__backlog_s=0.150,
        cloud__age_s=0.010,
    )
    got = predicted(0, 0, observation)
    size = 4096 + HEADER_BYTES
    at_wan_s = size / 400_000 + 0.010 + UPLINK_OVERHEAD_S  # 0.02199
    wait_wan_s = 60_000 / 1_000_000 - at_wan_s  # 0.03801
    at_cloud_s = at_wan_s + wait_wan_s + size / 1_000_000 + 0.030 + WAN_OVERHEAD_S  # 0.095896
    wait_cloud_s = 0.150 - at_cloud_s  # 0.054104
    cloud_s = (ALL_DEVICE_S + HEAD_S) / 20
    back_s = RESULT_BYTES / WAN_DOWN + 0.030 + RESULT_BYTES / UPLINK_DOWN + 0.010
    assert got["latency_s"] == pytest.approx(BASE_S + at_cloud_s + wait_cloud_s + cloud_s + back_s)
    assert got["edge_s"] == 0.0
    assert got["cloud_s"] == pytest.approx(wait_cloud_s + cloud_s)
    assert got["wait_s"] == pytest.approx(wait_wan_s + wait_cloud_s)


def test_edge_device_split_by_hand() -> None:
    """The uplink's queue and the edge's backlog shrink while the device computes."""
    observation = make_observation(
        device__backlog_s=0.020, uplink__outstanding_bytes=28_000.0, edge__backlog_s=0.100
    )
    got = predicted(3, 7, observation)
    at_uplink_s = 0.020 + 0.012 + 0.010 + 0.008  # 0.050
    wait_uplink_s = 28_000 / 400_000 - at_uplink_s  # 0.070 - 0.050
    sending_s = (12288 + HEADER_BYTES) / 400_000  # 0.03147
    at_edge_s = at_uplink_s + wait_uplink_s + sending_s + 0.010 + UPLINK_OVERHEAD_S  # 0.11247
    assert at_edge_s > 0.100  # so there is no wait at the edge
    edge_s = (0.009 + 0.006 + 0.005 + 0.004 + HEAD_S) / 6
    back_s = RESULT_BYTES / UPLINK_DOWN + 0.010
    assert got["latency_s"] == pytest.approx(BASE_S + at_edge_s + edge_s + back_s)
    assert got["wait_s"] == pytest.approx(0.020 + wait_uplink_s)


def test_three_tiers_by_hand() -> None:
    """With idle queues, the latency is the sum of compute, sending and delays."""
    got = predicted(1, 2, make_observation(), exit=0, variant="int8")
    up, wan = 65536 // 4 + HEADER_BYTES, 32768 // 4 + HEADER_BYTES
    latency_s = (
        BASE_S
        + 0.012 / 2
        + (up / 400_000 + 0.010 + UPLINK_OVERHEAD_S)
        + 0.010 / 2 / 6
        + (wan / 2_500_000 + 0.0275 + WAN_OVERHEAD_S)
        + (0.008 + HEAD_S) / 2 / 20
        + (RESULT_BYTES / WAN_DOWN + 0.0275 + RESULT_BYTES / UPLINK_DOWN + 0.010)
    )
    assert got["latency_s"] == pytest.approx(latency_s)
    assert got["wait_s"] == 0.0


def test_a_predicted_miss_is_charged_like_a_failure() -> None:
    """A predicted miss costs the latency up to the deadline, the miss, an error, and the energy to
    send everything.
    """
    got = predicted(0, 7, make_observation(deadline_s=0.25, uplink__rate_bytes_per_s=1_000.0))
    assert got["latency_s"] > 4.0
    assert got["sending_s"] == pytest.approx(4.396)
    joules = 438.39e-3 * 8 / 1e6 * 4396 + 1.28804 * 4.396
    assert got["miss"] == 1.0
    assert got["energy_joules"] == pytest.approx(joules)
    assert got["cost"] == pytest.approx(4.0 * 0.25 + 1.0 + 2.0 * 1.0 + 0.2 * joules)


def test_imposed_delay_by_hand() -> None:
    """The imposed delay is the arrival rate times the area that the request adds under each falling
    backlog.
    """
    observation = make_observation(
        arrival_rate_per_s=20.0,
        device__backlog_s=0.05,
        edge__backlog_s=0.04,
        edge__age_s=0.01,
        uplink__outstanding_bytes=4_000.0,
    )
    device_s, edge_s, sending_s = (
        0.022,
        (0.008 + 0.009 + 0.006 + 0.005 + 0.004 + 0.001) / 6,
        (32768 + HEADER_BYTES) / 400_000,
    )
    expected_s = 20 * (
        device_s * (0.05 + device_s / 2)
        + sending_s * (0.01 + sending_s / 2)
        + edge_s * (0.04 + edge_s / 2)
    )
    assert predicted(2, 7, observation)["imposed_s"] == pytest.approx(expected_s)


# ---------------------------------------------------------------- against a plain reference


def reference(model: CostModel, index: int, observation: Observation) -> dict[str, float]:
    """One decision's times, computed queue by queue."""
    (p, q), end = model.decisions[index].cuts, model.exit_ends[model.decisions[index].exit]
    device, edge, cloud = observation.nodes
    uplink, wan = observation.links
    now_s = wait_s = back_s = 0.0
    if p > 0:
        wait_s += device.backlog_s
        now_s += device.backlog_s + model.device_s[index]
    if p < end:
        queued_s = max(0.0, uplink.outstanding_bytes / uplink.rate_bytes_per_s - now_s)
        wait_s += queued_s
        now_s += (
            queued_s
            + model.uplink_bytes[index] / uplink.rate_bytes_per_s
            + uplink.delay_s
            + model.overheads.uplink_s
        )
        back_s += uplink.expect_response_s(observation.response_bytes) + uplink.delay_s
    if p < q:
        queued_s = max(0.0, edge.backlog_s - now_s)
        wait_s += queued_s
        now_s += queued_s + model.edge_s[index]
    if q < end:
        queued_s = max(0.0, wan.outstanding_bytes / wan.rate_bytes_per_s - now_s)
        wait_s += queued_s
        now_s += (
            queued_s
            + model.wan_bytes[index] / wan.rate_bytes_per_s
            + wan.delay_s
            + model.overheads.wan_s
        )
        queued_s = max(0.0, cloud.backlog_s - now_s)
        wait_s += queued_s
        now_s += queued_s + model.cloud_s[index]
        back_s += wan.expect_response_s(observation.response_bytes) + wan.delay_s
    return {"latency_s": model.overheads.base_s + now_s + back_s, "wait_s": wait_s}


def random_observations(num: int, seed: int) -> list[Observation]:
    raw = sample_states(COST_MODEL, num, np.random.default_rng(seed))
    return [
        to_observation(raw, i, request_id=i, model=COST_MODEL.model, at_s=0.0) for i in range(num)
    ]


def test_every_decision_agrees_with_the_reference() -> None:
    """The matrix form agrees with the sequential reference in any state."""
    observations = random_observations(60, seed=1)
    prediction = PREDICTOR.predict(RawState.from_observations(observations))
    for row, observation in enumerate(observations):
        expected = [
            reference(COST_MODEL, index, observation) for index in range(COST_MODEL.num_decisions)
        ]
        for name in ("latency_s", "wait_s"):
            np.testing.assert_allclose(
                getattr(prediction, name)[row], [e[name] for e in expected], rtol=1e-9, atol=1e-12
            )


def test_costs_are_the_rewards_terms() -> None:
    """The cost is that of an outcome with the predicted latency, plus the expected error."""
    objective = Objective(
        latency_per_s=3.0,
        miss=0.7,
        error=1.3,
        energy_per_joule=0.4,
        uplink_per_byte=1e-5,
        leakage=0.2,
        memory_per_byte=1e-9,
    )
    model = msgspec.structs.replace(COST_MODEL, objective=objective)
    observation = make_observation(uplink__rate_bytes_per_s=2e6, deadline_s=5.0)
    prediction = Predictor(model).predict_one(observation)
    memory = tuple(make_profile().memory_bytes.values())
    for index, decision in enumerate(model.decisions):
        latency_s, sending_s = (
            float(prediction.latency_s[index]),
            float(prediction.sending_s[index]),
        )
        joules = estimate_request_joules(
            model.compute_power,
            model.radio_power,
            model.device_s[index],
            model.uplink_bytes[index],
            sending_s,
        )
        outcome = Outcome(
            request_id=1,
            status="ok",
            decision=decision,
            latency_s=latency_s,
            breakdown=Breakdown(
                compute_s=(model.device_s[index], model.edge_s[index], model.cloud_s[index])
            ),
            energy_joules=joules,
            link_bytes=(int(model.uplink_bytes[index]), int(model.wan_bytes[index])),
            leakage=model.leakage[index],
            memory_bytes=(memory[0], memory[1], memory[2]),
        )
        expected = (
            sum(compute_cost_terms(objective, outcome).values()) + 1.3 * model.expected_error[index]
        )
        assert prediction.cost[index] == pytest.approx(expected)


def test_parts_tile_the_latency() -> None:
    """Base time and the parts of the prediction sum to the latency."""
    prediction = PREDICTOR.predict(sample_states(COST_MODEL, 200, np.random.default_rng(2)))
    parts = (
        prediction.device_s
        + prediction.uplink_s
        + prediction.edge_s
        + prediction.wan_s
        + prediction.cloud_s
    )
    np.testing.assert_allclose(BASE_S + parts, prediction.latency_s, rtol=1e-12)


def test_blocks_and_single_observations_agree() -> None:
    """Predictions for many states, in several blocks, equal those for each state alone."""
    raw = sample_states(COST_MODEL, 1200, np.random.default_rng(3))
    whole = PREDICTOR.predict(raw)
    for index in (0, 488, 489, 1199):
        one = PREDICTOR.predict_one(
            to_observation(raw, index, request_id=0, model=COST_MODEL.model, at_s=0.0)
        )
        for name in whole.__struct_fields__:
            np.testing.assert_allclose(
                getattr(whole, name)[index],
                getattr(one, name),
                rtol=1e-12,
                atol=1e-15,
                err_msg=name,
            )


def test_results_are_not_overwritten_by_the_next_call() -> None:
    """A later call does not change returned predictions."""
    first = PREDICTOR.predict_one(make_observation())
    kept = first.latency_s.copy()
    PREDICTOR.predict_one(make_observation(device__backlog_s=1.0))
    np.testing.assert_array_equal(first.latency_s, kept)


def test_allowed_follows_reachability() -> None:
    """Without the edge only device-only is allowed, and without the cloud only decisions that end
    at the edge.
    """
    ends = [COST_MODEL.exit_ends[d.exit] for d in COST_MODEL.decisions]
    at_home = [d.cuts[0] == end for d, end in zip(COST_MODEL.decisions, ends, strict=True)]
    near = [d.cuts[1] == end for d, end in zip(COST_MODEL.decisions, ends, strict=True)]
    assert PREDICTOR.predict_one(make_observation()).allowed.all()
    np.testing.assert_array_equal(
        PREDICTOR.predict_one(make_observation(edge__reachable=False)).allowed, at_home
    )
    np.testing.assert_array_equal(
        PREDICTOR.predict_one(make_observation(cloud__reachable=False)).allowed, near
    )


# ---------------------------------------------------------------- properties

seconds = st.floats(0, 2)
rates = st.floats(1e3, 1e8)
states = st.fixed_dictionaries(
    {
        "device__backlog_s": seconds,
        "edge__backlog_s": seconds,
        "edge__age_s": seconds,
        "cloud__backlog_s": seconds,
        "cloud__age_s": seconds,
        "uplink__rate_bytes_per_s": rates,
        "uplink__outstanding_bytes": st.floats(0, 1e6),
        "uplink__delay_s": st.floats(0, 0.2),
        "wan__rate_bytes_per_s": rates,
        "wan__outstanding_bytes": st.floats(0, 1e6),
        "wan__delay_s": st.floats(0, 0.2),
        "deadline_s": st.floats(0.01, 2),
    }
)
RISING = (
    "device__backlog_s",
    "edge__backlog_s",
    "cloud__backlog_s",
    "uplink__outstanding_bytes",
    "uplink__delay_s",
    "wan__delay_s",
)
FALLING = ("uplink__rate_bytes_per_s", "wan__rate_bytes_per_s")


@pytest.mark.slow
@settings(max_examples=60)
@given(state=states, name=st.sampled_from(RISING + FALLING), factor=st.floats(1, 100))
def test_latency_is_monotonic(state: dict[str, Any], name: str, factor: float) -> None:
    """Latency never falls with more backlog, outstanding bytes or delay, and never rises with a
    faster link.
    """
    less, more = (
        PREDICTOR.predict_one(make_observation(**{**state, name: value}))
        for value in (state[name], state[name] * factor + 0.001)
    )
    if name in FALLING:
        less, more = more, less
    assert (more.latency_s >= less.latency_s - 1e-9).all()


@pytest.mark.slow
@settings(max_examples=60)
@given(state=states)
def test_costs_are_bounded_and_waits_are_part_of_the_latency(state: dict[str, Any]) -> None:
    """No cost exceeds that of a failure at the deadline, and waiting times are between 0 and the
    latency.
    """
    observation = make_observation(**state)
    prediction = PREDICTOR.predict_one(observation)
    worst = 4.0 * observation.deadline_s + 1.0 + 2.0 + 0.2 * prediction.energy_joules
    assert (prediction.cost <= worst + 1e-9).all()
    assert (prediction.cost >= 0).all()
    assert (prediction.wait_s >= 0).all()
    assert (prediction.wait_s <= prediction.latency_s).all()
    assert (
        (prediction.miss >= 0.5 * (prediction.latency_s > observation.deadline_s))
        & (prediction.miss <= 1)
    ).all()


def test_extreme_links_stay_finite() -> None:
    """A dead link, a huge queue and a deadline of 0 give finite predictions."""
    prediction = PREDICTOR.predict_one(
        make_observation(
            uplink__rate_bytes_per_s=0.0,
            wan__rate_bytes_per_s=0.0,
            uplink__outstanding_bytes=1e300,
            edge__backlog_s=1e300,
            deadline_s=0.0,
        )
    )
    for name in prediction.__struct_fields__:
        assert np.isfinite(getattr(prediction, name)).all(), name
    assert prediction.miss.all()


@pytest.mark.parametrize("files", [False, True])
def test_other_machines_are_predicted_like_a_cost_model_of_theirs(*, files: bool) -> None:
    """A prediction for the usual machines in between leaves nothing behind."""
    model = build_cost_model(
        with_files(make_rich_profile()) if files else make_profile(), make_fixed_scenario()
    )
    theirs = msgspec.structs.replace(
        model.slowed({"device": 1.7, "edge": 0.4, "cloud": 1.0}),
        tier_cores=(Cores(2), Cores(3), Cores()),
    )
    raw = sample_states(model, 40, np.random.default_rng(1))
    raw.contention = np.full((5, 40), 0.7)
    predictor = Predictor(model)
    usual = predictor.compute_queue_cost(predictor.run(raw))
    expected = Predictor(theirs).compute_queue_cost(Predictor(theirs).run(raw))
    raw.machines = np.tile([[0.4], [1.7], [3], [2]], 40)
    np.testing.assert_allclose(predictor.compute_queue_cost(predictor.run(raw)), expected)
    raw.machines = None
    np.testing.assert_array_equal(predictor.compute_queue_cost(predictor.run(raw)), usual)


def test_it_equals_the_time_of_a_route() -> None:
    """Rules that choose a route use `estimate_finish_s`, which knows no overheads."""
    model = msgspec.structs.replace(
        COST_MODEL, overheads=Overheads(base_s=0.0, uplink_s=0.0, wan_s=0.0), result_bytes=0.0
    )
    raw = sample_states(model, 20, np.random.default_rng(2))
    raw.machines = np.tile([[1.5], [1], [0], [0]], 20)
    predicted = Predictor(model).predict(raw).latency_s
    for state in range(20):
        seen = to_observation(raw, state, request_id=0, model=model.model, at_s=0.0)
        edge, cloud = (
            make_leg(seen.links[0], seen.nodes[1].backlog_s, 1.5),
            make_leg(seen.links[1], seen.nodes[2].backlog_s, 1.0),
        )
        for path in range(model.num_decisions):
            at_s = seen.nodes[0].backlog_s + model.device_s[path] if model.device_s[path] else 0.0
            back_s = 0.0
            for leg, sent, work in (
                (edge, model.uplink_bytes, model.edge_s),
                (cloud, model.wan_bytes, model.cloud_s),
            ):
                if sent[path]:
                    at_s = estimate_finish_s(leg, at_s, sent[path], work[path])
                    back_s += leg.delay_s
            assert at_s + back_s == pytest.approx(predicted[state, path])


@pytest.mark.parametrize(
    "size", [{"file_bytes": 100}, {"file_bytes": 1_000_000}, {"tensor_bytes": 600_000}], ids=str
)
def test_the_parts_follow_the_size_of_the_image_and_add_up_to_the_latency(
    size: dict[str, int],
) -> None:
    model = build_cost_model(with_files(make_profile()), make_fixed_scenario())
    idle = msgspec.structs.replace(make_observation(), **size)
    parts = Predictor(model).predict_one(idle)
    assert (
        BASE_S + parts.device_s + parts.uplink_s + parts.edge_s + parts.wan_s + parts.cloud_s
        == pytest.approx(parts.latency_s)
    )
    for name in ("device_s", "edge_s", "cloud_s"):
        change_s = (
            model.per_file_byte[name] * (idle.file_bytes - model.files.mean_bytes)
            if idle.file_bytes
            else -model.decoding_s[name]
        )
        assert getattr(parts, name) == pytest.approx(getattr(model, name) + change_s, abs=1e-9)


@pytest.mark.parametrize("scale", [0.1, 3.0])
def test_a_scaled_input_is_predicted_like_a_model_with_scaled_times_and_bytes(scale: float) -> None:
    replace = msgspec.structs.replace
    model = replace(
        COST_MODEL,
        tier_cores=(Cores(4, 2.0),) * 3,
        objective=Objective(uplink_per_byte=1e-6, wan_per_byte=1e-6),
    )
    scaled = replace(
        model,
        **{
            name: tuple(scale * value for value in getattr(model, name))
            for name in model.per_file_byte
        },
    )
    busy = make_observation(
        device__backlog_s=0.02,
        edge__backlog_s=0.05,
        cloud__backlog_s=0.1,
        uplink__outstanding_bytes=9000,
    )
    typical = replace(busy, contention=(1.0, 1.0, 1.0))
    encoder = Encoder(model)
    both = encoder.encode(
        RawState.from_observations([replace(typical, input_scale=scale), typical])
    ).candidates
    np.testing.assert_allclose(both[:1], Encoder(scaled).encode_one(typical).candidates, atol=1e-4)
    np.testing.assert_allclose(
        both[:1], encoder.encode_one(replace(typical, input_scale=scale)).candidates, atol=1e-4
    )
    np.testing.assert_allclose(both[1:], encoder.encode_one(typical).candidates, atol=1e-4)


def test_the_known_bytes_of_a_scaled_image_are_not_scaled_again() -> None:
    model = file_model(FILES)
    one = make_observation(tensor_bytes=150_000)
    four = msgspec.structs.replace(one, tensor_bytes=600_000, input_scale=4.0)
    small, large = map(Predictor(model).predict_one, (one, four))
    on_device = model.find(FILES.list_tier_decisions("fp32")[0])
    assert large.sending_s == pytest.approx(4 * small.sending_s)
    assert large.energy_joules[on_device] == pytest.approx(4 * small.energy_joules[on_device])


def test_a_packed_input_counts_with_its_size_where_it_is_sent() -> None:
    states = RawState.from_observations([make_observation(tensor_bytes=100), make_observation()])
    packed_s, raw_s = Predictor(COST_MODEL).predict(states).sending_s
    sends_input = [decision.cuts[0] == 0 for decision in COST_MODEL.decisions]
    assert raw_s == pytest.approx(Predictor(COST_MODEL).predict_one(make_observation()).sending_s)
    assert packed_s == pytest.approx(
        np.where(sends_input, 100 / states.uplink_rate_bytes_per_s[0], raw_s)
    )
