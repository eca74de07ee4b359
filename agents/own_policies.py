"""Policies of the user's own, which the command line names as `module:Class`, `FILE.py:Class`, `AGENT.zip`, or by an entry point.

The class, or a function, gets the same two cost models as those in `HEURISTICS`, and returns an object with `decide(observation)`.
If it also has `reset(seed)`, that is called before each episode.  If it has `observe(outcome)`, that gets each ended request.
A package names its policies in the entry points `drlctl.policies`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from importlib.metadata import entry_points
from typing import Any

from drlctl.agents.heuristics import HEURISTICS, HeuristicFactory
from drlctl.agents.heuristics.tuned import TUNED_NAMES, parse_tuned
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.errors import InvalidInput, describe_unknown_name
from drlctl.runtime.extras import require
from drlctl.runtime.factory import import_factory, import_from_here
from drlctl.runtime.messages import Decision, Observation, Outcome

AGENT_SUFFIX = ".zip"
"""End of the file of an agent of Stable-Baselines3."""
GROUP = "drlctl.policies"
"""Group of the entry points."""


class CheckedPolicy:
    """A policy whose decisions are checked, because a device replaces an invalid one by its fallback's."""

    def __init__(self, name: str, factory: Callable[..., Any] | None, decisions: CostModel, catalogue: CostModel) -> None:
        """Make the policy.  If `factory` is None, it is looked up by `name` and imported now.  Raises InvalidInput."""
        self.name = name
        self._decisions = decisions
        factory = factory or find_factory(name)
        try:
            self.inner = factory(decisions, catalogue)
        except Exception as exc:
            raise InvalidInput(f"{name}(decisions, catalogue) raised {type(exc).__name__}: {exc}") from exc
        if not callable(getattr(self.inner, "decide", None)):
            raise InvalidInput(f"{name} must return a policy with `decide`, got {type(self.inner).__name__}")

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
        if hasattr(self.inner, "observe"):
            self.inner.observe(outcome)


def list_installed_policies() -> list[str]:
    """Sorted names of the policies that installed packages offer."""
    return sorted({point.name for point in entry_points(group=GROUP)})


def import_policies(names: Iterable[str]) -> dict[str, HeuristicFactory]:
    """The factories among the names that the user gave on the command line, and those of installed packages.

    Raises InvalidInput if one of the user's cannot be imported.
    """
    # A name may have a rule for tau after a comma, as in "greedy, adaptive tau".
    policies = sorted({name.partition(", ")[0] for name in names})
    if any(":" in name for name in policies):
        import_from_here()
    # A name with a space is a tuned rule with its constants (agents/heuristics/tuned.py).
    own = {name: find_factory(name) for name in policies if ":" in name or " " in name or name.endswith(AGENT_SUFFIX)}
    return {name: partial(CheckedPolicy, name, own.get(name)) for name in (*list_installed_policies(), *own)}


def find_rule(name: str) -> HeuristicFactory | None:
    """The factory of a rule that comes with drlctl, or of a tuned one with its constants; None for any other name."""
    rule, _, constants = name.partition(" ")
    if rule in TUNED_NAMES and constants:
        return partial(parse_tuned, name)
    return HEURISTICS.get(name)


def find_factory(name: str) -> Callable[..., Any]:
    """The factory of a named rule, an agent, a class of the user or of an installed package.  Raises InvalidInput if there is none."""
    if rule := find_rule(name):
        return rule
    if name.endswith(AGENT_SUFFIX):
        require("train")
        from drlctl.agents.wrappers.agent import load_agent

        return load_agent(name)
    if ":" in name:
        return import_factory(name)
    for point in entry_points(group=GROUP, name=name):
        return import_factory(point.value)
    known = [*HEURISTICS, *list_installed_policies()]
    raise InvalidInput(f"{describe_unknown_name('policy', name, known)}; or name your own as module:Class, FILE.py:Class or AGENT.zip")
