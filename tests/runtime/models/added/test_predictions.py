"""Tests of trained networks whose predictions are no classes."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.runtime.artifacts.examples import load_examples, load_sample_results
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import DrlctlError, InvalidConfig, InvalidInput, InvalidModel
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.quality import MAX_VALUES
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from tests.support.models.output_networks import unlabelled_images

pytestmark = pytest.mark.slow

NETWORKS = "tests.support.models.output_networks"


@pytest.fixture
def options(tmp_path: Path) -> ModelOptions:
    """Options for unlabelled images."""
    return unlabelled_images(tmp_path / "images")


@pytest.mark.long
@pytest.mark.parametrize(
    ("factory", "settings", "kind", "shape", "dtype"),
    [
        ("Segmenter", Settings(prediction_type="map"), "map", (64 * 64,), np.uint8),
        ("Segmenter", Settings(), "tensors", (1, MAX_VALUES), np.float32),
        ("Detector", Settings(boxes="detr"), "boxes", (6,), np.float32),
        ("Embedder", Settings(prediction_type="embedding"), "embedding", (1, 16), np.float32),
        ("Embedder", Settings(), "class", (), np.int64),
    ],
)
@pytest.mark.usefixtures("_small_layers_gain_time")
def test_answers_of_every_kind_have_a_quality(
    *,
    factory: str,
    settings: Settings,
    kind: str,
    shape: tuple[int, ...],
    dtype: type,
    options: ModelOptions,
    tmp_path: Path,
) -> None:
    """The fp32 network agrees with the untouched one, int8 mostly, and the references are small."""
    settings = msgspec.structs.replace(settings, preprocess="imagenet")
    spec = add_spec(f"{NETWORKS}:{factory}", msgspec.structs.replace(options, settings=settings))
    directory = build_spec(spec, tmp_path)
    manifest, labels = load_manifest(directory), load_examples(directory, "test").labels
    assert (manifest.prediction_type, bool(manifest.classes)) == (kind, kind == "class")
    assert (labels.shape[2 if kind == "boxes" else 1 :], labels.dtype) == (shape, dtype)
    whole, quantised = (manifest.variants[name] for name in ("fp32", "int8"))
    assert whole.accuracy["test"] == (1.0,)
    engine, inputs = Engine(directory), load_examples(directory, "test").inputs(0)
    exact, rounded = (
        engine.run(name, 0, manifest.num_stages, 0, inputs)[0] for name in ("fp32", "int8")
    )
    assert 0 < np.linalg.norm(rounded - exact) < 0.4 * np.linalg.norm(exact)
    assert (
        load_sample_results(directory, "test", "int8").correct.mean()
        == quantised.accuracy["test"][0]
    )


@pytest.mark.parametrize(
    ("factory", "prediction_type", "error", "message"),
    [
        ("Embedder", "box", InvalidConfig, "boxes"),
        ("Detector", "class", InvalidModel, "one tensor of logits"),
        ("Embedder", "map", InvalidInput, "a map must have"),
        (
            "Segmenter",
            "boxes",
            InvalidInput,
            "name the layout of a detector's prediction with --boxes",
        ),
    ],
)
def test_a_kind_that_does_not_fit_is_refused(
    *,
    factory: str,
    prediction_type: str,
    error: type[DrlctlError],
    message: str,
    options: ModelOptions,
    tmp_path: Path,
) -> None:
    """The message has the expected shapes."""
    with pytest.raises(error, match=message):
        build_spec(
            add_spec(
                f"{NETWORKS}:{factory}",
                msgspec.structs.replace(
                    options,
                    settings=Settings(preprocess="imagenet", prediction_type=prediction_type),
                ),
            ),
            tmp_path,
        )
