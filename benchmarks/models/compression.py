"""Accuracy, size and latency of a small multi-exit ResNet after each kind of compression.

    python -m benchmarks.models.compression DATA OUT

DATA is a directory that `load_dataset` reads, such as Fashion-MNIST's four files, with 28x28
images. The models are written to OUT. This takes about half an hour on one core.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

import numpy as np
import onnx
import torch
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.inference.early_exit import (
    calibrate_thresholds,
    compute_normalised_entropy,
    take_exits,
)
from drlctl.runtime.models.datasets import load_dataset
from drlctl.runtime.models.graph.staged_graph import StagedGraph
from drlctl.runtime.models.graph.trial import open_trial_session
from drlctl.runtime.models.learn.compression import FORMS, TrainedNetwork
from drlctl.runtime.models.learn.counting import count_flops, count_parameters
from drlctl.runtime.models.learn.exits import _list_places, _trace, add_exits
from drlctl.runtime.models.learn.train import train_network, use_seed
from drlctl.runtime.models.networks.pixels import PixelInput
from drlctl.runtime.models.quantise.graph_variants import VARIANTS, take_calibration_inputs
from drlctl.runtime.models.spec.zoo import FitSpec

CHANNELS = 24
FIT = FitSpec(epochs=10, batch_size=128, learning_rate=8e-3, max_shift_pixels=1, flip=True)
EXIT_WEIGHTS = (0.3, 0.6, 1.0)
MAX_LOSSES = (0.0, 0.005, 0.01)


class Block(nn.Module):
    """Two 3x3 convolutions and a skip connection."""

    def __init__(self, inside: int, out: int, stride: int) -> None:
        super().__init__()
        self.first = nn.Sequential(
            nn.Conv2d(inside, out, 3, stride, 1, bias=False), nn.BatchNorm2d(out), nn.ReLU()
        )
        self.second = nn.Sequential(nn.Conv2d(out, out, 3, 1, 1, bias=False), nn.BatchNorm2d(out))
        project = nn.Sequential(nn.Conv2d(inside, out, 1, stride, bias=False), nn.BatchNorm2d(out))
        self.skip = nn.Identity() if stride == 1 and inside == out else project

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.relu(self.second(self.first(x)) + self.skip(x))


def plain(width: float, num_classes: int) -> nn.Module:
    """A ResNet of three blocks without early exits."""
    channels = [round(CHANNELS * width * factor) for factor in (1, 2, 4)]
    stem = nn.Sequential(
        nn.Conv2d(1, channels[0], 5, 2, 2, bias=False), nn.BatchNorm2d(channels[0]), nn.ReLU()
    )
    blocks = [
        Block(channels[0], channels[0], 1),
        Block(channels[0], channels[1], 2),
        Block(channels[1], channels[2], 2),
    ]
    return PixelInput(
        nn.Sequential(
            stem,
            *blocks,
            nn.AdaptiveAvgPool2d(1),
            nn.Flatten(),
            nn.Linear(channels[2], num_classes),
        )
    )


def export(network: nn.Module, example: torch.Tensor) -> StagedGraph:
    """The whole network as one stage, with one output per exit."""
    program = torch.onnx.export(
        network.eval(),
        (example,),
        dynamo=True,
        verbose=False,
        opset_version=18,
        input_names=["image"],
    )
    assert program is not None
    model = program.model_proto
    outputs = [output.name for output in model.graph.output]
    return StagedGraph(model, [["image"]], outputs, [0] * len(outputs))


def measure(model: onnx.ModelProto, test: Examples) -> tuple[list[float], float]:
    """Accuracy of each exit, and the median seconds of one image through all exits."""
    session = open_trial_session(model)
    predictions, seconds = [], []
    for image in test.images:
        started_at_s = time.perf_counter()
        logits = session.run(None, {"image": image})
        seconds.append(time.perf_counter() - started_at_s)
        predictions.append([branch.argmax() for branch in logits])
    correct = np.array(predictions) == test.labels[:, None]
    return correct.mean(axis=0).tolist(), float(np.median(seconds))


def exit_logits(network: nn.Module, images: np.ndarray) -> np.ndarray:
    """The logits of all exits, float32 [E, N, num_classes], for images uint8 [N, 1, C, H, W]."""
    with torch.inference_mode():
        parts = [
            torch.stack(network.eval()(batch))
            for batch in torch.split(torch.from_numpy(images[:, 0]), 250)
        ]
    return torch.cat(parts, dim=1).numpy()


def report_exits(
    trained: TrainedNetwork, exit_costs: list[float], validation: Examples, test: Examples
) -> None:
    """Calibrate confidence thresholds, and print the accuracy and compute that they give.

    The thresholds come from the validation split, and the figures from the test split.

    `exit_costs`: share of the full network's FLOPs up to each early exit.
    """
    costs = [*exit_costs, 1.0]
    logits = [exit_logits(trained.network, split.array) for split in (validation, test)]
    correct = [
        values.argmax(axis=2) == split.labels
        for values, split in zip(logits, (validation, test), strict=True)
    ]
    entropies = [compute_normalised_entropy(values) for values in logits]
    for loss in MAX_LOSSES:
        thresholds = calibrate_thresholds(entropies[0], correct[0], costs, loss)
        taken = take_exits(entropies[1], thresholds)
        accuracy = correct[1][taken, np.arange(len(taken))].mean()
        shares = np.bincount(taken, minlength=len(costs)) / len(taken)
        print(
            f"early exits, accuracy loss <= {loss:.3f} on validation: thresholds"
            f" {np.round(thresholds, 4).tolist()}, test accuracy {accuracy:.4f}, compute"
            f" {shares @ costs:.2f}, share of images per exit {np.round(shares, 2).tolist()}",
            flush=True,
        )


def report_form(
    name: str, network: nn.Module, trained: TrainedNetwork, test: Examples, out: Path
) -> dict[str, list[float]]:
    """Export and measure all variants of one network.

    Returns variant -> test accuracy of each exit.
    """
    graph = export(network, trained.example)
    print(
        f"{name}: {count_parameters(network)} parameters, {count_flops(network, trained.example)}"
        " FLOPs",
        flush=True,
    )
    found = {}
    for variant, make in VARIANTS.items():
        model = make(graph, take_calibration_inputs(trained.train)).model
        found[variant], seconds = measure(model, test)
        path = out / f"{name}-{variant}.onnx"
        onnx.save(model, path)
        exits = " ".join(f"{accuracy:.4f}" for accuracy in found[variant])
        print(
            f"  {variant:5} test accuracy {exits}   {path.stat().st_size} bytes"
            f"   {seconds * 1e6:.0f} us",
            flush=True,
        )
    return found


def run(source: str, out: Path) -> dict[str, dict[str, list[float]]]:
    """Returns compression method -> variant -> test accuracy of each exit."""
    out.mkdir(parents=True, exist_ok=True)
    dataset = load_dataset(source)
    train, validation, test = (dataset.splits[split] for split in ("train", "validation", "test"))
    example = torch.from_numpy(train.images[0])

    def factory(width: float) -> nn.Module:
        network = add_exits(plain(width, len(dataset.classes)), example, 2)
        # torch declares no such overload.
        return network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]

    with use_seed(FIT.seed):
        network = factory(1.0)
    traced, run = _trace(plain(1.0, len(dataset.classes)), example)
    exit_costs = [place.compute_fraction for place in _list_places(traced.graph, run)[-2:]]
    trained = TrainedNetwork(
        network=network, factory=factory, train=train, fit=FIT, exit_weights=EXIT_WEIGHTS
    )
    started_at_s = time.perf_counter()
    with use_seed(FIT.seed):
        train_network(network, train, FIT, exit_weights=EXIT_WEIGHTS)
    report_exits(trained, exit_costs, validation, test)
    found = {"dense": report_form("dense", network, trained, test, out)}
    for name, form in FORMS.items():
        smaller = form(trained, None)
        print(f"-- {name} after {time.perf_counter() - started_at_s:.0f} s", flush=True)
        found[name] = report_form(name, smaller, trained, test, out)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("data")
    parser.add_argument("out", type=Path)
    given = parser.parse_args()
    run(given.data, given.out)


if __name__ == "__main__":
    main()
