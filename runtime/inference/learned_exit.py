"""The exit that a device learns from its own traffic: kernel ridge regression from cheap features to the full model's logits.

The features are the mean and the deviation of each channel, at two depths of the cheapest variant.
All logits teach more than the best class alone (Hinton et al., "Distilling the knowledge in a neural network", 2015).
The constants were chosen on photographs of the Grocery Store data set; `python -m benchmarks.learned_exit` shows their effect.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping

import numpy as np

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.inference.calibration import WINDOW, Calibration

RIDGE = 0.02
MAX_EXAMPLES, MAX_EXAMPLES_BYTES = 1500, 16 << 20
"""The newest examples that are kept. The time of a fit grows with the cube of their number, and is about 0.3 s for the most."""
FIRST_FIT_AFTER = 50
MIN_NEW, MIN_NEW_SHARE = 25, 0.05
"""The head is fitted again once this number and this share of the examples are new."""
NUM_RECENT_CLASSES, MIN_REPEATED_SHARE = 100, 0.3
"""Traffic is narrow if this share of the recent examples has a class that occurs again among them (Good, Biometrika 40, 1953).
It is about 0.7 for 81 products, and 0.1 for ImageNet."""
LARGEST_HALF = float(np.finfo(np.float16).max)


class KernelHead:
    """A fitted head. Any thread may call it."""

    def __init__(self, features: np.ndarray, logits: np.ndarray) -> None:
        """`features`: float32 [N, F]. `logits`: the full model's, [N, C]."""
        deviation = features.std(axis=0)
        self._mean = features.mean(axis=0)
        self._scale = deviation + deviation.mean() + np.finfo(np.float32).eps  # damps channels that hardly vary
        self._examples = self._normalise(features)

        kernel = self._compute_kernel(self._examples)
        kernel[np.diag_indices_from(kernel)] += RIDGE
        self._weights = np.linalg.solve(kernel, logits.astype(np.float32))

    def __call__(self, features: np.ndarray) -> np.ndarray:
        """Features float32 [N, F] -> logits float32 [N, C]."""
        logits: np.ndarray = self._compute_kernel(self._normalise(features)) @ self._weights
        return logits

    def _normalise(self, features: np.ndarray) -> np.ndarray:
        scaled: np.ndarray = features - self._mean
        scaled /= self._scale
        scaled /= np.maximum(np.linalg.norm(scaled, axis=1, keepdims=True), np.finfo(np.float32).tiny)
        return scaled

    def _compute_kernel(self, directions: np.ndarray) -> np.ndarray:
        """The Gaussian kernel between unit vectors and the examples."""
        kernel: np.ndarray = directions @ self._examples.T
        kernel -= 1
        return np.exp(kernel, out=kernel)


class LearnedExit:
    """The examples, head and calibration of one model version and tenant. It keeps features and logits, but no input."""

    def __init__(self, num_features: int, num_classes: int) -> None:
        self.head: KernelHead | None = None
        self.calibration = Calibration()
        """Its checks compare a head with requests that it has not learned from."""
        self._num_features = num_features
        self._width = num_features + num_classes
        self.capacity = max(FIRST_FIT_AFTER, min(MAX_EXAMPLES, MAX_EXAMPLES_BYTES // (2 * self._width)))
        self._examples: deque[np.ndarray] = deque(maxlen=self.capacity)
        """Each is float16, with the features and then the logits."""
        self._classes: deque[int] = deque(maxlen=NUM_RECENT_CLASSES)
        self._num_new = 0

    @property
    def num_examples(self) -> int:
        """The number of examples that are kept."""
        return len(self._examples)

    @property
    def is_traffic_narrow(self) -> bool:
        """Whether classes recur often enough to learn them. That is assumed until there are examples to judge by."""
        counts = Counter(self._classes)
        num_repeated = sum(count for count in counts.values() if count > 1)
        return len(self._classes) < FIRST_FIT_AFTER or num_repeated >= MIN_REPEATED_SHARE * len(self._classes)

    @property
    def needs_fit(self) -> bool:
        """Whether enough examples are new."""
        return self.num_examples >= FIRST_FIT_AFTER and self._num_new >= max(MIN_NEW, MIN_NEW_SHARE * self.num_examples)

    @property
    def fit_bytes(self) -> int:
        """The memory that a fit needs: three copies of the examples, the kernel, and two copies of that in double precision."""
        return self.num_examples * (3 * 4 * self._width + (4 + 2 * 8) * self.num_examples)

    def add_example(self, features: np.ndarray, logits: np.ndarray) -> None:
        """Keep the features [F] of a request, and the full model's logits [C]. Values that float16 cannot hold are left out."""
        example = np.concatenate([features, logits])
        if np.all(np.abs(example) <= LARGEST_HALF):
            self._examples.append(example.astype(np.float16))
            self._classes.append(int(logits.argmax()))
            self._num_new += 1

    def fit(self) -> None:
        """Replace the head by one for the present examples."""
        self._num_new = 0
        table = np.array(self._examples, np.float32)
        self.head = KernelHead(table[:, : self._num_features], table[:, self._num_features :])

    def to_arrays(self) -> dict[str, np.ndarray]:
        """All that `restore` needs."""
        calibration = self.calibration
        return {
            "examples": np.array(self._examples, np.float16).reshape(-1, self._width),
            "checks": np.array(calibration.checks.copy(), np.float32),
            "margins": np.array(calibration.margins.copy(), np.float32),
        }

    def restore(self, arrays: Mapping[str, np.ndarray]) -> None:
        """Take the arrays of `to_arrays`. The head then needs a fit. Raises InvalidInput if they are not of this model."""
        if arrays.keys() != {"examples", "checks", "margins"}:
            raise InvalidInput(f"expected examples, checks and margins, got {sorted(arrays)}")
        examples, checks, margins = arrays["examples"], arrays["checks"], arrays["margins"]
        fits = examples.shape[1:] == (self._width,) and all(each.ndim == 1 and len(each) <= WINDOW for each in (checks, margins))
        if not fits or not all(np.isfinite(each).all() for each in arrays.values()):
            raise InvalidInput(f"expected finite examples of {self._width} values each, got the shape {examples.shape}")

        for example in examples:
            self.add_example(example[: self._num_features], example[self._num_features :])
        self.calibration = Calibration(checks.tolist(), margins.tolist())
