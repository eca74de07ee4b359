"""Views: the features of an observation that an agent gets.

An agent gets the default features, which never change. It can also get all features, some by name,
or those that a class of your own computes from the default ones and the raw observation.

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
from drlctl.envs.features.names import FeatureNames, get_default_features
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


MakeView = Callable[[CostModel], View]
ViewChoice = Sequence[str] | MakeView | None
"""Names of features, or a class that makes a View; None for the default ones as a dictionary."""


class AllFeatures:
    """The view with all features as a dictionary, as drlctl's own networks see them.

    Later versions may add features to it. A saved agent keeps those of its training.

    Args:
        cost_model: The action set, which the environment passes.

    Example:
        >>> import drlctl, gymnasium
        >>> env = gymnasium.make("drlctl/OffloadSim-v2", scenario="calm", view=drlctl.AllFeatures)
        >>> env.observation_space["state"].shape
        (55,)
        >>> env.close()
    """

    def __init__(self, cost_model: CostModel) -> None:
        self.space = Encoder(cost_model).space

    def __call__(self, raw: RawState, features: Features) -> dict[str, npt.NDArray[Any]]:
        """The feature arrays of N observations, under the names of the observation space."""
        return features.as_dict()


class FlatFeatures:
    """Features as one vector: those of the state, and then those of each candidate in turn.

    Args:
        cost_model: The action set.
        names: The features to use.

    Raises:
        InvalidInput: A feature of that name does not exist.
    """

    def __init__(self, cost_model: CostModel, names: Sequence[str]) -> None:
        state_fields = list_state_fields(cost_model)
        known = tuple(field.name for field in (*state_fields, *CANDIDATE_FIELDS))
        for name in names:
            if name not in known:
                raise InvalidInput(describe_unknown_name("feature", name, known))

        self._state = _find_indices(state_fields, names)
        self._candidate = _find_indices(CANDIDATE_FIELDS, names)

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


class NarrowedView:
    """A view of only the features `known`. Others were added later, and would change its shapes."""

    def __init__(self, cost_model: CostModel, choice: MakeView | None, known: FeatureNames) -> None:
        present = list_feature_names(cost_model)
        self._columns = known.locate(present)
        self._taus = known.locate(present, of_taus=True).candidates
        self._inner = (choice or AllFeatures)(cost_model)

        self.space = self._inner.space
        if isinstance(self._inner, AllFeatures):
            parts = self._inner.space.items()
            self.space = spaces.Dict({name: self._narrow(name, part) for name, part in parts})

    def _narrow(self, name: str, space: spaces.Space[Any]) -> spaces.Space[Any]:
        if not isinstance(space, spaces.Box):  # a mask
            return space
        columns = self._taus if name == "taus" else getattr(self._columns, name)
        return spaces.Box(space.low[..., columns], space.high[..., columns], dtype=np.float32)

    def __call__(self, raw: RawState, features: Features) -> Any:
        """What the agent sees of N observations, which have all features."""
        known = features._replace(
            state=features.state[:, self._columns.state],
            candidates=features.candidates[:, :, self._columns.candidates],
            taus=None if features.taus is None else features.taus[:, :, self._taus],
        )
        return self._inner(raw, known)


def list_viewed_features(cost_model: CostModel, choice: ViewChoice) -> FeatureNames:
    """The features from which a view of this choice is made."""
    names_some = isinstance(choice, Sequence) and len(choice) > 0
    if choice is AllFeatures or names_some:
        return list_feature_names(cost_model)
    return get_default_features(has_job=cost_model.job is not None)


def make_view(cost_model: CostModel, choice: ViewChoice, known: FeatureNames | None = None) -> View:
    """The view of this choice. Raises InvalidInput for an unknown feature.

    `known` has the features of a stored agent's training.
    """
    known = known or list_viewed_features(cost_model, choice)
    if isinstance(choice, Sequence):
        return FlatFeatures(cost_model, choice or (*known.state, *known.candidates))
    if choice is AllFeatures and known == list_feature_names(cost_model):
        return AllFeatures(cost_model)
    return NarrowedView(cost_model, choice, known)
