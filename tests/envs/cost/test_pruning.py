"""The rules of thumb with which heuristics discard decisions."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.pruning import Pruning
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.messages import Decision
from tests.support.envs.predictions import COST_MODEL
from tests.support.envs.profiles import make_observation

END = COST_MODEL.exit_ends[2]
PREDICTOR = Predictor(COST_MODEL)
BUSY = {"mean_gap_s": 0.1, "edge_num_own": 2, "uplink_rate_bytes_per_s": 1e6}


@pytest.mark.parametrize(
    ("changes", "cuts"),
    [
        ({}, [1]),
        ({"mean_gap_s": 0.6}, [1, 2]),
        ({"uplink_rate_bytes_per_s": 5e5}, [1, 2]),
        ({"uplink_overdue_s": 0.5}, [1, 2, END]),
        ({"edge_num_own": 0, "edge_backlog_s": 0.5}, [1, 2, END]),
        ({"uplink_delay_s": 6.0}, [END]),
        ({"mean_neighbours_load": 0.5}, [1, 2, END]),
    ],
)
def test_the_device_computes_no_more_than_for_the_highest_throughput(
    changes: dict[str, float], cuts: list[int]
) -> None:
    """The bottlenecks are the link with 0.14 s, and the device with 0.2 and 0.4 s."""
    model = COST_MODEL.restrict(
        [
            Decision(model="digits-cnn", variant="fp32", cuts=(cut, END), exit=2)
            for cut in (1, 2, END)
        ]
    )
    objective = replace(model.objective, energy_per_joule=0.0)
    predictor = Predictor(
        replace(
            model, device_s=(0.1, 0.2, 0.4), uplink_bytes=(140e3, 70e3, 0.0), objective=objective
        )
    )
    raw = RawState.from_observation(make_observation(deadline_s=10.0))
    for name, value in (BUSY | changes).items():
        setattr(raw, name, value)

    kept = Pruning(predictor).find_unpruned(raw, predictor.run(raw))[:, 0]
    assert [
        each.cuts[0] for each, is_kept in zip(model.decisions, kept, strict=True) if is_kept
    ] == cuts


def is_kept_by_pruning(cuts: tuple[int, int], **state: float) -> bool:
    raw = RawState.from_observation(make_observation(**state))
    action = COST_MODEL.find(Decision(model="digits-cnn", variant="fp32", cuts=cuts, exit=2))
    return bool(Pruning(PREDICTOR).find_unpruned(raw, PREDICTOR.run(raw))[action, 0])


def test_a_cut_that_only_adds_time_and_bytes_is_pruned() -> None:
    assert is_kept_by_pruning((0, END), deadline_s=10.0)
    assert not is_kept_by_pruning((1, END), deadline_s=10.0)


def test_a_late_decision_is_pruned_unless_all_are_late() -> None:
    assert not is_kept_by_pruning((END, END), device__backlog_s=10.0)
    assert is_kept_by_pruning((END, END), deadline_s=1e-4)


@pytest.mark.parametrize(
    ("link_share", "error_price", "is_allowed"),
    [(0.9, 1000, False), (1.2, 1000, True), (0.9, 0, True)],
)
def test_a_dearer_encoding_is_allowed_only_if_the_link_is_the_bottleneck(
    link_share: float, error_price: float, *, is_allowed: bool
) -> None:
    """`link_share`: the time of the plain upload, relative to that on the edge.

    The encoding is faster in all cases.
    """
    scenario, profile = resolve(
        load_scenario(
            "grocery", settings=["topology.edge.full_model_s=0.3", f"objective.error={error_price}"]
        ),
        None,
    )
    plain = profile.list_tier_decisions("fp32")[1]
    predictor = Predictor(
        build_cost_model(profile, scenario, [plain, replace(plain, codec="jpeg10")])
    )
    raw = RawState.from_observation(
        make_observation(
            deadline_s=10.0, uplink__rate_bytes_per_s=profile.input_bytes / (0.3 * link_share)
        )
    )
    timeline = predictor.run(raw)
    assert timeline.latency_s[1] < timeline.latency_s[0]
    assert Pruning(predictor).find_unpruned(raw, timeline)[:, 0].tolist() == [True, is_allowed]
    assert Encoder(predictor.cost_model).encode(raw).mask[0].tolist() == [True, is_allowed], (
        "the action mask has this rule too"
    )


def test_the_action_mask_has_no_detour_but_leaves_late_decisions_to_the_agent() -> None:
    mask = (
        Encoder(COST_MODEL)
        .encode_one(make_observation(device__backlog_s=10.0, deadline_s=5.0))
        .mask[0]
    )
    local, detour = (
        COST_MODEL.find(Decision(model="digits-cnn", variant="fp32", cuts=(cut, END), exit=2))
        for cut in (END, 1)
    )
    assert (mask[local], mask[detour]) == (True, False)
