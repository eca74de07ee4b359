"""The text in a user's file or request. Only here do such bytes become text."""

from __future__ import annotations

import gzip
import logging
import zlib
from functools import lru_cache
from pathlib import Path

import webencodings

from drlctl.runtime.errors import DrlctlError

log = logging.getLogger(__name__)

MAX_TEXT_BYTES = 256 << 20
"""Largest size of a text file, after decompression."""
_CHUNK_BYTES = 1 << 20
_SAVE_AS = 'save it as UTF-8, which a spreadsheet calls "CSV UTF-8"'


def decode(content: bytes, source: object, error: type[DrlctlError]) -> str:
    """The text in UTF-8, or in UTF-16 with a byte order mark.

    Raises `error`, which names `source`, for other bytes.
    """
    try:
        text, _ = webencodings.decode(content, "utf-8", errors="strict")
    except UnicodeDecodeError as exc:
        line = exc.object.count(b"\n", 0, exc.start) + 1
        raise error(
            f"{source}, line {line}: expected text in UTF-8, or in UTF-16 with a byte order mark,"
            f" got the byte 0x{exc.object[exc.start]:02x}; {_SAVE_AS}"
        ) from exc
    return text


def read_text(path: Path, error: type[DrlctlError]) -> str:
    """The text of a file, which may be gzipped. Its lines end with a line feed.

    Raises `error` if the file cannot be read, is too large, or is no text.
    """
    text = decode(_read_bytes(path, error), path, error)
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise error(f"{path}, line {line}: expected text, got a NUL character; {_SAVE_AS}")
    return text


def get_format_suffix(path: str | Path) -> str:
    """The suffix in lower case that tells a file's format: `.csv` for `TIMES.CSV.gz`."""
    return Path(Path(path).name.lower().removesuffix(".gz")).suffix


@lru_cache(maxsize=256)
def report_skipped(what: str) -> None:
    """Tell the user about a part of the input that is not used, once in each process."""
    log.warning("skipped %s", what)


def _read_bytes(path: Path, error: type[DrlctlError]) -> bytes:
    content = bytearray()
    try:
        with gzip.open(path) if path.suffix.lower() == ".gz" else path.open("rb") as file:
            while len(content) <= MAX_TEXT_BYTES and (chunk := file.read(_CHUNK_BYTES)):
                content += chunk
    except (OSError, EOFError, zlib.error) as exc:
        raise error(f"cannot read {path}: {getattr(exc, 'strerror', None) or exc}") from exc

    if len(content) > MAX_TEXT_BYTES:
        raise error(
            f"{path} has more than {MAX_TEXT_BYTES >> 20} MiB of text, which is the limit; give a"
            " part of it"
        )
    return bytes(content)
