"""A release warns if the samples are too few for any cascade to reach its target."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.agents.device.pretrained import build_all_decisions
from drlctl.envs.lossy import LossyConfig
from tests.support.envs.profiles import make_fixed_scenario, make_profile, with_cascade


@pytest.mark.parametrize(("agreement", "warns"), [(0.99, False), (0.999999, True)])
def test_cascades_that_always_escalate_are_named(
    caplog: pytest.LogCaptureFixture, agreement: float, *, warns: bool
) -> None:
    scenario = replace(make_fixed_scenario(), codecs=(), lossy=LossyConfig(agreement=agreement))
    build_all_decisions(with_cascade(make_profile(scenario)), scenario)
    assert ("would always escalate" in caplog.text) == warns
