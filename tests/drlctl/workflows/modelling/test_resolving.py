"""An ONNX file in place of a model's name, without sample data."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import gymnasium
import onnx
import pytest

import drlctl
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.compare.report.conclusions import list_caveats
from drlctl.experiments.compare.report.summarise import summarise
from drlctl.experiments.results.columns import tabulate_arms
from drlctl.experiments.results.runs import create_run
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.artifacts.source import hash_source
from drlctl.runtime.errors import InvalidConfig, InvalidModel
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.models.registry import find_spec
from drlctl.workflows.modelling.building import resolve_model, resolve_models
from tests.support.experiments.summaries import NOISE, three_seeds
from tests.support.live.cli import RunHere
from tests.support.live.processes import ENVIRONMENT, up, use_home
from tests.support.models.onnx_files import COLOURS, EYE, paint, write

pytestmark = pytest.mark.slow

IMAGES = f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  y = MatMul(rgb, order) }}"
NUMBERS = "(float[1,3] x) => (float[1,3] y) { y = MatMul(x, order) }"


@pytest.fixture(autouse=True)
def _own_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    monkeypatch.setitem(ENVIRONMENT, "DRLCTL_MODELS", str(tmp_path / "models"))
    monkeypatch.chdir(tmp_path)


def prepare() -> Path:
    return ensure_model(resolve_model("net.onnx"))


def test_a_file_is_prepared_once_and_again_when_any_part_changes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(tmp_path, IMAGES, order=EYE)
    folders = [prepare()]
    assert prepare() == folders[0]
    assert capsys.readouterr().err.count("net takes no images") == 2, (
        "what is missing is stated every time"
    )
    assert list(load_manifest(folders[0]).variants) == ["fp32"]
    for order in (EYE, EYE[::-1]):
        Path("weights").unlink(missing_ok=True)
        model = onnx.load(write(tmp_path, IMAGES, order=order))
        onnx.save(
            model, "net.onnx", save_as_external_data=True, location="weights", size_threshold=0
        )
        folders.append(prepare())

    assert len(set(folders)) == 3
    Path("config.json").write_text('{"id2label": {"0": "a", "1": "b", "2": "c"}}')
    assert load_manifest(prepare()).classes == ("a", "b", "c")


def test_weights_in_a_subfolder_are_never_stale(tmp_path: Path) -> None:
    Path("sub").mkdir()
    model = onnx.load(write(tmp_path, NUMBERS, order=EYE))
    onnx.save(
        model, "net.onnx", save_as_external_data=True, location="sub/weights", size_threshold=0
    )
    before = prepare()
    Path("sub/weights").write_bytes(EYE[::-1].tobytes())
    assert prepare() != before


def test_the_options_of_an_added_file_are_used_and_never_lost(
    tmp_path: Path, run_here: RunHere
) -> None:
    write(tmp_path, IMAGES, order=EYE)
    run_here("models", "add", "net.onnx", "--preprocess", "caffe", cwd=tmp_path)
    assert load_manifest(prepare()).images.colours == "bgr"
    write(tmp_path, IMAGES, order=EYE[::-1])
    assert load_manifest(prepare()).images.colours == "bgr"


@pytest.mark.parametrize("is_from_0_3", [False, True])
def test_adding_a_model_again_changes_only_what_is_named(
    tmp_path: Path, run_here: RunHere, *, is_from_0_3: bool
) -> None:
    file = write(tmp_path, IMAGES, order=EYE)
    images = Path(paint(tmp_path, a="red", b="green", c="blue"))

    def add(*options: object, cwd: Path = tmp_path) -> Manifest:
        done = run_here("models", "add", *map(str, (file, *options)), cwd=cwd)
        assert done.returncode == 0, done.stderr
        if is_from_0_3:
            entry = tmp_path / "models/net.model.json"
            entry.write_text(json.dumps(json.loads(entry.read_text()) | {"addition": None}))
        return load_manifest(ensure_model("net"))

    add("--bgr", "--mean", "0.5", "--std", "0.25", "--resize", "20", "--data", images.name)
    manifest = add("--std", "0.5", "--fit", "stretch", cwd=images)
    assert (find_spec("net").dataset, manifest.is_unlabelled) == (str(images), False)
    manifest = add("--samples", images)
    preprocessing = manifest.images
    assert (preprocessing.colours, preprocessing.mean, preprocessing.std, preprocessing.fit) == (
        "bgr",
        (0.5,),
        (0.5,),
        "stretch",
    )
    assert (manifest.classes, manifest.is_unlabelled) == (("a", "b", "c"), True)
    assert add("--rgb").images.colours == "rgb"

    run_here("models", "remove", "net", cwd=tmp_path)
    assert add().images is None


def test_two_files_of_one_name_never_replace_each_other(tmp_path: Path) -> None:
    Path("other").mkdir()
    files = [
        str(write(tmp_path, NUMBERS, order=EYE)),
        str(write(Path("other"), NUMBERS, order=-EYE)),
    ]
    names = resolve_models(files)
    write(Path("other"), NUMBERS, order=2 * EYE)
    assert drlctl.add_model(files[1]) == names[1]
    assert resolve_models(files) == names
    assert [load_manifest(ensure_model(name)).source_hash for name in names] == [
        hash_source(Path(file)) for file in files
    ]


def test_a_copy_that_is_retrained_does_not_replace_the_original(tmp_path: Path) -> None:
    Path("other").mkdir()
    name = drlctl.add_model(write(tmp_path, NUMBERS, order=EYE))
    assert drlctl.add_model(write(Path("other"), NUMBERS, order=EYE)) == name
    assert drlctl.add_model(write(Path("other"), NUMBERS, order=-EYE)) != name


def test_an_empty_option_forgets_the_remembered_one(tmp_path: Path, run_here: RunHere) -> None:
    images = Path(paint(tmp_path, blue="blue", red="red"))
    file = write(tmp_path, IMAGES, order=EYE)
    drlctl.add_model(file, samples=images, variants=["fp32"], preprocess="imagenet")
    done = run_here("models", "add", str(file), "--samples", "", cwd=tmp_path)
    assert "keeps its earlier --preprocess, --variants;" in done.stderr


@pytest.mark.parametrize(
    "command",
    ["up", "init", "train", "evaluate", "demo", "profile"],
)
def test_each_command_refuses_tflite_with_the_way_forward(
    command: str, tmp_path: Path, run_here: RunHere
) -> None:
    Path("net.tflite").write_bytes(b"\x1c\0\0\0TFL3")
    assert "tf2onnx" in run_here(*command.split(), "net.tflite", cwd=tmp_path).stderr


@pytest.mark.parametrize("has_images", [True, False])
def test_a_run_says_when_its_accuracy_is_only_agreement(
    *, has_images: bool, tmp_path: Path
) -> None:
    images = paint(tmp_path, blue="blue", red="red") if has_images else ""
    name = drlctl.add_model(
        write(tmp_path, IMAGES, order=EYE), samples=images, variants=["fp32"], preprocess="imagenet"
    )
    for model in (name, "digits-cnn"):
        scenario = load_scenario("calm").replace_model(model)
        info = create_run(tmp_path, scenario, seeds=[1, 2, 3]).load_info()
        caveats = list_caveats(
            summarise(info, scenario, tabulate_arms(three_seeds("greedy", NOISE)))
        )
        assert any("agreement" in line for line in caveats) == (has_images and model == name)


def test_a_decoder_is_refused(tmp_path: Path) -> None:
    write(tmp_path, NUMBERS.replace("x", "past_key_values_0"), order=EYE)
    with pytest.raises(InvalidModel, match="is a generative model"):
        prepare()


@pytest.mark.long
@pytest.mark.live
@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
@pytest.mark.parametrize(
    ("graph", "host", "field"),
    [(IMAGES, "127.0.0.1", "prediction"), (NUMBERS, "0.0.0.0", "outputs")],
    ids=["jpeg", "json"],
)
def test_the_curl_line_of_up_works(graph: str, host: str, field: str, tmp_path: Path) -> None:
    preset = "--preprocess=" + ("imagenet" if graph == IMAGES else "")
    with up(tmp_path, write(tmp_path, graph, order=EYE), preset, "--http", f"{host}:0") as running:
        assert json.loads(
            subprocess.check_output(f"{running.ready['curl']} --noproxy '*'", shell=True)
        )[field]


@pytest.mark.long
@pytest.mark.timed
def test_an_environment_takes_a_file_and_counts_its_responses_as_correct(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    env = gymnasium.make(
        "drlctl/OffloadSim-v2", scenario="calm", model=write(tmp_path, IMAGES, order=EYE)
    )
    assert "accuracy is not measured" in capsys.readouterr().err
    env.reset(seed=0)
    assert {
        record.correct
        for record in drlctl.simulate("calm", "greedy", profile="profiles/net.json")
        if record.status == "ok"
    } == {True}


@pytest.mark.long
@pytest.mark.live
def test_python_adds_and_serves_a_model_and_a_folder_is_inferred(
    tmp_path: Path, run_here: RunHere
) -> None:
    file = write(tmp_path, IMAGES, order=EYE)
    folder = paint(tmp_path, blue="blue", red="red")
    with pytest.raises(InvalidConfig, match="did you mean 'samples'"):
        drlctl.add_model(file, sample=Path(folder))

    assert drlctl.add_model(file, classes=["red", "green", "blue"], preprocess="imagenet") == "net"
    with use_home(tmp_path), drlctl.up(file, settings=["workload.deadline_s=20s"]) as client:
        predictions = client.infer_batch(folder)
        Path(folder, "0.png").write_text("damaged")
        lines = run_here("infer", folder, cwd=tmp_path).stdout.splitlines()
        shutil.copy(file, "second.onnx")
        released = run_here("release", "second.onnx", "--slo", "25s", "--no-canary", cwd=tmp_path)
        assert "workload.deadline_s: 20.0 -> 25.0" in released.stderr
        assert client.describe("second").model == "second"

    assert [prediction.prediction for prediction in predictions] == ["blue"] * 4 + ["red"] * 4
    printed = [json.loads(line).get("prediction") for line in lines]
    assert printed == [None] + ["blue"] * 4 + ["red"] * 4
    assert repr(predictions[0]).startswith("<InferenceResponse blue 9")
    assert not (tmp_path / "site/up/site").exists()
