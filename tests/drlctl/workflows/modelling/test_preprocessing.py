"""A model takes files only with a known preprocessing, and one with an old guess stays as it is."""

from __future__ import annotations

import io
import json
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace
from PIL import Image

import drlctl
from drlctl.client.request_inputs import to_input
from drlctl.commands import init
from drlctl.operate.founding import InitArguments, read_change
from drlctl.operate.init_record import INIT_NAME
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.models.added.sources import fingerprint_source
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_own, ensure_model
from drlctl.runtime.models.registry import Addition, ModelSource
from drlctl.runtime.models.remembered import hash_samples
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.preprocessing import PIXEL_SETTINGS, UnknownPreprocessing
from drlctl.runtime.models.spec.settings import ASSUMED, Settings
from drlctl.site.releases import ReleaseFolder
from drlctl.workflows.modelling.building import add_model, resolve_model
from drlctl.workflows.modelling.guesses import describe_site_guesses
from drlctl.workflows.modelling.question import ask_preprocessing
from tests.support.experiments.camera import draw_frames, write_detector
from tests.support.live.cli import RunHere
from tests.support.live.processes import ENVIRONMENT
from tests.support.live.sites import NO_IMAGE_CODECS
from tests.support.models.onnx_files import COLOURS, EYE, add, assert_like_file, write

pytestmark = pytest.mark.slow

NETWORK = f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  y = MatMul(rgb, order) }}"
ORANGE = np.uint8([255, 102, 0]).reshape(1, 3, 1, 1).repeat(16, axis=2).repeat(16, axis=3)


@pytest.fixture(autouse=True)
def _own_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The present folder has net.onnx, and `images` with a folder for each of its classes."""
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    monkeypatch.setitem(ENVIRONMENT, "DRLCTL_MODELS", str(tmp_path / "models"))
    monkeypatch.chdir(tmp_path)
    write(tmp_path, NETWORK, order=EYE)
    for number in range(24):
        (folder := Path("images", str(number % 3))).mkdir(parents=True, exist_ok=True)
        colour = (200 * EYE[number % 3] + number).astype(np.uint8)
        Image.new("RGB", (16, 16), tuple(colour)).save(folder / f"{number}.png")


def read_manifest() -> Manifest:
    return load_manifest(ensure_model("net"))


@pytest.mark.parametrize(
    ("settings", "seen"),
    [
        ({"preprocess": "imagenet"}, [2.2489, -0.25, -1.8044]),
        ({"preprocess": "inception"}, [1, -0.2, -1]),
        ({"preprocess": "clip"}, [1.9303, -0.2213, -1.4802]),
        ({"preprocess": "caffe"}, [-103.939, -14.779, 131.32]),
        ({"preprocess": "caffe", "colours": "rgb"}, [131.32, -14.779, -103.939]),
        ({"preprocess": "0-1"}, [1, 0.4, 0]),
        ({"preprocess": "0-255"}, [255, 102, 0]),
        ({"colours": "rgb", "mean": (0.5,), "std": (0.25,)}, [2, -0.4, -2]),
        ({"colours": "bgr", "mean": (127.0,), "std": (1.0,)}, [-127, -25, 128]),
    ],
    ids=str,
)
def test_the_network_gets_the_named_values(settings: dict[str, Any], seen: list[float]) -> None:
    spec = add_spec("net.onnx", ModelOptions(settings=Settings(**settings)))
    np.testing.assert_allclose(OwnInputs(spec).normalise(ORANGE)[0, :, 0, 0], seen, atol=1e-3)


@pytest.mark.parametrize(
    ("settings", "missing"),
    [
        ({}, PIXEL_SETTINGS),
        ({"preprocess": "unknown"}, PIXEL_SETTINGS),
        ({"colours": "bgr", "scale": 1.0}, ("mean", "std")),
        ({"mean": (104.0, 117.0, 123.0), "std": (1.0,)}, ("colours",)),
        ({"colours": "rgb", "mean": (0.0,), "std": (1.0,)}, ("scale",)),
    ],
    ids=str,
)
def test_samples_need_every_setting(settings: dict[str, Any], missing: tuple[str, ...]) -> None:
    with pytest.raises(UnknownPreprocessing, match="--preprocess") as raised:
        drlctl.add_model("net.onnx", samples="images", **settings)
    assert raised.value.missing == missing


def test_an_unknown_image_processor_is_only_a_hint() -> None:
    config = {"image_processor_type": "OddImageProcessor", "image_mean": 0.25, "image_std": 0.5}
    Path("preprocessor_config.json").write_text(json.dumps(config))
    with pytest.raises(UnknownPreprocessing, match=r"--rgb --scale 0.0039215686 --mean 0.25,"):
        drlctl.add_model("net.onnx", samples="images")


@pytest.mark.parametrize(
    ("signature", "preset", "message"),
    [
        ("float[1,3,8,8]", "imagnet", "must be imagenet, inception"),
        ("float[1,3,8,8]", "16kHz", "has no effect"),
        ("float[1,1,8,8]", "imagenet", "needs colour images"),
        ("uint8[1,8,8,3]", "caffe", "needs an input of floats"),
    ],
)
def test_a_preset_must_fit(signature: str, preset: str, message: str) -> None:
    write(Path(), f"({signature} x) => ({signature} y) {{ y = Identity(x) }}")
    with pytest.raises(InvalidConfig, match=message):
        drlctl.add_model("net.onnx", preprocess=preset)


def test_a_bare_file_takes_tensors_and_no_image(tmp_path: Path) -> None:
    engine = add(tmp_path / "net.onnx")
    (tensor,) = to_input(np.float32(ORANGE), engine.manifest).tensors
    assert_like_file(engine, tmp_path / "net.onnx", tensor)

    file = Path("images/0/0.png")
    frame = ORANGE[0].transpose(1, 2, 0)
    for image in (
        file,
        file.read_bytes(),
        np.fromfile(file, np.uint8),
        Image.fromarray(frame),
        frame,
        ORANGE,
    ):
        with pytest.raises(InvalidInput, match=r"not know the channel order .*--preprocess"):
            to_input(image, engine.manifest)


def test_a_new_preset_replaces_earlier_values_and_none_is_lost_unasked() -> None:
    drlctl.add_model("net.onnx", preprocess="imagenet", colours="bgr", std=[0.5])
    images = load_manifest(ensure_model(resolve_model("net", preprocess="0-1"))).images
    assert (images.colours, images.std) == ("rgb", (1.0,))

    with pytest.raises(UnknownPreprocessing, match="--preprocess unknown"):
        drlctl.add_model("net.onnx", preprocess=None)
    drlctl.add_model("net.onnx", preprocess="unknown")
    assert read_manifest().images is None


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(("answer", "colours"), [("caffe", "bgr"), ("unknown", None)])
def test_a_terminal_is_asked_once(
    answer: str, colours: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Enter, a typo and the rate of a sound are no answers."""
    monkeypatch.setattr(sys, "stdin", Terminal(f"\ncafe\n16kHz\n{answer}\n"))
    monkeypatch.setattr(sys, "stderr", screen := Terminal())
    for _ in range(2):
        add_model("net.onnx", ModelOptions(), ignore_progress, ask=ask_preprocessing)
    assert screen.getvalue().count("How were the inputs of net prepared") == 1
    assert getattr(read_manifest().images, "colours", None) == colours


def test_a_detector_that_finds_nothing_is_refused(tmp_path: Path) -> None:
    """One object in one frame is enough."""
    write_detector(tmp_path)
    options = {"boxes": "rows", "preprocess": "0-1", "samples": "frames", "variants": ["fp32"]}
    Path("frames").mkdir()
    for number in range(12):
        Image.new("RGB", (64, 64), (number,) * 3).save(f"frames/dark{number}.png")
    with pytest.raises(InvalidConfig, match="finds no object in any of its samples"):
        drlctl.add_model("net.onnx", **options)

    draw_frames(Path("frames"), count=1)
    assert drlctl.add_model("net.onnx", **options) == "net"


@pytest.mark.parametrize(
    ("ending", "examples", "same"),
    [("Tanh(large)", "samples", "outputs"), ("Add(large, bias)", "data", "class")],
)
def test_a_classifier_that_sees_nothing_is_refused(ending: str, examples: str, same: str) -> None:
    """Levels of 0..255 saturate the first, and leave the second with one class."""
    body = f"{COLOURS}  large = MatMul(rgb, gain)  y = {ending}"
    gain = np.float32(np.ones((3, 3)) + 0.01 * EYE)
    bias = np.float32([9, 0, 0])
    write(Path(), f"(float[1,3,16,16] x) => (float[1,3] y) {{ {body} }}", gain=gain, bias=bias)
    with pytest.raises(
        InvalidConfig, match=f"is blind: all 24 different samples get the same {same}"
    ):
        drlctl.add_model("net.onnx", preprocess="0-255", **{examples: "images"})


def start_site() -> ReleaseFolder:
    """Do what `drlctl init net.onnx --samples images` does before it starts its processes."""
    given = InitArguments(read_change(["net.onnx"], [NO_IMAGE_CODECS]), "images", None)
    init._write_site(Path("site"), given, listen="", http="", hosts=None)
    return ReleaseFolder(Path("site"))


@pytest.fixture
def guessed() -> ReleaseFolder:
    """A site and its model, as version 0.4.0 stored them."""
    options = ModelOptions(samples=str(Path("images").absolute()))
    spec = add_spec("net.onnx", replace(options, settings=Settings(preprocess="imagenet")))
    origins = {name: origin for name, origin in spec.origins.items() if name != "preprocess"}
    build_own(
        replace(spec, origins=origins | dict.fromkeys(PIXEL_SETTINGS, ASSUMED)),
        source=ModelSource(fingerprint_source("net.onnx")),
        addition=Addition(str(Path("net.onnx").absolute()), options, hash_samples("images")),
    )
    releases = start_site()
    for record in Path("site").glob(f"{INIT_NAME}*"):
        record.unlink()
    return releases


@pytest.mark.parametrize("gone", ["", "images/0", "models"])
def test_a_site_with_a_guess_restarts_as_it_was(guessed: ReleaseFolder, gone: str) -> None:
    if gone:
        shutil.rmtree(gone)
    assert start_site().numbers() == guessed.numbers() == [1]
    assert "--rgb --scale 0.0039215686 --mean 0.485," in describe_site_guesses(Path("site"))[0]


def test_the_printed_command_confirms_a_guess(
    guessed: ReleaseFolder, run_here: RunHere, tmp_path: Path
) -> None:
    """It needs no source file, and later builds keep the values."""
    before = read_manifest()
    with pytest.raises(UnknownPreprocessing, match="drlctl models confirm net"):
        drlctl.add_model("net.onnx", samples="")

    Path("net.onnx").unlink()
    command, correction = re.findall(
        "`drlctl (.*)`", "\n".join(describe_site_guesses(Path("site")))
    )
    assert correction == "release net --preprocess NAME"
    assert "confirmed for net: --rgb" in run_here(*shlex.split(command), cwd=tmp_path).stdout
    assert (describe_site_guesses(Path("site")), guessed.numbers()) == ([], [1])
    assert read_manifest().version == before.version

    write(tmp_path, NETWORK, order=EYE)
    drlctl.add_model("net.onnx", samples="")
    assert read_manifest().frame.spec.mean == before.frame.spec.mean
