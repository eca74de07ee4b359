"""Tests of whole runs with toy systems in place of the live nodes and the simulator."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from drlctl.experiments.compare.make_records import RecordSources
from drlctl.experiments.compare.matchup import compare, summarise_run
from drlctl.experiments.results.records import read_records
from drlctl.runtime.errors import InvalidInput
from tests.support.experiments.comparisons import SCENARIO, make_matchup, make_run
from tests.support.experiments.toy_system import Breaking, toy_policies

pytestmark = pytest.mark.slow


def test_a_run_leaves_its_records_and_summary(tmp_path: Path) -> None:
    """A run writes one record per request and policy, and a summary of all policies."""
    folder = make_run(tmp_path)
    summary = compare(make_matchup(), folder)
    assert len(read_records(folder.records)) == len(read_records(folder.simulated)) == 5 * 180
    assert {record.system for record in read_records(folder.simulated)} == {"simulated"}
    assert summary.comparison is not None
    assert summary.learned == "learned"
    assert summary.policies["learned"].decided_by == {"policy": 180}
    gap = summary.sim_to_live
    assert gap is not None
    assert 9 < (gap.latency_median_abs_pct_error or 0) < 15
    assert set(gap.cost_pct_error_by_policy) == set(toy_policies())


def test_the_summary_can_be_computed_again(tmp_path: Path) -> None:
    """The summary can be computed again from the run's files."""
    folder = make_run(tmp_path)
    broken = make_matchup(
        make_system=lambda: Breaking(SCENARIO, lambda seed: seed == 2), policies=toy_policies()
    )
    summary = compare(broken, folder)
    assert len(summary.failures) == 5
    assert summary.policies["greedy"].seeds == (1, 3)
    assert summarise_run(folder) == summary


def test_an_earlier_versions_summary_is_computed_again(tmp_path: Path) -> None:
    """An older summary is computed again if it lists failed episodes."""
    folder = make_run(tmp_path)
    summary = compare(
        make_matchup(
            make_system=lambda: Breaking(SCENARIO, lambda seed: seed == 2), policies=toy_policies()
        ),
        folder,
    )
    folder.summary.write_bytes(msgspec.json.encode({"schema": 1, "failures": summary.failures}))
    assert summarise_run(folder) == summary
    folder.summary.write_bytes(b'{"schema": 1, "fail')
    with pytest.raises(InvalidInput, match="does not list failed episodes"):
        summarise_run(folder)


def test_a_broken_simulator_does_not_lose_the_live_run(tmp_path: Path) -> None:
    """If the simulator fails, the live results stay, and the failures name the simulator."""
    summary = compare(
        make_matchup(make_simulator=lambda: Breaking(SCENARIO, lambda seed: seed == 1)),
        make_run(tmp_path),
    )
    assert {failure.seed for failure in summary.failures} == {1}
    assert all(failure.error.startswith("in the simulator: ") for failure in summary.failures)
    assert summary.policies["learned"].requests == 180


def test_a_run_without_a_simulator(tmp_path: Path) -> None:
    """Without a simulator, there is no comparison with live results."""
    folder = make_run(tmp_path)
    assert (
        compare(make_matchup(make_simulator=None, sources=RecordSources()), folder).sim_to_live
        is None
    )
    assert not folder.simulated.exists()


def test_a_run_where_everything_broke_says_why(tmp_path: Path) -> None:
    """If all episodes fail, the error has their reason."""
    matchup = make_matchup(
        make_system=lambda: Breaking(SCENARIO, lambda seed: True),
        policies=toy_policies(),
        make_simulator=None,
    )
    with pytest.raises(InvalidInput, match="the edge node died"):
        compare(matchup, make_run(tmp_path))
