"""Tests of the hash of a data set."""

from __future__ import annotations

from pathlib import Path

from drlctl.runtime.models.spec.fingerprints import hash_data


def test_hidden_files_are_no_data(tmp_path: Path) -> None:
    """Files of git may change without changing the data set, and all others count."""
    (tmp_path / "a" / ".git").mkdir(parents=True)
    (tmp_path / "a" / "1.png").write_bytes(b"1")
    before = hash_data(tmp_path)
    (tmp_path / "a" / ".git" / "index").write_bytes(b"2")
    assert hash_data(tmp_path) == before
    (tmp_path / "a" / "2.png").write_bytes(b"2")
    assert hash_data(tmp_path) != before
