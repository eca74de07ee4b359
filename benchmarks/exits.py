"""Benchmark of the two ways to get early exits: trained with the network (`models build`), or fitted afterwards (`models add`).

    python -m benchmarks.exits FASHION_MNIST

FASHION_MNIST is the folder with the four files of that data set.  Both ways have the same residual network and the same two places.
Thresholds are calibrated on one half of the test pictures, and judged on the other.  It takes about five minutes.
"""

from __future__ import annotations

import argparse
import gzip
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.inference.early_exit import calibrate_thresholds, compute_normalised_entropy, take_exits
from drlctl.runtime.models.building.fitted_exits import MAX_FITTED, _fit_head
from drlctl.runtime.models.learn.train import train_network, use_seed
from drlctl.runtime.models.networks.pixels import PixelInput
from drlctl.runtime.models.networks.resnet import ResNet
from drlctl.runtime.models.spec.zoo import FitSpec

NUM_TRAINED, SIDE = 12_000, 28
CHANGED = 0.01


def read_examples(folder: Path, split: str) -> Examples:
    images, labels = (gzip.decompress(next(folder.glob(f"{split}-{kind}-*.gz")).read_bytes()) for kind in ("images", "labels"))
    pictures = np.frombuffer(images, np.uint8, offset=16).reshape(-1, 1, 1, SIDE, SIDE).copy()
    return Examples(images=pictures, labels=np.frombuffer(labels, np.uint8, offset=8).astype(np.int64))


def observe(whole: nn.Module, network: ResNet, examples: Examples) -> tuple[np.ndarray, list[np.ndarray]]:
    """The logits [exits, N, classes], and the mean and deviation of each channel at the early exits."""
    features: list[np.ndarray] = []

    def pool(_: nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        features.append(torch.cat([inputs[0].mean((2, 3)), inputs[0].std((2, 3))], dim=1).numpy())

    hooks = [head.register_forward_pre_hook(pool) for head in network.exits[:-1]]
    with torch.no_grad():
        logits = np.stack(whole(torch.from_numpy(examples.array[:, 0])))
    for hook in hooks:
        hook.remove()
    return logits, features


def measure_costs(whole: nn.Module, network: ResNet, examples: Examples) -> list[float]:
    """The share of the operations up to each exit."""
    done: list[int] = []
    with FlopCounterMode(display=False) as counter:
        hooks = [head.register_forward_pre_hook(lambda *_: done.append(counter.get_total_flops())) for head in network.exits]
        whole(torch.from_numpy(examples.array[0]))
    for hook in hooks:
        hook.remove()
    return [flops / done[-1] for flops in done]


def describe(logits: np.ndarray, labels: np.ndarray, costs: list[float]) -> str:
    half = len(labels) // 2
    entropies, answers = compute_normalised_entropy(logits), logits.argmax(axis=2)
    thresholds = calibrate_thresholds(entropies[:, :half], (answers == answers[-1])[:, :half], costs, CHANGED)
    taken = take_exits(entropies[:, half:], thresholds)
    given = answers[taken, np.arange(half, len(labels))]
    accuracies = ", ".join(f"{share:.1%}" for share in (answers == labels).mean(axis=1))
    return f"{accuracies} | {1 - np.take(costs, taken).mean():.1%} | {(given != answers[-1, half:]).mean():.1%}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    folder = parser.parse_args().folder
    train = read_examples(folder, "train").select_rows(slice(NUM_TRAINED))
    test = read_examples(folder, "t10k").select_rows(slice(6000))
    print("| seed | exits | accuracy of each | operations saved | answers changed |\n" + "|---" * 5 + "|")
    for seed in range(3):
        for way, exit_weights in {"trained": (1.0, 1.0, 1.0), "fitted": (0.0, 0.0, 1.0)}.items():
            with use_seed(seed):
                network = ResNet(channels=1, num_classes=10, blocks=2, width=1.0)
                whole = PixelInput(nn.Sequential(nn.AvgPool2d(2), network))
                train_network(whole, train, FitSpec(epochs=4), exit_weights=exit_weights)
            logits, features = observe(whole, network, test)
            if way == "fitted":
                seen_logits, seen_features = observe(whole, network, train.select_rows(slice(MAX_FITTED)))
                heads = [_fit_head(values, seen_logits[-1]) for values in seen_features]
                logits[:-1] = [values @ head.weight + head.bias for values, head in zip(features, heads, strict=True)]
            print(f"| {seed} | {way} | {describe(logits, test.labels, measure_costs(whole, network, test))} |", flush=True)


if __name__ == "__main__":
    main()
