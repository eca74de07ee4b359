"""Documentation pages name files, links, benchmarks, commands and options that exist."""

from __future__ import annotations

import ast
import functools
import re
import shlex
import tomllib
from pathlib import Path
from typing import Any

import pytest
import typer.main

from benchmarks.__main__ import find_benchmarks
from benchmarks.policies.replay.settings import Replay
from docs.generate.results import find_pages_with_tables
from drlctl.cli import app
from drlctl.client.inference import LABEL
from drlctl.envs.scenario import read_scenario
from drlctl.frontends.cameras.config import load_cameras
from drlctl.runtime.config.parsing import decode_config
from drlctl.runtime.profiling.tables.config import TablesFile

ROOT = Path(__file__).parents[1]
PAGES = (
    *sorted(ROOT.glob("*.md")),
    *sorted((ROOT / "examples").glob("*.md")),
    *sorted((ROOT / "docs").rglob("*.md")),
)
COMMANDS = typer.main.get_command(app)
FOLDERS = (
    "runtime",
    "envs",
    "agents",
    "experiments",
    "drlctl",
    "benchmarks",
    "tests",
    "docs",
    "examples",
)
WRITTEN_BY_READERS = {
    "photos.py", "frugal.py", "edge_first.py", "shop.toml", "phone.toml", "cameras.toml",
    "save_samples.py", "classify_video.py",
    "reinforce.py", "train_seeds.py", "trained.py", "plot_results.py",
}  # fmt: skip
"""Files that a page tells its readers to write."""
FOLDER = re.compile(rf"`((?:{'|'.join(FOLDERS)})/[a-z_/]*)`")
PYTHON_FILE = re.compile(r"`([a-z_0-9/]+\.(?:py|toml))`")
LINK = re.compile(r"\]\(([^)#]+)[^)]*\)")
SECTION_LINK = re.compile(r"\]\(([\w./-]+\.md|)#([^)]+)\)")
HEADING = re.compile(r"^#+ (.*)", re.MULTILINE)
COMMAND = re.compile(r"^(?:\w*\$)? *(drlctl [a-z-].*)$", re.MULTILINE)
QUOTED_COMMAND = re.compile(r"`drlctl\s+([a-z][^`]*)")
SCENARIO = re.compile(r"^```toml\n(.*?)^```", re.MULTILINE | re.DOTALL)
DECISION = re.compile(r"--decision '?([a-z0-9+][^'\n]*)")
BENCHMARK = re.compile(r"ARGS=([a-z_]+)")
PAGE_NAME = re.compile(r"docs/[a-z/-]+\.md")


def pages() -> Any:
    """One test case for each page."""
    return pytest.mark.parametrize(
        "page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix()
    )


def assert_command_exists(words: list[str], place: str) -> None:
    """Assert that the words after `drlctl` name a command and its options."""
    command: Any = COMMANDS
    while words and hasattr(command, "commands") and not words[0].startswith("-"):
        assert words[0] in command.commands, place
        command = command.commands[words.pop(0)]
    known = {
        name
        for parameter in command.params
        for name in (*parameter.opts, *parameter.secondary_opts)
    }
    assert {word for word in words if word.startswith("--")} <= known | {"--help"}, place


@functools.cache
def all_files() -> set[str]:
    """The files at the top of the repository, and all those of its packages."""
    paths = [*ROOT.iterdir(), *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*"))]
    return {path.relative_to(ROOT).as_posix() for path in paths if path.is_file()}


@functools.cache
def read_anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives the page's headings."""
    prose = "".join(page.read_text(encoding="utf-8").split("```")[::2])
    titles = [re.sub(r"[^\w\- ]", "", title.lower()) for title in HEADING.findall(prose)]
    return {title.replace(" ", "-") for title in titles}


@pytest.mark.slow
@pages()
def test_linked_sections_exist(page: Path) -> None:
    missing = [
        f"{name}#{anchor}"
        for name, anchor in SECTION_LINK.findall(page.read_text(encoding="utf-8"))
        if anchor not in read_anchors(page.parent / (name or page.name))
    ]
    assert missing == []


def test_only_the_results_page_has_measured_tables() -> None:
    assert find_pages_with_tables() == [ROOT / "docs" / "evaluate" / "results.md"]


@pytest.mark.slow
@pages()
def test_files_and_links_exist(page: Path) -> None:
    """Every file, folder and link on a page exists; a file may be named by the end of its path."""
    text, files = page.read_text(encoding="utf-8"), all_files()
    missing = [
        name
        for name in set(PYTHON_FILE.findall(text)) - WRITTEN_BY_READERS
        if not any(f"/{file}".endswith(f"/{name}") for file in files)
    ]
    missing += [folder for folder in FOLDER.findall(text) if not (ROOT / folder).is_dir()]
    missing += [
        link
        for link in LINK.findall(text)
        if "://" not in link and not (page.parent / link).exists()
    ]
    assert missing == []


@pytest.mark.slow
@pages()
def test_benchmarks_exist(page: Path) -> None:
    """Every `make bench ARGS=name` names a benchmark."""
    assert set(BENCHMARK.findall(page.read_text(encoding="utf-8"))) <= set(find_benchmarks())


@pytest.mark.slow
@pages()
def test_commands_have_these_options(page: Path) -> None:
    """Every `drlctl ...` line of a code block names an existing command and its options."""
    blocks = "\n".join(page.read_text(encoding="utf-8").split("```")[1::2])
    for line in COMMAND.findall(blocks):
        assert_command_exists(shlex.split(line.partition("# ")[0])[1:], line)


@pytest.mark.slow
@pytest.mark.parametrize("package", ["agents", "drlctl", "envs", "experiments", "runtime"])
def test_messages_advise_commands_that_exist(package: str) -> None:
    """The parser joins the strings of a message, so a command may span lines of the source."""
    for path in (ROOT / package).rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                for line in QUOTED_COMMAND.findall(node.value):
                    words = [word.partition("=")[0] for word in line.split()]
                    assert_command_exists(words, f"{path}:{node.lineno}")


def test_decisions_are_written_as_the_command_accepts_them() -> None:
    """Every value of `--decision` on a page has the form of `Decision.label`."""
    values = [
        value for page in PAGES for value in DECISION.findall(page.read_text(encoding="utf-8"))
    ]
    assert values
    assert [value for value in values if LABEL.fullmatch(value) is None] == []


@pytest.mark.slow
@pages()
def test_scenarios_are_valid(page: Path, tmp_path: Path) -> None:
    """Each `toml` block is a scenario or a part of one, a replay, tables, or cameras."""
    for block in SCENARIO.findall(page.read_text(encoding="utf-8")):
        tables = tomllib.loads(block)
        if "cameras" in tables:
            (tmp_path / "cameras.toml").write_text(block, encoding="utf-8")
            load_cameras(tmp_path / "cameras.toml")
            continue
        if kind := next(
            (
                kind
                for key, kind in {"experiments": Replay, "tables": TablesFile}.items()
                if key in tables
            ),
            None,
        ):
            decode_config(tables, kind, page.name)
            continue

        named = block if "name" in tomllib.loads(block) else f'name = "part"\n{block}'
        (tmp_path / "part.toml").write_text(named, encoding="utf-8")
        read_scenario(tmp_path / "part.toml")


def test_the_heuristic_on_its_page_is_the_tested_example() -> None:
    page = (ROOT / "docs" / "train" / "own-algorithm.md").read_text(encoding="utf-8")
    code = (
        page.partition("Save it as `frugal.py`")[2].partition("```python\n")[2].partition("```")[0]
    )
    assert "class Frugal" in code
    assert code in (ROOT / "examples" / "own_heuristic.py").read_text(encoding="utf-8")


def test_code_names_pages_that_exist() -> None:
    """Docstrings and error messages refer readers to `docs/...`."""
    missing = {
        name
        for folder in FOLDERS
        for path in (ROOT / folder).rglob("*.py")
        for name in PAGE_NAME.findall(path.read_text(encoding="utf-8"))
        if not (ROOT / name).exists()
    }
    assert missing == set()
