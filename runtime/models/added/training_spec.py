"""Model specifications for a user's own data set and network.  Needs the `train` extra.

`register` stores such a specification, and `ensure_model` builds its model.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from drlctl.runtime.errors import InvalidConfig, unknown_name
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.added.imported_files import import_weights
from drlctl.runtime.models.datasets import check_exists, detect, load_dataset
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.models.datasets.folder import list_pictures
from drlctl.runtime.models.networks.factories import taken_arguments
from drlctl.runtime.models.spec.fingerprints import hash_data, hash_factory
from drlctl.runtime.models.spec.variant_names import BuildOptions, default_name, parse_variant
from drlctl.runtime.models.spec.zoo import PICTURES, TRANSFER, ZOO, FitSpec, ModelSpec
from drlctl.runtime.pictures import IMAGENET, PictureSpec

MANY = 10_000
"""With fewer training pictures, the batch size is at most SMALL_BATCH."""
SMALL_BATCH = 32


def make_spec(target: str, source: str, options: BuildOptions) -> ModelSpec:
    """The specification of `target`, a model of the zoo or `package.module:factory`, for the data set `source`.

    The factory is called with `channels`, `size` and `num_classes` if it has these parameters.  A user's network gets floats [N, C, H, W]
    in 0..1.  With `options.weights` it is pretrained, and gets a new last layer for the classes of the data.
    Raises InvalidDataset for the data, InvalidModel for the factory, and InvalidConfig for the options.
    """
    base, built_in = _base(target), source in BUILT_IN
    num_exits = options.num_exits or base.num_exits
    spec = msgspec.structs.replace(
        base,
        name=options.name or default_name(base.name, source, options.num_exits),
        variants=options.variants or base.variants,
        dataset=source if built_in else str(Path(source).resolve()),
        data_sha256=hash_source(source),
        code_sha256="" if target in ZOO else hash_factory(target),
        num_exits=num_exits,
        exit_weights=base.exit_weights if num_exits == base.num_exits else rising_weights(num_exits),
    )
    is_folder = not built_in and Path(source).is_dir() and detect(Path(source)) == "folder"
    if is_folder and (options.weights or options.shape):
        return _for_photographs(spec, options)
    if options.weights or options.shape or options.resize or options.mean or options.std or options.freeze is not None:
        raise InvalidConfig(
            "--weights and --input need a folder of pictures with one subfolder per class; --freeze needs --weights; --resize, --mean and"
            " --std need one of them"
        )
    dataset = load_dataset(source)
    train = dataset.splits["train"].images
    offered = {"channels": train.shape[2], "size": train.shape[3], "num_classes": len(dataset.classes)}
    return msgspec.structs.replace(
        spec,
        arguments=base.arguments | taken_arguments(base.factory, offered),
        input=TensorSpec(shape=train.shape[1:], dtype="uint8"),
        fit=_fit(base.fit, options, len(train)),
        scale_pixels=base.input.dtype != "uint8",
    )


def hash_source(source: str) -> str:
    """The hash of the user's data; "" for a built-in data set, and if there are no data."""
    if not source or source in BUILT_IN:
        return ""
    check_exists(Path(source))
    return hash_data(Path(source))


def _for_photographs(spec: ModelSpec, options: BuildOptions) -> ModelSpec:
    """The specification for pictures of any size, which are resized, cropped and normalised."""
    classes, parts = list_pictures(Path(spec.dataset))
    shape = options.shape or (spec.input.shape if len(spec.input.shape) == len(PICTURE_SHAPE) else PICTURE_SHAPE)
    fit = _fit(TRANSFER if options.weights else spec.fit, options, sum(map(len, parts.values())))
    if options.freeze is not None:
        fit = msgspec.structs.replace(fit, frozen_share=options.freeze)
    offered = {} if options.weights else {"channels": shape[1], "size": shape[3], "num_classes": len(classes)}
    return msgspec.structs.replace(
        spec,
        arguments=spec.arguments | taken_arguments(spec.factory, offered),
        weights=str(import_weights(Path(options.weights))) if options.weights else "",
        new_head=bool(options.weights),
        input=TensorSpec(shape=shape, dtype="uint8"),
        pictures=_pictures(shape, options, round(max(shape[2:]) * PRETRAINED_FRAME) if options.weights else 0),
        fit=fit,
        scale_pixels=True,
    )


PRETRAINED_FRAME = 8 / 7
"""Shorter side of a picture before the crop, relative to the input's: 256 pixels of 224, as in the training of most pretrained networks."""
PICTURE_SHAPE = (1, 3, 224, 224)
"""Default input of a factory's network."""


def _pictures(shape: tuple[int, ...], options: BuildOptions, resize: int) -> PictureSpec:
    """The preprocessing of pictures.  `resize`: the default."""
    base = IMAGENET if shape[1] == len(IMAGENET.mean) else PictureSpec()
    pictures = PictureSpec(resize=options.resize or resize, mean=options.mean or base.mean, std=options.std or base.std)
    pictures.check_channels(shape[1])
    return pictures


def rising_weights(num_exits: int) -> tuple[float, ...]:
    """Weights of `num_exits` early exits and the last one in the training loss, rising linearly to 1."""
    return tuple((exit + 1) / (num_exits + 1) for exit in range(num_exits + 1))


def with_variant(spec: ModelSpec, variant: str, flops_share: float | None, name: str = "") -> ModelSpec:
    """The specification of a trained model with a further variant, or with another share of FLOPs for a variant that it has.

    Without `name`, a model of the zoo gets a new name and others keep theirs.  Raises InvalidConfig for a model that is not trained, and
    for a share of a variant that has none.
    """
    if not spec.dataset:
        raise InvalidConfig(f"{spec.name!r} is not trained, so it cannot be compressed; build it with --data first")
    form = parse_variant(variant).form
    shares = spec.flops_shares | ({form: flops_share} if flops_share is not None else {})
    return msgspec.structs.replace(
        spec,
        name=name or (f"{spec.name}-{variant}" if spec.name in ZOO else spec.name),
        variants=tuple(dict.fromkeys((*spec.variants, variant))),
        flops_shares=shares,
    )


def _base(target: str) -> ModelSpec:
    if target in ZOO:
        return ZOO[target]
    if ":" not in target:
        raise InvalidConfig(f"{unknown_name('architecture', target, sorted(ZOO))}; or give package.module:factory")
    floats = TensorSpec(shape=(1,), dtype="float32")
    return ModelSpec(name=target.rpartition(":")[2], factory=target, arguments={}, input=floats, variants=("fp32",), fit=PICTURES)


def _fit(base: FitSpec, options: BuildOptions, num_pictures: int) -> FitSpec:
    batch_size = base.batch_size if num_pictures >= MANY else min(base.batch_size, SMALL_BATCH)
    epochs = options.epochs or base.epochs
    return msgspec.structs.replace(
        base, epochs=epochs, batch_size=batch_size, flip=options.flip or base.flip, seed=options.seed or base.seed
    )
