"""The labelled examples of a model, and the results of its exits on them.

Both are stored in one file next to the manifest.
"""

from __future__ import annotations

import io
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import numpy as np
from numpy.lib.npyio import NpzFile

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import UnknownModel
from drlctl.runtime.media.images import Frame, ImageFiles, ImageSpec
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.storage.files import write_atomically

EXAMPLES_NAME = "examples.npz"
SPLITS = ("validation", "test")


class Examples(msgspec.Struct, frozen=True, kw_only=True):
    """One split of the data: inputs and labels."""

    images: np.ndarray | ImageFiles
    """The inputs, [N, 1, ...] with the dtype of the model's input.

    `images[i]` is the input of one request. Images are uint8 [N, 1, C, H, W]. Those that came as
    files are kept as files, and decoded when they are read.
    """
    labels: np.ndarray
    """int64 [N], indices of the manifest's classes; -1 without data.

    In training also [N, ...], one for each position.

    For other predictions than classes: the expected ones in their compact form
    (runtime/inference/quality.py), [N, ...].
    """
    further: tuple[np.ndarray, ...] = ()
    """The further inputs of a model with several, each like `images`."""

    @property
    def array(self) -> np.ndarray:
        """`images` as an array."""
        return np.asarray(self.images)

    @property
    def has_labels(self) -> bool:
        """Whether the correct predictions are known; those of random inputs are not."""
        return _are_known(self.labels)

    def select_rows(self, index: np.ndarray | slice) -> Examples:
        """Some of the examples."""
        return Examples(
            images=self.images[index],
            labels=self.labels[index],
            further=tuple(each[index] for each in self.further),
        )

    def inputs(self, index: int) -> list[np.ndarray]:
        """All inputs of one request, as the network needs them."""
        return [np.asarray(each[index]) for each in (self.images, *self.further)]

    def list_inputs(self) -> list[list[np.ndarray]]:
        """`inputs` of every example."""
        return [self.inputs(index) for index in range(len(self.labels))]

    def get_sent_inputs(self, index: int) -> list[np.ndarray]:
        """All inputs of one request, as a client sends them.

        An image file is sent as a tensor uint8 [number of bytes].
        """
        if isinstance(self.images, ImageFiles):
            return [np.frombuffer(self.images.files[index], np.uint8)]
        return self.inputs(index)

    def count_file_bytes(self) -> np.ndarray | None:
        """Size of each image file, int64 [N]; None if the inputs are tensors."""
        if isinstance(self.images, ImageFiles):
            return np.array([len(file) for file in self.images.files])
        return None


class ExitResults(msgspec.Struct, frozen=True, kw_only=True):
    """Results of one variant's exits on N examples."""

    correct: np.ndarray
    """uint8 [num_exits, N]: 1 where the exit is correct."""
    entropies: np.ndarray
    """float64 [num_exits, N]: normalised entropy of the logits (runtime/inference/early_exit.py).
    """
    checks: np.ndarray | None = None
    """A classifier's comparisons with the full model, float32 [num_exits, N].

    It is None if they were not stored. See runtime/inference/calibration.py.
    """


def load_examples(directory: Path, split: str) -> Examples:
    """A split, "validation" or "test".

    Raises UnknownModel if it is missing or the file is corrupt.
    """
    with _open_examples(directory) as arrays:
        images = arrays[f"{split}_images"]
        labels = arrays[f"{split}_labels"]
        if f"{split}_file_ends" in arrays:
            files = [part.tobytes() for part in np.split(images, arrays[f"{split}_file_ends"][:-1])]
            channels, height, width = arrays[f"{split}_frame"].tolist()[:3]
            spec = msgspec.json.decode(arrays[f"{split}_preprocessing"].tobytes(), type=ImageSpec)
            return Examples(
                images=ImageFiles(files, channels, Frame(height, width, spec)), labels=labels
            )
        further = tuple(arrays[name] for name in arrays if name.startswith(f"{split}_further_"))
        return Examples(images=images, labels=labels, further=further)


def has_labels(directory: Path, split: str) -> bool:
    """`Examples.has_labels` of a split, without loading its inputs.

    Raises UnknownModel like `load_examples`.
    """
    with _open_examples(directory) as arrays:
        return _are_known(arrays[f"{split}_labels"])


def _are_known(labels: np.ndarray) -> bool:
    # Only class numbers, [N], use -1 for an unknown prediction.
    return labels.ndim > 1 or bool(np.any(labels >= 0))


def has_results(directory: Path, split: str, variant: str) -> bool:
    """Whether the variant was measured on data. Its results stay if these are forgotten.

    Raises UnknownModel like `load_examples`.
    """
    with _open_examples(directory) as arrays:
        return f"correct_{split}_{variant}" in arrays


def load_exit_results(directory: Path, split: str, variant: str) -> ExitResults:
    """The results of the variant's exits on a split. Raises UnknownModel like `load_examples`."""
    with _open_examples(directory) as arrays:
        key = f"{split}_{variant}"
        return ExitResults(
            correct=arrays[f"correct_{key}"],
            entropies=arrays[f"entropies_{key}"],
            checks=arrays.get(f"checks_{key}"),
        )


def save_examples(
    directory: Path, examples: dict[str, Examples], results: dict[str, dict[str, ExitResults]]
) -> None:
    """Write splits, and the results of each variant's exits on them, for this user only."""
    arrays: dict[str, np.ndarray] = {}
    for split, part in examples.items():
        if isinstance(part.images, ImageFiles):
            files = part.images.files
            frame = part.images.frame
            arrays[f"{split}_images"] = np.frombuffer(b"".join(files), np.uint8)
            arrays[f"{split}_file_ends"] = np.cumsum([len(file) for file in files])
            arrays[f"{split}_frame"] = np.array([part.images.channels, frame.height, frame.width])
            arrays[f"{split}_preprocessing"] = np.frombuffer(
                msgspec.json.encode(frame.spec), np.uint8
            )
        else:
            arrays[f"{split}_images"] = part.images

        arrays[f"{split}_labels"] = part.labels
        arrays |= {f"{split}_further_{number}": each for number, each in enumerate(part.further)}
        for variant, of_variant in results[split].items():
            arrays[f"correct_{split}_{variant}"] = of_variant.correct
            arrays[f"entropies_{split}_{variant}"] = of_variant.entropies
            if of_variant.checks is not None:
                arrays[f"checks_{split}_{variant}"] = of_variant.checks

    content = io.BytesIO()
    np.savez_compressed(content, allow_pickle=False, **arrays)
    write_atomically(directory / EXAMPLES_NAME, content.getvalue())


def draw_examples(specs: Iterable[TensorSpec], num: int, rng: np.random.Generator) -> Examples:
    """`num` random requests for a model without data. `specs`: all its inputs."""
    first, *further = (np.stack([draw_tensor(spec, rng) for _ in range(num)]) for spec in specs)
    return Examples(images=first, labels=np.full(num, -1, dtype=np.int64), further=tuple(further))


def draw_tensor(spec: TensorSpec, rng: np.random.Generator) -> np.ndarray:
    """A random tensor with this shape and dtype: floats are standard normal, bytes uniform.

    Larger integers are 0 or 1, because they may be indices, for example of tokens.
    """
    dtype = np.dtype(spec.dtype)
    if dtype.kind == "f":
        return np.asarray(rng.standard_normal(spec.shape), dtype)
    lowest, highest = (
        (0, 1)
        if dtype.itemsize > 1 or dtype.kind == "b"
        else (np.iinfo(dtype).min, np.iinfo(dtype).max)
    )
    return np.asarray(rng.integers(lowest, highest, size=spec.shape, endpoint=True), dtype)


@contextmanager
def _open_examples(directory: Path) -> Iterator[NpzFile]:
    """The file of examples. Errors in the `with` block become UnknownModel."""
    path = directory / EXAMPLES_NAME
    try:
        with path.open("rb") as file, NpzFile(file, allow_pickle=False) as arrays:
            yield arrays
    except KeyError as exc:
        raise UnknownModel(f"{path} has no {exc}; the splits are {', '.join(SPLITS)}") from exc
    except (OSError, ValueError, EOFError, zipfile.BadZipFile, zlib.error) as exc:
        raise UnknownModel(
            f"cannot read the examples in {path}: {exc}; remove the folder to rebuild the model"
        ) from exc


# ----------------------------------------------------------------
# A sample of the examples, evenly spread over a split. Live systems, profiles and simulators draw
# the inputs of requests from it, so that a request has the same image everywhere. It is limited
# because a profile computes each example from every cut with every codec.

MAX_SAMPLE = 1000
"""Largest size of the sample.

The standard error of an accuracy of 90 % is then below one percentage point.
"""


def load_sample(directory: Path, split: str) -> Examples:
    """The sample of a split, at most MAX_SAMPLE examples.

    Raises UnknownModel like `load_examples`.
    """
    every = load_examples(directory, split)
    return every.select_rows(sample_indices(len(every.labels)))


def load_sample_results(directory: Path, split: str, variant: str) -> ExitResults:
    """The results of the variant's exits on the sample. Raises UnknownModel like `load_examples`.

    Without data, the last exit counts as always correct, and the others as always wrong.
    """
    if not has_results(directory, split, variant):
        correct = np.zeros(
            (len(load_manifest(directory).exit_ends), len(load_sample(directory, split).labels)),
            np.uint8,
        )
        correct[-1] = 1
        return ExitResults(correct=correct, entropies=1.0 - correct)

    every = load_exit_results(directory, split, variant)
    chosen = sample_indices(every.correct.shape[1])
    checks = None if every.checks is None else every.checks[:, chosen]
    return ExitResults(
        correct=every.correct[:, chosen], entropies=every.entropies[:, chosen], checks=checks
    )


def sample_indices(count: int, most: int = MAX_SAMPLE) -> np.ndarray:
    """Evenly spread indices in increasing order, int64 [min(count, most)].

    The even spread keeps a sample balanced if the data are sorted by class.
    """
    return np.linspace(0, count - 1, min(count, most)).round().astype(np.int64)
