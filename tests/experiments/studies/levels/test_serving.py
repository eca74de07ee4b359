"""Tests of `drlctl study levels`."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.envs.scenario import Scenario
from drlctl.experiments.results.records import by_policy, read_records
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.levels.measures import inference_measures
from drlctl.experiments.studies.levels.scale import LEVELS
from drlctl.experiments.studies.levels.serving import serve_levels
from drlctl.runtime.topology import LinkConfig, Topology
from drlctl.runtime.transport.link_rates import ConstantRate

pytestmark = pytest.mark.live

LINK = LinkConfig(rate=ConstantRate(bytes_per_s=20e6), down_rate=ConstantRate(bytes_per_s=20e6))


@pytest.mark.slow
def test_every_level_answers_where_it_should(digits_model: Path, tmp_path: Path) -> None:
    """Each level uses the expected links, and all levels get the same images."""
    networks = dict.fromkeys(("cloud", "cloud-edge", "in-edge", "device"), (digits_model,))
    folder = RunFolder(tmp_path)
    scenario = Scenario(name="plain", topology=Topology(uplink=LINK, wan=LINK))
    shown: list[float] = []
    served = by_policy(serve_levels(scenario, networks, 3, folder, lambda text, share: shown.append(share)))
    measures = {key: inference_measures(ones) for key, ones in served.items()}
    assert [one.num_links for one in measures.values()] == [2, 2, 1, 0, 2, 1, 0]
    assert [one.wan_bytes > 0 for one in measures.values()] == [True, True, False, False, True, False, False]
    assert (measures["cloud"].exposed, measures["3"].exposed) == (1.0, 0.0)
    assert len({tuple(one.example for one in ones) for ones in served.values()}) == 1
    kept = read_records(folder.records)
    assert [one.policy for one in kept[:7]] == [level.key for level in LEVELS]
    assert kept[7].policy == "1"  # each image starts with another level
    assert len(kept) == 3 * len(LEVELS)
    assert shown == sorted(shown)
