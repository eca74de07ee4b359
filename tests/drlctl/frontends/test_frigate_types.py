"""Tests of Frigate's five types of models against its own decoders.

frigate_rows.json has what Frigate 0.18 finds in these frames. This command writes it again, with a
checkout of Frigate and with OpenCV:

    python -m tests.drlctl.frontends.test_frigate_types CHECKOUT
"""

from __future__ import annotations

import importlib
import json
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import onnxruntime as ort
import pytest

from drlctl.frontends.frigate.protocol import to_rows
from drlctl.frontends.frigate.standby import StandbyModel
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.segments import list_files
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from tests.support.live.frigate import detector
from tests.support.live.node_thread import serving
from tests.support.live.own_models import node_config
from tests.support.models import onnx_files

ROWS = Path(__file__).with_name("frigate_rows.json")
HEIGHT, WIDTH, NUM_CELLS = 64, 96, 126
TYPES = {
    "yolov8": "yologeneric",
    "yolov8-rows": "yologeneric",
    "yolov7": "yologeneric",
    "yolox": "yolox",
    "yolo-nas": "yolonas",
    "torchvision": "dfine",
    "rt-detr": "rfdetr",
}

PRESETS = {"yolo-nas": "0-255", "rt-detr": "0-1"}
"""Layout -> the preset that docs/deploy/frigate.md names for it."""


def draw_outputs(layout: str, seed: int) -> dict[str, np.ndarray]:
    """Many boxes that overlap, some of them partly beyond the frame."""
    rng = np.random.RandomState(seed)
    sides = [WIDTH, HEIGHT] * 2
    centred = rng.uniform([0, 0, 0.1, 0.1], [1, 1, 0.5, 0.5], (NUM_CELLS, 4))
    corners = np.hstack([centred[:, :2] - centred[:, 2:] / 2, centred[:, :2] + centred[:, 2:] / 2])
    scores = rng.rand(NUM_CELLS, 3) ** 6
    classes = rng.randint(3, size=NUM_CELLS)
    rows = np.hstack([centred * sides, scores])
    return {
        "yolov8": {"output": rows.T[None]},
        "yolov8-rows": {"output": rows[None]},
        "yolov7": {
            f"grid{stride}": rng.uniform(0.25, 0.75, (1, 255, HEIGHT // stride, WIDTH // stride))
            for stride in (8, 16, 32)
        },
        "yolox": {"output": np.hstack([rng.rand(NUM_CELLS, 5), scores])[None]},
        "yolo-nas": {
            "output": np.column_stack(
                [0 * classes, corners * sides, np.sort(scores[:, 0])[::-1], classes]
            )
        },
        "torchvision": {
            "labels": classes[None],
            "boxes": corners[None],
            "scores": scores[None, :, 0],
        },
        "rt-detr": {"dets": centred[None], "labels": rng.normal(-3, 2, (1, NUM_CELLS, 91))},
    }[layout]


def make_frame(layout: str) -> np.ndarray:
    """With the `input_dtype` that Frigate's docs name."""
    pixels = np.full((1, 3, HEIGHT, WIDTH), 30, np.uint8)
    pixels[:, 0] = 255
    return {"yolo-nas": pixels, "yolox": pixels.astype(np.float32)}.get(
        layout, pixels / np.float32(255)
    )


def write_detector(folder: Path, layout: str, seed: int = 0) -> Path:
    """A file that returns the drawn outputs only if the first channel of its input is that of the
    frame.
    """
    frame = make_frame(layout)
    outputs = {
        name: tensor.astype(np.float32) for name, tensor in draw_outputs(layout, seed).items()
    }
    inputs = f"{frame.dtype.name.removesuffix('32')}{list(frame.shape)} images"
    steps = (
        "a = Cast<to=1>(images)  b = Gather<axis=1>(a, first)  c = ReduceMax<keepdims=0>(b)  gain"
        " = Div(c, white)"
    )
    gains = dict.fromkeys(outputs, "gain")
    if layout == "torchvision":
        inputs += ", int64[1,2] orig_target_sizes"
        steps += (
            " size = Cast<to=1>(orig_target_sizes)  sides = Concat<axis=1>(size, size)  scale ="
            " Mul(sides, gain)"
        )
        gains["boxes"] = "scale"

    steps += "".join(f" {name} = Mul(drawn_{name}, {gain})" for name, gain in gains.items())
    results = ", ".join(f"float{list(tensor.shape)} {name}" for name, tensor in outputs.items())
    weights = {f"drawn_{name}": tensor for name, tensor in outputs.items()}
    return onnx_files.write(
        folder,
        f"({inputs}) => ({results}) {{ {steps} }}",
        first=0,
        white=np.float32(frame.max()),
        **weights,
    )


@pytest.mark.timed
@pytest.mark.parametrize("layout", TYPES)
def test_an_added_a_received_and_a_standby_model_give_frigates_rows(
    layout: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path))
    expected = json.loads(ROWS.read_bytes())[layout]
    file = write_detector(tmp_path, layout)
    folder = build_spec(
        add_spec(
            str(file), ModelOptions(settings=Settings(boxes=layout, preprocess=PRESETS.get(layout)))
        ),
        tmp_path,
    )
    with (
        serving(node_config("device", folder)) as device,
        detector(device.address, received=tmp_path) as plugin,
    ):
        assert not plugin.handshake("net.onnx")["model_available"], "nothing else could stand by"
        np.testing.assert_allclose(
            plugin.detect(make_frame(layout), TYPES[layout]), expected, atol=1e-4
        )
        plugin.handshake("other.onnx")
        plugin.ask({"model_data": True, "model_name": "other.onnx"}, file.read_bytes())
        np.testing.assert_allclose(
            plugin.detect(make_frame(layout), TYPES[layout]), expected, atol=1e-4
        )

    manifest = load_manifest(folder)
    store = ArtifactStore(tmp_path / "files", 1 << 30)
    for stored in list_files(manifest, "device"):
        store.keep(stored.sha256, (folder / stored.path).read_bytes())
    found = StandbyModel(manifest, store).detect(make_frame(layout), TYPES[layout])
    rows = np.frombuffer(to_rows(*found), np.float32).reshape(20, 6)
    np.testing.assert_allclose(rows[rows.any(axis=1)], expected, atol=1e-4)


def import_plugin(checkout: Path) -> Any:
    """Frigate's plugin for ONNX files, without the rest of Frigate."""
    for name in ("frigate", "frigate.util", "frigate.detectors"):
        sys.modules[name] = SimpleNamespace(
            __path__=[str(checkout.joinpath(*name.split(".")))], __spec__=None
        )
    for name in ("frigate.plus", "frigate.util.builtin", "frigate.detectors.detection_runners"):
        sys.modules[name] = mock.MagicMock()
    return importlib.import_module("frigate.detectors.plugins.onnx")


def detect_with_frigate(plugin: Any, file: Path, model_type: str, frame: np.ndarray) -> np.ndarray:
    session = ort.InferenceSession(file)
    runner = SimpleNamespace(
        run=lambda feed: session.run(None, feed),
        get_input_names=lambda: [session.get_inputs()[0].name],
    )
    own = SimpleNamespace(
        runner=runner,
        height=frame.shape[2],
        width=frame.shape[3],
        onnx_model_type=plugin.ModelTypeEnum[model_type],
    )
    plugin.ONNXDetector.calculate_grids_strides(own)
    rows = plugin.ONNXDetector.detect_raw(own, frame)
    return rows[rows[:, 1] >= 0.4].astype(float)


def write_rows(checkout: Path) -> None:
    plugin = import_plugin(checkout)
    with tempfile.TemporaryDirectory() as folder:
        found = {
            name: detect_with_frigate(
                plugin, write_detector(Path(folder), name), TYPES[name], make_frame(name)
            )
            for name in TYPES
        }

    ROWS.write_text(
        json.dumps({name: rows.round(5).tolist() for name, rows in found.items()}) + "\n"
    )


if __name__ == "__main__":
    write_rows(Path(sys.argv[1]))
