"""The inputs in the work folder.

They are a ResNet-50 for the shop's products, the photographs, and the untouched model's
predictions.
"""

from __future__ import annotations

import json
import random
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import onnx
import onnxruntime
from PIL import Image
from scipy.optimize import minimize
from scipy.special import log_softmax

from benchmarks.serving.busy_site.inputs import export_variants, run_models_add, write_certificate
from benchmarks.serving.busy_site.rival import PlainModel
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.media.images import find_all_images

MODEL = "classifier"
PREPROCESSING = "--preprocess imagenet --fit stretch --interpolation bilinear"
NUM_SAMPLES = 300
"""The photographs that `models add` gets. They are never sent."""
DECAY, NUM_STEPS = 1e-4, 200
"""Of the logistic regression that replaces the network's last layer."""


class Photos(NamedTuple):
    """The files that are sent, each list in a random order."""

    held_out: list[Path]
    other_visits: list[Path]


def read_product(file: Path) -> str:
    return file.name.split("~")[1]


def prepare_inputs(work: Path, network: Path, shop: Path, held_out: Path) -> Photos:
    """Make what the folder lacks."""
    usual = _copy(
        [*find_all_images(shop / "train"), *find_all_images(shop / "test")], work, "usual"
    )
    unseen = _copy(find_all_images(held_out), work, "held-out")
    other_visits = _copy(find_all_images(shop / "val"), work, "visit")
    if not (work / f"{MODEL}.json").exists():
        write_certificate(work)
        _write_shop_model(work, network, usual, [*unseen, *other_visits])
        _add_model(work, usual)
        export_variants(work)
    return Photos(unseen, other_visits)


def _name(file: Path) -> str:
    return f"photos/{file.name}"


def _copy(files: Sequence[Path], work: Path, kind: str) -> list[Path]:
    """Copies with names like `usual~Banana~17.jpg`.

    Large photographs get 256 pixels a side, as the shop's have.
    """
    (work / "photos").mkdir(parents=True, exist_ok=True)
    copies = []
    for index, file in enumerate(sorted(files)):
        copies.append(work / "photos" / f"{kind}~{file.parent.name}~{index}.jpg")
        if copies[-1].exists():
            continue
        with Image.open(file) as photo:
            if photo.size == (256, 256):
                shutil.copy(file, copies[-1])
            else:
                photo.convert("RGB").resize((256, 256), Image.Resampling.LANCZOS).save(
                    copies[-1], quality=85
                )

    random.Random(0).shuffle(copies)
    return copies


def _add_model(work: Path, files: Sequence[Path]) -> None:
    samples = work / f"{MODEL}-samples"
    samples.mkdir(exist_ok=True)
    for file in files[:NUM_SAMPLES]:
        shutil.copy(file, samples)
    (work / "small").mkdir(exist_ok=True)
    # What benchmarks.serving.busy_site sends while it waits for a site.
    shutil.copy(files[0], work / "small" / "0.jpg")
    run_models_add(work, f"{work}/{MODEL}.onnx --name {MODEL} --samples {samples} {PREPROCESSING}")


def _write_shop_model(
    work: Path, network: Path, train: Sequence[Path], others: Sequence[Path]
) -> None:
    """Replace the last layer, a Gemm, by one for the products.

    Also writes the predictions and the labels of all photographs.
    """
    model = onnx.load(network)
    last = model.graph.node[-1]
    files = [*train, *others]
    features = _compute_features(model, network, files)
    products = sorted(set(map(read_product, train)))
    labels = np.array([products.index(read_product(file)) for file in files])
    weight, bias = _fit_layer(features[: len(train)], labels[: len(train)])

    constants = {tensor.name: tensor for tensor in model.graph.initializer}
    for name, values in zip(last.input[1:], (weight.T, bias), strict=True):
        constants[name].CopyFrom(onnx.numpy_helper.from_array(values, name))
    last.CopyFrom(onnx.helper.make_node("Gemm", last.input, last.output, transB=1))
    model.graph.output[0].type.tensor_type.shape.dim[1].dim_value = len(products)
    onnx.save(model, work / f"{MODEL}.onnx")

    predictions = (features @ weight + bias).argmax(axis=1)
    responses = {
        _name(file): {"prediction": str(prediction), "objects": [], "label": str(label)}
        for file, prediction, label in zip(files, predictions, labels, strict=True)
    }
    (work / f"{MODEL}.json").write_text(json.dumps(responses))


def _compute_features(model: onnx.ModelProto, network: Path, files: Sequence[Path]) -> np.ndarray:
    """The input of the last layer, [files, F]."""
    name = model.graph.node[-1].input[0]
    model.graph.output.append(onnx.ValueInfoProto(name=name))
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(model.SerializeToString(), options)
    model.graph.output.pop()

    prepare = PlainModel(network).prepare
    return np.concatenate(
        map_in_threads(lambda file: session.run([name], prepare(Image.open(file)))[0], files)
    )


def _fit_layer(features: np.ndarray, labels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Weights [F, classes] and biases, float32."""
    targets = np.eye(labels.max() + 1, dtype=np.float32)[labels]
    inputs = np.pad(features, [(0, 0), (0, 1)], constant_values=1)

    def compute_loss(flat: np.ndarray) -> tuple[float, np.ndarray]:
        logs = log_softmax(inputs @ flat.astype(np.float32).reshape(inputs.shape[1], -1), axis=1)
        gradient = inputs.T @ (np.exp(logs) - targets) / len(labels)
        return DECAY * flat @ flat - (logs * targets).sum() / len(
            labels
        ), 2 * DECAY * flat + gradient.ravel()

    start = np.zeros(inputs.shape[1] * targets.shape[1])
    fitted = minimize(
        compute_loss, start, jac=True, method="L-BFGS-B", options={"maxiter": NUM_STEPS}
    ).x
    table = fitted.astype(np.float32).reshape(inputs.shape[1], -1)
    return table[:-1], table[-1]
