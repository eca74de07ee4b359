"""`drlctl models add | build | compress`: the user's own models."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from drlctl.commands.completion import complete_model
from drlctl.commands.options import (
    JsonOption,
    PreprocessOption,
    SamplesOption,
    WideOption,
    find_given_options,
    read_classes,
    split_names,
)
from drlctl.runtime.console.output import ProgressLine, print_json
from drlctl.runtime.errors import InvalidConfig

NameOption = Annotated[
    str,
    typer.Option(
        help=(
            "Name of the model in scenarios and commands [default: a trained network's own, else"
            " ARCHITECTURE@FOLDER]."
        )
    ),
]
WeightsOption = Annotated[
    str,
    typer.Option(
        help=(
            "Weights of the factory's network: safetensors, or a state dict of torch.save"
            " [default: none]."
        )
    ),
]
ResizeOption = Annotated[
    int | None,
    typer.Option(
        min=1,
        help=(
            "Shorter side of images before the crop [default: as published, else the input's; 8/7"
            " of it to fine-tune]."
        ),
    ),
]
MeanOption = Annotated[
    str,
    typer.Option(
        help=(
            "Mean of each channel, in the network's order [default: as published; ImageNet's for"
            " `build`]."
        )
    ),
]
StdOption = Annotated[
    str,
    typer.Option(
        help=("Standard deviation of each channel [default: as published; ImageNet's for `build`].")
    ),
]
VariantsOption = Annotated[
    str,
    typer.Option(
        help=(
            "Variants, such as fp32,int8,int8-160,pruned+int8; an unknown name lists all [default:"
            " fp32; with examples, `add` also makes int8 and lower resolutions]."
        )
    ),
]


def _make_setting(text: str, *names: str, **limits: Any) -> Any:
    """An option whose default comes from the model's configuration, or is assumed."""
    help_text = f"{text} [default: as published or assumed]."
    return typer.Option(*names, help=help_text, show_default=False, **limits)


def _make_fact(text: str, *names: str, **limits: Any) -> Any:
    """An option that is never assumed."""
    help_text = f"{text} [default: as in --preprocess, or as published]."
    return typer.Option(*names, help=help_text, show_default=False, **limits)


def add_command(
    context: typer.Context,
    target: Annotated[
        str,
        typer.Argument(
            help=(
                "An ONNX file, hf://OWNER/NAME for the Hugging Face hub, a built model's folder,"
                " or package.module:factory; the current folder is searched too."
            )
        ),
    ],
    data: Annotated[
        str,
        typer.Option(
            help=(
                "Labelled data: images or WAV files in one folder per class, or a .csv or .npz"
                " file. The accuracy is measured [default: none]."
            )
        ),
    ] = "",
    samples: SamplesOption = "",
    preprocess: PreprocessOption = "",
    example: Annotated[
        str,
        typer.Option(
            help=(
                "Example inputs in an .npz, .npy, .csv or .txt file, only for partition points and"
                " timings [default: none]."
            )
        ),
    ] = "",
    shape: Annotated[
        str,
        typer.Option(
            "--input",
            help=(
                "Shape of a typical input, batch first; several like 1x16,mask=1x16:int64"
                " [default: that of the data or the ONNX file; 1x3x224x224 for images]."
            ),
        ),
    ] = "",
    dtype: Annotated[
        str, typer.Option(help="Data type of a factory's first input: float32, int64, ...")
    ] = "float32",
    weights: WeightsOption = "",
    fit: Annotated[
        str | None,
        _make_setting(
            "How images are fitted to the input size: crop, stretch, squash (stretch to --resize,"
            " then crop), letterbox, or pad (right and bottom)"
        ),
    ] = None,
    resize: ResizeOption = None,
    padding: Annotated[
        int | None, _make_setting("Grey level of the padding", min=0, max=255)
    ] = None,
    interpolation: Annotated[
        str | None,
        _make_setting(
            "Pillow's nearest, bilinear, bicubic or lanczos; opencv for cv2.resize; draft decodes"
            " large JPEG files smaller"
        ),
    ] = None,
    bgr: Annotated[
        bool | None, _make_fact("Channel order: BGR, as in OpenCV, or RGB", "--bgr/--rgb")
    ] = None,
    scale: Annotated[
        float | None,
        _make_fact("Scale of pixel values (0..255) before --mean and --std; usually 1/255 or 1"),
    ] = None,
    mean: MeanOption = "",
    std: StdOption = "",
    sampling_rate: Annotated[
        int | None, _make_fact("Sampling rate of the network's audio input, in Hz", min=1)
    ] = None,
    standardise: Annotated[
        bool | None,
        _make_setting(
            "Normalise each audio clip to zero mean and unit variance",
            "--standardise/--no-standardise",
        ),
    ] = None,
    prediction_type: Annotated[
        str | None,
        _make_setting(
            "Prediction type: class, labels (multi-label), boxes, map, sequence, embedding or"
            " tensors"
        ),
    ] = None,
    output: Annotated[
        str | None,
        _make_setting(
            "Name of the output that has the prediction; for boxes several, like scores,boxes"
        ),
    ] = None,
    scores: Annotated[
        str | None, _make_setting("What a classifier returns: logits or probabilities")
    ] = None,
    classes: Annotated[
        Path | None,
        _make_setting("File with the names of the classes: one per line, numbered, or JSON"),
    ] = None,
    boxes: Annotated[
        str | None,
        _make_setting(
            "Layout of a detector's outputs, such as yolov8, yolox, rt-detr or ssd.  An unknown"
            " name lists all"
        ),
    ] = None,
    min_confidence: Annotated[
        float | None, _make_setting("Confidence threshold for detections", min=0, max=1)
    ] = None,
    max_overlap: Annotated[
        float | None, _make_setting("IoU threshold of non-maximum suppression", min=0, max=1)
    ] = None,
    exits: Annotated[
        bool,
        typer.Option(
            "--exits/--no-exits",
            help="The outputs are early exits and the last one, the shallowest first.",
        ),
    ] = False,
    variants: VariantsOption = "",
    variant: Annotated[
        list[str] | None,
        typer.Option(
            help=(
                "Another model as a further variant: NAME=FILE.onnx, or NAME=MODEL for one that"
                " you have added. May be repeated [default: none]."
            )
        ),
    ] = None,
    student: Annotated[
        str,
        typer.Option(
            help=(
                "A small pretrained image network that becomes the variant `student` of a"
                " classifier, with a head fitted to the samples. Its classes may be other ones."
                " FILE.onnx, hf://OWNER/NAME, or a model that you have added [default: none]."
            )
        ),
    ] = "",
    epochs: Annotated[int, typer.Option(min=0, help="Epochs of fine-tuning on --data.")] = 0,
    name: NameOption = "",
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Add your own trained network.

    The network is split into stages, quantised and profiled, but not trained. Each partition point
    is verified against your original model. Preprocessing and the meaning of the outputs come from
    the options, else from the model's configuration and metadata. The value range, normalisation,
    channel order and sampling rate are never assumed: without them, the model takes only tensors.
    The command prints each setting with its origin.

    A model remembers its options, so adding it again changes only those that you give.
    """
    from drlctl.commands import model_text
    from drlctl.runtime.models.spec.options import ModelOptions, parse_inputs
    from drlctl.runtime.models.spec.settings import Settings
    from drlctl.workflows.modelling.building import add_model
    from drlctl.workflows.modelling.question import ask_preprocessing

    first, further = parse_inputs(shape, dtype) if shape else (None, {})
    settings = Settings(
        preprocess=preprocess or None,
        fit=fit,
        resize=resize,
        padding=padding,
        interpolation=interpolation,
        colours={True: "bgr", False: "rgb", None: None}[bgr],
        scale=scale,
        mean=_parse_numbers("--mean", mean),
        std=_parse_numbers("--std", std),
        sampling_rate_hz=sampling_rate,
        standardise=standardise,
        prediction_type=prediction_type,
        output=output,
        scores=scores,
        classes=read_classes(classes) if classes is not None else None,
        boxes=boxes,
        min_confidence=min_confidence,
        max_overlap=max_overlap,
    )
    options = ModelOptions(
        name=name,
        weights=weights,
        data=data,
        samples=samples,
        example=example,
        settings=settings,
        has_exits=exits,
        shape=first.shape if first else (),
        further_inputs=further,
        dtype=dtype,
        variants=split_names(variants),
        other_models=tuple(filter(None, variant or ())),
        student=student,
        epochs=epochs,
    )
    fields = {"exits": "has_exits", "variant": "other_models"}
    given = [fields.get(each, each) for each in find_given_options(context)]
    with ProgressLine() as progress:
        built = add_model(target, options, progress, reset=given, ask=ask_preprocessing)
    if as_json:
        print_json(built)
    else:
        model_text.print_added(built, wide=wide)


def build_command(
    target: Annotated[
        str,
        typer.Argument(
            help=(
                "An architecture of the zoo, or package.module:factory; the current folder is"
                " searched too."
            ),
            autocompletion=complete_model,
        ),
    ],
    data: Annotated[
        str,
        typer.Option(
            help="Training data: a folder of images, or digits [default: the zoo model's own]."
        ),
    ] = "",
    weights: WeightsOption = "",
    freeze: Annotated[
        float | None,
        typer.Option(
            min=0,
            max=1,
            show_default=False,
            help=(
                "Fraction of the pretrained network to freeze, counted from its input [default:"
                " 0.5]."
            ),
        ),
    ] = None,
    exits: Annotated[
        int,
        typer.Option(
            min=0, help="Number of early exits to add, spread evenly over the operations."
        ),
    ] = 0,
    shape: Annotated[
        str,
        typer.Option(
            "--input",
            help=(
                "Shape of the input, batch first, to which images are resized [default: the"
                " architecture's]."
            ),
        ),
    ] = "",
    resize: ResizeOption = None,
    mean: MeanOption = "",
    std: StdOption = "",
    name: NameOption = "",
    epochs: Annotated[
        int | None,
        typer.Option(
            min=1, show_default=False, help="Epochs of training [default: the architecture's]."
        ),
    ] = None,
    variants: VariantsOption = "",
    flip: Annotated[
        bool,
        typer.Option(
            "--flip", help="Augment with horizontal flips, which suits photographs but not digits."
        ),
    ] = False,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Build a model, optionally on your own data.

    The network is trained, compressed, split into stages and measured. Without --data, one of your
    models is rebuilt, and one of the zoo if it is not built yet. With --weights, the network is
    fine-tuned with a new last layer for your classes.

    With --exits, a request leaves at the first exit whose prediction is confident enough. The
    thresholds are calibrated on the validation split to save the most time for at most 0.5 points
    of accuracy; the output has their effect on the test split.
    """
    from drlctl.commands import model_text
    from drlctl.runtime.models.spec.options import ModelOptions, parse_inputs
    from drlctl.runtime.models.spec.settings import Settings
    from drlctl.workflows.modelling.building import build_model

    first, further = parse_inputs(shape, "uint8") if shape else (None, {})
    if further:
        raise InvalidConfig(
            "--input must be one shape, like 1x3x224x224, because only a network with one input"
            " can be trained here"
        )
    options = ModelOptions(
        name=name,
        data=data,
        epochs=epochs or 0,
        variants=split_names(variants),
        flip=flip,
        num_exits=exits,
        weights=weights,
        freeze=freeze,
        shape=first.shape if first else (),
        settings=Settings(
            resize=resize, mean=_parse_numbers("--mean", mean), std=_parse_numbers("--std", std)
        ),
    )
    with ProgressLine() as progress:
        built = build_model(target, options, progress)
    if as_json:
        print_json(built)
    else:
        model_text.print_built(built, wide=wide, with_exits=exits > 0)


def compress_command(
    model: Annotated[
        str,
        typer.Argument(
            help="A trained model, as `drlctl models list` shows.", autocompletion=complete_model
        ),
    ],
    variant: Annotated[
        str,
        typer.Option(
            help="Variant to add, such as int8, pruned or pruned+int8; an unknown name lists all."
        ),
    ],
    flops: Annotated[
        float | None,
        typer.Option(
            help="Share of the FLOPs that is kept, for pruned and slim [default: 0.5 and 0.25]."
        ),
    ] = None,
    name: Annotated[
        str,
        typer.Option(
            help="Name of the result [default: MODEL; for a model of the zoo MODEL-VARIANT]."
        ),
    ] = "",
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Add a smaller variant to a trained model.

    The output compares all variants of the model.
    """
    from drlctl.commands import model_text
    from drlctl.workflows.modelling.building import compress_model

    with ProgressLine() as progress:
        before, after = compress_model(model, variant, flops, name, progress)
    if as_json:
        print_json({"before": before, "after": after})
    else:
        model_text.print_compressed(after, wide=wide)


def _parse_numbers(option: str, text: str) -> tuple[float, ...] | None:
    """The numbers of an option, which have commas between them; None if there are none.

    Raises InvalidConfig.
    """
    try:
        return tuple(float(part) for part in text.split(",") if part) or None
    except ValueError as exc:
        raise InvalidConfig(
            f"{option} must be numbers with commas between them, like 0.485,0.456,0.406; got"
            f" {text!r}"
        ) from exc
