"""The tokenizer of a text model.

It is part of the manifest, so every client has the right version.
"""

from __future__ import annotations

import unicodedata
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple

import msgspec
import numpy as np

from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.errors import InvalidModel, InvalidTensor, OutOfMemory
from drlctl.runtime.host.limits import read_free_memory_bytes

if TYPE_CHECKING:
    from tokenizers import Encoding, Tokenizer

TOKEN_INPUTS = {
    "input_ids": "ids",
    "attention_mask": "attention_mask",
    "token_type_ids": "type_ids",
}
"""The name of a network's input -> that of its values in a `tokenizers.Encoding`."""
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
    return are_rows and {"input_ids"} <= names <= TOKEN_INPUTS.keys()


def decode_text(content: bytes | bytearray | memoryview) -> str:
    """The text in a body or file.

    Raises InvalidTensor if it is no UTF-8, or too long even with four bytes per character.
    """
    if len(content) > 4 * MAX_TEXT_CHARS:
        raise InvalidTensor(
            f"a request has at most {MAX_TEXT_CHARS} characters, got {len(content)} bytes; split"
            " the text"
        )
    try:
        return bytes(content).decode("utf-8-sig")
    except UnicodeError as exc:
        raise InvalidTensor(f"the model takes text, which must be UTF-8: {exc}") from exc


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
        parts = tokenizer.encode_batch_fast(texts, add_special_tokens=False)  # it releases the GIL
        room = max_tokens - tokenizer.num_special_tokens_to_add(is_pair=len(texts) > 1)
        is_truncated = sum(map(len, parts)) > room
        _truncate(parts, room, spec.truncation_side)
        encoding = tokenizer.post_process(parts[0], parts[1] if len(parts) > 1 else None)
        if fixed_length:
            encoding.pad(fixed_length, pad_id=tokenizer.token_to_id(spec.pad_token) or 0)
        tensors = [
            np.array([getattr(encoding, TOKEN_INPUTS[own.name])], own.dtype) for own in types
        ]
    return Tokens(tensors, is_truncated)


def _truncate(parts: list[Encoding], room: int, side: str) -> None:
    """Shorten the longer text first, as the tokenizer's own truncation does.

    That one also builds every combination of the pieces that it cuts off a pair, which took 2 GB
    for 40 kB of text. Here, a second truncation replaces those pieces by a single token.
    """
    for index, part in enumerate(sorted(parts, key=len)):
        length = min(len(part), room // (len(parts) - index))
        part.truncate(length + 1, direction=side)
        part.truncate(length, direction=side)
        room -= length


@lru_cache(maxsize=8)
def _load_tokenizer(spec: TextInput) -> Tokenizer:
    from tokenizers import Tokenizer  # only text models need its memory

    if spec.memory_bytes > (free_bytes := read_free_memory_bytes()):
        raise OutOfMemory(
            f"the model's tokenizer needs {spec.memory_bytes / 1e6:.0f} MB, but"
            f" {free_bytes / 1e6:.0f} MB are free; send tokens, or add memory"
        )
    tokenizer = Tokenizer.from_buffer(
        zlib.decompressobj().decompress(spec.tokenizer, MAX_TOKENIZER_BYTES)
    )
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


@contextmanager
def _report_broken_tokenizer() -> Iterator[None]:
    try:
        yield
    except (KeyboardInterrupt, SystemExit, OutOfMemory):
        raise
    except BaseException as exc:  # a panic of its Rust code is no Exception
        raise InvalidModel(
            f"the model's tokenizer.json does not work: {exc}; correct it, and add the model again"
        ) from exc
