"""A version that is clearly worse than the served one is not released."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from PIL import Image

from drlctl.operate.founding import prepare_site
from drlctl.operate.releasing import release_trained
from drlctl.releases.publishing import publish
from drlctl.releases.versions.agreement import score_agreement
from drlctl.releases.versions.verdict import compare_versions
from drlctl.runtime.artifacts.examples import EXAMPLES_NAME
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidRelease
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.training.federated.versions import TrainedVersion
from drlctl.site.releases import ReleaseFolder, order_rollback
from drlctl.workflows.modelling.forgetting import _forget_examples
from tests.support.live.cli import RunHere
from tests.support.live.sites import NO_IMAGE_CODECS
from tests.support.models.detectors import write_detector
from tests.support.models.onnx_files import COLOURS, EYE, PLAIN, arrays, write
from tests.support.site.orders import carry_out

pytestmark = pytest.mark.slow

RGB = ("red", "lime", "blue")
SHIFTED = EYE[:, [1, 2, 0]]


@pytest.fixture(autouse=True)
def photos(tmp_path: Path, empty_host: None) -> None:
    """A folder `photos` with a subfolder for each colour, whose images have a patch of it."""
    for colour in RGB:
        Path("photos", colour).mkdir(parents=True)
        for number in range(6):
            image = Image.new("RGB", (128, 96))
            image.paste(colour, (32 + 4 * number, 24, 72 + 4 * number, 72))
            image.save(f"photos/{colour}/{number}.png")


def build(file: Path, **options: Any) -> Path:
    settings = {name: options.pop(name) for name in Settings.__struct_fields__ if name in options}
    chosen = ModelOptions(variants=("fp32",), settings=Settings(**settings), **options)
    return build_spec(add_spec(str(file), chosen), file.parent)


def make_folder() -> Path:
    return Path(tempfile.mkdtemp(dir=Path.cwd()))


def build_classifier(head: np.ndarray = EYE, side: int = 16, **options: Any) -> Path:
    signature = f"(float[1,3,{side},{side}] x) => (float[1,{head.shape[1]}] y)"
    text = f"{signature} {{ {COLOURS}  y = MatMul(rgb, head) }}"
    file = write(make_folder(), text, head=np.float32(head).copy())
    return build(file, **{"classes": RGB, "colours": "rgb", **PLAIN, **options})


def test_a_worse_version_needs_force_and_a_rollback_does_not(
    tmp_path: Path, run_here: RunHere
) -> None:
    site = tmp_path / "site"
    good, bad = (build_classifier(head, data="photos") for head in (EYE, SHIFTED))
    prepare_site(site)
    publish(site, [good], settings=[NO_IMAGE_CODECS])
    carry_out(site)
    before = sorted(site.rglob("*"))

    with pytest.raises(InvalidRelease, match=r"correct on 0\.0% of 15 .* served one on 100\.0%"):
        publish(site, [bad])
    command = ("release", str(bad), "--no-canary", "--no-wait", "--site", str(site))
    refused = run_here(*command, cwd=tmp_path)
    assert refused.returncode == os.EX_DATAERR
    assert "--force" in refused.stderr
    assert sorted(site.rglob("*")) == before

    assert run_here(*command, "--force", cwd=tmp_path).returncode == 0
    carry_out(site)
    publish(site, [good], mode="direct")
    carry_out(site)
    order_rollback(site)
    carry_out(site)
    assert ReleaseFolder(site).find_present() == 2


@pytest.mark.parametrize(
    ("examples", "classes", "is_refused"),
    [("data", RGB, True), ("samples", RGB, False), ("data", ("milk", "tea", "rice"), False)],
)
def test_a_trained_version_must_pass_the_labelled_examples_too(
    tmp_path: Path, examples: str, classes: tuple[str, ...], *, is_refused: bool
) -> None:
    """It is better on the devices, whose folders may have each other's names."""
    site = tmp_path / "site"
    served, new = (
        build_classifier(**{examples: "photos"}),
        build_classifier(SHIFTED, classes=classes),
    )
    prepare_site(site)
    publish(site, [served], settings=[NO_IMAGE_CODECS])
    carry_out(site)

    better: Any = SimpleNamespace(is_better=True)
    version = TrainedVersion(
        model="net",
        version=load_manifest(new).version,
        old_version=load_manifest(served).version,
        folder=str(new),
        comparison=better,
    )
    if is_refused:
        with pytest.raises(InvalidRelease, match=r"stored examples.* 0\.0% .*--force"):
            release_trained(site, version)
    else:
        assert release_trained(site, version)[0].number == 2


def test_classifiers_are_compared_by_the_names_of_their_classes() -> None:
    served = build_classifier(data="photos")
    reordered = build_classifier(SHIFTED, side=24, classes=("Lime", "Blue", "Red"))
    extended = build_classifier(np.eye(3, 4, 1), classes=("grey", *RGB))
    for new in (reordered, extended):
        finding = compare_versions(served, new)
        assert not finding.is_worse
        assert "correct on 100.0%" in finding.text

    reduced = compare_versions(served, build_classifier(EYE[:, :1].repeat(2, 1), classes=RGB[:2]))
    assert reduced.is_worse
    assert "lacks the classes ['blue']" in reduced.text
    assert compare_versions(served, build_classifier(SHIFTED, side=24, classes=None)).is_worse
    assert compare_versions(served, build_classifier(colours="bgr")).is_worse
    assert compare_versions(served, build_classifier(EYE * np.nan)).is_worse


def test_labels_count_for_more_than_agreement() -> None:
    wrong = build_classifier(SHIFTED, samples="photos")
    assert not compare_versions(wrong, build_classifier(data="photos")).is_worse

    unlabelled = build_classifier(samples="photos")
    assert compare_versions(unlabelled, wrong).is_worse
    assert "agreement of 100%" in compare_versions(unlabelled, build_classifier(2 * EYE, 24)).text


def test_without_shared_examples_the_measured_accuracies_are_compared() -> None:
    served = build_classifier(data="photos")
    for colour in RGB:
        Path("photos", colour).rename(f"photos/dark {colour}")
    names = tuple(f"dark {colour}" for colour in RGB)
    good, bad = (build_classifier(head, data="photos", classes=names) for head in (EYE, SHIFTED))
    assert [compare_versions(served, new).is_worse for new in (good, bad)] == [False, True]
    assert "no class in common" in compare_versions(served, build_classifier(classes=names)).text


def test_made_up_inputs_prove_nothing() -> None:
    forgotten = build_classifier(samples="photos")
    _forget_examples(forgotten)
    new = build_classifier(SHIFTED)
    for served in (forgotten, build_classifier()):
        finding = compare_versions(served, new)
        assert not finding.is_worse
        assert finding.text.startswith("is not checked for accuracy, because neither version has")

    (forgotten / EXAMPLES_NAME).unlink()
    assert compare_versions(forgotten, build_classifier(SHIFTED, samples="photos")).is_worse


def test_detectors_are_compared_in_the_pixels_of_the_image() -> None:
    def build_detector(**options: Any) -> Path:
        folder = make_folder()
        write_detector(folder)
        return build(folder / "net.onnx", **options)

    served = build_detector(samples="photos")
    assert "agreement of 100%" in compare_versions(served, build_detector(fit="pad")).text
    # Most images are empty, so the blind version agrees on most.
    assert compare_versions(served, build_detector(min_confidence=1.0)).is_worse
    assert compare_versions(served, build_detector(classes=("tomato", "pear"))).is_worse


def test_maps_are_compared_at_one_resolution() -> None:
    def build_segmenter(side: int, mix: np.ndarray, **options: Any) -> Path:
        shape = f"float[1,3,{side},{side}]"
        text = f"({shape} x) => ({shape} y) {{ y = Conv(x, mix) }}"
        file = write(make_folder(), text, mix=mix[:, :, None, None].copy())
        return build(file, prediction_type="map", colours="rgb", **PLAIN, **options)

    served = build_segmenter(32, EYE, samples="photos")
    finding = compare_versions(served, build_segmenter(48, EYE))
    assert not finding.is_worse
    assert "agreement" in finding.text
    assert compare_versions(served, build_segmenter(48, 0 * EYE)).is_worse


def test_tensors_may_change_a_little_against_their_spread() -> None:
    def build_regressor(gain: float, width: int = 3) -> Path:
        folder = make_folder()
        text = f"(float[1,{width}] x) => (float[1,1] y) {{ a = MatMul(x, gain)  y = Add(a, base) }}"
        file = write(folder, text, gain=np.full((width, 1), gain, "f"), base=np.float32(100))
        readings = np.random.default_rng(0).normal(size=(30, width)).astype("f")
        return build(file, samples=arrays(folder, x=readings))

    served = build_regressor(1.0)
    verdicts = [compare_versions(served, build_regressor(gain)).is_worse for gain in (1.2, -1.0)]
    assert verdicts == [False, True]
    assert "take different inputs" in compare_versions(served, build_regressor(1.0, 4)).text


def test_agreement_on_the_background_does_not_count() -> None:
    usual, rare, none = np.array([0]), np.array([1]), np.array([], np.int64)
    assert score_agreement("class", [usual] * 9 + [rare], [usual] * 10) == [0.0]
    assert score_agreement("labels", [none, rare, rare], [none, none, rare]) == [0.0, 1.0]
    embeddings = list(EYE[:, None] + 5)
    assert min(score_agreement("embedding", embeddings, [2 * row for row in embeddings])) > 0.99
    assert max(score_agreement("embedding", embeddings, embeddings[1:] + embeddings[:1])) == 0
