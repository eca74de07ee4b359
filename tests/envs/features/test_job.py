"""Tests of the features of a concurrent training job."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_valid_decisions
from drlctl.envs.cost.training_job import JobTraits
from drlctl.envs.features.encoder import Encoder, list_state_fields
from drlctl.envs.features.job import JOB_FIELDS, TAU_FIELDS
from drlctl.envs.observation_batch import JOB_ROWS, RawState, make_job_column
from drlctl.runtime.errors import InvalidInput, InvalidProfile
from drlctl.runtime.messages import JobView
from tests.support.envs.busy import busy_scenario
from tests.support.envs.job_views import TRAITS, VIEW
from tests.support.envs.observations import job_view, to_observation
from tests.support.envs.profiles import make_profile


def encoder(traits: JobTraits | None = TRAITS) -> Encoder:
    """An encoder for a few decisions."""
    scenario = busy_scenario()
    profile = make_profile(scenario)
    return Encoder(
        msgspec.structs.replace(
            build_cost_model(profile, scenario, list_valid_decisions(profile)[:5]), job=traits
        )
    )


def idle(*views: JobView) -> RawState:
    """States of an idle system, one for each view of the job."""
    raw = RawState.empty(len(views) or 1)
    raw.deadline_s, raw.uplink_rate_bytes_per_s, raw.wan_rate_bytes_per_s = 0.3, 1e6, 1e6
    raw.job = np.concatenate([make_job_column(view) for view in views], axis=1) if views else None
    return raw


def test_a_view_comes_back_from_its_column() -> None:
    """A view of the job survives the conversion to an array and back."""
    assert set(JOB_ROWS) == set(JobView.__struct_fields__)
    assert job_view(make_job_column(VIEW), 0) == VIEW
    observed = to_observation(idle(VIEW), 0, request_id=1, model="m", at_s=0.0)
    assert observed.job == VIEW
    restored = RawState.from_observation(observed).job
    assert restored is not None
    np.testing.assert_array_equal(restored, make_job_column(VIEW))


def test_features_are_those_of_their_table_by_hand() -> None:
    """The job's features and those of each tau have hand-computed values."""
    features = encoder().encode(idle(VIEW))
    assert features.taus is not None
    state = dict(
        zip(
            (field.name for field in JOB_FIELDS),
            features.state[0, -len(JOB_FIELDS) :].tolist(),
            strict=True,
        )
    )
    assert state["job_rounds"] == pytest.approx(np.log(4) / 2)
    assert state["job_steps"] == pytest.approx(0.8)
    assert state["job_since"] == pytest.approx(np.log(3) / 2)
    assert state["job_log_loss"] == pytest.approx(np.log(0.5) / 2)
    assert state["job_drift"] == pytest.approx(0.4)
    assert state["job_drop"] == pytest.approx(4 * 0.25 / 1.25)
    of_twenty = dict(
        zip((field.name for field in TAU_FIELDS), features.taus[0, 2].tolist(), strict=True)
    )
    assert of_twenty["log_tau"] == pytest.approx(np.log(20) / 2)
    assert of_twenty["log_change"] == pytest.approx(np.log(4) / 2)
    assert of_twenty["send"] == pytest.approx(np.log(2) / 2)
    assert of_twenty["uplink_share"] == pytest.approx(0.3 / 2.3)
    assert features.taus[0, :, 0].argmin() == TRAITS.default_row


def test_features_lie_in_their_space() -> None:
    """Features lie in their space for an unknown job and for extreme values."""
    wild = msgspec.structs.replace(
        VIEW,
        loss=1e30,
        loss_drop=-1e30,
        since_s=1e9,
        outstanding_bytes=1e12,
        tau=100,
        tau_due=False,
    )
    for raw in (idle(), idle(VIEW), idle(wild)):
        one = encoder()
        features = {name: array[0] for name, array in one.encode(raw).as_dict().items()}
        assert one.space.contains(features)


def test_a_tau_is_chosen_where_one_is_due_and_nowhere_else() -> None:
    """The mask allows all values of tau when one is due, and else only the job's initial one."""
    settled = msgspec.structs.replace(VIEW, tau_due=False)
    mask = encoder().encode(idle(VIEW, settled)).tau_mask
    assert mask is not None
    assert mask.tolist() == [[True, True, True], [False, True, False]]
    unseen = encoder().encode(idle()).tau_mask
    assert unseen is not None
    assert unseen.tolist() == [[False, True, False]]
    without, with_job = encoder(None), encoder()
    assert without.encode(idle()).taus is None
    assert len(list_state_fields(with_job.cost_model)) - len(
        list_state_fields(without.cost_model)
    ) == len(JOB_FIELDS)
    np.testing.assert_array_equal(
        without.encode(idle()).state, with_job.encode(idle(VIEW)).state[:, : -len(JOB_FIELDS)]
    )


def test_observations_tell_of_a_job_or_do_not() -> None:
    """A batch of observations with and without a job is refused."""
    with_view, without_view = (
        to_observation(raw, 0, request_id=1, model="m", at_s=0.0) for raw in (idle(VIEW), idle())
    )
    both = RawState.from_observations([with_view, with_view]).job
    assert both is not None
    assert both.shape == (len(JOB_ROWS), 2)
    with pytest.raises(InvalidInput, match="1 of 2"):
        RawState.from_observations([with_view, without_view])


@pytest.mark.parametrize(
    "changes",
    [
        {"taus": ()},
        {"taus": (5, 1)},
        {"taus": (0, 5)},
        {"tau": 7},
        {"step_s": 0.0},
        {"initial_loss": float("nan")},
    ],
)
def test_traits_that_no_job_has_are_refused(changes: dict[str, object]) -> None:
    """Invalid traits of a job raise InvalidProfile."""
    with pytest.raises(InvalidProfile):
        msgspec.structs.replace(TRAITS, **changes)
