"""Files that come from elsewhere, and those that drlctl writes."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.__main__ import main
from drlctl.operate.services import make_controller_unit, make_node_unit
from drlctl.operate.systemd_units import format_unit
from drlctl.runtime.artifacts.fetch import fetch_file, fetch_small
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.errors import WrongContent
from drlctl.runtime.keys.keyring import read_token
from tests.support.core.file_source import FILE, Source


def test_a_node_refuses_a_file_with_another_hash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.support.core.file_source.DATA", b"forged")
    file = replace(FILE, num_bytes=len(b"forged"))
    for fetch in (fetch_file, fetch_small):
        with pytest.raises(WrongContent, match="sha256"):
            fetch(Source(), file, ArtifactStore(tmp_path, 100))


def test_any_file_of_a_command_is_for_its_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.cli.run", lambda: (tmp_path / "file").touch())
    monkeypatch.setattr(os, "environ", os.environ.copy())
    before = os.umask(0)
    try:
        main()
    finally:
        os.umask(before)
    assert (tmp_path / "file").stat().st_mode & 0o077 == 0


def test_the_services_start_again(tmp_path: Path) -> None:
    for unit in (make_controller_unit(tmp_path), make_node_unit(tmp_path)):
        assert "Restart=always" in format_unit(unit, "root").splitlines()


@pytest.mark.parametrize(("token", "stays"), [("a" * 11, False), ("a" * 12, True)])
def test_a_token_of_under_12_characters_is_replaced(
    tmp_path: Path, token: str, *, stays: bool
) -> None:
    (tmp_path / "http.token").write_text(token)
    assert (read_token(tmp_path) == token) == stays
