"""Policies of the user's own, which the command line names as `module:Class`, `FILE.py:Class`,
`AGENT.zip`, or by an entry point.

The class, or a function, gets the same two cost models as those in `HEURISTICS`, and returns an
object with `decide(observation)`. If it also has `reset(seed)`, that is called before each episode.
If it has `observe(outcome)`, that gets each ended request. A function with one parameter maps an
observation of the default environment to an action (agents/wrappers/function.py). A package names
its policies in the entry points `drlctl.policies`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from importlib.metadata import entry_points
from typing import Any, cast, get_args

from drlctl.agents.heuristics import HEURISTICS, ONE_SERVER, HeuristicFactory
from drlctl.agents.heuristics.selection import Server
from drlctl.agents.heuristics.tuned import TUNED_NAMES, parse_tuned
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.config.factories import import_factory, import_from_here
from drlctl.runtime.errors import InvalidInput, describe_unknown_name
from drlctl.runtime.host.extras import require
from drlctl.runtime.messages import Decision, Observation, Outcome

AGENT_SUFFIX = ".zip"
"""End of the file of an agent of Stable-Baselines3."""
GROUP = "drlctl.policies"
"""Group of the entry points."""
OwnPolicy = str | Callable[..., Any]
"""A policy class, a function from observation to action, or the name of a policy as on the command
line.
"""


class CheckedPolicy:
    """A policy whose decisions are checked, because a device replaces an invalid one by its
    fallback's.
    """

    def __init__(
        self,
        name: str,
        factory: Callable[..., Any] | None,
        decisions: CostModel,
        action_set: CostModel,
    ) -> None:
        """Make the policy.

        If `factory` is None, it is looked up by `name` and imported now. Raises InvalidInput.
        """
        self.name = name
        self._decisions = decisions
        factory = factory or find_factory(name)
        if is_function(factory):
            from drlctl.agents.wrappers.function import make_default_policy  # it imports Gymnasium

            factory = partial(make_default_policy, factory)
        try:
            self.inner = factory(decisions, action_set)
        except InvalidInput as exc:
            raise InvalidInput(f"{name}: {exc}") from exc
        except Exception as exc:
            raise InvalidInput(
                f"{name}(decisions, action_set) raised {type(exc).__name__}: {exc}"
            ) from exc
        if not callable(getattr(self.inner, "decide", None)):
            raise InvalidInput(
                f"{name} must return a policy with `decide`, got {type(self.inner).__name__}"
            )

    def reset(self, seed: int) -> None:
        """Start an episode."""
        if hasattr(self.inner, "reset"):
            self.inner.reset(seed)

    def decide(self, observation: Observation) -> Decision:
        """The policy's decision. Raises InvalidDecision if it is not among the valid ones."""
        decision: Decision = self.inner.decide(observation)
        self._decisions.find(decision)
        return decision

    def observe(self, outcome: Outcome) -> None:
        """Pass the outcome on to a policy that learns."""
        if hasattr(self.inner, "observe"):
            self.inner.observe(outcome)


def is_function(target: Callable[..., Any]) -> bool:
    """Whether it takes one observation, and not the two cost models of a policy class."""
    if inspect.isclass(target):
        return False
    # A module of PyTorch hides its parameters behind `*args`.
    parameters = inspect.signature(getattr(target, "forward", target)).parameters.values()
    positional = [
        each
        for each in parameters
        if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)
    ]
    return sum(each.default is each.empty for each in positional) == 1


def resolve_own(target: OwnPolicy) -> Callable[..., Any]:
    """The class or function, which is imported if `target` is a name. Raises InvalidInput."""
    if callable(target):
        return target
    import_from_here()
    return find_factory(target)


def make_trainings(
    name: str, targets: Sequence[OwnPolicy], decisions: CostModel, action_set: CostModel
) -> list[CheckedPolicy]:
    """One policy for each training seed.

    Raises InvalidInput if there is none, or if two are known to differ in more than the seed.
    """
    if not targets:
        raise InvalidInput(f"{name} has no policy; give one for each training seed")
    policies = [
        CheckedPolicy(name, resolve_own(target), decisions, action_set) for target in targets
    ]

    first, *others = (getattr(policy.inner, "training_settings", {}) for policy in policies)
    different = {
        key for other in others for key in {*first, *other} if first.get(key) != other.get(key)
    }
    if different:
        raise InvalidInput(
            f"the training seeds of {name} must have the same settings, but differ in"
            f" {', '.join(sorted(different))}; give each configuration its own name"
        )
    return policies


def list_installed_policies() -> list[str]:
    """Sorted names of the policies that installed packages offer."""
    return sorted({point.name for point in entry_points(group=GROUP)})


def import_policies(names: Iterable[str]) -> dict[str, HeuristicFactory]:
    """The factories among the names that the user gave on the command line, and those of installed
    packages.

    Raises InvalidInput if one of the user's cannot be imported.
    """
    # A name may have a rule for tau after a comma, as in "greedy, adaptive tau".
    policies = sorted({name.partition(", ")[0] for name in names})
    if any(":" in name for name in policies):
        import_from_here()

    # A name with a space is a tuned rule with its constants (agents/heuristics/tuned.py), or a
    # published one with its server.
    own = {
        name: find_factory(name)
        for name in policies
        if ":" in name or " " in name or name.endswith(AGENT_SUFFIX)
    }
    return {
        name: partial(CheckedPolicy, name, own.get(name))
        for name in (*list_installed_policies(), *own)
    }


def find_heuristic(name: str) -> HeuristicFactory | None:
    """The factory of a rule that comes with drlctl, also with its tuned constants or its server.

    The result is None for any other name.
    """
    rule, _, constants = name.partition(" ")
    if rule in TUNED_NAMES and constants:
        return partial(parse_tuned, name)
    if rule in ONE_SERVER and constants in get_args(Server):
        return lambda decisions, _: ONE_SERVER[rule](decisions, cast(Server, constants))
    return HEURISTICS.get(name)


def find_factory(name: str) -> Callable[..., Any]:
    """The factory of a named rule, an agent, a class of the user or of an installed package.

    Raises InvalidInput if there is none.
    """
    if rule := find_heuristic(name):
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
    raise InvalidInput(
        f"{describe_unknown_name('policy', name, known)}; or name your own as module:Class,"
        " FILE.py:Class or AGENT.zip"
    )
