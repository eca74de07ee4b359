"""Tests of the models that a node holds."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.runtime.core.node_spec import HostedModel, HostedModels
from drlctl.runtime.errors import InvalidConfig
from tests.support.core.machines import decision, tiny_manifest
from tests.support.core.parts import HOSTED


def test_the_versions_that_are_not_in_use_are_listed_until_they_are_dropped() -> None:
    other = HostedModel("other", replace(tiny_manifest(), model="other"), "o1")
    models, new = HostedModels([HOSTED, other]), HostedModel("tiny@v2", tiny_manifest(), "v2")
    models.hold(new)
    assert models.other_versions == ("v2",)
    models.use([new])
    assert (models.versions, models.other_versions) == ({"tiny": "v2"}, ("v1", "o1"))
    models.drop(HOSTED)
    assert models.other_versions == ("o1",)
    for impossible in ([], [HOSTED, new]):
        with pytest.raises(InvalidConfig, match="different names"):
            HostedModels(impossible)


def test_the_decisions_of_clients_do_not_fill_the_memory() -> None:
    hosted = HostedModel("tiny", tiny_manifest(), "v1")
    for tau in range(1, 1026):
        hosted.classify(hosted.plan(replace(decision((3, 3)), tau=tau)).decision)
    assert len(hosted._plans) == len(hosted._levels) == 1
