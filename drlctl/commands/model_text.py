"""The output of `drlctl models` as text.

The commands import it when they run, so that `drlctl --help` stays quick.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING

from drlctl.experiments.results.metrics import describe_saving
from drlctl.runtime.artifacts.manifest import Manifest, VariantInfo
from drlctl.runtime.artifacts.reading import CLASS
from drlctl.runtime.console.output import print_table, print_text
from drlctl.runtime.host.advice import quote
from drlctl.runtime.host.extras import is_installed
from drlctl.runtime.inference.quality import KINDS
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.spec.settings import ASSUMED
from drlctl.runtime.models.spec.zoo import ModelSpec
from drlctl.workflows.modelling.building import Built, VariantReport, report
from drlctl.workflows.modelling.models import Entry

if TYPE_CHECKING:
    from drlctl.workflows.modelling.splitting import Cut, Split

PLOT_ROWS, PLOT_COLUMNS = 10, 50


def print_built(built: Built, *, wide: bool, with_exits: bool) -> None:
    """Print a model that was built.

    `with_exits`: also how the requests of each variant leave at its exits.
    """
    _print_heading(built)
    _print_variants(built, wide=wide)
    for variant, figures in built.variants.items() if with_exits else ():
        _print_exits(variant, figures, built.exit_ends, wide=wide)
    _print_lossy_choices(built, wide=wide)


def print_compressed(built: Built, *, wide: bool) -> None:
    """Print a model's variants, and the time of each stage."""
    _print_heading(built)
    _print_variants(built, wide=wide)
    print_text()
    print_text("ms of each stage")
    stages = tuple(str(stage) for stage in range(built.exit_ends[-1]))
    rows = tuple(
        (name, *(f"{stage_s * 1e3:.3f}" for stage_s in variant.stage_reference_s))
        for name, variant in built.variants.items()
    )
    print_table(("variant", *stages), rows, wide=wide)
    _print_lossy_choices(built, wide=wide)


def print_added(built: Built, *, wide: bool) -> None:
    """Print a network that was added, and the next command."""
    _print_heading(built)
    _print_inputs_and_settings(built, wide=wide)
    _print_variants(built, wide=wide)
    print_text()
    print_text(
        "difference: the largest deviation of any output value from the original model, at any"
        " partition point"
    )
    _print_lossy_choices(built, wide=wide)
    _print_remarks(built)
    print_text(
        f"to deploy it: `drlctl init {quote(built.name)}`, or `drlctl release {quote(built.name)}`"
        " if you have a site"
    )
    if is_installed("train"):
        print_text(f"next: drlctl train {quote(built.name)}")
    else:
        print_text(f"next: drlctl up {quote(built.name)}")


def _print_inputs_and_settings(built: Built, *, wide: bool) -> None:
    """Print the inputs and outputs of a user's network, and its settings."""
    for side, types in (("input ", built.inputs), ("output", built.outputs)):
        for own in types:
            print_text(f"{side}    {own.name} {own}")
    if built.settings:
        print_text()
        rows = tuple((setting.option, setting.origin, setting.value) for setting in built.settings)
        print_table(("setting", "from", "value"), rows, wide=wide, prose="value")
        print_text()


def _print_remarks(built: Built) -> None:
    """Print what a model lacks, and the signs that its settings are wrong."""
    for note in built.notes:
        print_text(f"note: {note}")
    if any(setting.origin == ASSUMED for setting in built.settings):
        print_text(
            "note: check the assumed settings; drlctl cannot verify that they match the model's"
            " training"
        )
    for warning in built.warnings:
        print_text(f"warning: {warning}")


def _print_lossy_choices(built: Built, *, wide: bool) -> None:
    """Print each lossy technique's agreement and latency, and the settings that allow it."""
    if not built.lossy_choices:
        return
    full = built.variants[built.full_variant]
    full_ms = 1e3 * (sum(full.stage_reference_s) + full.head_reference_s[-1])
    accuracies = {
        name: f"{each.accuracy[-1]:.1%}" for name, each in built.variants.items() if each.accuracy
    }
    rows = [
        (
            built.full_variant,
            "exact",
            "-",
            accuracies.get(built.full_variant, "-"),
            f"{full_ms:.1f}",
            "0%",
        )
    ]
    points = {built.full_variant: (full_ms, 1.0)}
    shown = {
        name: each
        for name, each in built.lossy_choices.items()
        if wide or len(each.techniques) == 1
    }
    for name, each in sorted(shown.items(), key=lambda item: -item[1].agreement):
        time_ms = full_ms * (1 - each.saved_time)
        agreement = f"{each.agreement:.1%}" if each.num_examples else "-"
        rows.append(
            (
                name,
                agreement,
                str(each.num_examples),
                accuracies.get(name, "-"),
                f"{time_ms:.1f}",
                f"{each.saved_traffic:.0%}",
            )
        )
        if each.saved_time and not each.flaw:
            points[name] = time_ms, each.agreement

    print_text()
    print_table(
        ("technique", "agreement", "examples", "accuracy", "ms", "bytes saved"), rows, wide=wide
    )
    print_text()
    if len(points) > 1:
        _plot_agreement(points)

    print_text(
        "agreement: with the full model; a prediction disagrees if it has"
        f" {KINDS[built.prediction_type].change}"
    )
    print_text(
        "examples: empty predictions, and one that most examples share, count only if the"
        " technique changes them"
    )
    if num_combined := len(built.lossy_choices) - len(shown):
        print_text(
            f"{num_combined} combinations of these were measured too, and --wide shows them; no"
            " other combination is used"
        )

    for name, each in shown.items():
        if each.flaw:
            print_text(f"note: graceful degradation does not use {name}, because {each.flaw}")

    print_text()
    print_text(
        "Responses are exact unless you enable lossy optimisations, with an option of up, init or"
        " release."
    )
    print_text("To degrade only the responses that would be late:  --degrade")
    if built.prediction_type == CLASS:
        print_text(
            "To let cheap predictions answer whenever they are safe enough:  --set"
            " lossy.agreement=0.99"
        )

    best = max(shown.values(), key=lambda each: (bool(each.saved_time), each.agreement))
    example = best.techniques[0]
    print_text(f"To allow a technique at any time:  --set 'lossy.always=[\"{example}\"]'")
    print_text()


def _plot_agreement(points: dict[str, tuple[float, float]]) -> None:
    """Print a scatter plot.

    `points`: name -> (milliseconds, agreement). The names of a row's points follow it, from left to
    right.
    """
    longest_ms = max(time_ms for time_ms, _ in points.values())
    lowest_agreement = min(agreement for _, agreement in points.values())
    step = max(1, math.ceil(100 * (1 - lowest_agreement) / PLOT_ROWS)) / 100
    for row in range(PLOT_ROWS + 1):
        names = [
            name
            for name in sorted(points, key=points.__getitem__)
            if round((1 - points[name][1]) / step) == row
        ]
        columns = {round(PLOT_COLUMNS * points[name][0] / longest_ms) for name in names}
        marks = "".join("*" if column in columns else " " for column in range(PLOT_COLUMNS + 1))
        print_text(f"{1 - row * step:4.0%} |{marks.rstrip()} {', '.join(names)}".rstrip())

    print_text(f"     +{'-' * (PLOT_COLUMNS + 1)}")
    print_text(f"      0{longest_ms:{PLOT_COLUMNS}.1f} ms")
    print_text()


def _print_heading(built: Built) -> None:
    """Print the name, stages, version and folder of a model."""
    *early, num_stages = built.exit_ends
    stages = f"split into {num_stages} stages" if num_stages > 1 else "one stage"
    exits = f", with early exits after {', '.join(map(str, early))}" if early else ""
    print_text(f"{built.name}: {stages}{exits}; version {built.version}")
    print_text(built.directory)
    print_text()


def _print_variants(built: Built, *, wide: bool) -> None:
    """Print a table of the variants."""
    rows = tuple(_format_variant_row(variant, report) for variant, report in built.variants.items())
    loaded = all(report.loaded_bytes is not None for report in built.variants.values())
    header = (
        "variant",
        "test accuracy",
        "difference",
        "ms",
        "parameters",
        "MFLOPs",
        "on disk kB",
        *(["loaded MB"] if loaded else []),
    )
    print_table(header, rows, wide=wide)


def _format_variant_row(variant: str, report: VariantReport) -> tuple[str, ...]:
    whole_s = sum(report.stage_reference_s) + report.head_reference_s[-1]
    return (
        variant,
        " ".join(f"{accuracy:.1%}" for accuracy in report.accuracy) or "-",
        "-" if report.largest_difference is None else f"{report.largest_difference:.2g}",
        f"{whole_s * 1e3:.3f}",
        f"{report.num_parameters:,}",
        f"{report.flops / 1e6:.2f}",
        f"{report.stored_bytes / 1e3:,.0f}",
        *([f"{report.loaded_bytes / 1e6:.1f}"] if report.loaded_bytes is not None else []),
    )


def _print_exits(
    variant: str, report: VariantReport, exit_ends: tuple[int, ...], *, wide: bool
) -> None:
    print_text()
    print_text(f"variant {variant}")
    sure = report.confidence
    thresholds = [f"{threshold:.4f}" for threshold in sure.thresholds] if sure else []
    shares = [f"{share:.1%}" for share in sure.shares] if sure else ["100.0%"]
    cells = zip(exit_ends, report.accuracy, [*thresholds, "-"], shares, strict=True)
    rows = tuple(
        (str(exit), str(end), f"{accuracy:.1%}", below, share)
        for exit, (end, accuracy, below, share) in enumerate(cells)
    )
    header = ("exit", "after stage", "test accuracy", "entropy threshold", "share of requests")
    print_table(header, rows, wide=wide)
    if sure:
        print_text(
            f"with the first confident exit: accuracy {sure.accuracy:.1%},"
            f" {describe_saving(sure.saved_fraction, 'the time')}"
        )


def print_entry(entry: Entry, *, wide: bool) -> None:
    """Print a model with its stages, exits and variants."""
    spec = entry.spec
    source = "added as a folder" if spec is None else spec.factory or spec.graph
    inputs = [f"{name} {_describe(one)}" for name, one in _get_inputs(entry).items()]
    print_text(f"model     {entry.name}  ({source})")
    print_text(f"request   {', '.join(inputs)}")
    if spec is not None:
        print_text(f"training  {_describe_training(spec)}")
    if entry.manifest is None:
        print_text(
            f"built     no; `drlctl models build {quote(entry.name)}` builds it, `drlctl models"
            f" split {quote(entry.name)}` partitions it"
        )
        return

    print_text(f"version   {entry.version}")
    print_text(f"built     {entry.directory}")
    print_text(
        f"stages    {entry.manifest.num_stages}, exits after"
        f" {', '.join(str(end) for end in entry.manifest.exit_ends)}"
    )
    built = report(Path(entry.directory or ""))
    _print_inputs_and_settings(built, wide=wide)
    _print_remarks(built)
    for name, variant in entry.manifest.variants.items():
        _show_variant(name, variant, built.variants[name].accuracy, entry.manifest, wide=wide)
    _print_lossy_choices(built, wide=wide)


def _describe_training(spec: ModelSpec) -> str:
    if spec.is_trained_here and spec.fit.epochs:
        return f"{spec.fit.epochs} epochs on {spec.dataset}"
    if not spec.dataset:
        return "none"
    measured = "accuracy" if spec.has_labels else "agreement with the full model"
    return f"none; {measured} measured on {spec.dataset}"


def _show_variant(
    name: str, variant: VariantInfo, accuracy: tuple[float, ...], manifest: Manifest, *, wide: bool
) -> None:
    print_text()
    print_text(f"variant {name}: {variant.size_bytes / 1e3:,.0f} kB")
    rows = []
    for number, specs in enumerate(variant.cuts):
        if number < len(variant.stage_reference_s):
            seconds = f"{variant.stage_reference_s[number] * 1e3:.3f}"
        else:
            seconds = ""

        leaving = [exit for exit, end in enumerate(manifest.exit_ends) if end == number]
        exits = " ".join(
            f"{exit}: {accuracy[exit]:.1%}" if accuracy else str(exit) for exit in leaving
        )
        rows.append(
            (
                str(number),
                f"{variant.count_cut_bytes(number):,}",
                seconds,
                exits,
                " ".join(_describe(spec) for spec in specs),
            )
        )

    print_table(
        ("cut", "bytes", "next stage ms", "exit", "tensors"), rows, wide=wide, prose="tensors"
    )


def _format_model_row(entry: Entry) -> tuple[str, ...]:
    spec = entry.spec
    return (
        entry.name,
        entry.version or "not built",
        " ".join(map(_describe, _get_inputs(entry).values())),
        spec.dataset or "-" if spec is not None else "-",
        ", ".join(entry.variants),
        spec.factory or "ONNX file" if spec is not None else "added as a folder",
    )


def _get_inputs(entry: Entry) -> dict[str, TensorSpec]:
    if entry.manifest is not None:
        return dict(zip(entry.manifest.input_names, entry.manifest.inputs, strict=False))
    if entry.spec is None:
        return {}
    return entry.spec.inputs


def _describe(spec: TensorSpec) -> str:
    """A tensor's type and shape as text, such as `float32[1,3,64,64]`."""
    return f"{spec.dtype}[{','.join(str(extent) for extent in spec.shape)}]"


def _format_cut_row(cut: Cut) -> tuple[str, ...]:
    number = "-" if cut.stages is None else str(cut.stages)
    exits = ",".join(str(exit) for exit in cut.exits)
    tensors = " ".join(
        f"{name}:{_describe(spec)}" for name, spec in zip(cut.tensors, cut.specs, strict=True)
    )
    return (
        number,
        f"{cut.num_bytes:,}",
        str(cut.position),
        f"{cut.flops_fraction:.1%}",
        exits,
        tensors,
    )


def print_list(entries: list[Entry], *, wide: bool) -> None:
    """Print a table of models."""
    header = ("model", "version", "input", "trained on", "variants", "factory")
    print_table(header, map(_format_model_row, entries), wide=wide, prose="variants")


def print_split(split: Split, *, wide: bool, every: bool) -> None:
    """Print the chosen partition points of a network, or all possible ones."""
    chosen = [cut for cut in split.cuts if cut.stages is not None]
    shown = split.cuts if every else chosen
    exits = ", ".join(f"exit {exit} after {end}" for exit, end in enumerate(split.exit_ends))
    print_text(
        f"{split.target}: input {_describe(split.input)}, {split.num_parameters:,} parameters,"
        f" {len(chosen) - 1} stages ({exits})"
    )
    print_text()
    header = ("cut", "bytes", "operations before", "FLOPs before", "exit", "tensors")
    print_table(header, (_format_cut_row(cut) for cut in shown), wide=wide, prose="tensors")
    print_text()
    print_text(
        f"{len(split.cuts)} possible partition points, {len(chosen)} chosen; 0 is the input, and"
        " the final head follows the last"
    )
