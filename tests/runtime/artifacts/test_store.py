"""Tests of the content-addressed store of model files."""

from __future__ import annotations

import hashlib
import itertools
import os
import resource
import shutil
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, load_manifest
from drlctl.runtime.artifacts.store import LEFT_BEHIND_S, ArtifactStore
from drlctl.runtime.errors import NotStored, UnknownModel, WrongContent
from drlctl.runtime.inference.engine import Engine


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def make_store(directory: Path, max_bytes: int = 100) -> ArtifactStore:
    """A store whose clock counts its readings."""
    ticks = itertools.count(1)
    return ArtifactStore(directory, max_bytes, clock_ns=lambda: next(ticks))


def has(store: ArtifactStore, name: str) -> bool:
    """Whether the file exists. Unlike reading, this does not count as a use."""
    return (store.directory / name).exists()


def test_what_is_kept_is_read_back_by_another_process(tmp_path: Path) -> None:
    """Another store on the same folder finds the file, as a whole and in parts."""
    make_store(tmp_path).keep(sha256(b"weights"), b"weights")
    later = make_store(tmp_path)
    assert later.read(sha256(b"weights")) == b"weights"
    parts = [later.read_part(sha256(b"weights"), offset, 3) for offset in (0, 3, 6)]
    assert parts == [(b"wei", 7), (b"ght", 7), (b"s", 7)]
    assert later.read(sha256(b"other")) is None
    assert later.read_part(sha256(b"other"), 4, 3) is None


def test_wrong_bytes_are_refused_and_leave_nothing(tmp_path: Path) -> None:
    """Data with another hash is refused, and nothing is written."""
    store = make_store(tmp_path)
    with pytest.raises(WrongContent, match="expected"):
        store.keep(sha256(b"weights"), b"weighty")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("damage", [b"", b"weight", b"weightz", b"weights and more"])
def test_a_damaged_file_counts_as_missing_and_goes(tmp_path: Path, damage: bytes) -> None:
    """A damaged file is detected on reading, counts as missing, and is removed."""
    name = sha256(b"weights")
    for read in (lambda store: store.read(name), lambda store: store.read_part(name, 0, 4)):
        store = make_store(tmp_path)
        store.keep(name, b"weights")
        (tmp_path / name).write_bytes(damage)
        assert read(store) is None
        assert not has(store, name)


def test_the_least_recently_used_goes_first(tmp_path: Path) -> None:
    """The file whose last use is longest ago is evicted first."""
    store = make_store(tmp_path, 30)
    first, second, third, fourth = (bytes([65 + index]) * 10 for index in range(4))
    for data in (first, second, third):
        store.keep(sha256(data), data)

    assert store.read(sha256(first)) == first
    store.keep(sha256(fourth), fourth)
    assert [has(store, sha256(data)) for data in (first, second, third, fourth)] == [
        True,
        False,
        True,
        True,
    ]


def test_files_in_use_are_never_evicted(tmp_path: Path) -> None:
    """Files in use are never evicted, and a new file without room is refused."""
    store = make_store(tmp_path, 20)
    held, big = b"h" * 10, b"b" * 15
    store.hold("load", [sha256(held)])
    store.keep(sha256(held), held)
    with pytest.raises(NotStored, match="in use"):
        store.keep(sha256(big), big)
    assert has(store, sha256(held))
    store.hold("load", ())
    store.keep(sha256(big), big)
    assert (has(store, sha256(held)), has(store, sha256(big))) == (False, True)


def test_a_disk_that_takes_no_file_is_one_typed_error(tmp_path: Path) -> None:
    """If the folder cannot be written, NotStored has the reason."""
    blocked = tmp_path / "a file where the folder should be"
    blocked.write_bytes(b"")
    with pytest.raises(NotStored, match="cannot store"):
        make_store(blocked / "store").keep(sha256(b"x"), b"x")


def test_a_write_that_breaks_off_halfway_leaves_nothing(tmp_path: Path) -> None:
    """A write that fails halfway leaves no file, and the store still works."""
    store, data = make_store(tmp_path, 1 << 20), b"x" * (1 << 16)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 12, limits[1]))
    try:
        with pytest.raises(NotStored, match="cannot store"):
            store.keep(sha256(data), data)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert list(tmp_path.iterdir()) == []
    store.keep(sha256(data), data)
    assert store.read(sha256(data)) == data


def test_old_temporary_files_are_removed(tmp_path: Path) -> None:
    """Old temporary files are removed, and recent ones stay."""
    old, young = tmp_path / ".old", tmp_path / ".young"
    now_ns = int(2 * LEFT_BEHIND_S * 1e9)
    for path, at_ns in ((old, 0), (young, now_ns)):
        path.write_bytes(b"half")
        os.utime(path, ns=(at_ns, at_ns))
    ArtifactStore(tmp_path, 100, clock_ns=lambda: now_ns)
    assert (old.exists(), young.exists()) == (False, True)


FILES = [bytes([65 + index]) * (5 * index + 1) for index in range(6)]
OPERATIONS = st.lists(
    st.tuples(
        st.sampled_from(["keep", "read", "damage", "hold", "release"]),
        st.integers(0, len(FILES) - 1),
    ),
    max_size=30,
)


@pytest.mark.slow
@settings(max_examples=60)
@given(operations=OPERATIONS, max_bytes=st.integers(10, 60))
def test_any_operations_keep_the_store_valid(
    tmp_path_factory: pytest.TempPathFactory, operations: list[tuple[str, int]], max_bytes: int
) -> None:
    """After any operations, the store is within its limit, returns the right bytes, and still has
    the files in use.
    """
    directory = tmp_path_factory.mktemp("store")
    store, held, intact = make_store(directory, max_bytes), set[int](), set[int]()
    for operation, index in operations:
        data = FILES[index]
        match operation:
            case "keep":
                try:
                    store.keep(sha256(data), data)
                    intact.add(index)
                except NotStored:
                    stuck = [directory / sha256(FILES[other]) for other in held - {index}]
                    assert (
                        len(data) + sum(path.stat().st_size for path in stuck if path.exists())
                        > max_bytes
                    )
            case "read":
                assert store.read(sha256(data)) in (None, data)
            case "damage" if has(store, sha256(data)):
                (directory / sha256(data)).write_bytes(b"?")
                intact.discard(index)
            case "hold":
                store.hold(index, [sha256(data)])
                held.add(index)
            case "release":
                store.hold(index, ())
                held.discard(index)

        assert sum(path.stat().st_size for path in directory.glob("[!.]*")) <= max_bytes
        intact = {other for other in intact if has(store, sha256(FILES[other]))} | (held & intact)
        assert all(has(store, sha256(FILES[other])) for other in held & intact)


@pytest.mark.parametrize("path", ["/etc/passwd", "../secret", "link"])
def test_a_manifest_from_elsewhere_reaches_no_file_outside_its_folder(
    digits_model: Path, tmp_path: Path, path: str
) -> None:
    """The engine does not open it."""
    model = tmp_path / "model"
    shutil.copytree(digits_model, model)
    (tmp_path / "secret").write_bytes(b"secret")
    (model / "link").symlink_to(tmp_path / "secret")
    manifest = load_manifest(model)
    own = next(iter(manifest.variants["fp32"].segments.values()))
    (model / MANIFEST_NAME).write_text(
        (model / MANIFEST_NAME).read_text().replace(f'"{own.path}"', f'"{path}"')
    )
    with pytest.raises(UnknownModel, match="not in that folder"):
        Engine(model).preload(variant="fp32")


def test_only_files_that_are_not_held_make_room_on_a_full_disk(tmp_path: Path) -> None:
    store = ArtifactStore(tmp_path, 100)
    hashes = [hashlib.sha256(data).hexdigest() for data in (b"old", b"in use")]
    for sha256, data in zip(hashes, (b"old", b"in use"), strict=True):
        store.keep(sha256, data)

    store.hold("release", hashes[1:])
    assert [store.evict_all(), store.evict_all(), *(has(store, name) for name in hashes)] == [
        True,
        False,
        False,
        True,
    ]


def test_a_first_download_makes_the_folders_of_the_store(tmp_path: Path) -> None:
    store = make_store(tmp_path / "machine" / "files")
    store.add_part(sha256(b"weights"), 0, b"wei")
    assert store.count_bytes(sha256(b"weights")) == 3


@pytest.mark.parametrize("data", [b"weights", b""])
def test_finished_parts_become_the_file_and_need_room_only_once(
    tmp_path: Path, data: bytes
) -> None:
    store = make_store(tmp_path, max_bytes=7)
    for offset in range(len(data)):
        store.add_part(sha256(data), offset, data[offset : offset + 1])
    store.hold("node", [sha256(data)])
    store.keep_parts(sha256(data))
    assert (store.read(sha256(data)), os.listdir(tmp_path)) == (data, [sha256(data)])


@pytest.mark.parametrize(
    ("data", "max_bytes", "error"), [(b"weighty", 7, WrongContent), (b"weights", 6, NotStored)]
)
def test_parts_that_are_wrong_or_too_large_leave_nothing(
    tmp_path: Path, data: bytes, max_bytes: int, error: type[Exception]
) -> None:
    store = make_store(tmp_path, max_bytes)
    store.add_part(sha256(b"weights"), 0, data)
    with pytest.raises(error):
        store.keep_parts(sha256(b"weights"))
    assert os.listdir(tmp_path) == []


def test_a_file_that_fails_its_verification_is_removed(tmp_path: Path) -> None:
    store, name = make_store(tmp_path), sha256(b"weights")
    store.keep(name, b"weights")
    assert store.verify(name)
    (tmp_path / name).write_bytes(b"weighty")
    assert (store.verify(name), has(store, name), store.verify(name)) == (False, False, False)
