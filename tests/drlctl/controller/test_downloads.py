"""A slow download is shown with its progress, and is not taken for a fault. Time is virtual."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from drlctl.controller.supervisor import STUCK_S
from drlctl.monitoring.health import blame, judge_node
from drlctl.runtime.artifacts.fetch import fetch_parts
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.messages import ChunkQuery, NodeReport, ReleaseView
from drlctl.runtime.messages.download import Download
from drlctl.runtime.messages.releases import INTERRUPTED
from tests.support.core.file_source import DATA, FILE, Source
from tests.support.site.supervision import hear, release_of_version, start_supervisor


def test_a_download_of_many_minutes_has_bytes_and_a_rate_and_is_no_problem(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    supervisor = start_supervisor(old := release_of_version("old"))
    hear(supervisor, 0.0, edge=old)
    supervisor.offer(release_of_version("new"), "direct")
    shown: list[Download] = []

    def read(query: ChunkQuery) -> None:
        supervisor.read_chunk_query("edge", query, source.now_s)
        hear(supervisor, source.now_s, edge=old)
        shown.extend(supervisor.view.downloads)
        assert supervisor.find_problems(source.now_s) == []

    source = Source(bytes_per_s=10e3, on_query=read)
    clock = SimpleNamespace(perf_counter=lambda: source.now_s)
    monkeypatch.setattr("drlctl.runtime.artifacts.fetch.time", clock)
    fetch_parts(source, [FILE, FILE], ArtifactStore(tmp_path, len(DATA)))

    assert source.now_s > 2 * STUCK_S
    middle = shown[len(shown) // 2]
    assert (middle.name, middle.total_bytes) == ("edge", len(DATA))
    assert middle.share == pytest.approx(0.5, abs=0.02)
    assert middle.bytes_per_s == pytest.approx(source.bytes_per_s, rel=0.05)
    assert supervisor.view.downloads == ()

    (stalled,) = supervisor.find_problems(source.now_s + STUCK_S + 1)
    assert stalled.text.endswith("waiting for edge; see the nodes' logs")


def test_a_node_in_its_first_download_is_not_down_until_that_stops() -> None:
    supervisor = start_supervisor(release_of_version("old"))
    supervisor.outer_problems = [blame("down", "cam", "has joined, but does not report")]
    query = ChunkQuery(sha256=FILE.sha256, offset=0, done_bytes=10**6, total_bytes=4 * 10**6)
    supervisor.tell_problems(0.0)

    def describe(at_s: float) -> tuple[str, bool]:
        supervisor.tick(at_s)
        (problem,) = supervisor.find_problems(at_s)
        return problem.text, problem.is_starting

    supervisor.read_chunk_query("cam", query, 500.0)
    assert describe(500.0) == ("cam is still getting a release: 1.0 of 4.0 MB (25%)", True)
    assert describe(530.0) == ("cam has not reported yet", True)
    assert describe(600.0) == ("cam has joined, but does not report", False)


@pytest.mark.parametrize(("error", "advises_rollback"), [(INTERRUPTED, False), ("no room", True)])
def test_a_lost_link_is_no_reason_for_a_rollback(error: str, *, advises_rollback: bool) -> None:
    report = NodeReport(name="edge", tier="edge", release=ReleaseView(present=1, error=error))
    (problem,) = judge_node("edge", report)
    assert ("rollback" in problem.text) == advises_rollback
