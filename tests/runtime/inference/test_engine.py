"""Tests of the inference engine."""

from __future__ import annotations

import errno
import gc
import shutil
import tempfile
import threading
from pathlib import Path
from unittest.mock import Mock, patch

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from drlctl.runtime.artifacts import manifest
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, WEIGHTS_NAME, load_manifest
from drlctl.runtime.artifacts.reading import softmax
from drlctl.runtime.artifacts.segments import list_files
from drlctl.runtime.artifacts.store import ArtifactStore, StoredModel, list_stored_files
from drlctl.runtime.errors import InvalidTensor, UnknownModel
from drlctl.runtime.inference import shared_weights
from drlctl.runtime.inference.engine import Engine

IMAGE = np.zeros((1, 1, 64, 64), dtype=np.uint8)
CUT3 = np.zeros((1, 48, 8, 8), dtype=np.float32)


@pytest.fixture(scope="module")
def engine(digits_model: Path) -> Engine:
    """An engine with the loaded model."""
    return Engine(digits_model)


@pytest.mark.parametrize(
    ("start", "tensors"),
    [
        (0, []),
        (0, [IMAGE, IMAGE]),
        (0, [IMAGE.astype(np.float32)]),
        (0, [IMAGE.astype(np.int8)]),
        (0, [IMAGE[0]]),
        (0, [np.zeros((2, 1, 64, 64), dtype=np.uint8)]),
        (3, [CUT3.astype(np.float64)]),
        (3, [CUT3.astype(">f4")]),
        (3, [CUT3.reshape(1, 48, 64)]),
    ],
)
def test_foreign_inputs_are_refused(engine: Engine, start: int, tensors: list[np.ndarray]) -> None:
    """The error for unexpected tensors names the expected and the given ones."""
    with pytest.raises(InvalidTensor, match=r"cut \d of .* carries .*; got |unsupported dtype >f4"):
        engine.run("fp32", start, 5, None, tensors)


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_inputs_that_are_not_finite_are_refused(engine: Engine, value: float) -> None:
    """An input with NaN or infinity is refused."""
    poisoned = CUT3.copy()
    poisoned[0, 17, 3, 5] = value
    with pytest.raises(InvalidTensor, match="NaN or infinity"):
        engine.run("fp32", 3, 5, 1, [poisoned])


def test_huge_finite_inputs_pass(engine: Engine) -> None:
    """The largest finite values are accepted."""
    (logits,) = engine.run("fp32", 3, 3, 0, [np.full_like(CUT3, 1e30)])
    assert logits.shape == (1, 10)


@pytest.mark.parametrize(
    ("variant", "start", "stop", "exit"),
    [
        ("int4", 0, 3, 0),
        ("fp32", 3, 3, None),
        ("fp32", 4, 3, None),
        ("fp32", 0, 8, None),
        ("fp32", 0, 4, 0),
        ("fp32", 0, 7, 3),
    ],
)
def test_segments_that_do_not_exist_are_refused(
    engine: Engine, variant: str, start: int, stop: int, exit: int | None
) -> None:
    """Unknown variants, stages and exits raise UnknownModel."""
    with pytest.raises(UnknownModel):
        engine.run(variant, start, stop, exit, [IMAGE])


def test_missing_directory_is_refused(tmp_path: Path) -> None:
    """A folder without a manifest raises UnknownModel."""
    with pytest.raises(UnknownModel, match="no model in"):
        Engine(tmp_path)


def test_corrupt_segment_is_refused(digits_model: Path, tmp_path: Path) -> None:
    """A corrupt segment is refused, and the others still work."""
    (tmp_path / "int8").mkdir()
    shutil.copy(digits_model / MANIFEST_NAME, tmp_path)
    for name in ("0-1.onnx", "0-2.onnx", WEIGHTS_NAME):
        shutil.copy(digits_model / "int8" / name, tmp_path / "int8")
    broken = tmp_path / "int8/0-2.onnx"
    broken.write_bytes(broken.read_bytes()[:-1] + b"\x00")
    engine = Engine(tmp_path)
    with pytest.raises(UnknownModel, match="corrupt"):
        engine.run("int8", 0, 2, None, [IMAGE])
    assert engine.run("int8", 0, 1, None, [IMAGE])[0].dtype == np.uint8


def test_corrupt_weights_are_refused(digits_model: Path, tmp_path: Path) -> None:
    """Corrupt weights stop all segments that use them."""
    shutil.copytree(digits_model, tmp_path, dirs_exist_ok=True)
    path = tmp_path / "int8" / WEIGHTS_NAME
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    engine = Engine(tmp_path)
    with pytest.raises(UnknownModel, match=r"weights\.safetensors is corrupt"):
        engine.run("int8", 0, 2, None, [IMAGE])
    assert engine.run("fp32", 0, 2, None, [IMAGE])[0].dtype == np.float32


def test_manifest_that_names_other_weights_is_refused(digits_model: Path, tmp_path: Path) -> None:
    """A segment whose weights are missing in the file raises UnknownModel."""
    shutil.copytree(digits_model, tmp_path, dirs_exist_ok=True)
    content = (tmp_path / MANIFEST_NAME).read_text()
    name = load_manifest(digits_model).variants["fp32"].segments["0-1"].weights[-1]
    (tmp_path / MANIFEST_NAME).write_text(content.replace(f'"{name}"', '"other"'))
    with pytest.raises(UnknownModel, match="has no weights"):
        Engine(tmp_path).run("fp32", 0, 1, None, [IMAGE])


def test_weights_are_stored_once(digits_model: Path) -> None:
    """All segments of a variant share one copy of the weights."""
    for name, info in load_manifest(digits_model).variants.items():
        taken = [weight for segment in info.segments.values() for weight in segment.weights]
        assert len(taken) > 5 * len(set(taken))
        assert (
            sum(path.stat().st_size for path in (digits_model / name).iterdir())
            < 3 * info.size_bytes
        )


def test_preload_finds_what_is_broken(digits_model: Path, tmp_path: Path) -> None:
    """`preload` fails if a segment of the tier cannot be read."""
    shutil.copy(digits_model / MANIFEST_NAME, tmp_path)
    with pytest.raises(UnknownModel, match="cannot read"):
        Engine(tmp_path).preload("cloud")


def test_preloaded_engine_needs_the_files_no_more(digits_model: Path, tmp_path: Path) -> None:
    """After `preload`, the tier's segments run without their files."""
    copy = tmp_path / "model"
    shutil.copytree(digits_model, copy)
    engine = Engine(copy)
    engine.preload("device")
    shutil.rmtree(copy)
    for exit, end in enumerate(engine.manifest.exit_ends):
        assert engine.run("int8", 0, end, exit, [IMAGE])[0].shape == (1, 10)
    with pytest.raises(UnknownModel, match="cannot read"):
        engine.run("int8", 1, 3, None, [IMAGE])


def test_inputs_from_the_wire_are_taken_as_they_are(engine: Engine, digits_model: Path) -> None:
    """Read-only, unaligned and non-contiguous arrays give the same results."""
    image = load_examples(digits_model, "test").images[0]
    (ordinary,) = engine.run("fp32", 0, 3, None, [image])
    (expected,) = engine.run("fp32", 3, 7, 2, [ordinary])
    unaligned = (
        np.frombuffer(b"x" + ordinary.tobytes(), dtype=np.uint8)[1:]
        .view(np.float32)
        .reshape(ordinary.shape)
    )
    strided = np.ascontiguousarray(ordinary.transpose(0, 2, 3, 1)).transpose(0, 3, 1, 2)
    assert not unaligned.flags.aligned
    assert not strided.flags.c_contiguous
    for tensor in (unaligned, strided):
        np.testing.assert_array_equal(engine.run("fp32", 3, 7, 2, [tensor])[0], expected)


def test_threads_share_an_engine(digits_model: Path) -> None:
    """Many threads can use a new engine at the same time."""
    images = load_examples(digits_model, "test").images[:8]
    reference = Engine(digits_model)
    expected = [reference.run("int8", 0, 7, 2, [image])[0] for image in images]
    shared = Engine(digits_model)
    gate = threading.Barrier(len(images))
    found: dict[int, np.ndarray] = {}

    def work(index: int) -> None:
        gate.wait(30)
        tensors = (
            shared.run("int8", 0, index % 7 + 1, None, [images[index]]) if index % 8 < 7 else None
        )
        stop = index % 7 + 1
        found[index] = (
            shared.run("int8", stop, 7, 2, tensors)[0]
            if tensors
            else shared.run("int8", 0, 7, 2, [images[index]])[0]
        )

    threads = [threading.Thread(target=work, args=(index,)) for index in range(len(images))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert len(found) == len(images)
    for index, logits in found.items():
        np.testing.assert_array_equal(logits, expected[index])


def test_inputs_are_left_alone(engine: Engine) -> None:
    """Inference does not change its inputs."""
    tensor = np.random.default_rng(0).random((1, 48, 8, 8), dtype=np.float32)
    before = tensor.copy()
    engine.run("fp32", 3, 5, 1, [tensor])
    np.testing.assert_array_equal(tensor, before)


def test_manifest_is_the_directorys(engine: Engine, digits_model: Path) -> None:
    """The engine has the folder's manifest."""
    assert engine.manifest == load_manifest(digits_model)


@given(arrays(np.float32, (3, 10), elements=st.floats(-(2.0**120), 2.0**120, width=32)))
def test_softmax_is_a_distribution(logits: np.ndarray) -> None:
    """Softmax returns probabilities in the order of the logits, however large those are."""
    probabilities = softmax(logits)
    assert (probabilities >= 0).all()
    np.testing.assert_allclose(probabilities.sum(axis=-1), 1, rtol=1e-5)
    best = logits.argmax(axis=-1)
    assert (probabilities[np.arange(3), best] == probabilities.max(axis=-1)).all()


def test_softmax_known_value() -> None:
    """Softmax of 0 and ln 3 is 1/4 and 3/4."""
    np.testing.assert_allclose(softmax(np.array([0.0, np.log(3)])), [0.25, 0.75], rtol=1e-6)


@pytest.mark.parametrize("variant", ["fp32", "int8"])
@pytest.mark.parametrize(("start", "stop", "exit"), [(0, 3, None), (3, 7, 2), (0, 7, 2), (5, 5, 1)])
def test_rows_of_a_batch_are_what_they_are_alone(
    *, engine: Engine, digits_model: Path, variant: str, start: int, stop: int, exit: int | None
) -> None:
    """Each row of a batch has the same result as the request alone."""
    images = [[image] for image in load_examples(digits_model, "test").images[:5]]
    rows = [engine.run(variant, 0, start, None, image) for image in images] if start else images
    together = engine.run_batch(variant, start, stop, exit, rows)
    for found, row in zip(together, rows, strict=True):
        for got, wanted in zip(found, engine.run(variant, start, stop, exit, row), strict=True):
            np.testing.assert_allclose(
                got, wanted, rtol=1e-4, atol=1e-4 if wanted.dtype.kind == "f" else 1
            )


def test_segments_of_a_large_variant_share_the_sessions_of_its_stages(
    engine: Engine, digits_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its weights are in memory once per stage, not once per segment, and the listed files are
    enough.
    """
    monkeypatch.setattr(manifest, "LARGE_WEIGHTS_BYTES", 1)
    monkeypatch.setattr(manifest, "SMALL_WEIGHTS_BYTES", 1)
    shutil.copytree(digits_model, tmp_path, dirs_exist_ok=True)
    needed = {file.path for file in list_files(engine.manifest, "edge")}
    for path in (tmp_path / "fp32").iterdir():
        if f"fp32/{path.name}" not in needed:
            path.unlink()

    staged = Engine(tmp_path)
    images = [[image] for image in load_examples(digits_model, "test").images[:3]]
    found = [staged.run("fp32", 0, 7, 2, image) for image in images]
    np.testing.assert_allclose(
        found, [engine.run("fp32", 0, 7, 2, image) for image in images], rtol=1e-4, atol=1e-4
    )
    np.testing.assert_allclose(
        staged.run_batch("fp32", 0, 7, 2, images), found, rtol=1e-4, atol=1e-4
    )
    staged.load("fp32", 2, 6, None)
    assert len(staged._sessions) == 7


@pytest.fixture
def sharing(monkeypatch: pytest.MonkeyPatch, engine: Engine) -> None:
    """The digits' network counts as so large that its whole session needs shared weights."""
    engine.load("fp32", 0, 7, 2)
    weights = engine.manifest.variants["fp32"].weights
    assert weights is not None
    monkeypatch.setattr(manifest, "LARGE_WEIGHTS_BYTES", weights.num_bytes // 2)
    monkeypatch.setattr(manifest, "SMALL_WEIGHTS_BYTES", 1)
    monkeypatch.setattr(shared_weights, "MIN_BYTES", 1)


@pytest.mark.usefixtures("sharing")
def test_all_sessions_share_one_copy_of_the_kernels_until_the_last_is_unloaded(
    engine: Engine, digits_model: Path
) -> None:
    before = set(shared_weights._IN_MEMORY)
    first, second = Engine(digits_model), Engine(digits_model)
    image = [load_examples(digits_model, "test").images[0]]
    for each in (first, second):
        np.testing.assert_array_equal(
            each.run("fp32", 0, 7, 2, image), engine.run("fp32", 0, 7, 2, image)
        )
        each.load("fp32", 0, 5, None)

    files = engine.manifest.variants["fp32"].segments
    kernels = [
        {
            value.data_ptr()
            for value in getattr(
                each._sessions["fp32", files[key]].session.session, "shared", {}
            ).values()
        }
        for each, key in ((first, "0-7x2"), (second, "0-7x2"), (second, "2-3"))
    ]
    assert kernels[0] == kernels[1] > kernels[2] > set()
    del each, first, second
    gc.collect()
    assert set(shared_weights._IN_MEMORY) <= before


@pytest.mark.usefixtures("sharing")
@pytest.mark.parametrize("has_one_file_system", [True, False])
def test_a_stored_network_is_optimised_again_only_after_damage_or_an_upgrade(
    engine: Engine,
    digits_model: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    has_one_file_system: bool,
) -> None:
    if not has_one_file_system:
        monkeypatch.setattr(Path, "rename", Mock(side_effect=OSError(errno.EXDEV, "cross-device")))
    store = ArtifactStore(tmp_path, 1 << 30)
    for file in list_stored_files(engine.manifest):
        store.keep(file.sha256, (digits_model / file.path).read_bytes())
    originals = set(tmp_path.iterdir())
    segment = ("fp32", 0, 7, 2, [load_examples(digits_model, "test").images[0]])

    def count_optimisations() -> int:
        with patch(
            "drlctl.runtime.inference.sessions.optimise", wraps=shared_weights.optimise
        ) as optimise:
            np.testing.assert_array_equal(
                Engine(StoredModel(engine.manifest, store)).run(*segment), engine.run(*segment)
            )
        return optimise.call_count

    assert [count_optimisations(), count_optimisations()] == [1, 0]
    (kept,) = set(tmp_path.iterdir()) - originals
    for damaged in (b"", kept.read_bytes()[:-1], b"oops" + kept.read_bytes()[4:]):
        kept.write_bytes(damaged)
        assert [count_optimisations(), count_optimisations()] == [1, 0]
    with patch("onnxruntime.__version__", "99"):
        assert count_optimisations() == 1


def test_kernels_with_the_same_checksum_stay_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zlib.crc32", lambda _: 0)
    kernels = [shared_weights._intern_tensor(np.full(1, value, np.float32)) for value in (1, 2)]
    assert [kernel.numpy().item() for kernel in kernels] == [1, 2]


@pytest.mark.usefixtures("sharing")
def test_without_room_for_temporary_files_the_stages_run_with_copies(
    engine: Engine, digits_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    staged = Engine(digits_model)
    image = [load_examples(digits_model, "test").images[0]]
    np.testing.assert_allclose(
        staged.run("fp32", 0, 7, 2, image), engine.run("fp32", 0, 7, 2, image), rtol=1e-4, atol=1e-4
    )
    assert len(staged._sessions) == 7


def test_a_bad_row_spoils_its_batch(engine: Engine) -> None:
    """A batch with an invalid row is refused."""
    poisoned = CUT3.copy()
    poisoned[0, 0, 0, 0] = np.nan
    with pytest.raises(InvalidTensor, match="NaN"):
        engine.run_batch("fp32", 3, 5, 1, [[CUT3], [poisoned]])
    with pytest.raises(InvalidTensor, match="got"):
        engine.run_batch("fp32", 3, 5, 1, [[CUT3], [CUT3[:, :1]]])
