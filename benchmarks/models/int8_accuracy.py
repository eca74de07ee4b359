"""Accuracy of the variants of a pretrained network on other classes than its own.

It is measured with a linear classifier of the network's logits.

    drlctl models add photos:lite0 --weights lite0.pth --samples IMAGES --preprocess imagenet
    python -m benchmarks.models.int8_accuracy lite0 IMAGES

`IMAGES` has the folders `train` and `test` with one folder per class. The classifier is fitted to
fp32 logits of the first, and evaluated on logits of every variant of the second.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.media.images import Frame, read_images
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.datasets.folder import list_images
from drlctl.runtime.models.registry import find_spec
from drlctl.runtime.models.spec.zoo import ModelSpec

NUM_IMAGES = 1500
"""Of each part.

With 97 % equal predictions, the standard error of a difference in accuracy is then below half a
point.
"""


def run(
    spec: ModelSpec, folder: Path, num: int = NUM_IMAGES, cache: Path | None = None
) -> dict[str, float]:
    """Variant -> accuracy."""
    engine = Engine(build_spec(spec, cache))
    assert spec.images is not None
    _, _, height, width = spec.input.shape
    frame = Frame(height, width, spec.images)
    images, labels = {}, {}
    for part, listed in list_images(folder)[1].items():
        chosen = [
            listed[index] for index in np.random.default_rng(0).permutation(len(listed))[:num]
        ]
        if part in {"train", "test"}:
            images[part] = read_images([file for file, _ in chosen], "RGB", frame)[:, None]
            labels[part] = np.array([label for _, label in chosen])
    end = engine.manifest.exit_ends[-1]
    last = len(engine.manifest.exit_ends) - 1

    def logits(variant: str, part: str) -> np.ndarray:
        return np.concatenate(
            [engine.run(variant, 0, end, last, [image])[0] for image in images[part]]
        )

    classifier = make_pipeline(StandardScaler(), LogisticRegression(alpha=100, max_iter=300)).fit(
        logits("fp32", "train"), labels["train"]
    )
    return {
        name: float(classifier.score(logits(name, "test"), labels["test"]))
        for name in engine.manifest.variants
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("model")
    parser.add_argument("images", type=Path)
    parser.add_argument("--num", type=int, default=NUM_IMAGES, help="images of each part")
    arguments = parser.parse_args()
    for variant, accuracy in run(
        find_spec(arguments.model), arguments.images, arguments.num
    ).items():
        print(f"{variant:8}{accuracy:.1%}")


if __name__ == "__main__":
    main()
