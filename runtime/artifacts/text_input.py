"""The tokenizer of a text model.

It is part of the manifest, so every client has the right version.
"""

from __future__ import annotations

import unicodedata
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Annotated, Literal, NamedTuple

import msgspec
import numpy as np

from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.artifacts.tokenizer import TextEncoder, load_encoder
from drlctl.runtime.errors import InvalidModel, InvalidTensor, OutOfMemory
from drlctl.runtime.host.limits import read_free_memory_bytes
from drlctl.runtime.host.software import find_version
from drlctl.runtime.storage.text import decode

TOKEN_INPUTS = ("input_ids", "attention_mask", "token_type_ids")
"""The inputs of a network that a tokenizer fills."""
TEXT_FIELDS = ("text", "text_pair")
"""The names of a request's texts, as in the pipelines of transformers."""
MAX_TEXT_CHARS = 100_000
"""The maximum length of a text.

The tokenizer reads all of a text before it truncates it, and needs about 100 bytes for each
character.
"""
MAX_TOKENS = 1 << 16
MAX_TOKENIZER_BYTES = 64 << 20
MEMORY_FACTOR = 90
"""A tokenizer's memory, as a multiple of its compressed file.

Source: BERT, RoBERTa and XLM-R take 14, 46 and 300 MB.
"""


class TextInput(msgspec.Struct, frozen=True, kw_only=True):
    """How plain text becomes the inputs of a network."""

    tokenizer: bytes
    """The content of tokenizer.json, compressed with zlib."""
    max_tokens: Annotated[int, msgspec.Meta(ge=4, le=MAX_TOKENS)]
    """Longer texts are truncated."""
    truncation_side: Literal["left", "right"] = "right"
    pad_token: str = ""
    prefix: str = ""
    """The maker's default prompt, which precedes the first text."""
    is_lower_case: bool = False
    """Whether the maker's pipeline lowers the case before the tokenizer gets a text."""

    @property
    def memory_bytes(self) -> int:
        """The expected memory of the loaded tokenizer."""
        return MEMORY_FACTOR * len(self.tokenizer)


class Tokens(NamedTuple):
    """The inputs of a network for one text or pair."""

    tensors: list[np.ndarray]
    """[1, T] for each input."""
    is_truncated: bool


def are_token_inputs(types: Sequence[TensorType]) -> bool:
    """Whether a tokenizer can fill all these inputs of a network."""
    names = {own.name for own in types}
    are_rows = all(
        own.dtype in ("int32", "int64")
        and own.shape
        and len(own.shape) == 2
        and own.shape[0] in (1, None)
        for own in types
    )
    return are_rows and {"input_ids"} <= names <= set(TOKEN_INPUTS)


def decode_text(content: bytes | bytearray | memoryview) -> str:
    """The text in a body or file.

    Raises InvalidTensor if it is no text, or too long even with four bytes per character.
    """
    if len(content) > 4 * MAX_TEXT_CHARS:
        raise InvalidTensor(
            f"a request has at most {MAX_TEXT_CHARS} characters, got {len(content)} bytes; split"
            " the text"
        )
    return decode(bytes(content), "the model's input", InvalidTensor)


def tokenize(spec: TextInput, texts: Sequence[str], types: Sequence[TensorType]) -> Tokens:
    """Tokenize a text or a pair for a network with these inputs.

    A fixed length is filled with padding.

    Raises InvalidTensor for texts that are too long or no Unicode, InvalidModel for a broken
    tokenizer, and OutOfMemory.
    """
    num_chars = sum(map(len, texts))
    if num_chars <= MAX_TEXT_CHARS:  # a tokenizer may expand a ligature to 18 characters
        num_chars = sum(len(unicodedata.normalize("NFKC", char)) for text in texts for char in text)
    if num_chars > MAX_TEXT_CHARS:
        raise InvalidTensor(
            f"a request has at most {MAX_TEXT_CHARS} characters, got {num_chars}; split the text"
        )
    try:
        "".join(texts).encode()
    except UnicodeError as exc:
        raise InvalidTensor(f"a text must be valid Unicode: {exc}") from exc
    texts = [spec.prefix + texts[0], *texts[1:]]
    if spec.is_lower_case:
        texts = [text.lower() for text in texts]

    fixed_length = (types[0].shape or ())[1]
    max_tokens = min(spec.max_tokens, fixed_length or MAX_TOKENS)
    with _report_broken_tokenizer():
        tokenizer = _load_tokenizer(spec)
        encoded = tokenizer.encode(texts, max_tokens, spec.truncation_side)
        pad_id = tokenizer.find_id(spec.pad_token) or 0

        num_pads = fixed_length - len(encoded.ids) if fixed_length else 0
        rows = {
            "input_ids": encoded.ids + [pad_id] * num_pads,
            "attention_mask": [1] * len(encoded.ids) + [0] * num_pads,
            "token_type_ids": encoded.type_ids + [0] * num_pads,
        }
        tensors = [np.array([rows[own.name]], own.dtype) for own in types]
    return Tokens(tensors, encoded.is_truncated)


@lru_cache(maxsize=8)
def _load_tokenizer(spec: TextInput) -> TextEncoder:
    if spec.memory_bytes > (free_bytes := read_free_memory_bytes()):
        raise OutOfMemory(
            f"the model's tokenizer needs {spec.memory_bytes / 1e6:.0f} MB, but"
            f" {free_bytes / 1e6:.0f} MB are free; send tokens, or add memory"
        )
    content = zlib.decompressobj().decompress(spec.tokenizer, MAX_TOKENIZER_BYTES)
    return load_encoder(content.decode())


@contextmanager
def _report_broken_tokenizer() -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt, SystemExit, OutOfMemory:
        raise
    except BaseException as exc:  # a panic of its Rust code is no Exception
        raise InvalidModel(
            f"the model's tokenizer.json fails with tokenizers {find_version('tokenizers')}:"
            f" {exc}; upgrade tokenizers if a newer version wrote the file, or correct the file and"
            " add the model again"
        ) from exc
