"""The action spaces of the environments, which know what their actions mean.

Stable-Baselines3 saves the space with an agent. Its attribute `meaning` lets drlctl load that file
(agents/wrappers/agent.py). `feature_names` and `wrappers` say what the agent has seen. Saved agents
import the classes of this module, so they keep their names and their module.

Libraries compare spaces before they give an agent another environment. Two of these spaces are
equal only if they also have the same meaning. A space without one is compared by its size.
"""

from __future__ import annotations

import zlib
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.view import ViewChoice, list_viewed_features
from drlctl.envs.wrapper_record import WrapperRecord
from drlctl.runtime.errors import InvalidDecision


class _WithMeaning:
    """Adds the meaning to the comparison and to the text of a space."""

    def __eq__(self, other: object) -> bool:
        means_same = not hasattr(other, "meaning") or _describe(self) == _describe(other)
        return means_same and super().__eq__(other)

    __hash__ = None  # type: ignore[assignment]  # as in Gymnasium's spaces

    def __repr__(self) -> str:
        """Libraries print two unequal spaces in their errors, so the texts must differ too."""
        decisions, taus, view = _describe(self)
        checksum = zlib.crc32(msgspec.json.encode([decisions, taus]))
        seen = "" if view is None else f", view={view}"
        return f"{super().__repr__().removesuffix(')')}, decisions=#{checksum:08x}{seen})"


class DecisionSpace(_WithMeaning, spaces.Discrete):
    """The index of a request's decision."""


class DecisionAndTauSpace(_WithMeaning, spaces.MultiDiscrete):
    """The index of a request's decision, and that of the training job's tau."""


def make_action_space(cost_model: CostModel, view: ViewChoice) -> spaces.Space[Any]:
    """Make the action space of one request: its decision, and the tau of a training job if any."""
    space: spaces.Space[Any] = DecisionSpace(cost_model.num_decisions)
    if cost_model.job is not None:
        space = DecisionAndTauSpace([cost_model.num_decisions, len(cost_model.job.taus)])
    vars(space)["meaning"] = (cost_model.decisions, cost_model.job, view)
    vars(space)["feature_names"] = msgspec.to_builtins(list_viewed_features(cost_model, view))
    vars(space)["wrappers"] = WrapperRecord()
    return space


def check_action(space: spaces.Space[Any], action: object) -> npt.NDArray[np.int64]:
    """Convert an action, or those of a vector environment, to an array.

    Raises InvalidDecision unless it is in the space.
    """
    indices = np.asarray(action)
    if indices.dtype.kind not in "iu" or indices not in space:
        raise InvalidDecision(f"expected an action of integers in {space}, got {action!r}")
    return indices


def _describe(space: Any) -> tuple[Any, Any, Any]:
    """The decisions, the taus and the view of a space, in a form that survives pickling."""
    decisions, job, view = space.meaning
    if callable(view):
        view = getattr(view, "__name__", type(view).__name__)
    elif view is not None:
        view = sorted(set(view))  # the order of the names has no effect
    return decisions, None if job is None else job.taus, view
