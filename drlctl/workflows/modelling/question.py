"""The question for a model's preprocessing, which commands ask in a terminal."""

from __future__ import annotations

import sys
from functools import partial

import typer

from drlctl.runtime.console.output import note, pause_progress
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.spec.preprocessing import (
    PRESETS,
    UNKNOWN,
    UnknownPreprocessing,
    name_missing,
    read_preset,
)
from drlctl.runtime.models.spec.settings import Settings


def ask_preprocessing(lack: UnknownPreprocessing) -> str:
    """The user's value for --preprocess; empty if there is no terminal.

    There is no default, because Enter would then be a guess.
    """
    if not (sys.stdin and sys.stdin.isatty() and sys.stderr.isatty()):
        return ""

    is_sound = "sampling_rate_hz" in lack.missing
    if is_sound:
        choices = {"16kHz": "or any other sampling rate"}
    else:
        choices = {name: preset.meaning for name, preset in PRESETS.items()}
    choices[UNKNOWN] = "none of these: the model then takes only tensors"
    note(
        f"How were the inputs of {lack.model} prepared in its training? The model does not tell its"
        f" {name_missing(lack.missing)}.",
        *(f"  {name:10} {meaning}" for name, meaning in choices.items()),
    )
    check = partial(_check_answer, is_sound=is_sound)
    with pause_progress():
        return str(typer.prompt("--preprocess", value_proc=check, err=True))


def _check_answer(answer: str, *, is_sound: bool) -> str:
    try:
        preset = read_preset(Settings(preprocess=answer.strip() or "?"))
    except InvalidConfig as exc:
        raise typer.BadParameter(str(exc)) from exc

    is_rate = preset.settings.sampling_rate_hz is not None
    if preset.origin != UNKNOWN and is_rate != is_sound:
        expected = "a sampling rate like 16kHz" if is_sound else "one of the names above"
        raise typer.BadParameter(f"expected {expected}, got {answer!r}")
    return answer.strip()
