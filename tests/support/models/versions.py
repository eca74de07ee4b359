"""Several versions of one built model, as a fixture."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import pytest

from drlctl.agents.learned.bundle import Bundle
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from tests.support.models.onnx_files import COLOURS, EYE, PLAIN, paint, write
from tests.support.policies.bundles import pretrained_bundle


class Built(NamedTuple):
    folder: Path
    version: str
    bundle: Bundle


@pytest.fixture(scope="module")
def versions(tmp_path_factory: pytest.TempPathFactory) -> tuple[Built, Built]:
    """Two classifiers of colours with one name, for images of different sizes.

    Red is `c` for the first, and `x` for the second.
    """
    built = []
    for side, colours, head in (
        (16, {"a": "blue", "b": "lime", "c": "red"}, EYE[:, ::-1]),
        (24, {"x": "red", "y": "lime", "z": "blue"}, EYE),
    ):
        folder = tmp_path_factory.mktemp("version")
        signature = f"(float[1,3,{side},{side}] x) => (float[1,3] y)"
        body = f"{COLOURS}  y = MatMul(rgb, head)"
        file = write(folder, f"{signature} {{ {body} }}", head=head.copy())
        options = ModelOptions(
            data=paint(folder, **colours), variants=("fp32",), settings=Settings(**PLAIN)
        )
        model = build_spec(add_spec(str(file), options), folder)
        built.append(Built(model, load_manifest(model).version, pretrained_bundle(model)))
    return built[0], built[1]
