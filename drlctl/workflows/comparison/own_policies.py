"""Policies of the user's own, which the command line names as `module:Class`, `FILE.py:Class`, or by an entry point of a package.

The class, or a function, gets the same two cost models as those in `HEURISTICS`, and returns an object with `decide(observation)`.
If it also has `reset(seed)`, that is called before each episode.  A package names its policies in the entry points `drlctl.policies`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from importlib.metadata import entry_points
from typing import Any

from drlctl.agents.heuristics import HEURISTICS, HeuristicFactory
from drlctl.agents.policy import LearningPolicy, NoDecision, Policy
from drlctl.envs.cost.catalogue import MAX_DECISIONS, build_catalogue
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.errors import InvalidInput, unknown_name
from drlctl.runtime.factory import import_factory, import_from_here
from drlctl.runtime.messages import Decision, Observation, Outcome

log = logging.getLogger(__name__)

GROUP = "drlctl.policies"
"""Group of the entry points."""


class CheckedPolicy:
    """A policy whose decisions are checked, because a device replaces an invalid one by its fallback's."""

    def __init__(self, name: str, policy: Any, decisions: CostModel) -> None:
        self.name = name
        self.inner = policy
        self._decisions = decisions

    def reset(self, seed: int) -> None:
        """Start an episode."""
        if hasattr(self.inner, "reset"):
            self.inner.reset(seed)

    def decide(self, observation: Observation) -> Decision:
        """The policy's decision.  Raises InvalidDecision if it is not among the valid ones."""
        decision: Decision = self.inner.decide(observation)
        self._decisions.find(decision)
        return decision

    def observe(self, outcome: Outcome) -> None:
        """Pass the outcome on to a policy that learns."""
        if isinstance(self.inner, LearningPolicy):
            self.inner.observe(outcome)


class ServedPolicy(CheckedPolicy):
    """A checked policy in a controller, which goes on with the queue price when the policy fails."""

    def decide(self, observation: Observation) -> Decision:
        """The policy's decision.  Raises NoDecision for any error in it."""
        try:
            return super().decide(observation)
        except NoDecision:
            raise
        except Exception as exc:
            log.exception("%s failed for request %d, so the queue price decides it", self.name, observation.request_id)
            raise NoDecision(f"{self.name} raised {type(exc).__name__}: {exc}") from exc


def installed_policies() -> list[str]:
    """Sorted names of the policies that installed packages offer."""
    return sorted({point.name for point in entry_points(group=GROUP)})


def import_policies(names: Iterable[str]) -> dict[str, HeuristicFactory]:
    """The factories among the names that the user gave on the command line, and those of installed packages.

    Raises InvalidInput if one of the user's cannot be imported.
    """
    own = {name: _factory(name) for name in sorted({name.partition(", ")[0] for name in names if ":" in name})}
    return {name: partial(checked, name, own.get(name)) for name in (*installed_policies(), *own)}


def served_policy(name: str) -> Callable[[CostModel], Policy]:
    """A function that makes the policy of this name for a controller, from the cost model of all its decisions.

    Raises InvalidInput if there is none.
    """
    factory = HEURISTICS.get(name) or _factory(name)

    def make(decisions: CostModel) -> Policy:
        is_catalogue = decisions.num_decisions <= MAX_DECISIONS
        catalogue = decisions if is_catalogue else build_catalogue(decisions)
        return ServedPolicy(name, _make(name, factory, decisions, catalogue), decisions)

    return make


def _factory(name: str) -> Callable[..., Any]:
    """Import the factory of the user or of an installed package.  Raises InvalidInput if there is none."""
    if ":" in name:
        import_from_here()
        return import_factory(name)
    for point in entry_points(group=GROUP, name=name):
        return import_factory(point.value)
    known = [*HEURISTICS, *installed_policies()]
    raise InvalidInput(f"{unknown_name('policy', name, known)}; or name your own as module:Class or FILE.py:Class")


def checked(name: str, factory: Callable[..., Any] | None, decisions: CostModel, catalogue: CostModel) -> Policy:
    """The policy of a factory, with its decisions checked.  Without one, the package of this name is imported now."""
    return CheckedPolicy(name, _make(name, factory or _factory(name), decisions, catalogue), decisions)


def _make(name: str, factory: Callable[..., Any], decisions: CostModel, catalogue: CostModel) -> Any:
    try:
        policy = factory(decisions, catalogue)
    except Exception as exc:
        raise InvalidInput(f"{name}(decisions, catalogue) raised {type(exc).__name__}: {exc}") from exc
    if not callable(getattr(policy, "decide", None)):
        raise InvalidInput(f"{name} must return a policy with `decide`, got {type(policy).__name__}")
    return policy
