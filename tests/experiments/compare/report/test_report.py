"""The report: self-contained, honest, escaped, and drawn from the run's files alone."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import msgspec
import pytest
from PIL import Image

from drlctl.envs.objective import TERMS, Objective
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.compare.matchup import compare
from drlctl.experiments.compare.report.cost_terms import format_cost_definition
from drlctl.experiments.compare.report.figures import make_plots, make_run_plots
from drlctl.experiments.compare.report.figures.data import PlotData, choose_colour, choose_dash
from drlctl.experiments.compare.report.figures.latency import draw_latency_cdf
from drlctl.experiments.compare.report.figures.timeline import draw_timeline
from drlctl.experiments.compare.report.report import make_policies_report
from drlctl.experiments.compare.report.summary import Summary, load_summary
from drlctl.experiments.compare.report.traces import collect_traces
from drlctl.experiments.output.page import as_html
from drlctl.experiments.output.style import (
    COLUMN_INCHES,
    PAGE_INCHES,
    PHONE_INCHES,
    PNG_DOTS_PER_INCH,
    write_figure,
)
from drlctl.experiments.results.columns import tabulate_arms
from drlctl.experiments.results.records import Record, read_records
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.reports import write_report
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import save_profile
from drlctl.runtime.transport.link_rates import draw_trace
from tests.support.envs.profiles import make_profile, with_files
from tests.support.experiments.comparisons import make_matchup, make_run
from tests.support.experiments.records import make_record
from tests.support.experiments.summaries import NOISE, summary_of, three_seeds
from tests.support.live.browser import browser

__all__ = ["browser"]

CURVE = b"".join(
    b'{"timesteps":%d,"seconds":1.5,"learned_cost":%f,"heuristic_cost":1.1,"is_best":true}\n'
    % point
    for point in ((0, 2.0), (1000, 1.2), (2000, 1.0))
)
PNG = b"\x89PNG\r\n\x1a\n"


@pytest.fixture(scope="module")
def reported(tmp_path_factory: pytest.TempPathFactory) -> RunFolder:
    """A whole run with its report."""
    folder = make_run(tmp_path_factory.mktemp("report"))
    matchup = make_matchup()
    sources = msgspec.structs.replace(matchup.sources, forecast=lambda observation, decision: 0.05)
    compare(msgspec.structs.replace(matchup, sources=sources), folder)
    folder.training.mkdir()
    (folder.training / "curve.jsonl").write_bytes(CURVE + b'{"timesteps":81')
    save_profile(with_files(make_profile()), folder.profile)
    write_report(folder)
    return folder


def make_data(*groups: list[Record]) -> PlotData:
    """The data of a live run with these records."""
    traces = collect_traces(tabulate_arms(record for group in groups for record in group))
    return PlotData(summary=summary_of(*groups), scenario=load_scenario("outages"), traces=traces)


class Page(HTMLParser):
    """Checks that tags nest, and collects what a browser would fetch or run."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.links: list[str] = []
        self.tags: list[str] = []
        self.feed(text)
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        """Remember tag and links."""
        self.tags.append(tag)
        self.links += [
            value or ""
            for name, value in attrs
            if name in ("src", "srcset", "href", "action", "data")
        ]
        if tag not in ("meta", "img", "source", "br"):
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        """Must close what was opened last."""
        assert self.open.pop() == tag


@pytest.mark.long
def test_the_page_fetches_and_runs_nothing(reported: RunFolder) -> None:
    """One file: no script, no link out, every image inline; and its tags nest."""
    text = reported.report.read_text()
    page = Page(text)
    assert page.links
    assert all(link.startswith("data:image/png;base64,") for link in page.links)
    assert "script" not in page.tags
    assert "url(" not in text
    assert "@import" not in text
    assert "default-src 'none'" in text


@pytest.mark.long
def test_every_figure_has_files_for_screens_and_papers(reported: RunFolder) -> None:
    """PNG, PDF and SVG, one or two columns wide, with embedded fonts; the PNG is in the page."""
    names = {"with-and-without", "timeline", "learning", "latency", "breakdown"}
    assert {path.name for path in reported.plots.iterdir()} == {
        f"{name}.{kind}" for name in names for kind in ("png", "pdf", "svg")
    }
    for name in names:
        inches = PAGE_INCHES if name in ("with-and-without", "timeline") else COLUMN_INCHES
        with Image.open(reported.plots / f"{name}.png") as image:
            assert image.width == round(inches * PNG_DOTS_PER_INCH)
        pdf = (reported.plots / f"{name}.pdf").read_bytes()
        assert f"/MediaBox [ 0 0 {inches * 72:g} ".encode() in pdf
        assert b"/FontFile2" in pdf  # an embedded TrueType font
        assert b"/Type3" not in pdf
        # Letters are outlines, which need no font.
        assert "<text" not in (reported.plots / f"{name}.svg").read_text()
    assert Page(reported.report.read_text()).tags.count("img") == len(names)


@pytest.mark.long
def test_readers_find_cost_limits_and_files(reported: RunFolder) -> None:
    """The verdict and its chart come before the definition of the cost.

    The page names what is emulated, the command and the files.
    """
    text = reported.report.read_text()
    definition = (
        "Cost of a request = 4 per second of latency + 1 for a missed deadline + 2 for a wrong or"
        " missing prediction"
    )
    assert (
        text.index('class="headline"')
        < text.index("Timeline")
        < text.index("Learning curve")
        < text.index("Latency CDF")
    )
    assert text.index("Latency CDF") < text.index(definition) < text.index("<h2>All policies")
    for words in (
        "EMULATED",
        "MODELLED",
        "drlctl evaluate toy",
        "1, 2, 3",
        "records.jsonl",
        "PNG, PDF and SVG",
        "Student",
    ):
        assert words in text


@pytest.mark.long
def test_the_page_names_only_files_that_exist(reported: RunFolder, tmp_path: Path) -> None:
    def list_named(folder: RunFolder) -> set[str]:
        text = folder.report.read_text().partition("Files of this run")[2]
        return set(re.findall(r"<dt>(\w+[./]\w*)</dt>", text))

    assert "episodes.csv" in list_named(reported)
    assert all((reported.path / name).exists() for name in list_named(reported))

    bare = RunFolder(shutil.copytree(reported.path, tmp_path / "bare"))
    bare.records.unlink()
    bare.episodes.unlink()
    write_report(bare)
    assert list_named(reported) - list_named(bare) == {"records.jsonl", "episodes.csv"}


@pytest.mark.long
@pytest.mark.parametrize("width", [360, 704, 1120])
def test_a_browser_shows_everything_with_its_source_and_without_scrolling_sideways(
    reported: RunFolder, browser: Any, width: int
) -> None:
    page = browser.new_page(viewport={"width": width, "height": 800})
    page.goto(reported.report.as_uri())

    overflows = page.locator("html, .scroll").evaluate_all(
        "all => all.map(one => one.scrollWidth - one.clientWidth)"
    )
    assert set(overflows) == {0}
    titles = page.locator("th:visible").all_inner_texts()
    assert {"cost", "p99 ms", "95 % interval of the cost"} <= set(titles)

    blocks = page.locator(".table, figure").all()
    sources = [block.locator(".source").inner_text() for block in blocks]
    assert sources == [*["LIVE"] * 3, "SIMULATED", *["LIVE"] * 3, "LIVE AND SIMULATED"]
    timeline = page.get_by_alt_text("Timeline")
    inches = timeline.evaluate("image => image.naturalWidth") / PNG_DOTS_PER_INCH
    assert inches == pytest.approx(PHONE_INCHES if width == 360 else PAGE_INCHES)


def test_the_cost_is_defined_by_the_scenario() -> None:
    """Terms without a weight are left out; bytes are priced by the MB; every term has words."""
    assert format_cost_definition(
        Objective(
            latency_per_s=0,
            miss=1.5,
            error=0,
            energy_per_joule=0,
            uplink_per_byte=2e-6,
            loss_drop=3,
        )
    ) == (
        "1.5 for a missed deadline + 2 per MB sent by the device - 3 per unit by which the"
        " training loss falls"
    )
    every = format_cost_definition(Objective(**dict.fromkeys(Objective.__struct_fields__, 1.0)))
    assert "per unit of" not in every
    assert len(every.split(" + ")) == len(TERMS)


@pytest.mark.long
def test_the_traced_figure_is_the_one_shown(reported: RunFolder) -> None:
    """The example of the last section gives the number it promises, computed from the file."""
    text = reported.report.read_text()
    match = re.search(r"the mean cost of ([\w-]+), ([\d.e-]+), from the records:", text)
    assert match is not None
    rows = [msgspec.json.decode(line) for line in reported.records.read_bytes().splitlines()]
    costs = [row["cost"] for row in rows if row["policy"] == match[1]]
    assert f"{sum(costs) / len(costs):.6g}" == match[2]


@pytest.mark.long
def test_a_report_can_be_made_again(reported: RunFolder, tmp_path: Path) -> None:
    """The same files give the same bytes."""
    _, (timeline, *_) = make_run_plots(
        reported, load_summary(reported.summary), None, read_records(reported.records)
    )
    write_figure(tmp_path / "timeline", timeline.draw, timeline.source)
    for kind in ("png", "pdf", "svg"):
        assert (tmp_path / f"timeline.{kind}").read_bytes() == (
            reported.plots / f"timeline.{kind}"
        ).read_bytes()


def hostile_summary() -> tuple[Summary, list[Record]]:
    """Names that are markup or mathematics."""
    groups = [three_seeds("learned", NOISE), three_seeds('<img src=x onerror="alert(1)">$', NOISE)]
    summary = summary_of(*groups)
    hostile = msgspec.structs.replace(
        summary, scenario="<script>", description='"><b>', command="x && <y>", emulation=("<i>$x$",)
    )
    return hostile, [record for group in groups for record in group]


@pytest.mark.long
def test_names_are_never_markup(tmp_path: Path) -> None:
    """Whatever scenarios and policies are called, they are text, in HTML and in plots."""
    summary, records = hostile_summary()
    data = make_data(records)
    text = as_html(make_policies_report(summary, load_scenario("calm"), records), {})
    page = Page(text)
    assert "script" not in page.tags
    assert "i" not in page.tags
    assert "<script>" not in text
    assert "<img src=x" not in text
    for plot in make_plots(data):
        # A `$` in a name is no mathematics: it must not raise.
        write_figure(tmp_path / plot.name, plot.draw)


@pytest.mark.slow
def test_plots_leave_out_what_is_not_known(tmp_path: Path) -> None:
    """Nothing answered, nobody decided, one policy, no replay: fewer images, no crash."""
    records = [
        make_record(request_id=index, status="overload", decision=None, correct=None, cost=3.0)
        for index in range(5)
    ]
    data = make_data(records)
    drawn = {
        plot.name for plot in make_plots(data) if write_figure(tmp_path / plot.name, plot.draw)
    }
    assert drawn == {"timeline", "latency"}


@pytest.mark.slow
def test_timeline_and_cdf_show_each_request_where_it_belongs() -> None:
    split = Decision(model="m", variant="int8", cuts=(3, 7), exit=2, tau=5)
    local = Decision(model="m", variant="fp32", cuts=(3, 3), exit=0)
    data = make_data(
        [
            make_record(
                seed=4,
                request_id=0,
                arrival_s=1.0,
                latency_s=0.1,
                decision=split,
                placement="device+edge",
            ),
            make_record(
                seed=4,
                request_id=1,
                arrival_s=2.0,
                latency_s=0.9,
                decision=local,
                placement="device",
            ),
            make_record(
                seed=4,
                request_id=2,
                arrival_s=3.0,
                latency_s=0.1,
                decision=local,
                placement="device",
                device=1,
            ),
            make_record(
                seed=5,
                request_id=0,
                arrival_s=4.0,
                latency_s=0.1,
                decision=local,
                placement="device",
            ),
        ]
    )
    _, bandwidth, *panels, latency = draw_timeline(data).axes
    ticks = {
        label.get_text(): [segment[0, 0] for segment in row.get_segments()]
        for axes in panels
        for label, row in zip(axes.get_yticklabels(), axes.collections, strict=True)
    }
    assert ticks == {
        "device only": [2],
        "device+edge at 3": [1],
        "0": [2],
        "2": [1],
        "fp32": [2],
        "int8": [1],
        "5": [1],
    }
    assert {line.get_marker(): line.get_xydata().tolist() for line in latency.lines[:2]} == {
        ".": [[1, 100]],
        "x": [[2, 900]],
    }
    rates = draw_trace(data.scenario.topology.uplink.rate, 4, "uplink", "up")
    assert bandwidth.lines[0].get_ydata()[0] == pytest.approx(8e-6 * rates[0])
    assert draw_latency_cdf(data).axes[0].lines[0].get_xydata()[-1].tolist() == [100, 75]


def test_policies_look_different_and_always_the_same() -> None:
    """Eight policies and three strangers: eleven looks, and one colour per policy whoever else
    plays.
    """
    names = [
        "device-only",
        "edge-only",
        "cloud-only",
        "random",
        "neurosurgeon",
        "edgent",
        "greedy",
        "mine",
        "yours",
        "theirs",
    ]
    groups = [three_seeds(name, NOISE[:4]) for name in ["learned", *names]]
    data = make_data(*groups)
    looks = {
        name: (choose_colour(data, name), choose_dash(data, name)) for name in ["learned", *names]
    }
    assert len({shade for shade, _ in looks.values()}) == 11
    fewer = make_data(groups[0], groups[6])
    assert (choose_colour(fewer, "edgent"), choose_dash(fewer, "edgent")) == looks["edgent"]


@pytest.mark.slow
def test_without_matplotlib_the_extra_is_named() -> None:
    """What to install is in the message."""
    program = (
        "import sys; sys.modules['matplotlib'] = None\n"
        "from drlctl.runtime.errors import MissingExtra\n"
        "try:\n    import drlctl.experiments.compare.report.figures\n"
        "except MissingExtra as exc:\n    print(exc)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        cwd=Path(__file__).parents[4],
        check=True,
    )
    assert "doctor --install report" in done.stdout


@pytest.mark.slow
def test_playing_and_summing_up_need_no_extra() -> None:
    """Evaluation imports neither matplotlib nor torch nor stable-baselines3."""
    program = (
        "import sys\nimport drlctl.experiments.compare.matchup,"
        " drlctl.experiments.compare.report.report\nprint({'matplotlib', 'torch',"
        " 'stable_baselines3'} & set(sys.modules))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        cwd=Path(__file__).parents[4],
        check=True,
    )
    assert done.stdout.strip() == "set()"


def test_a_run_without_results_is_refused(tmp_path: Path) -> None:
    """The error names the file."""
    with pytest.raises(InvalidInput, match=r"records\.jsonl"):
        write_report(make_run(tmp_path))
