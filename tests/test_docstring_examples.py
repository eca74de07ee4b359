"""The docstrings of the public API describe all arguments, and their examples run.

An example can use the name `drlctl`, and the files that the fixture `folder` writes. Its source
decides which test runs it: see NEEDS_SITE, STARTS_NODES and TRAINS.
"""

from __future__ import annotations

import doctest
import inspect
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import pytest
from PIL import Image

import drlctl
from docs.generate.docstrings import split_entries, split_sections, to_line, to_markdown
from drlctl.agents.learned.bundle import save_bundle
from drlctl.client.onnx import offloader, session
from tests.support.docs import ROOT
from tests.support.live.processes import up, use_home
from tests.support.models.onnx_files import COLOURS, write
from tests.support.models.videos import write_video
from tests.support.policies.bundles import make_bundle

NEEDS_SITE = re.compile(r"Client\(")
STARTS_NODES = re.compile(r"drlctl\.(up|fit|make_live_devices)\(|Live-v\d")
TRAINS = re.compile(r"drlctl\.train\(|\.learn\(")


def find_public_objects() -> dict[str, Any]:
    """The names of `drlctl.__all__`, and the public methods and properties of its classes."""
    found = {name: getattr(drlctl, name) for name in drlctl.__all__}
    for name, kind in list(found.items()):
        members = vars(kind) if inspect.isclass(kind) else {}
        for key, member in members.items():
            is_public = key == "__init__" or not key.startswith("_")
            if is_public and (inspect.isfunction(member) or isinstance(member, property)):
                found[f"{name}.{key}"] = member
    return found


def read_example_source(documented: Any) -> str:
    examples = doctest.DocTestParser().get_examples(documented.__doc__ or "")
    return "".join(example.source for example in examples)


PUBLIC = find_public_objects()
FUNCTIONS = [name for name in drlctl.__all__ if not inspect.isclass(PUBLIC[name])]
SOURCES = {name: source for name in PUBLIC if (source := read_example_source(PUBLIC[name]))}
WITH_SITE = [name for name, source in SOURCES.items() if NEEDS_SITE.search(source)]


def list_documented_arguments(documented: Any) -> list[str]:
    """The names in `Args:`, without stars."""
    section = dict(split_sections(documented.__doc__)).get("Args", "")
    return [name.lstrip("*") for names, _ in split_entries(section) for name in names.split(", ")]


def list_parameters(documented: Any) -> list[str]:
    """The parameters of a function or a constructor, without `self`."""
    return [name for name in inspect.signature(documented).parameters if name != "self"]


@pytest.mark.parametrize("name", FUNCTIONS)
def test_a_function_describes_its_arguments_and_has_an_example(name: str) -> None:
    assert list_documented_arguments(PUBLIC[name]) == list_parameters(PUBLIC[name])
    assert name in SOURCES, "add an `Example:` in doctest form"


def test_classes_and_methods_with_args_name_all_their_parameters() -> None:
    for name, documented in PUBLIC.items():
        if documented is drlctl.Policy:  # a protocol, which describes the user's constructor
            continue
        if arguments := list_documented_arguments(documented):
            assert arguments == list_parameters(documented), name


def test_no_example_is_skipped() -> None:
    assert [name for name, source in SOURCES.items() if "+SKIP" in source] == []


def test_sections_become_markdown() -> None:
    docstring = """Add.

    Args:
        first: A number
            on two lines.
        **options: These:

            - `exact`: no rounding.

    Returns:
        The sum.

    Example:
        Two steps.

        >>> x = 1

        >>> x + 1
        2
    """
    assert to_markdown(docstring) == (
        "Add.\n\n"
        "**Args:**\n\n"
        "- `first`: A number\n  on two lines.\n"
        "- `**options`: These:\n  - `exact`: no rounding.\n\n"
        "**Returns:** The sum.\n\n"
        "**Example:**\n\nTwo steps.\n\n```pycon\n>>> x = 1\n\n>>> x + 1\n2\n```"
    )
    assert to_line(docstring).endswith("no rounding. Returns: The sum.")


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder, with the files that examples name."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    shutil.copy(ROOT / "examples" / "seven.png", tmp_path)
    with Image.open("seven.png") as seven:
        write_video(tmp_path / "seven.mkv", [np.asarray(seven.convert("RGB"))] * 2)
    save_bundle(make_bundle(), tmp_path / "runs" / "train" / "bundle")
    graph = (
        "(float[1,3,32,32] image) => (float[1,3] scores)"
        f" {{ x = Identity(image)  {COLOURS}  scores = Softmax(rgb) }}"
    )
    write(tmp_path, graph).rename("classifier.onnx")
    return tmp_path


@pytest.fixture
def _restore_onnxruntime(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Undo `patch_onnxruntime`, and close the connection that sessions share."""
    plain = onnxruntime.InferenceSession
    for name in session._PATCHED_METHODS:
        monkeypatch.setattr(plain, name, getattr(plain, name))
    monkeypatch.setattr(plain, "computed_on", None, raising=False)
    monkeypatch.setattr(session, "_replaced", {})
    monkeypatch.setattr(offloader, "_said", set())
    yield
    offloader._get_submitter(os.getpid()).close()
    offloader._get_submitter.cache_clear()


@pytest.fixture(scope="module")
def site_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The home folder of a running site that serves `digits-cnn`."""
    home = tmp_path_factory.mktemp("home")
    with up(home, "local"):
        yield home


def run_example(name: str, home: Path) -> None:
    """Run the example of a public name. It finds only the sites below `home`."""
    names = {"__name__": "__main__", "drlctl": drlctl}
    test = doctest.DocTestParser().get_doctest(PUBLIC[name].__doc__, names, name, None, None)
    runner = doctest.DocTestRunner(
        verbose=False, optionflags=doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    )
    report: list[str] = []
    with use_home(home):
        result = runner.run(test, out=report.append)
    assert not result.failed, "".join(report)


def choose_marks(source: str) -> list[pytest.MarkDecorator]:
    if STARTS_NODES.search(source):
        return [pytest.mark.long, pytest.mark.live]
    if TRAINS.search(source):
        return [pytest.mark.long]
    return [pytest.mark.slow]


@pytest.mark.usefixtures("_restore_onnxruntime")
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=choose_marks(source))
        for name, source in SOURCES.items()
        if name not in WITH_SITE
    ],
)
def test_example(name: str, folder: Path) -> None:
    run_example(name, folder)


@pytest.mark.live
@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize("name", WITH_SITE)
def test_example_with_a_site(name: str, site_home: Path) -> None:
    run_example(name, site_home)
