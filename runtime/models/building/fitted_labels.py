"""Labels of a model's examples for the classes of a training job.

The job's data stay on its clients. So the model's own examples calibrate, train and measure the
variants and exits of the new version.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import Examples

AGREEMENT = (
    "its accuracies are agreement with the trained network, because the model's data have classes"
    " that the training job lacked"
)
"""The note of a model whose examples were labelled by its own network."""


def renumber_labels(
    splits: Mapping[str, Examples], old: Sequence[str], new: Sequence[str]
) -> dict[str, Examples] | None:
    """The examples with labels that index `new` in place of `old`.

    The result is None if a label's class is not among the new ones.
    Without `old`, a class is called by its number.
    """
    labels = np.unique(np.concatenate([part.labels for part in splits.values()]))
    names = [old[label] if old else str(label) for label in labels]
    if not set(names) <= set(new):
        return None
    numbers = np.array([new.index(name) for name in names], dtype=np.int64)
    return {
        name: replace(part, labels=numbers[np.searchsorted(labels, part.labels)])
        for name, part in splits.items()
    }


def label_by_network(
    logits: Callable[[list[np.ndarray]], np.ndarray], splits: Mapping[str, Examples]
) -> dict[str, Examples]:
    """The examples with a network's predictions as labels.

    `logits`: the inputs of one request -> float32 [1, num_classes].
    """

    def predict_labels(part: Examples) -> np.ndarray:
        return np.array(
            [logits(part.inputs(index)).argmax() for index in range(len(part.labels))],
            dtype=np.int64,
        )

    return {name: replace(part, labels=predict_labels(part)) for name, part in splits.items()}
