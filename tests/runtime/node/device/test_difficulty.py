"""Tests of error predictions in a device's observations."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.difficulty import DifficultyCard, DifficultyPredictor, ExitDifficulty
from drlctl.runtime.inference.logistic import Logistic
from drlctl.runtime.messages import Decided, Observation
from drlctl.runtime.protocol.events import Inspect, Inspected
from tests.runtime.protocol_helpers import FixedFallback, decision, received, runs, sent
from tests.runtime.reuse_helpers import LOOK_S, TOLD, ask, caching_device, looked, outcome_of, picture, settle, worked

PREDICTOR = DifficultyPredictor(
    card=DifficultyCard(
        model="tiny", version="1", exits=tuple(ExitDifficulty(variant="fp32", exit=exit, predicted=True) for exit in range(2))
    ),
    models=(Logistic(mean=np.zeros(71), scale=np.ones(71), weights=np.zeros(71), bias=0.0),) * 2,
)


@pytest.mark.parametrize("cache", [None, CacheConfig()])
def test_the_observation_has_predicted_errors(cache: CacheConfig | None) -> None:
    """The observation has the predicted errors, and the time to compute them is part of the breakdown."""
    device = caching_device(cache, difficulty=PREDICTOR, controller=True)
    (inspect,) = device.handle(ask(1, 1.0, picture()))
    assert isinstance(inspect, Inspect)
    assert (inspect.difficulty, inspect.digest) == (PREDICTOR, cache is not None)
    (observation,) = sent(device.handle(looked(inspect, 1.0 + LOOK_S)), "controller")
    assert isinstance(observation, Observation)
    assert observation.difficulty == TOLD
    decided = Decided(request_id=1, decision=decision((3, 3)))
    (run,) = runs(device.handle(received(decided, at_s=1.01, source="controller")))
    outcome = outcome_of(device.handle(worked(run, 1.1)))
    assert outcome.breakdown.reuse_s[0] == pytest.approx(LOOK_S)
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)
    assert outcome.energy_joules > 0


def test_the_fallback_gets_predicted_errors() -> None:
    """The fallback gets the predicted errors, too."""
    predictions: list[tuple[float, ...]] = []
    device = caching_device(None, difficulty=PREDICTOR)
    device.decider.fallback = FixedFallback(lambda observation: predictions.append(observation.difficulty) or decision((3, 3)))  # type: ignore[func-returns-value]
    assert runs(settle(device, ask(1, 1.0, picture())))
    assert predictions == [TOLD]


def test_inputs_decided_by_the_client_are_not_inspected() -> None:
    """Inputs are not inspected if the client decides."""
    device = caching_device(None, difficulty=PREDICTOR)
    assert len(runs(device.handle(ask(1, 1.0, picture(), decision((3, 3)))))) == 1


def test_a_fresh_request_does_not_use_the_cache() -> None:
    """A `fresh` request gets error predictions, but does not use the cache."""
    device = caching_device(difficulty=PREDICTOR)
    for request_id in (1, 2):
        (inspect,) = device.handle(ask(request_id, request_id, picture(), fresh=True))
        assert isinstance(inspect, Inspect)
        assert (inspect.digest, inspect.difficulty) == (False, PREDICTOR)
        (run,) = runs(device.handle(looked(inspect, request_id + LOOK_S)))
        assert outcome_of(device.handle(worked(run, request_id + 0.1))).reused == "no"


def test_a_failed_prediction_is_bad_input() -> None:
    """If the prediction fails, the request fails with `bad_input` and the reason."""
    device = caching_device(None, difficulty=PREDICTOR, controller=True)
    (inspect,) = device.handle(ask(1, 1.0, picture()))
    assert isinstance(inspect, Inspect)
    failed = Inspected(request_id=1, payload=inspect.payload, started_at_s=1.0, finished_at_s=1.1, at_s=1.1, error="too small")
    outcome = outcome_of(device.handle(failed))
    assert (outcome.status, outcome.message) == ("bad_input", "too small")
