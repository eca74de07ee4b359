"""Views: the features of an observation that an agent gets.

An agent gets all features by default. It can also get some of them by name, or those that a class
of your own computes.

Such a class gets the cost model, has a Gymnasium `space`, and is called with N observations:

    class LinksOnly:
        def __init__(self, cost_model):
            self.space = spaces.Box(0, np.inf, (2,))

        def __call__(self, raw, features):  # RawState and Features
            columns = [raw.uplink_rate_bytes_per_s, raw.deadline_s]
            return np.stack(columns, axis=1).astype(np.float32)
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import (
    CANDIDATE_FIELDS,
    Encoder,
    Features,
    list_feature_names,
    list_state_fields,
)
from drlctl.envs.features.field import BOUND, Field
from drlctl.envs.features.names import FeatureNames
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
    """Features as one vector: those of the state, and then those of each candidate in turn.

    Args:
        cost_model: The action set.
        names: The features to use, by default all.

    Raises:
        InvalidInput: A feature of that name does not exist.
    """

    def __init__(self, cost_model: CostModel, names: Sequence[str] = ()) -> None:
        state_fields = list_state_fields(cost_model)
        known = tuple(field.name for field in (*state_fields, *CANDIDATE_FIELDS))
        for name in names:
            if name not in known:
                raise InvalidInput(describe_unknown_name("feature", name, known))

        chosen = names or known
        self._state = _find_indices(state_fields, chosen)
        self._candidate = _find_indices(CANDIDATE_FIELDS, chosen)

        fields = [state_fields[index] for index in self._state]
        fields += [CANDIDATE_FIELDS[index] for index in self._candidate] * cost_model.num_decisions
        self.space = spaces.Box(-BOUND, BOUND, (len(fields),), dtype=np.float32)
        low, high = np.array([(field.low, field.high) for field in fields], np.float32).T
        self.exact_space = spaces.Box(low, high)
        """The range of each feature.

        A saved agent whose observations lie outside was trained behind a wrapper.
        """

    def __call__(self, raw: RawState, features: Features) -> npt.NDArray[np.float32]:
        """The chosen features of N observations, float32 [N, size]."""
        candidates = features.candidates[:, :, self._candidate].reshape(len(features.state), -1)
        return np.concatenate((features.state[:, self._state], candidates), axis=1)


def _find_indices(fields: Sequence[Field], names: Sequence[str]) -> list[int]:
    return [index for index, field in enumerate(fields) if field.name in names]


class StoredView:
    """The view of a stored agent, which sees only the features that existed in its training."""

    def __init__(self, cost_model: CostModel, choice: ViewChoice, trained: FeatureNames) -> None:
        present = list_feature_names(cost_model)
        self._columns = trained.locate(present)
        self._taus = trained.locate(present, of_taus=True).candidates
        self._is_flat = choice is not None and not callable(choice)
        if choice is not None and not callable(choice):
            choice = choice or (*trained.state, *trained.candidates)
        self.inner = make_view(cost_model, choice)

        self.space = self.inner.space
        if choice is None:
            whole = Encoder(cost_model).space
            self.space = spaces.Dict({name: self._narrow(name, whole[name]) for name in whole})

    def _narrow(self, name: str, space: spaces.Space[Any]) -> spaces.Space[Any]:
        if not isinstance(space, spaces.Box):  # a mask
            return space
        columns = self._taus if name == "taus" else getattr(self._columns, name)
        return spaces.Box(space.low[..., columns], space.high[..., columns], dtype=np.float32)

    def __call__(self, raw: RawState, features: Features) -> Any:
        """What the agent sees of N observations, which have all features."""
        if self._is_flat:  # it selects by name itself
            return self.inner(raw, features)

        known = features._replace(
            state=features.state[:, self._columns.state],
            candidates=features.candidates[:, :, self._columns.candidates],
            taus=None if features.taus is None else features.taus[:, :, self._taus],
        )
        return self.inner(raw, known)


def make_view(cost_model: CostModel, choice: ViewChoice) -> View:
    """The view of this choice. Raises InvalidInput for an unknown feature."""
    if choice is None:
        return AllFeatures(cost_model)
    if callable(choice):
        return choice(cost_model)
    return FlatFeatures(cost_model, choice)
