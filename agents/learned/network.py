"""The candidate scorer's forward pass in numpy, so that inference does not need torch.

    hidden_1[k] = act(state @ state_weight.T + state_bias + root(candidates[k]) @ candidate_weight.T)
    hidden_2[k] = act(hidden_1[k] @ hidden_weight.T + hidden_bias)
    logit[k]    = hidden_2[k] @ output_weight - kappa * root(prior_cost[k])      masked: MASKED_LOGIT

A decision's `prior_cost` is its queue price above the best one's, and `kappa` is its learned weight.  With an `output_weight` of 0, the
scorer therefore ranks the candidates as the queue price does.
`root` is the square root with the argument's sign.  It enlarges the small differences between good candidates, and shrinks large ones.
The first layer's product with the state is computed once for all K candidates.  `agents/training/scoring.py` is the same function in torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

Float32 = NDArray[np.float32]

MASKED_LOGIT = -1e9
"""Logit of candidates that are not allowed.  It is finite, so that softmax and entropy stay defined."""

Activation = Literal["tanh", "relu"]


class NetworkShape(msgspec.Struct, frozen=True, kw_only=True):
    """Layer sizes and activation of the candidate scorer."""

    state_size: int
    candidate_size: int
    hidden_size: int
    activation: Activation = "relu"
    prior_index: int
    """Column of the candidates' features with the prior cost: an estimate of the cost, minus that of the cheapest allowed candidate."""

    def list_tensor_shapes(self) -> dict[str, tuple[int, ...]]:
        """Shapes of the scorer's float32 tensors, sorted by name."""
        hidden = self.hidden_size
        return {
            "candidate_weight": (hidden, self.candidate_size),
            "hidden_bias": (hidden,),
            "hidden_weight": (hidden, hidden),
            "kappa": (),
            "output_weight": (hidden,),
            "state_bias": (hidden,),
            "state_weight": (hidden, self.state_size),
        }


class Weights(NamedTuple):
    """The shape and the tensors of a candidate scorer."""

    shape: NetworkShape
    arrays: Mapping[str, Float32]
    """At least the tensors of `shape.list_tensor_shapes()`."""


class ScoringNetwork:
    """Scores candidates.  Not thread-safe, because it reuses its work arrays."""

    def __init__(self, shape: NetworkShape, arrays: Mapping[str, Float32]) -> None:
        """`arrays` are copied.  They have the names and shapes of `shape.list_tensor_shapes()`."""
        self.shape = shape
        self._state_weight = np.ascontiguousarray(arrays["state_weight"].T)
        self._state_bias = arrays["state_bias"].copy()
        self._candidate_weight = np.ascontiguousarray(arrays["candidate_weight"].T)
        self._hidden_weight = np.ascontiguousarray(arrays["hidden_weight"].T)
        self._hidden_bias = arrays["hidden_bias"].copy()
        self._output_weight = arrays["output_weight"].copy()
        self._kappa = np.float32(float(arrays["kappa"]))
        self._activate: np.ufunc | None = np.tanh if shape.activation == "tanh" else None
        self._work = self._allocate(1)
        self._zeros = np.zeros_like(self._work[0])

    def compute_logits(self, state: Float32, candidates: Float32, mask: NDArray[np.generic]) -> Float32:
        """One observation: state [S], candidates [K, F], mask [K] (0: not allowed) -> logits [K]."""
        if len(candidates) != len(self._work[0]):
            self._work = self._allocate(len(candidates))
        first, second = self._work
        candidates = _take_root(candidates)
        np.matmul(candidates, self._candidate_weight, out=first)
        np.add(first, state @ self._state_weight + self._state_bias, out=first)
        self._apply_activation(first)
        np.matmul(first, self._hidden_weight, out=second)
        np.add(second, self._hidden_bias, out=second)
        self._apply_activation(second)
        scores = second @ self._output_weight - self._kappa * candidates[:, self.shape.prior_index]
        scores[mask == 0] = MASKED_LOGIT
        return scores

    def compute_logits_batch(self, state: Float32, candidates: Float32, mask: NDArray[np.generic]) -> Float32:
        """Many observations: state [N, S], candidates [N, K, F], mask [N, K] -> logits [N, K]."""
        rows = _take_root(candidates).reshape(mask.size, -1)  # one large product is faster than N small ones
        first = rows @ self._candidate_weight
        by_state = first.reshape(*mask.shape, -1)  # [N, K, hidden]; a view, so the next line changes `first`
        by_state += (state @ self._state_weight + self._state_bias)[:, None, :]
        self._apply_activation(first)
        second = first @ self._hidden_weight
        second += self._hidden_bias
        self._apply_activation(second)
        scores = (second @ self._output_weight - self._kappa * rows[:, self.shape.prior_index]).reshape(mask.shape)
        scores[mask == 0] = MASKED_LOGIT
        return scores

    def _apply_activation(self, values: Float32) -> None:
        if self._activate is not None:
            self._activate(values, out=values)
        else:
            if self._zeros.shape != values.shape:  # the maximum of two arrays is three times as fast as that with a number
                self._zeros = np.zeros_like(values)
            np.maximum(values, self._zeros, out=values)

    def _allocate(self, num_candidates: int) -> tuple[Float32, Float32]:
        shape = (num_candidates, self.shape.hidden_size)
        return np.empty(shape, np.float32), np.empty(shape, np.float32)


def _take_root(values: Float32) -> Float32:
    roots: Float32 = np.sqrt(np.abs(values))
    return np.copysign(roots, values, out=roots)
