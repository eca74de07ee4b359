"""The specification of a network that is trained on a user's data, for `drlctl models build`.

Needs the `train` extra.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from msgspec.structs import replace

from drlctl.runtime.errors import InvalidConfig, describe_unknown_name
from drlctl.runtime.media.images import IMAGENET, ImageSpec
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.added.imported_files import apply_options
from drlctl.runtime.models.datasets import load_dataset
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.models.datasets.folder import list_images
from drlctl.runtime.models.networks.factories import filter_arguments
from drlctl.runtime.models.spec.options import ModelOptions, make_default_name
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.models.spec.zoo import IMAGES, SMALL_BATCH, TRANSFER, ZOO, FitSpec, ModelSpec

MANY = 10_000
"""With fewer training images, the batch size is at most SMALL_BATCH."""
PRETRAINED_FRAME = 8 / 7
"""The shorter side of an image before the crop, relative to the input's.

That is 256 pixels for 224, as in the training of most pretrained networks.
"""
IMAGE = TensorSpec(shape=(1, 3, 224, 224), dtype="float32")
"""Default input of a factory's network."""


def make_spec(target: str, options: ModelOptions) -> ModelSpec:
    """Make the specification for training `target` on the data set `options.data`.

    `target` is a model of the zoo, or `package.module:factory`.

    The factory is called with `channels`, `size` and `num_classes` if it has these parameters. A
    user's network gets floats [N, C, H, W] in 0..1. With `options.weights` it is pretrained, and
    gets a new last layer for the classes of the data.
    Raises InvalidDataset for the data, InvalidModel for the factory, and InvalidConfig for the
    options.
    """
    if target not in ZOO and ":" not in target:
        raise InvalidConfig(
            f"{describe_unknown_name('architecture', target, sorted(ZOO))}; or give"
            " package.module:factory"
        )

    base = ZOO.get(target) or ModelSpec(
        name="network", factory=target, input=IMAGE, variants=("fp32",), fit=IMAGES
    )
    spec = apply_options(base, options, make_default_name(target, options.data, options.num_exits))
    if options.num_exits not in (0, base.num_exits):
        rising = tuple(
            (exit + 1) / (options.num_exits + 1) for exit in range(options.num_exits + 1)
        )
        spec = replace(spec, num_exits=options.num_exits, exit_weights=rising)

    is_folder = options.data not in BUILT_IN and Path(options.data).is_dir()
    if is_folder and (options.weights or options.shape):
        return _adapt_to_photographs(spec, options)
    if (
        options.weights
        or options.shape
        or options.settings != Settings()
        or options.freeze is not None
    ):
        raise InvalidConfig(
            "--weights and --input need a folder of images with one subfolder per class; --freeze"
            " needs --weights; --resize, --mean and --std need one of them"
        )

    dataset = load_dataset(options.data)
    train = dataset.splits["train"].images
    return replace(
        spec,
        arguments=_make_arguments(spec, train.shape[1:], len(dataset.classes)),
        input=TensorSpec(shape=train.shape[1:], dtype="uint8"),
        fit=_make_fit_spec(base.fit, options, len(train)),
        scale_pixels=base.input.dtype != "uint8",
    )


def _adapt_to_photographs(spec: ModelSpec, options: ModelOptions) -> ModelSpec:
    """The specification for images of any size, which are resized, cropped and normalised."""
    classes, parts = list_images(Path(options.data))
    shape = options.shape or (
        spec.input.shape if len(spec.input.shape) == len(IMAGE.shape) else IMAGE.shape
    )
    usual = IMAGENET if shape[1] == len(IMAGENET.mean) else ImageSpec()
    given = options.settings
    resize = given.resize or (round(max(shape[2:]) * PRETRAINED_FRAME) if options.weights else 0)
    images = ImageSpec(resize=resize, mean=given.mean or usual.mean, std=given.std or usual.std)
    images.check_normalisation(shape[1])
    return replace(
        spec,
        arguments=spec.arguments if options.weights else _make_arguments(spec, shape, len(classes)),
        new_head=bool(options.weights),
        input=TensorSpec(shape=shape, dtype="uint8"),
        images=images,
        fit=_make_fit_spec(
            TRANSFER if options.weights else spec.fit, options, sum(map(len, parts.values()))
        ),
        scale_pixels=True,
    )


def _make_arguments(spec: ModelSpec, shape: tuple[int, ...], num_classes: int) -> dict[str, Any]:
    """The factory's arguments for images [1, C, H, W]."""
    assert spec.factory is not None
    return spec.arguments | filter_arguments(
        spec.factory, {"channels": shape[1], "size": shape[3], "num_classes": num_classes}
    )


def _make_fit_spec(base: FitSpec, options: ModelOptions, num_images: int) -> FitSpec:
    return replace(
        base,
        epochs=options.epochs or base.epochs,
        batch_size=base.batch_size if num_images >= MANY else min(base.batch_size, SMALL_BATCH),
        flip=options.flip or base.flip,
        frozen_share=base.frozen_share if options.freeze is None else options.freeze,
    )
