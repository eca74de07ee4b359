"""Messages with which a client gets the manifest of a model, and a node the files of a release.

    client  ManifestQuery(model)       ──► device     ──► ManifestFound and the manifest, or Refused
    node    ChunkQuery(sha256, offset) ──► controller ──► Chunk and its bytes, or NotHere

A node asks for only as many bytes at a time as its link carries, so that responses and heartbeats
do not wait behind whole files.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from drlctl.runtime.messages.common import Count, Name, Tagged

CHUNK_BYTES = 64 * 1024
"""Largest chunk.

It takes half a second on the slowest links of the shipped scenarios, and 5 ms at 100 Mbit/s.
"""
MAX_ASKED_CHUNKS = 24
"""Most chunks that a node waits for. They allow 125 Mbit/s at a round trip of 100 ms."""
MAX_FILE_BYTES = 1 << 30


Sha256 = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
FileBytes = Annotated[int, msgspec.Meta(ge=0, le=MAX_FILE_BYTES)]


class ManifestQuery(Tagged, kw_only=True):
    """Asks a device for the manifest of a model."""

    request_id: int
    model: Name


class ManifestFound(Tagged, kw_only=True):
    """The reply to ManifestQuery. One uint8 tensor follows, with the manifest as JSON."""

    request_id: int


class ChunkQuery(Tagged, kw_only=True):
    """Asks the controller for the bytes of a file from `offset` on."""

    sha256: Sha256
    offset: FileBytes
    max_bytes: Annotated[int, msgspec.Meta(ge=1, le=CHUNK_BYTES)] = CHUNK_BYTES
    done_bytes: Count = 0
    """How far the node's download of model files is once it has this chunk."""
    total_bytes: Count = 0
    """The size of that download; 0 for a file that is not a part of one."""


class Chunk(Tagged, kw_only=True):
    """The reply to ChunkQuery.

    One uint8 tensor follows: at most `max_bytes` of the file's `num_bytes`, from `offset` on.
    """

    sha256: Sha256
    offset: FileBytes
    num_bytes: FileBytes


class NotHere(Tagged, kw_only=True):
    """The reply to ChunkQuery: the file is missing or damaged."""

    sha256: Sha256


FileMessage = ManifestQuery | ManifestFound | ChunkQuery | Chunk | NotHere
