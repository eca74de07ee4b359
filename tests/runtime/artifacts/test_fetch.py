"""Tests of downloads over modelled links, in virtual time."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from drlctl.runtime.artifacts.fetch import fetch_file, fetch_small
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.errors import NotStored, PeerLost, UnknownModel
from drlctl.runtime.messages import NotHere
from tests.support.core.file_source import DATA, FILE, Source


@pytest.mark.parametrize("is_damaged", [False, True])
def test_another_process_goes_on_where_a_download_broke(
    tmp_path: Path, *, is_damaged: bool
) -> None:
    with pytest.raises(PeerLost):
        fetch_file(Source(num_chunks=9), FILE, ArtifactStore(tmp_path, len(DATA)))
    store, source = ArtifactStore(tmp_path, len(DATA)), Source()
    if is_damaged:
        store.add_part(FILE.sha256, 5, b"wrong")
    assert (fetch_file(source, FILE, store) == DATA, 0 in source.asked) == (True, is_damaged)
    assert [path.name for path in tmp_path.iterdir()] == [FILE.sha256]


@pytest.mark.parametrize(
    ("mbit", "least_mbit", "longest_wait_s"),
    [(0.05, 0.045, 2.6), (1, 0.9, 0.3), (10, 8, 0.1), (100, 35, 0.06)],
)
def test_a_download_fills_a_long_link_but_not_its_buffer(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mbit: float,
    least_mbit: float,
    longest_wait_s: float,
) -> None:
    source = Source(bytes_per_s=mbit * 125e3)
    monkeypatch.setattr(
        "drlctl.runtime.artifacts.fetch.time", SimpleNamespace(perf_counter=lambda: source.now_s)
    )
    fetch_small(source, FILE, ArtifactStore(tmp_path, 0))
    assert len(DATA) / 125e3 / source.now_s > least_mbit
    assert np.quantile(source.waits_s, 0.9) < longest_wait_s


def test_a_file_that_is_needed_only_in_memory_needs_no_disk(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    store = ArtifactStore(tmp_path / "file" / "store", len(DATA))
    assert fetch_small(Source(), FILE, store) == DATA
    with pytest.raises(NotStored):
        fetch_file(Source(), FILE, store)


def test_lost_answers_are_asked_for_again(tmp_path: Path) -> None:
    assert fetch_file(Source(loss=0.1), FILE, ArtifactStore(tmp_path, len(DATA))) == DATA


def test_a_file_that_the_controller_lacks_is_an_error(tmp_path: Path) -> None:
    source = Source()
    source.receive = lambda timeout_s: (NotHere(sha256=FILE.sha256), [])
    with pytest.raises(UnknownModel, match="missing or damaged on the controller"):
        fetch_file(source, FILE, ArtifactStore(tmp_path, len(DATA)))


def test_a_download_recovers_when_the_route_becomes_longer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = Source(longer_from_s=0.3)
    monkeypatch.setattr(
        "drlctl.runtime.artifacts.fetch.time", SimpleNamespace(perf_counter=lambda: source.now_s)
    )
    fetch_small(source, FILE, ArtifactStore(tmp_path, 0))
    assert source.now_s < 6


def test_a_small_file_is_stored_when_there_is_room_again(tmp_path: Path) -> None:
    (tmp_path / "store").touch()
    store = ArtifactStore(tmp_path / "store", len(DATA))
    fetch_small(Source(), FILE, store)
    (tmp_path / "store").unlink()
    store.keep_unsaved()
    assert (store.read(FILE.sha256) == DATA, store.unsaved) == (True, {})
