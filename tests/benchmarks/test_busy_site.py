"""The short form of the busy site, and its upper bound. No time is judged."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.network.namespaces import why_impossible
from benchmarks.serving.busy_site.play import Played, Reply, score_prediction
from benchmarks.serving.busy_site.results import SiteRun, print_targets, print_verdict
from benchmarks.serving.busy_site.situations import Arrival, Fault, Situation, compute_bound
from benchmarks.serving.busy_site.tables import write_tables
from benchmarks.tables import PUBLISHED, Margin, Recorder, read_table
from tests.support.models.onnx_files import COLOURS, EYE, paint, write


@pytest.mark.parametrize(
    ("faults", "mbit", "num_done"),
    [((), 100, 12.5), ((Fault("frozen", 0, 0.5),), 100, 7.5), ((), 0.008, 3.5)],
)
def test_the_bound_by_hand(
    faults: tuple[Fault, ...], mbit: float, num_done: float, tmp_path: Path
) -> None:
    """Of 20 requests at once, the server does 10 by the deadline, and the device 2.5.

    The slow link carries one.
    """
    (tmp_path / "image").write_bytes(bytes(1000))
    arrivals = [Arrival(0.0, 0, tmp_path / "image")] * 20
    assert 20 * compute_bound(
        Situation(1, 20, faults=faults), arrivals, [mbit], 0.1
    ) == pytest.approx(num_done, abs=0.06)


@pytest.mark.long
@pytest.mark.live
def test_drlctl_and_its_rivals_give_the_untouched_models_answers(tmp_path: Path) -> None:
    if reason := why_impossible() if shutil.which("haproxy") else "needs haproxy":
        pytest.skip(reason)
    model = write(
        tmp_path,
        f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  y = MatMul(rgb, w) }}",
        w=EYE,
    )
    photos = paint(tmp_path, red="red", green="green", blue="blue")
    options = (
        "--short --seeds 1 --situations two-servers mixed --systems haproxy-tuned script drlctl"
    )
    command = [
        sys.executable,
        "-m",
        "benchmarks.serving.busy_site",
        tmp_path,
        model,
        photos,
        *options.split(),
    ]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False
    )
    assert "| situation | haproxy-tuned | script | drlctl | bound |" in done.stdout, done.stderr
    for run in (tmp_path / "runs").iterdir():
        assert {
            reply["is_same"]
            for reply in json.loads(run.read_text())["played"]["replies"]
            if reply["is_on_time"]
        } == {True}, run


DETAILS = {"exact": True, "computed_on": "edge"}


def make_run(system: str, situation: str, num_on_time: int, seed: int = 1) -> SiteRun:
    replies = [
        Reply(0.0, 0.1, is_on_time=index < num_on_time, is_same=True, details=DETAILS)
        for index in range(10)
    ]
    return SiteRun(system, situation, seed, 1.0, Played(replies, 0, 0, 0.0))


def test_only_a_row_that_is_behind_beyond_its_scatter_misses_the_target(
    capsys: pytest.CaptureFixture[str],
) -> None:
    counts = {"over": (6, 6, 6), "near": (3, 6, 9), "mixed": (10, 10, 10)}
    own = [
        make_run("drlctl", row, count, seed)
        for row in counts
        for seed, count in enumerate(counts[row])
    ]
    print_targets([*own, *(make_run("haproxy-tuned", run.situation, 7, run.seed) for run in own)])
    printed = capsys.readouterr().out
    assert "MISSED: no row is clearly more than 2 points behind (over)" in printed
    assert "met: the mean is ahead (+3.3)" in printed


def test_the_tables_pair_the_seeds_and_can_replace_the_published_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    counts = {
        "drlctl": (4, 5, 9),
        "haproxy-tuned": (6, 7, 8, 0),  # drlctl has not played the last seed
        "drlctl-degrade": (10, 10, 10),
        "haproxy-overflow": (8, 8, 8),
    }
    runs = [
        make_run(system, row, count, seed)
        for system in counts
        for row in ("quiet", "over")
        for seed, count in enumerate(counts[system])
    ]
    runs[0].predicted, runs[0].commit = 65.0, "0123456789"
    write_tables(Recorder(), runs)

    tables = {path.stem: read_table(path) for path in tmp_path.rglob("*.json")}
    exact = tables["load-balancer"]
    lead = Margin(-10, pytest.approx(43.0, abs=0.1))
    assert exact.rows == [
        ["quiet", 3, 70, 60, lead, 65],
        ["lasting overload", 16, 70, 60, lead, None],
        ["mean", None, 70, 60, -10, None],
    ]
    assert tables["drlctl-degrade"].rows[-1][:5] == ["mean", 80, 100, 80, 100]
    assert "reuses runs of other commits: 01234567" in exact.provenance.note
    for name in ("load-balancer", "drlctl-degrade"):
        assert tables[name].columns == read_table(PUBLISHED / f"{name}.json").columns


def test_under_a_privacy_limit_the_rival_is_the_best_partition_point(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    counts = {"drlctl": 5, "fixed-cut-2": 3, "fixed-cut-3": 7}
    runs = [make_run(system, "private", count) for system, count in counts.items()]

    write_tables(Recorder(), [*runs, make_run("drlctl", "detector-1x", 9)])

    (path,) = tmp_path.rglob("privacy-and-detector.json")
    assert [value for _label, value in read_table(path).rows] == [50, 70]


def test_a_restart_ends_with_the_first_response_of_the_server() -> None:
    """The server is started at 16 s."""
    replies = [
        Reply(at_s, 0.5, is_on_time=True, is_same=True, details={"computed_on": place})
        for at_s, place in ((13, "edge"), (17, "device"), (18, "edge"))
    ]
    assert SiteRun("drlctl", "faults", 1, 1.0, Played(replies, 0, 0, 0.0)).find_restart_s() == 2.5


def test_a_rival_that_played_one_row_does_not_hide_the_others(
    capsys: pytest.CaptureFixture[str],
) -> None:
    over = [make_run("drlctl", "over", 5), make_run("haproxy", "over", 7)]
    print_verdict(
        [
            *over,
            make_run("drlctl", "mobile", 9),
            make_run("haproxy", "mobile", 6),
            make_run("script", "mobile", 8),
        ]
    )
    printed = capsys.readouterr().out
    assert "over, with -20.0 points" in printed
    assert "Means of 2 rows: drlctl 70.0, haproxy 65.0, bound 100.0." in printed


def test_a_class_is_judged_by_its_label_and_objects_by_their_boxes() -> None:
    assert [
        score_prediction({"prediction": name}, {"prediction": "1", "label": "2"}) for name in "12"
    ] == [0, 1]
    near, far = ({"number": 3, "corners": [left, 0, left + 10, 10]} for left in (0, 50))
    found = [near | {"corners": [2, 0, 12, 10]}, near, far | {"number": 4}]
    assert score_prediction({"objects": found}, {"objects": [near, far]}) == 2 / 5
