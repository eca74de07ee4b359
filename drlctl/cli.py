"""The command line: the commands of drlctl/commands in groups, with their exit codes.

Command modules import at first only what parsing needs. Each command imports the rest when it runs,
so that `--help` is quick.
"""

from __future__ import annotations

import contextlib
import copy
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup

from drlctl.commands import (
    cameras,
    demo,
    doctor,
    down,
    evaluate,
    fit,
    frigate,
    infer,
    init,
    join,
    models,
    profile,
    release,
    rollback,
    serve,
    status,
    study,
    token,
    train,
    up,
)
from drlctl.runtime.console.exit_codes import report as report_error
from drlctl.runtime.console.output import ProgressLine
from drlctl.runtime.host.advice import add_site, set_advised_machine, set_advised_site
from drlctl.runtime.host.passwords import hide_passwords
from drlctl.runtime.host.signals import Terminated, raise_on_signal

GROUPS = {
    "Start here": (up, demo, models, doctor),
    "Deploy": (init, join, token, release, rollback, status, down),
    "Send requests": (infer, cameras, frigate),
    "Train and evaluate": (train, evaluate, profile, fit, study),
}
"""Heading in `drlctl --help` -> modules of its commands."""
SERVERS = ("join", "serve", "cameras", "frigate")
"""Commands that serve in their own process, and have a log in place of progress."""


class Commands(TyperGroup):
    """All commands. An exception that one raises becomes a message and an exit code."""

    def invoke(self, ctx: Any) -> Any:
        """Run the command. `ctx` is typer's context."""
        try:
            return _call(partial(super().invoke, ctx))
        finally:
            set_advised_site(None)
            set_advised_machine(None)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the commands with their summaries, in groups."""
        width = max(map(len, self.commands))
        for heading, modules in GROUPS.items():
            named = [(_get_name(module), self.commands[_get_name(module)]) for module in modules]
            with formatter.section(heading):
                formatter.write_dl(
                    [
                        (name.ljust(width), command.get_short_help_str(formatter.width))
                        for name, command in named
                    ]
                )


class Command(TyperCommand):
    """A command that accepts `--site=FOLDER` even if --site is a flag and FOLDER an argument."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the words of the command line. `ctx` is typer's context."""
        has_site_flag = any(
            "--site" in parameter.opts and getattr(parameter, "is_flag", False)
            for parameter in self.params
        )
        if has_site_flag:
            args = [
                part
                for word in args
                for part in (word.split("=", 1) if word.startswith("--site=") else [word])
            ]
        return super().parse_args(ctx, args)


def _call(command: Callable[[], object]) -> object:
    from drlctl.runtime.host.logs import guard_plain_warnings

    guard_plain_warnings()
    try:
        with raise_on_signal():
            return command()
    # The callers end quietly if the reader of stdout has gone, as in `| head`.
    except typer.Exit, typer.Abort, BrokenPipeError:
        raise
    except (Exception, KeyboardInterrupt, Terminated) as exc:
        if _is_usage(exc):
            exc.message = add_site(hide_passwords(exc.message))  # type: ignore[union-attr]
            raise
        raise typer.Exit(report_error(exc)) from exc


def _get_name(module: Any) -> str:
    return str(module.__name__.rpartition(".")[2])


def _is_usage(exc: BaseException) -> bool:
    """Whether this is a usage error, which typer prints itself.

    It may come from click or from typer's own copy of click.
    """
    return hasattr(exc, "format_message") and hasattr(exc, "show")


app = typer.Typer(
    cls=Commands,
    name="drlctl",
    help="Serve a neural network within a latency SLO, on device, edge and cloud.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,  # rich's help takes longer to import than everything else together
    context_settings={"help_option_names": ["-h", "--help"]},
)
for module in (module for modules in GROUPS.values() for module in modules):
    if hasattr(module, "app"):
        app.add_typer(module.app, name=_get_name(module))
    else:
        app.command(_get_name(module), cls=Command)(module.command)
for command in study.app.registered_commands:
    command.cls = Command
# Installed systemd units, also those of version 0.3.0, start the controller with it.
app.command("serve", cls=Command, hidden=True)(serve.command)


def show_version(*, wanted: bool) -> None:
    """Print the version and exit, if `wanted`."""
    if wanted:
        from importlib.metadata import version

        typer.echo(version("drlctl"))
        raise typer.Exit


@app.callback()
def options(
    *,
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=show_version, is_eager=True, help="Print the version and exit."
        ),
    ] = False,
    allow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH",
            help="Let scenario files read this path outside their own folder; may be repeated"
            " [default: $DRLCTL_ALLOW].",
        ),
    ] = None,
) -> None:
    """Options of drlctl itself."""
    if allow:
        from drlctl.runtime.training.access import ALLOW_VARIABLE, list_allowed_names

        os.environ[ALLOW_VARIABLE] = ",".join(list_allowed_names(allow))


def run() -> None:
    """Run this process's command line.

    No command is silent for long: a wait that has no name of its own shows as "working".
    """
    if sys.argv[1:3] == ["models", "add"]:
        from drlctl.runtime.host.limits import keep_free_memory

        keep_free_memory()  # ONNX Runtime copies the weights into each of many sessions

    is_server = any(word in SERVERS for word in sys.argv[1:2])
    with contextlib.nullcontext() if is_server else ProgressLine("working"):
        _run_command()


def _run_command() -> None:
    """Plain `status` and the commands that restart a machine skip the parser.

    With its imports, they would take a quarter longer.
    """
    try:
        match sys.argv[1:]:
            case ["init"]:
                _call(init.command)
            case ["status"]:
                _call(status.command)
            case ["serve", "--site", folder, *rest] if rest in ([], ["--exit-with-parent"]):
                _call(partial(serve.command, site=Path(folder), exit_with_parent=bool(rest)))
            case ["join", "--folder", folder, *rest] if (
                rest in ([], ["--exit-with-parent"]) and "DRLCTL_TOKEN" not in os.environ
            ):
                _call(partial(join.command, folder=Path(folder), exit_with_parent=bool(rest)))
            case _:
                narrow_app(sys.argv[1:])(prog_name="drlctl")
    except typer.Exit as exc:
        sys.exit(exc.exit_code)
    except BrokenPipeError:
        # As typer does, end quietly after `| head`. Python would flush stdout again at its exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(1)


def narrow_app(words: Sequence[str]) -> typer.Typer:
    """`app` with only the command or group that the first word names, or else with all.

    That saves time, because typer builds the parsers of all its commands for each run.
    """
    narrowed = copy.copy(app)
    narrowed.registered_commands = [one for one in app.registered_commands if one.name in words[:1]]
    narrowed.registered_groups = [one for one in app.registered_groups if one.name in words[:1]]
    if narrowed.registered_commands or narrowed.registered_groups:
        return narrowed
    return app
