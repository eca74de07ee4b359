"""Fixtures with a model that is small enough to be built in a test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.models.building import evidence, measure
from drlctl.runtime.models.quantise import layer_choice
from drlctl.runtime.models.spec.zoo import ZOO, FitSpec, ModelSpec

TINY = msgspec.structs.replace(
    ZOO["digits-cnn"],
    name="tiny",
    arguments={"stages": (((4, 4),), ((8, 4),)), "exits": ((1, 3), (2, 0))},
    fit=FitSpec(epochs=1),
    exit_weights=(),
    cuts=("network.stages.0", "network.stages.1"),
)


@pytest.fixture(scope="session")
def tiny_spec() -> Iterator[ModelSpec]:
    """The specification of the small model, which is in the zoo during the tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(ZOO, TINY.name, TINY)
        yield TINY


@pytest.fixture(scope="session")
def tiny_cache(tiny_spec: ModelSpec, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A cache folder with the built model."""
    cache = tmp_path_factory.mktemp("cache")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DRLCTL_CACHE", str(cache))
        ensure_model(tiny_spec.name)
    return cache


@pytest.fixture
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All models are in `tmp_path`."""
    monkeypatch.setenv("DRLCTL_CACHE", str(tmp_path))


@pytest.fixture(scope="module")
def _small_layers_gain_time() -> Iterator[None]:
    """Convolutions are quantised however little they compute."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(layer_choice, "MIN_FLOPS", 0)
        yield


@pytest.fixture(autouse=True)
def _times_are_measured_briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    """A build takes the fewest rounds, and decodes few images."""
    monkeypatch.setattr(measure, "NUM_ROUNDS", 0)
    monkeypatch.setattr(measure, "NUM_DECODED", 4)


@pytest.fixture
def _no_image_codecs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A build collects no evidence for JPEG and WebP, which takes most of its time with many
    images.
    """
    monkeypatch.setattr(evidence, "IMAGE_CODECS", ())
