"""The generated reference pages and the documentation site."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from docs.generate.grafana import grafana_board
from docs.generate.pages import BOARD, PAGES, REFERENCE
from docs.generate.python_api import SECTIONS
from docs.generate.replay_files import replays_page
from docs.generate.scenario import keys_of, scenario_tables
from drlctl.controller.metrics import Metrics
from drlctl.monitoring.node_metrics import NODE_METRICS, NodeHealth
from tests.support.core.machines import make_device

pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[1] / "docs"
EXTERNAL = re.compile(r"""<(?:script|link|img)[^>]*(?:src|href)=["']?(?:https?:)?//""")
"""A resource of a page that a browser would load from another host."""


@pytest.mark.parametrize("name", PAGES)
def test_committed_pages_are_current(name: str) -> None:
    """`make docs` writes them again."""
    assert (REFERENCE / name).read_text(encoding="utf-8") == PAGES[name](), (
        "run `python -m docs.generate` and commit docs/reference/"
    )


def test_the_grafana_board_asks_for_metrics_that_exist() -> None:
    """Every query names metrics of a node or the controller, with labels that they have."""
    board = BOARD.read_text(encoding="utf-8")
    assert board == grafana_board(), "run `python -m docs.generate` and commit docs/reference/"
    node = NodeHealth()
    node.update(make_device().status(0, 1.0))
    controller = Metrics(lambda: True)
    controller.set_policies({"": ""})
    families = [*node.registry.collect(), *controller.registry.collect()]
    names = {sample.name for family in families for sample in family.samples} | {
        metric.name for metric in NODE_METRICS
    }
    labels = {label for family in families for sample in family.samples for label in sample.labels}
    labels |= {label for metric in NODE_METRICS for label in metric.labels} | {"job", "instance"}
    queries = [
        target["expr"] for panel in json.loads(board)["panels"] for target in panel["targets"]
    ]
    assert queries
    for query in queries:
        used = set(re.findall(r"\b(?:drlctl|process)_\w+|\bup\b", query))
        assert used, query
        assert used <= names | {"up"}, query
        lists = re.findall(r"\b(?:by|on|group_left) \(([^)]*)\)", query)
        assert {label for found in lists for label in found.split(", ")} <= labels, query
        assert set(re.findall(r"(\w+)!?=\"", query)) <= labels, query


@pytest.mark.timeout(900)
@pytest.mark.skipif(
    "DRLCTL_TABLES" not in os.environ,
    reason="needs the papers' tables: set DRLCTL_TABLES to their folder",
)
def test_outcomes_of_replays_are_current() -> None:
    """The page has what the replays give now."""
    page = replays_page(Path(os.environ["DRLCTL_TABLES"]))
    assert (REFERENCE / "replays.md").read_text(encoding="utf-8") == page, (
        "run `python -m docs.generate` with DRLCTL_TABLES"
    )


def test_every_scenario_key_has_a_meaning() -> None:
    """A new field of a configuration struct needs a docstring below it."""
    assert [
        f"{found.path}.{key.name}"
        for found in scenario_tables().values()
        for key in keys_of(found)
        if not key.meaning
    ] == []


@pytest.mark.long
@pytest.mark.parametrize("example", [section.example for section in SECTIONS if section.example])
def test_examples_run(example: str, tmp_path: Path) -> None:
    """Each runs in a process of its own, as a script of a user would."""
    subprocess.run([sys.executable, "-c", example], check=True, cwd=tmp_path)


@pytest.mark.long
@pytest.mark.skipif(
    importlib.util.find_spec("furo") is None, reason="needs Sphinx: `make docs` installs it"
)
def test_the_site_builds_without_the_net(tmp_path: Path) -> None:
    """Without a warning, with every page in the navigation, and with nothing that a browser loads
    from another host.
    """
    subprocess.run(
        [sys.executable, "-m", "sphinx", "--fail-on-warning", "--quiet", DOCS, tmp_path], check=True
    )
    first_page = (tmp_path / "index.html").read_text(encoding="utf-8")
    assert all(f'href="reference/{name.removesuffix(".md")}.html"' in first_page for name in PAGES)
    assert [
        page
        for page in tmp_path.rglob("*.html")
        if EXTERNAL.search(page.read_text(encoding="utf-8"))
    ] == []
