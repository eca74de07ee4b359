"""Tests that samples are deleted when their user asks, and that nothing else is."""

from __future__ import annotations

import shutil
import zipfile
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace
from PIL import ExifTags, Image

import drlctl
from drlctl.commands.targets import prepare_change
from drlctl.operate.founding import prepare_site, read_change
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.examples import EXAMPLES_NAME, load_examples, load_sample_results
from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, load_manifest, write_manifest
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.models.folders import is_whole
from drlctl.runtime.models.registry import list_names
from drlctl.runtime.storage.files import get_cache_dir, get_models_dir
from drlctl.site.folder import occupy
from drlctl.site.releases import ReleaseFolder
from drlctl.workflows.modelling.forgetting import remove_model
from drlctl.workflows.serving import occupy_temporary_site
from tests.support.live.cli import RunHere
from tests.support.live.own_models import add_net
from tests.support.models.onnx_files import COLOURS, EYE, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("empty_host")]

SECRET = "ward 4, bed 11"


def read_all(*folders: Path) -> bytes:
    """The content of all files, with archives unpacked."""
    parts = []
    for file in (path for folder in folders for path in folder.rglob("*") if path.is_file()):
        if zipfile.is_zipfile(file):
            with zipfile.ZipFile(file) as archive:
                parts += map(archive.read, archive.namelist())
        else:
            parts.append(file.read_bytes())
    return b"".join(parts)


def add_photos() -> list[bytes]:
    """Add `net` with photographs as samples. Returns a part of the pixels of each."""
    network = f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  y = MatMul(rgb, order) }}"
    write(Path(), network, order=EYE)
    exif = Image.Exif()
    exif[ExifTags.Base.ImageDescription] = SECRET
    Path("patients").mkdir()
    for number, pixels in enumerate(np.random.default_rng(0).integers(0, 255, (12, 32, 32, 3))):
        Image.fromarray(pixels.astype(np.uint8)).save(f"patients/{number}.jpg", exif=exif)

    drlctl.add_model("net.onnx", samples="patients", preprocess="imagenet")
    return [file.read_bytes()[-100:] for file in Path("patients").iterdir()]


def release_to(site: Path) -> ReleaseFolder:
    """Release `net` as `drlctl init --site` does, without starting the site."""
    prepare_change(site, read_change(["net"], []), "")
    prepare_site(site)
    publish(site, [ensure_model("net")])
    return ReleaseFolder(site)


def test_samples_are_private_and_have_no_metadata() -> None:
    add_photos()
    folder = ensure_model("net")
    assert SECRET.encode() not in read_all(folder)
    assert b"patients" not in read_all(folder)
    assert (folder / EXAMPLES_NAME).stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("removes", [False, True])
def test_no_copy_stays_and_the_site_goes_on(tmp_path: Path, *, removes: bool) -> None:
    photos = add_photos()
    first = ensure_model("net")
    shutil.copytree(first, get_cache_dir() / "emulated" / first.name)
    releases = release_to(tmp_path / "elsewhere")
    places = (get_models_dir(), get_cache_dir(), tmp_path / "elsewhere")
    assert all(any(photo in read_all(place) for photo in photos) for place in places)

    if removes:
        remove_model("net")
    else:
        drlctl.add_model("net.onnx", samples="")
    kept = read_all(*places)
    assert not any(photo in kept for photo in photos)
    assert b"patients" not in kept
    assert is_whole(first) != removes

    shutil.rmtree(get_cache_dir())
    releases.check_files(releases.read(1))
    release, _ = publish(tmp_path / "elsewhere", settings=["workload.deadline_s=0.2"])
    assert release.versions == releases.read(1).release.versions


@pytest.mark.parametrize("model", [["net"], ["net.onnx"], []])
def test_a_release_deletes_the_samples_only_when_asked(
    tmp_path: Path, model: list[str], run_here: RunHere
) -> None:
    photos = add_photos()
    releases = release_to(site := tmp_path / "elsewhere")
    command = ("release", *model, "--site", str(site), "--no-wait")

    assert run_here(*command, "--slo", "1s", "--no-canary", cwd=Path.cwd()).returncode == 0
    assert any(photo in read_all(site) for photo in photos)

    done = run_here(*command, "--samples", "", cwd=Path.cwd())
    assert done.returncode == 0, done.stderr
    kept = read_all(get_models_dir(), site)
    assert not any(photo in kept for photo in photos)
    assert releases.read(3).release.versions == {"net": load_manifest(ensure_model("net")).version}


def test_an_earlier_version_keeps_its_results_but_no_values() -> None:
    labels = np.zeros(30, np.int64)  # so a third of the predictions are correct
    first = add_net(labels=labels)
    before = load_manifest(first)
    correct = load_sample_results(first, "test", "fp32").correct
    # As drlctl 0.4.0 has recorded them.
    info = replace(before.variants["fp32"], parameters={"0/0": (4711.0, 0.0, 0.0)})
    write_manifest(replace(before, dataset="/home/ada/ward.npz", variants={"fp32": info}), first)

    drlctl.add_model("net.onnx", samples="")  # it has none, and its data stay
    assert load_examples(first, "test").has_labels

    drlctl.add_model("net.onnx", data="")
    examples = load_examples(first, "test")
    assert not examples.has_labels
    assert not np.isin(examples.array, (0, 1)).any()
    assert np.array_equal(load_sample_results(first, "test", "fp32").correct, correct)
    assert load_manifest(first) == before


def test_the_copy_of_an_example_is_deleted() -> None:
    add_net()
    private = np.float32([[0.123, 4.56, 78.9]])
    np.save("first.npy", private)
    drlctl.add_model("net.onnx", example="first.npy")
    assert private.tobytes() not in read_all(ensure_model("net"))

    drlctl.add_model("net.onnx", example="")
    assert private.tobytes() not in read_all(get_models_dir())


def test_a_model_that_a_site_serves_is_not_removed(tmp_path: Path) -> None:
    folder = add_net()
    releases = release_to(tmp_path / "elsewhere")
    drlctl.add_model("net.onnx", name="other")
    with occupy(releases.path, "as its controller does"):
        with pytest.raises(InvalidConfig, match="drlctl release --remove net"):
            remove_model("net")
        remove_model("other")
    assert load_examples(folder, "test").has_labels


def test_a_model_that_up_serves_is_not_removed() -> None:
    add_net()
    with (
        occupy_temporary_site() as site,
        occupy(release_to(site).path, "as its controller does"),
        pytest.raises(InvalidConfig, match="stop `drlctl up`"),
    ):
        remove_model("net")


def test_own_files_among_the_models_stay() -> None:
    folder = add_net()
    names = [
        "notes.txt",
        "imported/weights.onnx",
        f"imported/{'a' * 64}.npz",
        f"net-2026010112000000/{MANIFEST_NAME}",
        f"net-2026010112000000/{EXAMPLES_NAME}",
        f"{folder.name}/notes.txt",
        f"{folder.name}/fp32/tuned.onnx",
        "web.model.json",
    ]
    own = {get_models_dir() / name: f'{{"mine": "{name}"}}' for name in names}
    for path, text in own.items():
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)

    with pytest.raises(InvalidConfig, match="has not written that file"):
        drlctl.add_model("net.onnx", name="web")
    with pytest.raises(InvalidConfig, match="has not written that file"):
        remove_model("web")
    drlctl.add_model("net.onnx", data="")
    remove_model("net")

    left = {path: path.read_text() for path in get_models_dir().rglob("*") if path.is_file()}
    assert left == own


def test_a_damaged_model_is_removed() -> None:
    folder = add_net()
    (folder / MANIFEST_NAME).write_bytes(b"")
    remove_model("net")
    assert not folder.exists()
    assert "net" not in list_names()
