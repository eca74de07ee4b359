"""The candidate scorer's forward pass in numpy, so that inference does not need torch.

    hidden_1[k] = act(state @ state_weight.T + state_bias
                      + asinh(ZOOM * candidates[k]) @ candidate_weight.T)
    hidden_2[k] = act(hidden_1[k] @ hidden_weight.T + hidden_bias)
    prices[k]   = exp(hidden_2[k] @ output_weight.T + output_bias)
    logit[k]    = -prices[k] @ candidates[k]                                    masked: MASKED_LOGIT

So the network puts a price on each feature of a candidate. Unlike a single output, this sum still
tells candidates apart whose times are a thousandth of those in training. asinh is a logarithm that
also takes 0 and negative numbers. The first layer's product with the state is computed once for all
K candidates. `agents/training/scoring.py` is the same function in torch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Literal, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from drlctl.envs.features.names import Columns

Float32 = NDArray[np.float32]

MASKED_LOGIT = -1e9
"""Logit of candidates that are not allowed.

It is finite, so that softmax and entropy stay defined.
"""
ZOOM = 20.0
MAX_LOG_PRICE = 15.0
"""With it, every allowed candidate scores above MASKED_LOGIT."""
NO_LOG_PRICE = -2 * MAX_LOG_PRICE
"""A feature with this price changes no score of float32."""

Activation = Literal["tanh", "relu"]


class NetworkShape(msgspec.Struct, frozen=True, kw_only=True):
    """Layer sizes and activation of the candidate scorer."""

    state_size: int
    candidate_size: int
    hidden_size: int
    activation: Activation = "relu"

    def list_tensor_shapes(self) -> dict[str, tuple[int, ...]]:
        """Shapes of the scorer's float32 tensors, sorted by name."""
        hidden = self.hidden_size
        return {
            "candidate_weight": (hidden, self.candidate_size),
            "hidden_bias": (hidden,),
            "hidden_weight": (hidden, hidden),
            "output_bias": (self.candidate_size,),
            "output_weight": (self.candidate_size, hidden),
            "state_bias": (hidden,),
            "state_weight": (hidden, self.state_size),
        }


class Weights(NamedTuple):
    """The shape and the tensors of a candidate scorer."""

    shape: NetworkShape
    arrays: Mapping[str, Float32]
    """At least the tensors of `shape.list_tensor_shapes()`."""

    def widen(self, columns: Columns) -> Weights:
        """The same function of more features. It reads only `columns`, and ignores the others."""
        shape = msgspec.structs.replace(
            self.shape, state_size=columns.state_size, candidate_size=columns.candidate_size
        )
        sizes = shape.list_tensor_shapes()
        arrays = {name: np.zeros(size, np.float32) for name, size in sizes.items()}
        arrays["output_bias"].fill(NO_LOG_PRICE)

        places: dict[str, Any] = {
            "state_weight": np.s_[:, columns.state],
            "candidate_weight": np.s_[:, columns.candidates],
            "output_weight": np.s_[columns.candidates, :],
            "output_bias": np.s_[columns.candidates,],
        }
        for name, array in arrays.items():
            array[places.get(name, ...)] = self.arrays[name]
        return Weights(shape, arrays)


def price_first_feature(shape: NetworkShape) -> Weights:
    """Make weights that prefer the candidate whose first feature is least.

    That is the cheapest decision, or the tau of the first round.
    """
    arrays = {name: np.zeros(size, np.float32) for name, size in shape.list_tensor_shapes().items()}
    arrays["output_bias"][1:] = NO_LOG_PRICE
    return Weights(shape, arrays)


class ScoringNetwork:
    """Scores candidates."""

    def __init__(self, shape: NetworkShape, arrays: Mapping[str, Float32]) -> None:
        """`arrays` are copied. They have the names and shapes of `shape.list_tensor_shapes()`."""
        self.shape = shape
        self._state_weight = np.ascontiguousarray(arrays["state_weight"].T)
        self._state_bias = arrays["state_bias"].copy()
        self._candidate_weight = np.ascontiguousarray(arrays["candidate_weight"].T)
        self._hidden_weight = np.ascontiguousarray(arrays["hidden_weight"].T)
        self._hidden_bias = arrays["hidden_bias"].copy()
        self._output_weight = np.ascontiguousarray(arrays["output_weight"].T)
        self._output_bias = arrays["output_bias"].copy()
        self._activate: Callable[..., Float32] = np.tanh

        # The maximum of two arrays is faster than that with a number.
        if shape.activation == "relu":
            self._activate = partial(np.maximum, np.zeros(shape.hidden_size, np.float32))

    def compute_logits(
        self, state: Float32, candidates: Float32, mask: NDArray[np.generic]
    ) -> Float32:
        """Score the K candidates of an observation. Only allowed ones pass through the network.

        For N observations, the arguments and the result have a leading axis N.

        Args:
            state: [S] the features of the state.
            candidates: [K, F] the features of each candidate.
            mask: [K] the action mask, which is 0 for a candidate that is not allowed.

        Returns:
            The logits [K].
        """
        terms = self.price_features(state, candidates, mask)
        scores = np.empty(mask.shape, np.float32)
        scores.fill(MASKED_LOGIT)
        scores[mask.nonzero()] = -np.add.reduce(terms, axis=1)
        return scores

    def price_features(
        self, state: Float32, candidates: Float32, mask: NDArray[np.generic]
    ) -> Float32:
        """[A, F]: each feature of the A allowed candidates, times its price.

        The arguments are those of `compute_logits`.
        """
        allowed = mask.nonzero()
        features = candidates[allowed]

        first = np.arcsinh(ZOOM * features).dot(self._candidate_weight)
        # `allowed[:-1]` is the observation of each allowed candidate, or () if there is only one.
        first += (state.dot(self._state_weight) + self._state_bias)[allowed[:-1]]

        second = self._activate(first, out=first).dot(self._hidden_weight)
        second += self._hidden_bias
        log_prices = self._activate(second, out=second).dot(self._output_weight) + self._output_bias
        terms: Float32 = np.exp(np.minimum(log_prices, MAX_LOG_PRICE)) * features
        return terms
