"""The commands with which a user gets a session's model onto the site."""

from __future__ import annotations

import os
import shlex
import zipfile
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from drlctl.runtime.models.spec.zoo import make_valid_name

CAPTURE = "DRLCTL_CAPTURE"
"""The environment variable with a folder for example inputs, which a site cannot always guess."""


def advise_release(source: Path | bytes, source_hash: str, feed: Mapping[str, np.ndarray]) -> str:
    """A sentence with the commands. It saves the inputs first, if the user has asked for that."""
    stem = source.stem if isinstance(source, Path) else "model"
    name = make_valid_name(f"{stem[:40]}-{source_hash[-8:]}")  # many libraries have a model.onnx
    folder = os.environ.get(CAPTURE)
    if folder:
        try:
            arguments = _capture(source, feed, Path(folder).absolute(), name)
        except OSError as exc:
            return f"{CAPTURE} needs a writable folder: {exc}"
    elif isinstance(source, Path):
        arguments = [str(source)]
    else:
        return f"To offload it, rerun with {CAPTURE}=FOLDER, which saves it as a file"

    add = shlex.join(["drlctl", "models", "add", *arguments, "--name", name])
    hint = (
        ""
        if folder
        else f". If it has variable shapes or takes text, first rerun with {CAPTURE}=FOLDER"
    )
    return f"To offload it, run `{add}` and `drlctl release {name}` on your site{hint}"


def _capture(
    source: Path | bytes, feed: Mapping[str, np.ndarray], folder: Path, name: str
) -> list[str]:
    """Save a call's inputs, and a model without a file. Returns the arguments that add them."""
    folder.mkdir(parents=True, exist_ok=True)
    example = folder / f"{name}.npz"
    # `numpy.savez` cannot save an input that is called `file`.
    with zipfile.ZipFile(example, "w") as archive:
        for key, tensor in feed.items():
            with archive.open(f"{key}.npy", "w", force_zip64=True) as member:
                np.save(member, [tensor.astype(str) if tensor.dtype == object else tensor])

    if isinstance(source, bytes):
        file = folder / f"{name}.onnx"
        file.write_bytes(source)
        source = file
    return [str(source), "--example", str(example)]
