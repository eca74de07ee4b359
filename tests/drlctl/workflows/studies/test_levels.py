"""Tests of `drlctl levels`."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from drlctl.experiments.studies.levels.measures import Served, inference_measures
from drlctl.experiments.studies.levels.scale import LEVELS
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import DataSpec, FitJob
from drlctl.runtime.topology import LinkConfig, Topology
from drlctl.runtime.training.export import check_servable
from drlctl.runtime.transport.link_rates import ConstantRate
from drlctl.workflows.studies.level_serving import serve_levels

pytestmark = pytest.mark.live

LINK = LinkConfig(rate=ConstantRate(bytes_per_s=20e6), down_rate=ConstantRate(bytes_per_s=20e6))


@pytest.mark.slow
def test_every_level_answers_where_it_should(digits_model: Path, tmp_path: Path) -> None:
    """Each level uses the expected links, and all levels get the same images."""
    networks = dict.fromkeys(("cloud", "cloud-edge", "in-edge", "device"), (digits_model,))
    records = tmp_path / "records.jsonl"
    shown: list[float] = []
    served = serve_levels(
        Topology(uplink=LINK, wan=LINK), networks, 3, seed=0, records=records, progress=lambda text, share: shown.append(share)
    )
    measures = {key: inference_measures(ones) for key, ones in served.items()}
    assert [one.num_links for one in measures.values()] == [2, 2, 1, 0, 2, 1, 0]
    assert [one.wan_bytes > 0 for one in measures.values()] == [True, True, False, False, True, False, False]
    assert (measures["cloud"].exposed, measures["3"].exposed) == (1.0, 0.0)
    assert len({tuple(one.example for one in ones) for ones in served.values()}) == 1
    kept = [msgspec.json.decode(line, type=Served) for line in records.read_bytes().splitlines()]
    assert [one.level for one in kept[:7]] == [level.key for level in LEVELS]
    assert kept[7].level == "1"  # each image starts with another level
    assert len(kept) == 3 * len(LEVELS)
    assert shown == sorted(shown)


def test_what_cannot_be_served_is_refused() -> None:
    """Sensor data and a subset of the classes are refused, because the served models need images of all classes."""
    with pytest.raises(InvalidConfig, match="use digits or a folder of pictures"):
        check_servable(FitJob(data=DataSpec(source="sensors:/nowhere")))
    with pytest.raises(InvalidConfig, match=r"leave data\.classes out"):
        check_servable(FitJob(data=DataSpec(classes=("3", "5"))))
