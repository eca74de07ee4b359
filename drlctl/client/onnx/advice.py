"""The commands with which a user gets a session's model onto the site."""

from __future__ import annotations

import io
import os
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
import onnxruntime

from drlctl.runtime.host.advice import quote
from drlctl.runtime.models.datasets.stand_ins import make_stand_ins
from drlctl.runtime.models.spec.zoo import make_valid_name
from drlctl.runtime.storage.files import write_atomically

CAPTURE = "DRLCTL_CAPTURE"
"""The environment variable with a folder for example inputs, which a site cannot always guess."""
FATAL = 4
"""The level of ONNX Runtime's log that shows no errors."""


def advise_release(
    session: onnxruntime.InferenceSession,
    source: Path | bytes,
    source_hash: str,
    feed: Mapping[str, np.ndarray],
) -> str:
    """A sentence with the commands. It saves an example first, if the user has asked for that."""
    stem = source.stem if isinstance(source, Path) else "model"
    name = make_valid_name(f"{stem[:40]}-{source_hash[-8:]}")  # many libraries have a model.onnx
    folder = os.environ.get(CAPTURE)
    if folder:
        try:
            arguments = _capture(
                source, _make_example(session, feed), Path(folder).absolute(), name
            )
        except OSError as exc:
            return f"{CAPTURE} needs a writable folder: {exc}"
    elif isinstance(source, Path):
        arguments = [str(source)]
    else:
        return f"To offload it, rerun with {CAPTURE}=FOLDER, which saves it as a file"

    hint = (
        ""
        if folder
        else f". If it has variable shapes or takes text, first rerun with {CAPTURE}=FOLDER"
    )
    return (
        f"To offload it, run `drlctl models add {quote(*arguments)} --name {quote(name)}` and"
        f" `drlctl release {quote(name)}` on your site{hint}"
    )


def _make_example(
    session: onnxruntime.InferenceSession, feed: Mapping[str, np.ndarray]
) -> dict[str, np.ndarray]:
    """Stand-ins for a call's inputs. The example goes to the site, so it has no real values."""
    names = [each.name for each in session._outputs_meta]
    options = onnxruntime.RunOptions()
    options.log_severity_level = FATAL  # the model may refuse some stand-ins

    def run(tensors: Sequence[np.ndarray]) -> list[object]:
        # The session's own method would try to offload the call.
        return list(session._sess.run(names, dict(zip(feed, tensors, strict=True)), options))

    return dict(zip(feed, make_stand_ins(list(feed.values()), run), strict=True))


def _capture(
    source: Path | bytes, feed: Mapping[str, np.ndarray], folder: Path, name: str
) -> list[str]:
    """Save inputs, and a model without a file, for this user only.

    Returns the arguments that add them.
    """
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    content = io.BytesIO()
    # `numpy.savez` cannot save an input that is called `file`.
    with zipfile.ZipFile(content, "w") as archive:
        for key, tensor in feed.items():
            with archive.open(f"{key}.npy", "w", force_zip64=True) as member:
                np.save(member, [tensor.astype(str) if tensor.dtype == object else tensor])
    example = folder / f"{name}.npz"
    write_atomically(example, content.getvalue())

    if isinstance(source, bytes):
        file = folder / f"{name}.onnx"
        write_atomically(file, source)
        source = file
    return [str(source), "--example", str(example)]
