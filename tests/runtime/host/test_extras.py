"""The command that installs an extra fits the running Python."""

from __future__ import annotations

import re
import sys

import pytest

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host import extras


def test_the_command_names_this_python_and_the_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/my env/python")
    monkeypatch.setattr(extras, "find_spec", lambda name: name)
    words = extras.make_install_command("ray", "video")
    assert words[:4] == ["/my env/python", "-m", "pip", "install"]
    assert [re.split("[<>]", word)[0] for word in words[4:]] == ["ray", "av"]
    with pytest.raises(InvalidInput, match="unknown extra 'hubb'"):
        extras.make_install_command("hubb")


def test_an_environment_without_pip_is_one_of_uv(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extras, "find_spec", lambda name: None)
    assert extras.make_install_command("report")[:5] == [
        "uv",
        "pip",
        "install",
        "--python",
        sys.executable,
    ]


def test_an_extra_includes_those_that_it_builds_on() -> None:
    assert {"transformers", "torch"} <= extras.list_requirements("hub").keys()
    assert "drlctl" not in extras.list_requirements("hub")
    assert "numpy" in extras.list_requirements("")
    assert "torch" not in extras.list_requirements("")
