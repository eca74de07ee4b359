"""Text models: their maker's tokenizer, and plain texts as their examples."""

from __future__ import annotations

import io
import zlib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.artifacts.text_input import TextInput, are_token_inputs, tokenize
from drlctl.runtime.errors import InvalidDataset, InvalidModel
from drlctl.runtime.models.added.imported_files import import_file
from drlctl.runtime.models.added.published import TOKENIZER, read_text_settings
from drlctl.runtime.storage.text import read_text

SUFFIXES = (".txt", ".tsv")
MAX_SAMPLES = 10_000
LENGTH_QUANTILE = 0.75
"""Examples need one length.

This share of the texts is padded to it, and the others are truncated.
"""
MIN_LENGTH = 8

_PASSAGE = (
    "The ferry leaves the harbour at 7:45 every morning, and reaches the island about two hours"
    " later. Tickets cost €12.50, but children and bicycles travel for free."
)
PROBES = (
    ("When does the ferry leave?", _PASSAGE),
    (_PASSAGE,),
    ("What a wonderful café, I didn't want to leave!",),
    ("Is it EXPENSIVE?", "  Nobody knows.\n"),
)
"""The examples of a model that has none.

The pairs reveal an export that ignores `token_type_ids`.
"""


class TextModel(NamedTuple):
    """A tokenizer, and the inputs of the network that it fills."""

    text: TextInput
    inputs: tuple[TensorType, ...]


def is_text_file(source: str) -> bool:
    """Whether a file has plain texts, according to its suffix."""
    return Path(source).suffix.lower() in SUFFIXES


def find_graph_tokenizer(folder: Path, inputs: tuple[TensorType, ...]) -> TextModel | None:
    """The tokenizer in the folder of an ONNX file; None unless it fills all inputs.

    Raises InvalidModel.
    """
    if not (are_token_inputs(inputs) and (folder / TOKENIZER).is_file()):
        return None
    text = read_text_settings(folder, zlib.compress((folder / TOKENIZER).read_bytes()))
    tokenize(text, PROBES[0], inputs)  # only as a check
    return TextModel(text, inputs)


def adopt_tokenizer(folder: Path, original: Any, arguments: Collection[str]) -> TextModel | None:
    """The tokenizer of transformers for a network with these arguments.

    The result is None if `tokenizers` cannot run it.
    Raises InvalidModel if drlctl would give the network other tokens than the original does.
    """
    names = [name for name in arguments if name in original.model_input_names]
    inputs = tuple(TensorType(name=name, dtype="int64", shape=(1, None)) for name in names)
    if not (hasattr(original, "backend_tokenizer") and are_token_inputs(inputs)):
        return None

    text = read_text_settings(folder, zlib.compress(original.backend_tokenizer.to_str().encode()))
    text = replace(
        text, pad_token=original.pad_token or "", truncation_side=original.truncation_side
    )
    # So some probes are truncated.
    bare = replace(text, prefix="", is_lower_case=False, max_tokens=4 * MIN_LENGTH)
    for texts in PROBES:
        expected = original(*texts, truncation=True, max_length=bare.max_tokens)
        for name, tensor in zip(names, tokenize(bare, texts, inputs).tensors, strict=True):
            if tensor[0].tolist() != expected[name]:
                raise InvalidModel(
                    f"{type(original).__name__} gives other {name} than its tokenizer.json;"
                    " export the model to ONNX, and tokenize in your application"
                )
    return TextModel(text, inputs)


def read_texts(file: Path) -> list[list[str]]:
    """The samples in a file: one on each line, with a tab between the texts of a pair.

    Raises InvalidDataset.
    """
    lines = read_text(file, InvalidDataset).split("\n")
    samples = [line.split("\t") for line in lines if line.strip()]
    if not samples or max(map(len, samples)) > 2:
        raise InvalidDataset(
            f"{file} must have one text on each line, or two with a tab between them"
        )
    return samples[:: 1 + len(samples) // MAX_SAMPLES]


def import_tokens(model: TextModel, samples: Sequence[Sequence[str]]) -> str:
    """Tokenize samples into a file of arrays beside the user's models, and return its path."""
    lengths = [tokenize(model.text, texts, model.inputs).tensors[0].size for texts in samples]
    length = (model.inputs[0].shape or ())[1] or max(
        MIN_LENGTH, round(np.quantile(lengths, LENGTH_QUANTILE))
    )
    fixed = [replace(own, shape=(1, length)) for own in model.inputs]
    rows = [tokenize(model.text, texts, fixed).tensors for texts in samples]

    arrays: dict[str, Any] = {
        own.name: np.concatenate([row[index] for row in rows]) for index, own in enumerate(fixed)
    }
    content = io.BytesIO()
    np.savez(content, **arrays)
    return import_file(content.getvalue(), ".npz")
