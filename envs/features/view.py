"""Views: the features of an observation that an agent gets.

By default all, or some by name, or those that a class of the user computes.

A class of your own gets the cost model, has a Gymnasium `space`, and is called with N observations:

    class LinksOnly:
        def __init__(self, cost_model):
            self.space = spaces.Box(0, np.inf, (2,))

        def __call__(self, raw, features):  # RawState and Features
            return np.stack([raw.uplink_rate_bytes_per_s, raw.deadline_s],
            axis=1).astype(np.float32)
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import CANDIDATE_FIELDS, Encoder, Features, list_state_fields
from drlctl.envs.features.field import BOUND
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.errors import InvalidInput, describe_unknown_name


class View(Protocol):
    """Makes what the agent sees from N observations."""

    @property
    def space(self) -> spaces.Space[Any]:
        """The Gymnasium space of one observation."""

    def __call__(self, raw: RawState, features: Features) -> Any:
        """An array [N, ...], or a dictionary of such arrays.

        `raw` has physical units, `features` are scaled.
        """


ViewChoice = Sequence[str] | Callable[[CostModel], View] | None
"""Names of features, or a class that makes a View; None for all features as a dictionary."""


class AllFeatures:
    """All features, as a dictionary."""

    def __init__(self, cost_model: CostModel) -> None:
        self.space = Encoder(cost_model).space

    def __call__(self, raw: RawState, features: Features) -> dict[str, npt.NDArray[Any]]:
        """The feature arrays of N observations, under the names of the observation space."""
        return features.as_dict()


class FlatFeatures:
    """Features as one vector: those of the state, and then those of one candidate after the other."""

    def __init__(self, cost_model: CostModel, names: Sequence[str] = ()) -> None:
        """`names`: the features to use, by default all.

        Raises InvalidInput for a name that does not exist.
        """
        of_state = [field.name for field in list_state_fields(cost_model)]
        of_candidate = [field.name for field in CANDIDATE_FIELDS]
        for name in names:
            if name not in (*of_state, *of_candidate):
                raise InvalidInput(
                    describe_unknown_name("feature", name, (*of_state, *of_candidate))
                )
        self._state = [index for index, name in enumerate(of_state) if not names or name in names]
        self._candidate = [
            index for index, name in enumerate(of_candidate) if not names or name in names
        ]
        size = len(self._state) + cost_model.num_decisions * len(self._candidate)
        self.space = spaces.Box(-BOUND, BOUND, (size,), dtype=np.float32)
        candidate_fields = [CANDIDATE_FIELDS[index] for index in self._candidate]
        fields = [
            list_state_fields(cost_model)[index] for index in self._state
        ] + candidate_fields * cost_model.num_decisions
        low, high = np.array([(field.low, field.high) for field in fields], np.float32).T
        self.exact_space = spaces.Box(low, high)
        """The range of each feature.

        A saved agent whose observations lie outside was trained behind a wrapper.
        """

    def __call__(self, raw: RawState, features: Features) -> npt.NDArray[np.float32]:
        """The chosen features of N observations, float32 [N, size]."""
        candidates = features.candidates[:, :, self._candidate].reshape(len(features.state), -1)
        return np.concatenate((features.state[:, self._state], candidates), axis=1)


def make_view(cost_model: CostModel, choice: ViewChoice) -> View:
    """The view of this choice. Raises InvalidInput for an unknown feature."""
    if choice is None:
        return AllFeatures(cost_model)
    if callable(choice):
        return choice(cost_model)
    return FlatFeatures(cost_model, choice)
