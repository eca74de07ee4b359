"""`drlctl models list | remove | show | split`, and the commands of add.py and modelling.py."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drlctl.commands import add, modelling
from drlctl.commands.options import JsonOption, WideOption
from drlctl.console.completion import complete_model

if TYPE_CHECKING:
    from drlctl.runtime.artifacts.manifest import Manifest, VariantInfo
    from drlctl.runtime.inference.difficulty import DifficultyCard
    from drlctl.runtime.messages import TensorSpec
    from drlctl.runtime.models.spec.zoo import ModelSpec
    from drlctl.workflows.modelling.models import Cut, Entry

ADDED_FOLDER = "added as a folder"

app = typer.Typer(
    help="Add, build, list, remove, split and compress models.",
    no_args_is_help=True,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)

app.command("add")(add.command)
app.command("build")(modelling.build_command)
app.command("compress")(modelling.compress_command)
app.command("exits")(modelling.exits_command)


@app.command("list")
def list_command(wide: WideOption = False, as_json: JsonOption = False) -> None:
    """List the models of the zoo and your own."""
    from drlctl.console.output import print_json
    from drlctl.experiments.output.report import Grid
    from drlctl.experiments.output.terminal import print_grid
    from drlctl.workflows.modelling.models import list_models

    entries = list_models()
    if as_json:
        print_json(entries)
        return
    header = ("model", "version", "input", "trained on", "variants", "factory")
    print_grid(Grid(header=header, rows=tuple(map(_listed, entries)), prose="variants"), wide=wide)


@app.command("remove")
def remove_command(name: Annotated[str, typer.Argument(help="One of your own models.", autocompletion=complete_model)]) -> None:
    """Remove one of your models, with all its versions.

    Stop the nodes that serve it first.  The files from which you added it stay.
    """
    from drlctl.console.output import print_text
    from drlctl.runtime.models.registry import remove

    remove(name)
    print_text(f"removed {name}")


@app.command("show")
def show_command(
    name: Annotated[str, typer.Argument(help="A model, as `drlctl models list` shows.", autocompletion=complete_model)],
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Show the stages, exits and variants of a model.

    For each variant: the bytes at every cut, the time of every stage, and the accuracy at every exit.
    """
    from drlctl.console.output import print_json
    from drlctl.workflows.modelling.models import show_model

    entry = show_model(name)
    if as_json:
        print_json(entry)
    else:
        _show(entry, wide)


@app.command("split")
def split_command(
    target: Annotated[
        str,
        typer.Argument(
            help="A model, ONNX file, or package.module:factory; the current folder is searched too.", autocompletion=complete_model
        ),
    ],
    shape: Annotated[
        str,
        typer.Option(
            "--input", help="Shape of the input, batch first, like 1x3x64x64; several like 1x16,mask=1x16:int64 [default: the model's]."
        ),
    ] = "",
    dtype: Annotated[str, typer.Option(help="Data type of the input: float32, uint8, ...")] = "float32",
    max_stages: Annotated[int | None, typer.Option(min=1, help="Largest number of stages [default: the model's, or 8].")] = None,
    every: Annotated[bool, typer.Option("--all", help="Show every possible cut, not only the chosen ones.")] = False,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Find the places where a network can be cut.

    Nothing is trained or kept.  --json has every cut.  A factory is called without arguments and returns a torch.nn.Module.  Logits of
    equal shape from different depths are exits; other outputs are one answer.
    """
    from drlctl.console.output import print_json, print_text
    from drlctl.experiments.output.report import Grid
    from drlctl.experiments.output.terminal import print_grid
    from drlctl.workflows.modelling.models import split_network

    split = split_network(target, shape, dtype, max_stages)
    if as_json:
        print_json(split)
        return
    chosen = [cut for cut in split.cuts if cut.stages is not None]
    shown = split.cuts if every else chosen
    exits = ", ".join(f"exit {exit} after {end}" for exit, end in enumerate(split.exit_ends))
    print_text(f"{split.target}: input {describe(split.input)}, {split.num_parameters:,} parameters, {len(chosen) - 1} stages ({exits})")
    print_text()
    header = ("cut", "bytes", "operations before", "FLOPs before", "exit", "tensors")
    print_grid(Grid(header=header, rows=tuple(_row(cut) for cut in shown), prose="tensors"), wide=wide)
    print_text()
    print_text(f"{len(split.cuts)} possible cuts, {len(chosen)} chosen; cut 0 is the input, and the last exit's head follows the last cut")


def describe(spec: TensorSpec) -> str:
    """ "float32[1,3,64,64]"."""
    return f"{spec.dtype}[{','.join(str(extent) for extent in spec.shape)}]"


def _row(cut: Cut) -> tuple[str, ...]:
    number = "-" if cut.stages is None else str(cut.stages)
    exits = ",".join(str(exit) for exit in cut.exits)
    tensors = " ".join(f"{name}:{describe(spec)}" for name, spec in zip(cut.tensors, cut.specs, strict=True))
    return number, f"{cut.num_bytes:,}", str(cut.position), f"{cut.flops_fraction:.1%}", exits, tensors


def _listed(entry: Entry) -> tuple[str, ...]:
    spec = entry.spec
    return (
        entry.name,
        entry.version or "not built",
        " ".join(map(describe, _inputs(entry).values())),
        spec.dataset or "-" if spec is not None else "-",
        ", ".join(entry.variants),
        spec.factory or "ONNX file" if spec is not None else ADDED_FOLDER,
    )


def _inputs(entry: Entry) -> dict[str, TensorSpec]:
    if entry.manifest is not None:
        return dict(zip(entry.manifest.input_names, entry.manifest.inputs, strict=False))
    return entry.spec.inputs if entry.spec is not None else {}


def _show(entry: Entry, wide: bool) -> None:
    from drlctl.console.output import print_text
    from drlctl.workflows.modelling.building import report

    spec = entry.spec
    print_text(f"model     {entry.name}  ({spec.factory or spec.graph if spec is not None else ADDED_FOLDER})")
    print_text(f"request   {', '.join(f'{name} {describe(one)}' for name, one in _inputs(entry).items())}")
    if spec is not None:
        print_text(f"training  {_training(spec)}")
    if entry.manifest is None:
        print_text(f"built     no; `drlctl models build {entry.name}` builds it, `drlctl models split {entry.name}` shows its cuts")
        return
    print_text(f"version   {entry.version}")
    print_text(f"built     {entry.directory}")
    print_text(f"stages    {entry.manifest.num_stages}, exits after {', '.join(str(end) for end in entry.manifest.exit_ends)}")
    if spec is not None and spec.dataset and not spec.has_labels:
        print_text(f"quality   {modelling.describe_answer(entry.manifest.answer)}")
    built = report(Path(entry.directory or ""))
    add.print_description(built, wide)
    add.print_remarks(built)
    for name, variant in entry.manifest.variants.items():
        _show_variant(name, variant, entry.manifest, wide)
    if entry.difficulty is not None:
        print_difficulty(entry.difficulty, wide)


def _training(spec: ModelSpec) -> str:
    if spec.is_trained_here and spec.fit.epochs:
        return f"{spec.fit.epochs} epochs on {spec.dataset}"
    if not spec.dataset:
        return "none"
    measured = "accuracy" if spec.has_labels else "agreement with the network's own answers"
    return f"none; {measured} measured on {spec.dataset}"


def print_difficulty(card: DifficultyCard, wide: bool) -> None:
    """Print how well the errors of each exit are predicted from the input, and whether the prediction is used."""
    from drlctl.console.output import print_text
    from drlctl.experiments.output.report import Grid
    from drlctl.experiments.output.terminal import print_grid

    print_text()
    print_text(f"prediction of errors from the input, fitted to {card.num_samples} validation pictures and evaluated on the test split:")
    rows = tuple(
        (
            exit.variant,
            str(exit.exit),
            "yes" if exit.predicted else "no",
            "-" if exit.auc is None else f"{exit.auc:.2f}",
            f"{exit.log_loss:.4f}",
            f"{exit.base_log_loss:.4f}",
            str(exit.num_errors),
        )
        for exit in card.exits
    )
    print_grid(Grid(header=("variant", "exit", "used", "AUC", "log loss", "log loss of the base rate", "errors"), rows=rows), wide=wide)
    print_text("A prediction is used if it is clearly better than the base rate.")


def _show_variant(name: str, variant: VariantInfo, manifest: Manifest, wide: bool) -> None:
    from drlctl.console.output import print_text
    from drlctl.experiments.output.report import Grid
    from drlctl.experiments.output.terminal import print_grid
    from drlctl.runtime.artifacts.reading import CLASS

    print_text()
    print_text(f"variant {name}: {variant.size_bytes / 1e3:,.0f} kB")
    accuracy, score = variant.accuracy.get("test", ()), variant.mean_score.get("test", ())
    rows = []
    for number, specs in enumerate(variant.cuts):
        seconds = f"{variant.stage_reference_s[number] * 1e3:.3f}" if number < len(variant.stage_reference_s) else ""
        leaving = [exit for exit, end in enumerate(manifest.exit_ends) if end == number]
        exits = " ".join(f"{exit}: {accuracy[exit]:.1%}" if accuracy else str(exit) for exit in leaving)
        if leaving and score and manifest.answer != CLASS:
            exits += f" (mean score {score[leaving[-1]]:.3f})"
        rows.append((str(number), f"{variant.cut_bytes(number):,}", seconds, exits, " ".join(describe(spec) for spec in specs)))
    print_grid(Grid(header=("cut", "bytes", "next stage ms", "exit", "tensors"), rows=tuple(rows), prose="tensors"), wide=wide)
