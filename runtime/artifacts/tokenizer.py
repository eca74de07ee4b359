"""One interface to both generations of the package `tokenizers`.

A plain installation takes version 1, but transformers 5 needs an older one. Both give the same
tokens.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol


class EncodedText(NamedTuple):
    """The tokens of a text or a pair, with the special ones and without padding."""

    ids: list[int]
    type_ids: list[int]
    is_truncated: bool


class TextEncoder(Protocol):
    """A loaded tokenizer.json, without the padding and truncation that the file sets."""

    def encode(self, texts: Sequence[str], max_tokens: int, side: str) -> EncodedText:
        """Tokenize a text or a pair. The longer text is truncated first, at this side."""

    def find_id(self, token: str) -> int | None:
        """The id of a token; None if the vocabulary lacks it."""


def load_encoder(content: str) -> TextEncoder:
    """Load the content of a tokenizer.json. Raises the errors of `tokenizers`."""
    import tokenizers  # only text models need its memory

    if hasattr(tokenizers, "CompiledTokenizer"):
        return _EncoderOfVersion1(tokenizers, content)
    return _EncoderOfVersion0(tokenizers, content)


class _EncoderOfVersion1:
    def __init__(self, tokenizers: Any, content: str) -> None:
        self._truncation = tokenizers.Truncation
        self._tokenizer = tokenizers.Tokenizer.from_str(content).compile()

    def encode(self, texts: Sequence[str], max_tokens: int, side: str) -> EncodedText:
        given = texts[0] if len(texts) == 1 else texts
        encoding = self._tokenizer.encode(given, padding=None, truncation=None)
        is_truncated = len(encoding) > max_tokens
        if is_truncated:
            truncation = self._truncation(max_tokens, direction=side)
            encoding = self._tokenizer.encode(given, padding=None, truncation=truncation)
        return EncodedText(encoding.ids, encoding.type_ids, is_truncated)

    def find_id(self, token: str) -> int | None:
        return self._tokenizer.token_to_id(token)


class _EncoderOfVersion0:
    def __init__(self, tokenizers: Any, content: str) -> None:
        self._tokenizer = tokenizers.Tokenizer.from_str(content)
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()

    def encode(self, texts: Sequence[str], max_tokens: int, side: str) -> EncodedText:
        # Unlike `encode`, this releases the GIL.
        parts = self._tokenizer.encode_batch_fast(texts, add_special_tokens=False)
        room = max_tokens - self._tokenizer.num_special_tokens_to_add(is_pair=len(texts) > 1)
        is_truncated = sum(map(len, parts)) > room

        # The tokenizer's own truncation also builds every combination of the pieces that it cuts
        # off a pair, which takes 2 GB for 40 kB of text. Here, a second truncation replaces those
        # pieces by a single token.
        for index, part in enumerate(sorted(parts, key=len)):
            length = min(len(part), room // (len(parts) - index))
            part.truncate(length + 1, direction=side)
            part.truncate(length, direction=side)
            room -= length

        encoding = self._tokenizer.post_process(*parts)
        return EncodedText(encoding.ids, encoding.type_ids, is_truncated)

    def find_id(self, token: str) -> int | None:
        return self._tokenizer.token_to_id(token)
