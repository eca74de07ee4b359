"""Tests of the figures of the data that devices send."""

from __future__ import annotations

import msgspec

from drlctl.experiments.studies.policies.figures.choices import NUM_RATES, _rates, choices_by_rate
from drlctl.experiments.studies.policies.figures.data import PlotData
from drlctl.runtime.topology import LinkConfig, Topology
from drlctl.runtime.transport.link_rates import GRID_S, CellularRate, RateConfig, TraceRate, draw_trace
from tests.experiments.results.test_records import make_record
from tests.experiments.studies.policies.test_summarise import summary_of

RECORDS = [make_record(policy="greedy", request_id=number) for number in range(3 * NUM_RATES)]


def data_with(uplink: RateConfig) -> PlotData:
    """A run with a single policy."""
    return PlotData(
        summary=summary_of(RECORDS, learned=None), records=RECORDS, topology=Topology(uplink=LinkConfig(rate=uplink), num_devices=3)
    )


def test_a_run_with_one_policy_has_one_panel() -> None:
    """Reports of `drlctl evaluate --policy greedy` have the figure too."""
    figure = choices_by_rate(data_with(CellularRate(median_bytes_per_s=1e6)))
    assert figure is not None
    assert [axes.get_title() for axes in figure.axes] == ["greedy"]


def test_a_run_without_its_rate_trace_can_be_reported() -> None:
    """Run folders are copied to other hosts, where the trace is missing."""
    assert choices_by_rate(data_with(TraceRate(path="/nowhere/trace.jsonl"))) is None


def test_each_device_has_its_own_rates() -> None:
    uplink = CellularRate(median_bytes_per_s=1e6)
    first = data_with(uplink).records[0]
    cell = int(first.arrival_s / GRID_S)
    expected = [draw_trace(uplink, first.seed, name, "up")[cell] for name in ("uplink", "uplink:device-2")]
    assert _rates(data_with(uplink).topology, [first, msgspec.structs.replace(first, device=2)]).tolist() == expected
