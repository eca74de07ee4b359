"""Other makers' trained models on live nodes, compared with each maker's own pipeline.

The nodes are a device, an edge and a cloud.

    pip install -e '.[timm]' sentence-transformers ultralytics
    pip install nudenet ddddocr rapidocr-onnxruntime silero-vad magika
    python -m benchmarks.models.real_models WORK INPUTS [NAME ...]

WORK keeps the added models and the makers' predictions. INPUTS has these folders:

    photographs  every tenth image of github.com/EliSchwartz/imagenet-sample-images
    ultraface    a clone of github.com/Linzaer/Ultra-Light-Fast-Generic-Face-Detector-1MB
    people       the folder imgs of that clone
    pages        test images of github.com/RapidAI/RapidOCR
    words        lines cut from those pages
    speech       WAV files of 3 s at 16 kHz, with three digits of the Free Spoken Digit Dataset
    sentences    the lines of the Zen of Python, one in each file
    files        files with 32 different suffixes
    camera       frames of the highway in github.com/andrewssobral/bgslibrary, for exactness.py
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import onnxruntime
from PIL import Image

from benchmarks.tables import Cell, Recorder, Share
from drlctl.client.client import Client
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.node.launch import launch_nodes

DRLCTL = (sys.executable, "-m", "drlctl")
NUM_EXAMPLES = 4
"""Inputs that `models add` gets."""
MIN_OVERLAP = 0.8
"""Intersection over union from which two boxes are the same.

Some makers round corners to pixels, and some objects have few.
"""
NUM_TOKENS = 64
"""Length of the texts for a network of PyTorch, whose export has fixed shapes."""


class Found(NamedTuple):
    """A class, an object or a text in a prediction."""

    name: str
    values: Any = ()
    """Its probability or embedding, if the maker's pipeline returns one."""
    corners: Any = None


Ask = Callable[[Any], Any]
"""Sends a request, and returns drlctl's `InferenceResponse`."""


class Pipeline(NamedTuple):
    """How the maker and how drlctl answer a file."""

    maker: Callable[[Path], list[Found]]
    ours: Callable[[Ask, Path], list[Found]] | None = None
    """None: the maker's pipeline runs again, with drlctl in place of ONNX Runtime."""
    tensors: Callable[[Path], dict[str, np.ndarray]] | None = None
    """The request for a file, if drlctl cannot read it."""


class Model(NamedTuple):
    name: str
    maker: str
    target: str
    """A model of the hub, or PACKAGE/FILE."""
    pipeline: Callable[[str], Pipeline]
    """Gets the name on the hub, or the path of the file."""
    inputs: str
    num_inputs: int
    options: str = ""
    classes: str = ""
    """The content of classes.txt."""

    def find_target(self) -> str:
        """The name on the hub, or the path of the file.

        The package is not imported, so its dependencies may be missing.
        """
        if self.target.startswith("hf://"):
            return self.target
        package, _, file = self.target.partition("/")
        spec = find_spec(package)
        if spec is None or spec.origin is None:
            sys.exit(
                f"{self.name} is a file of the package {package}, which is missing; see --help"
            )
        return str((Path(spec.origin).parent / file).resolve())


def our_class(ask: Ask, request: Any) -> list[Found]:
    response = ask(request)
    return [Found(response.prediction, response.confidence)]


def our_objects(ask: Ask, file: Path) -> list[Found]:
    return [Found(each.name, each.probability, each.corners) for each in ask(file).objects]


# ----------------------------------------------------------------
# The makers' pipelines


def timm_classes(name: str) -> Pipeline:
    timm = import_module("timm")
    network = timm.create_model(f"hf-hub:{name}", pretrained=True).eval()
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(network))
    classes = timm.data.ImageNetInfo().label_descriptions()

    def maker(file: Path) -> list[Found]:
        probabilities = network(transform(Image.open(file).convert("RGB"))[None]).softmax(1)[0]
        return [Found(classes[probabilities.argmax()], probabilities.max().item())]

    return Pipeline(maker, our_class)


def image_classes(name: str) -> Pipeline:
    run = import_module("transformers").pipeline("image-classification", name)
    return Pipeline(
        lambda file: [Found(each["label"], each["score"]) for each in run(str(file), top_k=1)],
        our_class,
    )


def image_objects(name: str) -> Pipeline:
    run = import_module("transformers").pipeline("object-detection", name)
    return Pipeline(
        lambda file: [
            Found(each["label"], each["score"], [*each["box"].values()]) for each in run(str(file))
        ],
        our_objects,
    )


def speech(name: str) -> Pipeline:
    run = import_module("transformers").pipeline("automatic-speech-recognition", name)
    wavfile = import_module("scipy.io.wavfile")
    return Pipeline(
        lambda file: [Found(run(wavfile.read(file)[1].astype(np.float32) / 2**15)["text"])],
        lambda ask, file: [Found(run.tokenizer.decode(ask(file).tensors["logits"][0].argmax(1)))],
    )


def text_classes(name: str) -> Pipeline:
    run = import_module("transformers").pipeline("text-classification", name)

    def tokens(file: Path) -> dict[str, np.ndarray]:
        made = run.tokenizer(
            file.read_text(), padding="max_length", max_length=NUM_TOKENS, return_tensors="np"
        )
        return {key: made[key] for key in ("input_ids", "attention_mask")}

    return Pipeline(
        lambda file: [Found(each["label"], each["score"]) for each in run(file.read_text())],
        lambda ask, file: our_class(ask, tokens(file)),
        tokens,
    )


def embeddings(_path: str) -> Pipeline:
    """The prediction is the nearest of some topics.

    The ONNX file leaves the mean over the tokens to the application.
    """
    model = import_module("sentence_transformers").SentenceTransformer(
        "sentence-transformers/all-MiniLM-L6-v2"
    )
    topics = ["beauty", "errors", "simplicity", "time", "explanations"]
    directions = model.encode(topics)

    def tokens(file: Path) -> dict[str, np.ndarray]:
        return dict(model.tokenizer(file.read_text(), return_tensors="np"))

    def nearest(vector: np.ndarray) -> list[Found]:
        return [Found(topics[np.argmax(directions @ vector)], vector / np.linalg.norm(vector))]

    return Pipeline(
        lambda file: nearest(model.encode(file.read_text())),
        lambda ask, file: nearest(ask(tokens(file)).tensors["last_hidden_state"][0].mean(0)),
        tokens,
    )


def ultraface(path: str) -> Pipeline:
    """The maker's pipeline runs the same weights in PyTorch."""
    cv2 = import_module("cv2")
    import_module("vision.ssd.config.fd_config").define_img_size(320)
    package = import_module("vision.ssd.mb_tiny_RFB_fd")
    network = package.create_Mb_Tiny_RFB_fd(2, is_test=True, device="cpu")
    network.load(Path(path).parents[1] / "pretrained/version-RFB-320.pth")
    predictor = package.create_Mb_Tiny_RFB_fd_predictor(network, candidate_size=1500, device="cpu")

    def maker(file: Path) -> list[Found]:
        boxes, _, probabilities = predictor.predict(
            cv2.cvtColor(cv2.imread(str(file)), cv2.COLOR_BGR2RGB), prob_threshold=0.7
        )
        return [
            Found("face", each, box)
            for box, each in zip(boxes.tolist(), probabilities.tolist(), strict=True)
        ]

    return Pipeline(maker, our_objects)


def ultralytics(path: str) -> Pipeline:
    model = import_module("ultralytics").YOLO(path)

    def maker(file: Path) -> list[Found]:
        [result] = model(file, imgsz=320, rect=False, verbose=False)
        return [Found(result.names[row[5]], row[4], row[:4]) for row in result.boxes.data.tolist()]

    return Pipeline(maker, our_objects)


def characters(_path: str) -> Pipeline:
    model = import_module("ddddocr").DdddOcr(det=True, show_ad=False)
    return Pipeline(
        lambda file: [Found("character", (), box) for box in model.detection(file.read_bytes())],
        our_objects,
    )


def captcha(_path: str) -> Pipeline:
    model = import_module("ddddocr").DdddOcr(show_ad=False)
    return Pipeline(lambda file: [Found(model.classification(file.read_bytes()))])


def lines(_path: str) -> Pipeline:
    model = import_module("rapidocr_onnxruntime").RapidOCR(rec_batch_num=1)
    return Pipeline(
        lambda file: [Found(text, score, [*box[0], *box[2]]) for box, text, score in model(file)[0]]
    )


def voice(_path: str) -> Pipeline:
    silero = import_module("silero_vad")
    model = silero.load_silero_vad(onnx=True)

    def maker(file: Path) -> list[Found]:
        samples = import_module("scipy.io.wavfile").read(file)[1].astype(np.float32) / 2**15
        return [
            Found(str(span))
            for span in silero.get_speech_timestamps(
                import_module("torch").from_numpy(samples), model
            )
        ]

    return Pipeline(maker)


def file_types(_path: str) -> Pipeline:
    model = import_module("magika").Magika()
    return Pipeline(
        lambda file: [
            Found(result.output.label.value, result.score)
            for result in model.identify_paths([file])
        ]
    )


ULTRAFACE = (
    "--fit stretch --interpolation opencv --rgb --mean 127 --std 128 --boxes ssd --classes"
    " classes.txt"
)
YOLOX = (
    "--fit pad --padding 114 --interpolation opencv --bgr --scale 1 --mean 0 --std 1 --boxes yolox"
    " --classes classes.txt"
)
MODELS = (
    Model("ResNet-18", "timm", "hf://timm/resnet18.a1_in1k", timm_classes, "photographs", 100),
    Model("ResNet-50", "Microsoft", "hf://microsoft/resnet-50", image_classes, "photographs", 100),
    Model("ViT-B", "Google", "hf://google/vit-base-patch16-224", image_classes, "photographs", 45),
    Model("DETR", "Meta", "hf://facebook/detr-resnet-50", image_objects, "photographs", 15),
    Model("UltraFace", "Linzaer", "vision/../models/onnx/version-RFB-320.onnx",
          ultraface, "people", 24,
          f"{ULTRAFACE} --min-confidence 0.7 --max-overlap 0.3", "background\nface"),
    Model("YOLOv8n", "notAI.tech, Ultralytics", "nudenet/320n.onnx", ultralytics, "people", 24),
    Model("YOLOX", "ddddocr", "ddddocr/common_det.onnx", characters, "pages", 8,
          f"{YOLOX} --min-confidence 0.1 --max-overlap 0.45", "character"),
    Model("OCR-int8", "ddddocr", "ddddocr/common_old.onnx", captcha, "words", 45),
    Model("PP-OCRv4-det", "Baidu, RapidAI",
          "rapidocr_onnxruntime/models/ch_PP-OCRv4_det_infer.onnx", lines, "pages", 8),
    Model("PP-OCRv4-rec", "Baidu, RapidAI",
          "rapidocr_onnxruntime/models/ch_PP-OCRv4_rec_infer.onnx", lines, "pages", 8),
    Model("Silero-VAD", "Silero", "silero_vad/data/silero_vad.onnx", voice, "speech", 12),
    Model("wav2vec2", "Meta", "hf://facebook/wav2vec2-base-960h", speech, "speech", 12,
          "--input 1x48000"),
    Model("DistilBERT", "Hugging Face",
          "hf://distilbert/distilbert-base-uncased-finetuned-sst-2-english",
          text_classes, "sentences", 19),
    Model("MiniLM", "UKP Lab, Xenova", "hf://Xenova/all-MiniLM-L6-v2/onnx/model.onnx",
          embeddings, "sentences", 19),
    Model("Magika", "Google", "magika/models/standard_v3_3/model.onnx", file_types, "files", 45),
)  # fmt: skip


# ----------------------------------------------------------------
# The comparison


@contextmanager
def intercepted(
    path: str, handle: Callable[[dict[str, np.ndarray], dict[str, np.ndarray]], Any]
) -> Iterator[None]:
    """Call `handle(inputs, outputs)` after each run of this file in ONNX Runtime.

    The caller gets the outputs that it returns.
    """
    original = onnxruntime.InferenceSession.run

    def run(session: Any, names: list[str] | None, inputs: dict[str, Any]) -> list[np.ndarray]:
        outputs = original(session, names, inputs)
        if Path(session._model_path).resolve() != Path(path):
            return outputs

        names = names or [each.name for each in session.get_outputs()]
        # For Magika.
        arrays = {
            name: np.asarray(value, np.int32 if isinstance(value, list) else None)
            for name, value in inputs.items()
        }
        handled = handle(arrays, dict(zip(names, outputs, strict=True)))
        return [handled[name] for name in names]

    with mock.patch.object(onnxruntime.InferenceSession, "run", run):
        yield


def makers_predictions(
    pipeline: Pipeline, path: str, files: list[Path], folder: Path
) -> list[list[Found]]:
    """The maker's prediction to each file.

    They are stored in the folder, with some examples for `models add`.
    """
    stored = folder / "answers.json"
    if stored.exists():
        return [
            [Found(*fields) for fields in prediction]
            for prediction in json.loads(stored.read_text())
        ]
    requests = [pipeline.tensors(file) for file in files] if pipeline.tensors else []

    def record(inputs: dict[str, np.ndarray], outputs: dict[str, np.ndarray]) -> Any:
        requests.append(inputs)
        return outputs

    with ExitStack() as stack:
        if pipeline.ours is None:
            stack.enter_context(intercepted(path, record))
        predictions = [pipeline.maker(file) for file in files]
    (folder / "examples").mkdir(parents=True, exist_ok=True)
    if requests:
        np.savez(folder / "examples.npz", **examples(requests))
    else:
        for file in files[:NUM_EXAMPLES]:
            shutil.copy(file, folder / "examples")
    stored.write_text(json.dumps(predictions, default=lambda array: array.tolist()))
    return predictions


def examples(requests: list[dict[str, np.ndarray]], number: int = NUM_EXAMPLES) -> dict[str, Any]:
    """Some requests of the most frequent shapes.

    An input without a batch axis is that of the first.
    """
    shapes = [str([value.shape for value in request.values()]) for request in requests]
    frequent = Counter(shapes).most_common(1)[0][0]
    chosen = [
        request for request, shape in zip(requests, shapes, strict=True) if shape == frequent
    ][:number]
    return {
        name: np.concatenate([each[name] for each in chosen]) if first.shape[:1] == (1,) else first
        for name, first in chosen[0].items()
    }


@contextmanager
def running(directory: str, num_stages: int) -> Iterator[Ask]:
    """Start cloud, edge and device.

    Each request has the next pair of cuts; the first ones have every cut once.
    """
    pairs = itertools.combinations_with_replacement(range(num_stages + 1), 2)
    cuts = itertools.cycle(sorted(pairs, key=lambda pair: abs(pair[1] - pair[0] - 1)))
    with ExitStack() as stack:
        nodes = stack.enter_context(launch_nodes(Topology(), Path(directory)))
        client = stack.enter_context(Client(nodes.device_address))

        def ask(request: Any) -> Any:
            wanted = next(cuts)
            response = client.infer(
                request, decision=f"fp32 x0 d{wanted[0]}-e{wanted[1]}", deadline_s=60, fresh=True
            )
            assert response.outcome.decision is not None
            assert response.outcome.decision.cuts == wanted, response.outcome
            return response

        yield ask


def is_same(one: Found, other: Found) -> bool:
    if one.name != other.name or one.corners is None:
        return one.name == other.name
    boxes = np.reshape([one.corners, other.corners], (2, 2, 2))
    shared = (boxes[:, 1].min(0) - boxes[:, 0].max(0)).clip(0).prod()
    return bool(shared >= MIN_OVERLAP * ((boxes[:, 1] - boxes[:, 0]).prod(1).sum() - shared))


def measure(model: Model, work: Path, inputs: Path) -> list[Cell]:
    """The model's row of the table."""
    target = model.find_target()
    folder = work / model.name
    files = sorted((inputs / model.inputs).iterdir())[: model.num_inputs]
    pipeline = model.pipeline(target.removeprefix("hf://"))
    expected = makers_predictions(pipeline, target, files, folder)

    (folder / "classes.txt").write_text(model.classes)
    data = "examples.npz" if (folder / "examples.npz").exists() else "examples"
    command = [
        *DRLCTL,
        "models",
        "add",
        target,
        "--name",
        model.name,
        "--samples",
        data,
        "--variants",
        "fp32",
        "--json",
    ]
    added = json.loads(
        subprocess.run(
            [*command, *model.options.split()], cwd=folder, stdout=subprocess.PIPE, check=True
        ).stdout
    )
    num_stages = added["exit_ends"][-1]
    differences: list[float] = []

    def substitute(ask: Ask, request: dict[str, np.ndarray], outputs: dict[str, np.ndarray]) -> Any:
        tensors = ask(request).tensors
        assert all(tensors[name].shape == value.shape for name, value in outputs.items())
        differences.extend(np.abs(tensors[name] - value).max() for name, value in outputs.items())
        return tensors

    with (
        running(added["directory"], num_stages) as ask,
        intercepted(target, partial(substitute, ask)),
    ):
        predictions = [
            pipeline.ours(ask, file) if pipeline.ours else pipeline.maker(file) for file in files
        ]

    total = sum(
        max(len(theirs), len(ours)) for theirs, ours in zip(expected, predictions, strict=True)
    )
    same = 0
    for theirs, ours in zip(expected, predictions, strict=True):
        for one in theirs:
            index = next((index for index, other in enumerate(ours) if is_same(one, other)), None)
            if index is not None:
                same += 1
                other = ours.pop(index)
                differences += (
                    [np.abs(np.subtract(one.values, other.values)).max()]
                    if np.size(one.values)
                    else []
                )
    options = f"`{model.options}`" if model.options else "none"
    described = (model.name, model.maker, options, num_stages, f"{len(files)} {model.inputs}")
    return [*described, Share(same, total), max(differences, default=None)]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("work", type=Path)
    parser.add_argument("inputs", type=Path)
    parser.add_argument(
        "names", nargs="*", help=f"all by default: {', '.join(model.name for model in MODELS)}"
    )
    arguments = parser.parse_args()
    os.environ["DRLCTL_CACHE"] = str(arguments.work.resolve() / "cache")
    sys.path.append(str(arguments.inputs / "ultraface"))
    table = Recorder().start_table(
        "real-models",
        "Predictions against those of each publisher's own pipeline",
        dict.fromkeys(("model", "publisher", "options needed", "stages", "inputs"), "")
        | {"same prediction": "", "largest difference": ".1g"},
    )
    for model in MODELS:
        if model.name in arguments.names or not arguments.names:
            with redirect_stdout(sys.stderr):  # some pipelines print
                row = measure(model, arguments.work, arguments.inputs)
            table.add(*row)


if __name__ == "__main__":
    main()
