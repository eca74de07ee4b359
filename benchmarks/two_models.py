"""Makes the task `products` for the benchmarks `cascade` and `routes`: ResNet-18 and DINOv2-small from the hub, with linear heads.

    python -m benchmarks.two_models PHOTOS OUT        PHOTOS has the folders train, val and test, each with one folder per class

It needs the extra `hub`.  It writes both models as ONNX files into OUT, and prints the commands that add and combine them.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from sklearn.linear_model import LogisticRegression
from torch import Tensor, nn

MODELS = {"resnet18": "microsoft/resnet-18", "dinov2": "facebook/dinov2-small"}
SIZE = 224
MEAN, STD = np.array([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]], np.float32)
"""Of ImageNet, as `drlctl models add` assumes."""


class Classifier(nn.Module):
    """A backbone of the hub with a head, which at first passes the features on."""

    def __init__(self, name: str) -> None:
        from transformers import AutoModel

        super().__init__()
        self.backbone = AutoModel.from_pretrained(name).eval()
        self.head: nn.Module = nn.Identity()

    def forward(self, pictures: Tensor) -> Tensor:
        scores: Tensor = self.head(self.backbone(pictures).pooler_output.flatten(1))
        return scores


def tensor_of(path: Path) -> Tensor:
    with Image.open(path) as picture:
        pixels = np.asarray(ImageOps.fit(picture.convert("RGB"), (SIZE, SIZE)), np.float32) / 255
    return torch.from_numpy((pixels - MEAN) / STD).permute(2, 0, 1)[None].contiguous()


@torch.no_grad()
def with_head(name: str, photos: list[Path]) -> Classifier:
    """The classes are the photographs' folders in alphabetical order."""
    model = Classifier(name)
    features = torch.cat([model(tensor_of(photo)) for photo in photos])
    fitted = LogisticRegression(max_iter=500).fit(features.numpy(), [photo.parent.name for photo in photos])
    model.head = nn.Linear(*fitted.coef_.T.shape)
    model.head.load_state_dict({"weight": torch.tensor(fitted.coef_), "bias": torch.tensor(fitted.intercept_)})
    return model.eval()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("photos", type=Path)
    parser.add_argument("out", type=Path)
    parser.add_argument("--per-class", type=int, default=6, help="training photographs")
    given = parser.parse_args()
    given.out.mkdir(parents=True, exist_ok=True)
    photos = [photo for folder in sorted((given.photos / "train").iterdir()) for photo in sorted(folder.iterdir())[: given.per_class]]
    for short, name in MODELS.items():
        path = given.out / f"{short}.onnx"
        torch.onnx.export(with_head(name, photos), (tensor_of(photos[0]),), path, dynamo=False)
        print(f"drlctl models add {path} --data {given.photos} --variants fp32 --name {short}", flush=True)
    print(f"drlctl models combine {' '.join(MODELS)} --name products")


if __name__ == "__main__":
    main()
