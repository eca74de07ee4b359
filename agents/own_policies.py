"""Loads and checks custom policies.

The command line names one as `module:Class`, `FILE.py:Class`, `AGENT.zip`, or by an entry point. A
package lists its policies in the entry points `drlctl.policies`.

The class, or a function, gets the same two cost models as the factories in `HEURISTICS`, and
returns an object with `decide(observation)`. If the object has `reset(seed)`, that is called before
each episode. If it has `observe(outcome)`, that is called for each request that has ended.

A function with one parameter instead maps an observation of the default environment to an action
(agents/wrappers/function.py).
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
"""The file suffix of a saved Stable-Baselines3 agent."""
GROUP = "drlctl.policies"
"""Group of the entry points."""
OwnPolicy = str | Callable[..., Any]
"""A policy class, a function from observation to action, or a name as on the command line."""


class CheckedPolicy:
    """Wraps a custom policy, and raises an error if one of its decisions is invalid.

    Without this check, a device would replace an invalid decision with its fallback's.
    """

    def __init__(
        self,
        name: str,
        factory: Callable[..., Any] | None,
        decisions: CostModel,
        action_set: CostModel,
    ) -> None:
        """Make the policy. If `factory` is None, it is looked up by `name` and imported.

        Raises InvalidInput if the factory is not found, fails, or returns no policy.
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
    """Whether `target` takes one observation, rather than the two cost models of a policy class."""
    if inspect.isclass(target):
        return False

    # A PyTorch module hides the parameters of its `forward` behind `*args`.
    parameters = inspect.signature(getattr(target, "forward", target)).parameters.values()
    required = [
        each
        for each in parameters
        if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)
        and each.default is each.empty
    ]
    return len(required) == 1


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
    """Return the factories of the custom policies among `names`, and of all installed ones.

    `names` are those that the user gave on the command line. Raises InvalidInput if one of them
    cannot be imported.
    """
    # A name may have a rule for tau after a comma, as in "greedy, adaptive tau".
    policies = sorted({name.partition(", ")[0] for name in names})
    if any(":" in name for name in policies):
        import_from_here()

    # A name with a space is a tuned heuristic with its constants (agents/heuristics/tuned.py), or
    # a published one with its server.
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
    """Return the factory of a built-in heuristic, or None for any other name.

    After a space, the name may have tuned constants, or a server as in "dads cloud".
    """
    heuristic, _, argument = name.partition(" ")
    if heuristic in TUNED_NAMES and argument:
        return partial(parse_tuned, name)
    if heuristic in ONE_SERVER and argument in get_args(Server):
        return lambda decisions, _: ONE_SERVER[heuristic](decisions, cast(Server, argument))
    return HEURISTICS.get(name)


def find_factory(name: str) -> Callable[..., Any]:
    """Return the factory of a heuristic, a saved agent, a custom class or an installed policy.

    Raises InvalidInput if there is none.
    """
    if heuristic := find_heuristic(name):
        return heuristic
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
