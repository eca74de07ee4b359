"""Builds have the same files whatever they are made from, and versions, extras and the lock agree
with each other.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

import drlctl
from drlctl.runtime.host.extras import EXTRAS
from scripts import install

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
FOLDERS = ("drlctl", *install.LINKS)
DECLARED = [
    Requirement(text)
    for texts in (PROJECT["dependencies"], *PROJECT["optional-dependencies"].values())
    for text in texts
    if not text.startswith("drlctl[")
]


def git(folder: Path, *arguments: str) -> str:
    command = [
        "git",
        "-c",
        "user.name=test",
        "-c",
        "user.email=test@example.org",
        "-c",
        "commit.gpgsign=false",
        *arguments,
    ]
    return subprocess.run(
        command, cwd=folder, check=True, capture_output=True, text=True
    ).stdout.strip()


def build(folder: Path, target: str) -> Path:
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "--target", target],
        cwd=folder,
        check=True,
        capture_output=True,
    )
    (built,) = (folder / "dist").glob("*.whl" if target == "wheel" else "*.tar.gz")
    return built


def content(wheel: Path) -> dict[str, bytes]:
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A repository with the present files of the package."""
    folder = tmp_path_factory.mktemp("clone")
    for name in (*FOLDERS, "scripts"):
        shutil.copytree(
            ROOT / name,
            folder / name,
            symlinks=True,
            ignore=shutil.ignore_patterns("__pycache__", ".DS_Store"),
        )

    for name in ("pyproject.toml", "README.md", "LICENSE", ".gitignore", ".gitattributes"):
        shutil.copy(ROOT / name, folder)
    git(folder, "init")
    git(folder, "add", "--force", ".")
    git(folder, "commit", "--message", "all files")
    return folder


@pytest.fixture
def unzipped(clone: Path, tmp_path: Path) -> Path:
    """Its zip archive, unpacked so that the links are text files."""
    git(clone, "archive", "--format=zip", "--output", str(tmp_path / "drlctl.zip"), "HEAD")
    shutil.unpack_archive(tmp_path / "drlctl.zip", tmp_path / "unzipped")
    assert (tmp_path / "unzipped" / "drlctl" / "runtime").is_file()
    return tmp_path / "unzipped"


@pytest.mark.long
def test_wheels_of_a_clone_a_zip_and_the_sdist_are_equal_and_complete(
    clone: Path, unzipped: Path, tmp_path: Path
) -> None:
    wheel = build(clone, "wheel")
    files = content(wheel)
    sources = set(git(clone, "ls-files", *FOLDERS).splitlines()) - {
        f"drlctl/{name}" for name in install.LINKS
    }
    expected = {name if name.startswith("drlctl/") else f"drlctl/{name}" for name in sources}
    assert {name for name in files if ".dist-info/" not in name} == expected
    assert "drlctl/py.typed" in files
    assert (f"+g{git(clone, 'rev-parse', 'HEAD')[:8]}-" in wheel.name) == Version(
        drlctl.__version__
    ).is_devrelease

    assert content(build(unzipped, "wheel")) == files
    with tarfile.open(build(clone, "sdist")) as sdist:
        sdist.extractall(tmp_path / "sdist")
    assert content(build(next((tmp_path / "sdist").iterdir()), "wheel")) == files


@pytest.mark.slow
def test_an_unpacked_zip_runs_and_its_links_can_be_restored(unzipped: Path) -> None:
    code = "import drlctl.runtime.errors as errors; print(errors.__file__)"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=unzipped, check=True, capture_output=True, text=True
    )
    assert Path(done.stdout.strip()).samefile(unzipped / "runtime" / "errors.py")
    (unzipped / "drlctl" / "envs").unlink()
    install.restore_links(unzipped)
    assert all((unzipped / "drlctl" / name).samefile(unzipped / name) for name in install.LINKS)


@pytest.mark.slow
def test_an_editable_installation_exposes_only_drlctl(clone: Path, tmp_path: Path) -> None:
    subprocess.run(
        [sys.executable, "-c", f"import hatchling.build as b; b.build_editable({str(tmp_path)!r})"],
        cwd=clone,
        check=True,
    )
    shutil.unpack_archive(next(tmp_path.glob("*.whl")), tmp_path, "zip")
    code = (
        "import site, importlib.util as u; site.addsitedir('.'); print(*filter(u.find_spec,"
        f" {FOLDERS})); import drlctl.runtime.errors"
    )
    assert (
        subprocess.check_output([sys.executable, "-I", "-S", "-c", code], cwd=tmp_path, text=True)
        == "drlctl\n"
    )


def test_changelog_and_citation_follow_the_version() -> None:
    """Between releases the changelog begins with the next version, and the citation names the last
    release.
    """
    version = Version(drlctl.__version__)
    sections = re.findall(
        r"^## \[(.+)\] - (.+)$", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE
    )
    assert sections[0][0] == version.base_version
    assert (sections[0][1] == "unreleased") == version.is_devrelease
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text(encoding="utf-8"))
    assert (citation["version"], str(citation["date-released"])) == sections[
        1 if version.is_devrelease else 0
    ]


def test_the_lock_has_every_requirement_within_its_range() -> None:
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    for wanted in DECLARED:
        versions = [
            next(iter(pin.specifier)).version
            for pin in pins
            if pin.name == canonicalize_name(wanted.name)
        ]
        assert versions, f"{wanted.name} is not in constraints.txt: run `make lock`"
        assert all(version in wanted.specifier for version in versions), (
            f"{wanted} excludes {versions}: run `make lock`"
        )


def test_every_requirement_ends_below_the_next_breaking_version() -> None:
    """That is the one after the locked version. Only `make newest` tests tokenizers 1."""
    lock = (ROOT / "constraints.txt").read_text(encoding="utf-8") + "tokenizers==1.0\n"
    for wanted in DECLARED:
        pins = re.findall(rf"^{canonicalize_name(wanted.name)}==(\S+)", lock, re.MULTILINE)
        tested = max(map(Version, pins))
        breaking = f"{tested.major + 1}" if tested.major else f"0.{tested.minor + 1}"
        bounds = {each.operator: each.version for each in wanted.specifier}
        assert ">=" in bounds, f"{wanted} needs a lower bound"
        assert bounds.get("<") == breaking, f"{wanted} must end with <{breaking}"


@pytest.mark.slow
def test_uv_gets_the_indexes_of_pip_or_is_not_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("pip")
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)

    file = tmp_path / "pip.conf"
    file.write_text(
        "[global]\nindex-url=https://a\ncert=/a\n[install]\nindex-url=https://b\nfind-links=/x\n"
        " /y\n[wheel]\nindex-url=https://c"
    )
    monkeypatch.setenv("PIP_CONFIG_FILE", str(file))
    monkeypatch.setenv("PIP_CERT", "/b")
    monkeypatch.setenv("UV_DEFAULT_INDEX", "https://d")
    monkeypatch.setenv("UV_CACHE_DIR", "/cache")
    settings = install.read_pip_settings()
    found = install.make_uv_environment(
        {name: settings[name] for name in ("index-url", "find-links", "cert")}
    )
    assert (found["UV_INDEX_URL"], found["UV_FIND_LINKS"], found["SSL_CERT_FILE"]) == (
        "https://b",
        "/x,/y",
        "/b",
    )
    assert "UV_DEFAULT_INDEX" not in found
    assert found["UV_CACHE_DIR"] == "/cache"
    assert install.make_uv_environment({"no-index": "1"}) is None


def test_an_own_torch_stays() -> None:
    assert (
        install.version_options("")
        == install.version_options(f"{install.locked_torch()}+cu130")
        == ["--constraint", str(install.LOCK)]
    )
    assert install.version_options("2.9.1+cu126") == ["torch==2.9.1+cu126"]


@pytest.mark.slow
def test_code_and_pages_name_only_extras_that_exist_and_never_drlctl_on_pypi() -> None:
    files = [
        *ROOT.glob("*.md"),
        *(ROOT / "docs").rglob("*.md"),
        *(path for name in (*FOLDERS, "examples") for path in (ROOT / name).rglob("*.py")),
    ]
    text = "\n".join(
        path.read_text(encoding="utf-8") for path in files if path.name != "CHANGELOG.md"
    )
    assert re.findall(r"install ['\"]?drlctl\[.*", text) == []
    calls = re.findall(r"\b(?:require|is_installed|make_extra_error)\((?:.*, )?\"(\w+)\"\)", text)
    commands = re.findall(r"install .*\.\[([a-z,]+)\]", text)
    named = {*EXTRAS, *calls, *re.findall(r"extra `(\w+)`", text), *",".join(commands).split(",")}
    assert {"train", "mdns", "nvidia"} <= named <= set(PROJECT["optional-dependencies"])
