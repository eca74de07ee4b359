"""Examples uploaded by clients, at the server of a centralised job.

A client sends its examples in chunks. Each chunk names the index of its `first` example, and the
`total` that the client has. The examples are stored from the first on without a gap. With a folder,
every chunk is a file, so a restarted server resumes the uploads.
"""

from __future__ import annotations

from pathlib import Path
from urllib.parse import quote, unquote

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load, save

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.storage.files import write_atomically
from drlctl.runtime.training.common.tasks import Held

SUFFIX = ".examples.safetensors"


class ReceivedExamples:
    """Examples by client. `like` has examples of the same job, for checks of shape and dtype."""

    def __init__(self, like: Examples, num_classes: int, folder: Path | None) -> None:
        self._like = like
        self._num_classes = num_classes
        self._folder = folder
        self._chunks: dict[str, list[Examples]] = {}
        self._totals: dict[str, int] = {}
        if folder is not None and folder.is_dir():
            for path in sorted(folder.iterdir()):
                if path.is_dir():
                    self._read(path)

    def count_held(self, client: str) -> Held:
        """Number of examples received from a client, and its total."""
        num = sum(len(chunk.labels) for chunk in self._chunks.get(client, ()))
        return Held(num=num, total=self._totals.get(client, 0))

    def count_all_held(self) -> dict[str, Held]:
        """The numbers of received and of all examples, for each client that has sent some."""
        return {client: self.count_held(client) for client in self._chunks}

    def add(self, client: str, first: int, total: int, chunk: Examples) -> int:
        """Store a chunk if it is the next one.

        Returns the number of new bytes, 0 for any other chunk.

        If the client's total has changed, its data have changed, and its old examples are dropped.
        Raises InvalidTensor for another shape or dtype, OSError if the disk is full.
        """
        self._check(chunk, first, total)
        if self._totals.get(client, total) != total:
            self._forget(client)
        if first != self.count_held(client).num:
            return 0
        if self._folder is not None:
            tensors = {"images": chunk.array, "labels": chunk.labels, "total": np.array(total)}
            write_atomically(
                self._folder / _make_folder_name(client) / f"{first}{SUFFIX}", save(tensors)
            )

        self._chunks.setdefault(client, []).append(chunk)
        self._totals[client] = total
        return chunk.array.nbytes + chunk.labels.nbytes

    def join_examples(self, clients: tuple[str, ...]) -> Examples:
        """All examples of these clients, in this order."""
        chunks = [chunk for client in clients for chunk in self._chunks[client]]
        return Examples(
            images=np.concatenate([chunk.images for chunk in chunks]),
            labels=np.concatenate([chunk.labels for chunk in chunks]),
        )

    def _check(self, chunk: Examples, first: int, total: int) -> None:
        images = chunk.images
        labels = chunk.labels
        like = self._like.images
        if (
            images.dtype != like.dtype
            or images.shape[1:] != like.shape[1:]
            or labels.dtype != np.int64
        ):
            raise InvalidTensor(
                f"expected examples {like.dtype}{list(like.shape[1:])} with int64 labels, "
                f"got {images.dtype}{list(images.shape[1:])} with {labels.dtype}"
            )
        if labels.shape != images.shape[:1] or not labels.size or first + labels.size > total:
            raise InvalidTensor(
                f"{images.shape[:1]} images and {labels.shape} labels from index {first} do not fit"
                f" into {total} examples"
            )
        if not 0 <= labels.min() <= labels.max() < self._num_classes:
            raise InvalidTensor(
                f"labels must be in 0..{self._num_classes - 1}, got {labels.min()}..{labels.max()}"
            )
        if images.dtype.kind == "f" and not np.isfinite(images).all():
            raise InvalidTensor("examples have infinities or NaN")

    def _forget(self, client: str) -> None:
        self._chunks.pop(client, None)
        self._totals.pop(client, None)
        if self._folder is not None:
            for path in (self._folder / _make_folder_name(client)).glob(f"*{SUFFIX}"):
                path.unlink(missing_ok=True)

    def _read(self, path: Path) -> None:
        """Load the chunks up to the first missing or unreadable one.

        The client sends the rest again.
        """
        client = unquote(path.name)
        while (file := path / f"{self.count_held(client).num}{SUFFIX}").is_file():
            try:
                tensors = load(file.read_bytes())
                chunk = Examples(images=tensors["images"], labels=tensors["labels"])
                total = int(tensors["total"])
                self._check(chunk, self.count_held(client).num, total)
            except SafetensorError, KeyError, TypeError, InvalidTensor:
                return
            self._chunks.setdefault(client, []).append(chunk)
            self._totals[client] = total


def _make_folder_name(client: str) -> str:
    """Turn a client's name into a folder name that cannot point outside the job's folder.

    It has no slashes, and no leading dot.
    """
    name = quote(client, safe="")
    if name.startswith("."):
        return f"%2E{name[1:]}"
    return name
