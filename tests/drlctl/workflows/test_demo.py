"""Test of the quick demo's settings."""

from __future__ import annotations

import msgspec

from drlctl.envs.scenario import load_scenario
from drlctl.workflows.demo import make_quick


def test_a_quick_demo_is_shorter_and_nothing_else() -> None:
    """A quick demo has one seed, few requests and no repetitions, and otherwise the scenario's settings."""
    scenario = load_scenario("calm")
    scenario = msgspec.structs.replace(scenario, evaluation=msgspec.structs.replace(scenario.evaluation, keep_awake=False))
    quick = make_quick(scenario).evaluation
    assert (quick.seeds, quick.max_repeats) == (scenario.evaluation.seeds[:1], 0)
    assert quick.num_requests < scenario.evaluation.num_requests
    assert quick.keep_awake is False
