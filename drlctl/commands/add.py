"""`drlctl models add`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from drlctl.commands.modelling import MeanOption, StdOption, describe_answer, parse_numbers, print_heading, print_variants
from drlctl.commands.options import JsonOption, WideOption, split_names

if TYPE_CHECKING:
    from drlctl.workflows.modelling.building import Built


def _setting(text: str, *names: str, **limits: float) -> Any:
    """An option whose default comes from the model's configuration, or is assumed."""
    return typer.Option(*names, help=f"{text} [default: as published or assumed].", show_default=False, **limits)  # type: ignore[arg-type]


def command(
    target: Annotated[
        str,
        typer.Argument(
            help="An ONNX file, hf://OWNER/NAME for the Hugging Face hub, a built model's folder, or package.module:factory; the current"
            " folder is searched too."
        ),
    ],
    data: Annotated[
        str,
        typer.Option(
            help="Labelled data: pictures or WAV files in one folder per class, or arrays in a file of numpy.savez. The accuracy is"
            " measured [default: none]."
        ),
    ] = "",
    unlabelled: Annotated[
        str,
        typer.Option(
            help="Data without labels: a folder of pictures or WAV files, or arrays in a file of numpy.savez. Agreement with the untouched"
            " model is measured [default: none]."
        ),
    ] = "",
    example: Annotated[
        str, typer.Option(help="One or more inputs, a file of numpy.savez or numpy.save: only cuts and times are found [default: none].")
    ] = "",
    shape: Annotated[
        str,
        typer.Option(
            "--input",
            help="Shape of a typical input, batch first; several like 1x16,mask=1x16:int64 [default: that of the data or the ONNX file;"
            " 1x3x224x224 for pictures].",
        ),
    ] = "",
    dtype: Annotated[str, typer.Option(help="Data type of a factory's first input: float32, int64, ...")] = "float32",
    weights: Annotated[
        str, typer.Option(help="Parameters of the network: safetensors, or a state dict of torch.save [default: none].")
    ] = "",
    fit: Annotated[str | None, _setting("How pictures get the input's size: crop, stretch, letterbox, or pad (right and below)")] = None,
    resize: Annotated[int | None, _setting("Shorter side of pictures before the crop", min=1)] = None,
    padding: Annotated[int | None, _setting("Grey level of the padding", min=0, max=255)] = None,
    interpolation: Annotated[str | None, _setting("Pillow's nearest, bilinear, bicubic or lanczos; or opencv for cv2.resize")] = None,
    bgr: Annotated[bool | None, _setting("Order of the colours: blue first, as in OpenCV, or red first", "--bgr/--rgb")] = None,
    scale: Annotated[float | None, _setting("Factor on levels of 0..255 before --mean and --std; mostly 1/255, or 1")] = None,
    mean: MeanOption = "",
    std: StdOption = "",
    sampling_rate: Annotated[int | None, _setting("Samples per second of the sounds that the network takes", min=1)] = None,
    standardise: Annotated[bool | None, _setting("Give each sound the mean 0 and the variance 1", "--standardise/--no-standardise")] = None,
    answer: Annotated[str | None, _setting("Kind of answer: class, labels (several), boxes, map, sequence, embedding or tensors")] = None,
    output: Annotated[str | None, _setting("Name of the output that has the answer; for boxes several, like scores,boxes")] = None,
    scores: Annotated[str | None, _setting("What a classifier returns: logits or probabilities")] = None,
    classes: Annotated[Path | None, _setting("Text file with the names of the classes, one per line")] = None,
    boxes: Annotated[
        str | None, _setting("Layout of a detector's outputs: yolov5, yolov8, yolox, rows, detr, rt-detr, ssd, tensorflow or torchvision")
    ] = None,
    min_confidence: Annotated[float | None, _setting("Less likely objects are left out", min=0, max=1)] = None,
    max_overlap: Annotated[float | None, _setting("Largest IoU of two objects of a class", min=0, max=1)] = None,
    exits: Annotated[bool, typer.Option("--exits", help="The outputs are early exits and the last one, the shallowest first.")] = False,
    variants: Annotated[
        str, typer.Option(help="Variants to build; an unknown name lists all [default: fp32, and int8 with data and convolutions].")
    ] = "",
    epochs: Annotated[int, typer.Option(min=0, help="Epochs of further training on --data.")] = 0,
    name: Annotated[str, typer.Option(help="Name of the model in scenarios and commands [default: the factory's or file's].")] = "",
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Add your own trained network.

    The network is cut into stages, quantised and measured, but not trained.  At every cut, its outputs are compared with those of your
    untouched model.  Preprocessing and the meaning of the outputs come from the options, else from the model's configuration and
    metadata, else they are assumed.  The command prints each setting with its origin.
    """
    from drlctl.console.output import ProgressLine, print_json
    from drlctl.runtime.models.spec.settings import Settings
    from drlctl.runtime.models.spec.variant_names import AddOptions
    from drlctl.workflows.modelling.building import add_model
    from drlctl.workflows.modelling.models import parse_inputs

    first, further = parse_inputs(shape, dtype) if shape else (None, {})
    settings = Settings(
        fit=fit,
        resize=resize,
        padding=padding,
        interpolation=interpolation,
        colours={True: "bgr", False: "rgb", None: None}[bgr],
        scale=scale,
        mean=parse_numbers("--mean", mean) or None,
        std=parse_numbers("--std", std) or None,
        sampling_rate_hz=sampling_rate,
        standardise=standardise,
        answer=answer,
        output=output,
        scores=scores,
        classes=_read_classes(classes) if classes is not None else None,
        boxes=boxes,
        min_confidence=min_confidence,
        max_overlap=max_overlap,
    )
    options = AddOptions(
        name=name,
        weights=weights,
        data=data,
        unlabelled=unlabelled,
        example=example,
        settings=settings,
        has_exits=exits,
        shape=first.shape if first else (),
        further_inputs=further,
        dtype=dtype,
        variants=split_names(variants),
        epochs=epochs,
    )
    with ProgressLine() as progress:
        built = add_model(target, options, progress)
    if as_json:
        print_json(built)
    else:
        _show(built, wide, is_unlabelled=bool(unlabelled))


def _read_classes(path: Path) -> tuple[str, ...]:
    """The lines of a file.  An empty one between others keeps its place, under its number."""
    from drlctl.runtime.errors import InvalidConfig

    try:
        lines = path.read_text(encoding="utf-8-sig").rstrip().splitlines()
    except (OSError, UnicodeDecodeError) as exc:
        raise InvalidConfig(f"cannot read the names of classes from {path}: {exc}") from exc
    if not lines:
        raise InvalidConfig(f"{path} must have the name of a class in each line, but is empty")
    return tuple(line.strip() or str(number) for number, line in enumerate(lines))


def _show(built: Built, wide: bool, *, is_unlabelled: bool) -> None:
    from drlctl.console.output import print_text

    print_heading(built)
    print_description(built, wide)
    print_variants(built, wide, "agreement" if is_unlabelled else "test accuracy")
    print_text()
    print_text("difference: the largest of any output value to that of the untouched model, at any cut")
    if is_unlabelled:
        print_text(f"agreement: {describe_answer(built.answer)}")
    print_remarks(built)
    if any(variant.accuracy for variant in built.variants.values()):
        print_text(f"next: drlctl train --model {built.name}")
    else:
        print_text(f"next: drlctl up --model {built.name}; to train a policy, add it again with --data or --unlabelled")


def print_description(built: Built, wide: bool) -> None:
    """Print the inputs and outputs of a user's network, and its settings."""
    from drlctl.console.output import print_text
    from drlctl.experiments.output.report import Grid
    from drlctl.experiments.output.terminal import print_grid

    for side, types in (("input ", built.inputs), ("output", built.outputs)):
        for own in types:
            print_text(f"{side}    {own.name} {own}")
    if built.settings:
        print_text()
        rows = tuple((setting.option, setting.origin, setting.value) for setting in built.settings)
        print_grid(Grid(header=("setting", "from", "value"), rows=rows, prose="value"), wide=wide)
        print_text()


def print_remarks(built: Built) -> None:
    """Print what a model lacks, and the signs that its settings are wrong."""
    from drlctl.console.output import print_text
    from drlctl.runtime.models.spec.settings import ASSUMED

    for note in built.notes:
        print_text(f"note: {note}")
    if any(setting.origin == ASSUMED for setting in built.settings):
        print_text("note: check the assumed settings; the comparison cannot show whether they are those of the training")
    for warning in built.warnings:
        print_text(f"warning: {warning}")
