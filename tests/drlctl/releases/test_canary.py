"""Tests of canaries of policies, with a device that decides and reports."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from drlctl.agents.device.named_policies import NamedPolicy
from drlctl.controller.holdings import GATHER_S
from drlctl.releases.candidate import Candidate
from tests.support.policies.harness import (
    digest_of,
    heuristic_bundle,
    released,
    supervised,
    true_model,
)

pytestmark = pytest.mark.slow


def test_a_candidate_that_fits_ends_the_drift() -> None:
    supervisor, harness = supervised()
    harness.slowdowns = {"edge": 15}
    harness.run(5)
    supervisor.offer(
        candidate := released(
            heuristic_bundle(true_model().slowed({"device": 1, "edge": 15, "cloud": 1}))
        )
    )
    assert {each.decided_by for each in harness.run(10)} == {"fallback", "policy"}
    assert "in canary" in supervisor.view.news
    harness.run(50)
    assert supervisor.loaded is candidate
    assert {each.decided_by for each in harness.run(1)} == {"policy"}
    assert not any(part.is_beyond_limit for parts in supervisor.drift.values() for part in parts)


def test_a_candidate_that_costs_more_than_predicted_is_rolled_back() -> None:
    supervisor, harness = supervised()
    before, candidate = supervisor.loaded, released(heuristic_bundle(), policy_spec="greedy")
    harness.hidden_joules = lambda origin: 5.0 if origin.digest == digest_of(candidate) else 0.0
    supervisor.holdings.tick(-GATHER_S)  # the controller has run for a while
    supervisor.offer(candidate)
    assert any(each.energy_joules for each in harness.run(20))
    assert "rolled back" in supervisor.view.news
    assert supervisor.loaded is before
    assert not any(each.energy_joules for each in harness.run(5))


def test_a_candidate_does_not_pass_by_the_good_decisions_of_its_fallback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(NamedPolicy, "decide", lambda *_: 1 / 0)
    supervisor, harness = supervised()
    supervisor.holdings.tick(-GATHER_S)  # the controller has run for a while
    supervisor.offer(released(heuristic_bundle(), policy_spec="greedy"))
    harness.run(20)
    assert "rolled back: its policy fails" in supervisor.view.news


def test_new_weights_are_not_judged_by_the_old_ones() -> None:
    """The owner no longer cares about energy."""
    supervisor, harness = supervised()
    objective = replace(true_model().objective, energy_per_joule=0.0)
    supervisor.offer(
        candidate := released(heuristic_bundle(replace(true_model(), objective=objective)))
    )
    harness.hidden_joules = lambda origin: 5.0 if origin.digest == digest_of(candidate) else 0.0
    harness.run(60)
    assert supervisor.loaded is candidate


def test_a_late_response_costs_a_miss_and_an_unfit_input_is_a_failure() -> None:
    supervisor, harness = supervised()
    harness.run(0.25)
    request = supervisor.history.latest[0]
    candidate = Candidate(
        released(heuristic_bundle(), policy_spec="greedy"), supervisor.loaded, "trial"
    )
    candidate.canary = Mock()
    for status, is_unfit in (("ok", False), ("late", False), ("ok", True)):
        candidate.count(
            "door",
            replace(request.ended, status=status),
            replace(request.origin, is_unfit=is_unfit),
            0.0,
        )

    on_time, late, unfit = calls = candidate.canary.add.call_args_list
    assert [call.kwargs["has_failed"] for call in calls] == [False, False, True]
    assert on_time.args[3] < late.args[3] < unfit.args[3]
