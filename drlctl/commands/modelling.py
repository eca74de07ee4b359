"""`drlctl models build | exits | compress`: the user's own models."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands.options import JsonOption, WideOption, split_names
from drlctl.console.completion import complete_model

if TYPE_CHECKING:
    from drlctl.workflows.modelling.building import Built, VariantReport

TargetArgument = Annotated[
    str,
    typer.Argument(
        help="An architecture of the zoo, or package.module:factory; the current folder is searched too.", autocompletion=complete_model
    ),
]
NameOption = Annotated[str, typer.Option(help="Name of the model in scenarios and commands [default: ARCHITECTURE@FOLDER].")]
EpochsOption = Annotated[int | None, typer.Option(min=1, show_default=False, help="Epochs of training [default: the architecture's].")]
FlipOption = Annotated[bool, typer.Option("--flip", help="Train on mirrored pictures too, for photographs but not for digits.")]
VariantsOption = Annotated[
    str, typer.Option(help="Variants to build, such as fp32,int8,pruned+int8; an unknown name lists all [default: fp32].")
]
ResizeOption = Annotated[
    int,
    typer.Option(
        min=0,
        show_default=False,
        help="Shorter side of pictures before the crop at the centre [default: the input's; with --weights 8/7 of it].",
    ),
]
MeanOption = Annotated[
    str, typer.Option(help="Mean of each channel, of values in 0..1 [default: as published, else ImageNet's; 0 for grey].")
]
StdOption = Annotated[str, typer.Option(help="Standard deviation of each channel [default: as published, else ImageNet's; 1 for grey].")]


def build_command(
    target: TargetArgument,
    data: Annotated[
        str, typer.Option(help="Training data: a folder of IDX files, CIFAR batches or pictures, or digits [default: the zoo model's own].")
    ] = "",
    weights: Annotated[
        str,
        typer.Option(
            help="Parameters of a pretrained network, as for `models add`. It gets a new last layer for your classes [default: none]."
        ),
    ] = "",
    freeze: Annotated[
        float | None,
        typer.Option(
            min=0, max=1, show_default=False, help="Share of the pretrained network, from its input on, that is not trained [default: 0.5]."
        ),
    ] = None,
    exits: Annotated[int, typer.Option(min=0, help="Number of early exits to add.")] = 0,
    shape: Annotated[
        str,
        typer.Option("--input", help="Shape of the input, batch first, to which pictures are resized [default: the architecture's]."),
    ] = "",
    resize: ResizeOption = 0,
    mean: MeanOption = "",
    std: StdOption = "",
    name: NameOption = "",
    epochs: EpochsOption = None,
    variants: VariantsOption = "",
    flip: FlipOption = False,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Build a model, on your own data if you like.

    The network is trained, compressed, cut into stages and measured.  Without --data a model of the zoo is built as it is.
    """
    from drlctl.console.output import ProgressLine, print_json
    from drlctl.runtime.errors import InvalidConfig
    from drlctl.runtime.models.spec.variant_names import BuildOptions
    from drlctl.workflows.modelling.building import build_model
    from drlctl.workflows.modelling.models import parse_inputs

    first, further = parse_inputs(shape, "uint8") if shape else (None, {})
    if further:
        raise InvalidConfig("--input must be one shape, like 1x3x224x224, because only a network with one input can be trained here")
    options = BuildOptions(
        name=name,
        epochs=epochs or 0,
        variants=split_names(variants),
        flip=flip,
        num_exits=exits,
        weights=weights,
        freeze=freeze,
        shape=first.shape if first else (),
        resize=resize,
        mean=parse_numbers("--mean", mean),
        std=parse_numbers("--std", std),
    )
    with ProgressLine() as progress:
        built = build_model(target, data, options, progress)
    if as_json:
        print_json(built)
    else:
        print_heading(built)
        print_variants(built, wide)


def describe_answer(kind: str) -> str:
    """The condition under which a variant's answer is right."""
    from drlctl.runtime.artifacts.reading import CLASS
    from drlctl.runtime.inference.quality import KINDS

    if kind == CLASS:
        return "an answer is right if it is the class that the untouched model finds"
    return f"an answer ({kind}) is right if its score, {KINDS[kind].measure}, is at least {KINDS[kind].right_from:g}"


def parse_numbers(option: str, text: str) -> tuple[float, ...]:
    """The numbers of an option, which have commas between them.  Raises InvalidConfig."""
    from drlctl.runtime.errors import InvalidConfig

    try:
        return tuple(float(part) for part in text.split(",") if part)
    except ValueError as exc:
        raise InvalidConfig(f"{option} must be numbers with commas between them, like 0.485,0.456,0.406; got {text!r}") from exc


def exits_command(
    target: TargetArgument,
    at: Annotated[int, typer.Option(min=1, help="Number of early exits, spread evenly over the operations.")],
    data: Annotated[str, typer.Option(help="Training data: a folder of IDX files, CIFAR batches or pictures, or digits.")] = "digits",
    name: NameOption = "",
    epochs: EpochsOption = None,
    variants: VariantsOption = "",
    flip: FlipOption = False,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Add early exits to a network that has one exit.

    All exits are trained jointly.  A request leaves at the first exit whose answer is confident enough.  The thresholds are calibrated on
    the validation split to save the most time for at most 0.5 points of accuracy; the output has their effect on the test split.
    """
    from drlctl.console.output import ProgressLine, print_json
    from drlctl.runtime.models.spec.variant_names import BuildOptions
    from drlctl.workflows.modelling.building import build_model

    options = BuildOptions(name=name, epochs=epochs or 0, variants=split_names(variants), flip=flip, num_exits=at)
    with ProgressLine() as progress:
        built = build_model(target, data, options, progress)
    if as_json:
        print_json(built)
        return
    print_heading(built)
    for variant, report in built.variants.items():
        _print_exits(variant, report, built.exit_ends, wide)


def compress_command(
    model: Annotated[str, typer.Argument(help="A trained model, as `drlctl models list` shows.", autocompletion=complete_model)],
    variant: Annotated[str, typer.Option(help="Variant to add, such as int8, pruned or pruned+int8; an unknown name lists all.")],
    flops: Annotated[
        float | None, typer.Option(help="Share of the FLOPs that is kept, for pruned and slim [default: 0.5 and 0.25].")
    ] = None,
    name: Annotated[str, typer.Option(help="Name of the result [default: MODEL; for a model of the zoo MODEL-VARIANT].")] = "",
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Add a smaller variant to a trained model.

    The output compares all variants of the model.
    """
    from drlctl.console.output import ProgressLine, print_json
    from drlctl.workflows.modelling.building import compress_model

    with ProgressLine() as progress:
        before, after = compress_model(model, variant, flops, name, progress)
    if as_json:
        print_json({"before": before, "after": after})
        return
    print_heading(after)
    print_variants(after, wide)
    _print_stages(after, wide)


def print_heading(built: Built) -> None:
    """Print the name, stages, version and folder of a model."""
    from drlctl.console.output import print_text

    *early, num_stages = built.exit_ends
    stages = f"cut into {num_stages} stages" if num_stages > 1 else "one stage"
    exits = f", with early exits after {', '.join(map(str, early))}" if early else ""
    print_text(f"{built.name}: {stages}{exits}; version {built.version}")
    print_text(built.directory)
    print_text()


def print_variants(built: Built, wide: bool, quality: str = "test accuracy") -> None:
    """Print a table of the variants.  `quality`: the title of their share of right answers."""
    from drlctl.experiments.output.report import Grid
    from drlctl.experiments.output.terminal import print_grid
    from drlctl.runtime.artifacts.reading import CLASS

    scored = built.answer != CLASS and any(report.accuracy for report in built.variants.values())
    rows = tuple(_row(variant, report, scored=scored) for variant, report in built.variants.items())
    loaded = all(report.loaded_bytes is not None for report in built.variants.values())
    header = (
        *("variant", quality, *(["mean score"] if scored else [])),
        *("difference", "ms", "parameters", "MFLOPs", "on disk kB", *(["loaded MB"] if loaded else [])),
    )
    print_grid(Grid(header=header, rows=rows), wide=wide)


def _row(variant: str, report: VariantReport, *, scored: bool) -> tuple[str, ...]:
    whole_s = sum(report.stage_reference_s) + report.head_reference_s[-1]
    return (
        variant,
        " ".join(f"{accuracy:.1%}" for accuracy in report.accuracy) or "-",
        *([" ".join(f"{score:.3f}" for score in report.mean_score)] if scored else []),
        "-" if report.largest_difference is None else f"{report.largest_difference:.2g}",
        f"{whole_s * 1e3:.3f}",
        f"{report.num_parameters:,}",
        f"{report.flops / 1e6:.2f}",
        f"{report.stored_bytes / 1e3:,.0f}",
        *([f"{report.loaded_bytes / 1e6:.1f}"] if report.loaded_bytes is not None else []),
    )


def _print_stages(built: Built, wide: bool) -> None:
    from drlctl.console.output import print_text
    from drlctl.experiments.output.report import Grid
    from drlctl.experiments.output.terminal import print_grid

    print_text()
    print_text("ms of each stage")
    stages = tuple(str(stage) for stage in range(built.exit_ends[-1]))
    rows = tuple((name, *(f"{stage_s * 1e3:.3f}" for stage_s in variant.stage_reference_s)) for name, variant in built.variants.items())
    print_grid(Grid(header=("variant", *stages), rows=rows), wide=wide)


def _print_exits(variant: str, report: VariantReport, exit_ends: tuple[int, ...], wide: bool) -> None:
    from drlctl.console.output import print_text
    from drlctl.experiments.output.report import Grid
    from drlctl.experiments.output.terminal import print_grid
    from drlctl.experiments.results.metrics import saving_text

    print_text(f"variant {variant}")
    sure = report.confidence
    thresholds = [f"{threshold:.4f}" for threshold in sure.thresholds] if sure else []
    shares = [f"{share:.1%}" for share in sure.shares] if sure else ["100.0%"]
    cells = zip(exit_ends, report.accuracy, [*thresholds, "-"], shares, strict=True)
    rows = tuple((str(exit), str(end), f"{right:.1%}", below, share) for exit, (end, right, below, share) in enumerate(cells))
    header = ("exit", "after stage", "test accuracy", "entropy threshold", "share of requests")
    print_grid(Grid(header=header, rows=rows), wide=wide)
    if sure:
        print_text(f"with the first confident exit: accuracy {sure.accuracy:.1%}, {saving_text(sure.saved_fraction, 'the time')}")
    print_text()
