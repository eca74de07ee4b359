"""On a live site without a bundle, the default policy uses each action where it pays.

tests/drlctl/workflows/site/test_site_tau.py has the same for tau.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from drlctl import Client, Decision, load_scenario
from drlctl.envs.make import resolve
from drlctl.operate.local_site import launch_site
from tests.support.live.processes import use_home

pytestmark = [pytest.mark.long, pytest.mark.live, pytest.mark.timed]

SEVEN = Path(__file__).parents[3] / "examples" / "seven.png"
SETTINGS = [
    "topology.device.full_model_s=2",
    "workload.deadline_s=5",
    "objective.latency_per_s=0.5",
    "objective.error=20",
    "workload.max_similarity=0.93",
    'lossy.under_pressure=["all"]',
]
"""With int8 the device needs 0.84 s, or 0.42 s up to the first exit."""
LAST_EXIT = 2


def test_the_default_chooses_a_partition_point_a_variant_and_an_exit(tmp_path: Path) -> None:
    scenario, profile = resolve(load_scenario("calm", settings=SETTINGS), None)
    with (
        use_home(tmp_path),
        launch_site(scenario, folder=tmp_path / "site", profile=profile),
        Client() as client,
    ):

        def decide(**options: Any) -> tuple[str, Decision]:
            response = client.infer(SEVEN, **options)
            assert response.outcome.decided_by == "policy"
            assert response.prediction == "7"
            return response.computed_on, response.outcome.decision

        # Only the features after the third stage may leave.
        tiers, split = decide()
        assert tiers.startswith("device+")
        assert (split.variant, split.exit) == ("fp32", LAST_EXIT)

        _, patient = decide(max_similarity=0.0)
        assert (patient.variant, patient.exit) == ("fp32", LAST_EXIT)

        _, hurried = decide(max_similarity=0.0, deadline_s=1.7)
        assert hurried.variant == "int8"
        assert hurried.exit > 0, "the first exit is often wrong"

        _, rushed = decide(max_similarity=0.0, deadline_s=0.7)
        assert rushed.exit == 0
