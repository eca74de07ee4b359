"""Tests of evaluations that score a user's own price."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import drlctl
from drlctl.experiments.compare.own_price import CheckedPrice
from drlctl.runtime.errors import InvalidInput

SHORT = drlctl.load_scenario("congested", settings=["evaluation.num_requests=30"])


def paper(request: Any) -> dict[str, Any]:
    return {"late": 5 * request.miss, "joules": request.energy_joules, "bonus": -1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other", "simulator"), [("greedy", "compiled"), ("linucb", "event-driven")]
)
def test_all_results_have_the_own_price(tmp_path: Path, other: str, simulator: str) -> None:
    summary = drlctl.evaluate(
        SHORT, ["device-only", other], own_price=paper, episodes=2, out=tmp_path
    )
    assert (summary.simulator, summary.own_price) == (simulator, "paper")
    assert summary.policies["device-only"].miss_fraction > 0
    for policy in summary.policies.values():
        terms = {"late": 5 * policy.miss_fraction, "joules": policy.energy_joules_mean, "bonus": -1}
        assert policy.cost_terms == pytest.approx(terms)
        assert policy.cost_mean == pytest.approx(sum(terms.values()))


@pytest.mark.parametrize(
    ("price", "reason"),
    [
        (lambda request: -request.latency_s, "must return a dictionary"),
        (lambda request: {"training": request.miss}, "none of which is named 'training'"),
        (lambda request: {"late": 1 if request.miss else 0}, "np.where"),
        (lambda request: {"late": request.delay}, "gets the quantities latency_s, miss,"),
        (lambda request: {"late": np.inf * request.miss}, "'late' .* must be a finite number"),
    ],
)
def test_a_wrong_price_is_refused_before_any_episode(price: Any, reason: str) -> None:
    with pytest.raises(InvalidInput, match=reason):
        CheckedPrice(price)


def test_another_process_imports_a_named_price_itself() -> None:
    name = f"{__name__}:paper"
    assert pickle.loads(pickle.dumps(CheckedPrice(name))).name == name
