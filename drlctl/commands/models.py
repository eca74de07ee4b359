"""`drlctl models confirm | list | remove | show | split`, and the commands of modelling.py."""

from __future__ import annotations

from typing import Annotated

import typer

from drlctl.commands import modelling
from drlctl.commands.completion import complete_model
from drlctl.commands.options import JsonOption, WideOption
from drlctl.runtime.console.output import print_json, print_text

app = typer.Typer(help="Add, build, list, remove, split and compress models.", no_args_is_help=True)

app.command("add")(modelling.add_command)
app.command("build")(modelling.build_command)
app.command("compress")(modelling.compress_command)


@app.command("confirm")
def confirm_command(
    name: Annotated[
        str,
        typer.Argument(
            help="A model that `drlctl status` asks about.", autocompletion=complete_model
        ),
    ],
) -> None:
    """Confirm the preprocessing that an earlier drlctl guessed.

    The model then remembers it like your own options. Nothing is built or released, and its
    predictions stay the same.
    """
    from drlctl.workflows.modelling.guesses import confirm_guess

    confirmed = [f"confirmed for {name}: {options}" for options in confirm_guess(name)]
    for line in confirmed or [f"the preprocessing of {name} is not a guess"]:
        print_text(line)


@app.command("list")
def list_command(wide: WideOption = False, as_json: JsonOption = False) -> None:
    """List the trained models of the zoo and your own."""
    from drlctl.commands import model_text
    from drlctl.workflows.modelling.models import list_models

    entries = list_models()
    if as_json:
        print_json(entries)
    else:
        model_text.print_list(entries, wide=wide)


@app.command("remove")
def remove_command(
    name: Annotated[
        str, typer.Argument(help="One of your own models.", autocompletion=complete_model)
    ],
) -> None:
    """Remove one of your models, with all its versions.

    Its samples are deleted too. A model that a site on this machine serves is refused. The files
    from which you added it stay.
    """
    from drlctl.workflows.modelling.forgetting import remove_model

    remove_model(name)
    print_text(f"removed {name}")


@app.command("show")
def show_command(
    name: Annotated[
        str,
        typer.Argument(
            help="A model, as `drlctl models list` shows.", autocompletion=complete_model
        ),
    ],
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Show the stages, exits and variants of a model.

    For each variant: the bytes at every partition point, the time of every stage, and the accuracy
    at every exit.
    """
    from drlctl.commands import model_text
    from drlctl.workflows.modelling.models import show_model

    entry = show_model(name)
    if as_json:
        print_json(entry)
    else:
        model_text.print_entry(entry, wide=wide)


@app.command("split")
def split_command(
    target: Annotated[
        str,
        typer.Argument(
            help=(
                "A model, ONNX file, or package.module:factory; the current folder is searched too."
            ),
            autocompletion=complete_model,
        ),
    ],
    shape: Annotated[
        str,
        typer.Option(
            "--input",
            help=(
                "Shape of the input, batch first, like 1x3x64x64; several like"
                " 1x16,mask=1x16:int64 [default: the model's]."
            ),
        ),
    ] = "",
    dtype: Annotated[
        str, typer.Option(help="Data type of the input: float32, uint8, ...")
    ] = "float32",
    max_stages: Annotated[
        int | None,
        typer.Option(min=1, help="Maximum number of stages [default: the model's, or 8]."),
    ] = None,
    every: Annotated[
        bool,
        typer.Option(
            "--all", help="Show every possible partition point, not only the chosen ones."
        ),
    ] = False,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Find a network's partition points.

    Nothing is trained or saved. --json lists all points. A factory is called without arguments and
    returns a torch.nn.Module. Logits of equal shape from different depths are exits; other outputs
    form one prediction.
    """
    from drlctl.commands import model_text
    from drlctl.workflows.modelling.splitting import split_network

    split = split_network(target, shape, dtype, max_stages)
    if as_json:
        print_json(split)
    else:
        model_text.print_split(split, wide=wide, every=every)
