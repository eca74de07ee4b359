"""The interface of all policies, heuristic and learned: an observation in, a decision out."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from drlctl.envs.observation_batch import RawState
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.messages import Decision, Observation, Outcome


class NoDecision(DrlctlError):
    """The policy cannot decide a request, so its caller must use another policy.

    Raise it from `Policy.decide` to leave a request to the fallback policy.

    Example:
        >>> import drlctl
        >>> class Undecided:
        ...     def __init__(self, decisions, action_set):
        ...         pass
        ...
        ...     def decide(self, observation):
        ...         raise drlctl.NoDecision("left to the fallback")
        >>> scenario = drlctl.load_scenario("calm", settings=["workload.num_requests=5"])
        >>> len(drlctl.simulate(scenario, Undecided))
        5
    """


class Policy(Protocol):
    """Decides where and how each request is computed.

    Decisions come from the cost model that the policy was made with. They use no tier that the
    observation marks as unreachable, unless the policy is static. After `reset(seed)` they depend
    only on the seed and on what the policy is given.

    A class of your own needs only `decide`. drlctl constructs it with two positional arguments.

    Args:
        decisions: The `CostModel` of all valid decisions.
        action_set: The `CostModel` of the action set: the at most 64 decisions among which learned
            policies choose.

    Example:
        >>> import drlctl
        >>> class FirstAction:
        ...     def __init__(self, decisions, action_set):
        ...         self.decision = action_set.decisions[0]
        ...
        ...     def decide(self, observation):
        ...         return self.decision
        >>> scenario = drlctl.load_scenario("calm", settings=["workload.num_requests=5"])
        >>> records = drlctl.simulate(scenario, FirstAction)
        >>> len(records)
        5
    """

    @property
    def name(self) -> str:
        """Its name in reports and on the command line."""

    def reset(self, seed: int) -> None:
        """Start an episode. Only policies that draw random numbers use the seed.

        Args:
            seed: The seed for the policy's random numbers in this episode.
        """

    def decide(self, observation: Observation) -> Decision:
        """Choose the partition points, exit, variant and codec for a request.

        Args:
            observation: The request, and what the device knows of the queues and links.

        Returns:
            One of the valid decisions.

        Raises:
            NoDecision: The policy cannot decide this request.
        """


@runtime_checkable
class LearningPolicy(Policy, Protocol):
    """A policy that also learns from the outcomes of an episode, live or simulated."""

    def observe(self, outcome: Outcome) -> None:
        """Called once for each request that ended, before the next decision."""


@runtime_checkable
class TauRule(Protocol):
    """Chooses the local steps per round (tau) of the training job beside the requests."""

    def reset(self, seed: int) -> None:
        """Start an episode."""

    def choose_taus(self, raw: RawState) -> NDArray[np.int64]:
        """One of the job's `taus` for the next observation of each of N episodes, [N].

        It is used only where a tau is due.
        """


class BatchPolicy(Policy, Protocol):
    """A policy without memory that can also decide many requests at once.

    This makes its evaluation in the simulator fast.
    """

    @property
    def decisions(self) -> tuple[Decision, ...]:
        """The decisions among which it chooses."""

    def choose(self, raw: RawState) -> NDArray[np.int64]:
        """Decide N observations as `decide` would, and return indices [N] into `decisions`."""


class Asker(NamedTuple):
    """A device that asks for a decision, in one of several episodes that run at once."""

    episode: int
    device: int


@runtime_checkable
class Agent(Protocol):
    """A user's policy that needs only a `RawState`, so that the compiled simulator can run it.

    Unlike a `BatchPolicy`, it may have a memory. It keeps one for each device of each episode.
    """

    decisions: tuple[Decision, ...]
    """The decisions among which it chooses."""
    decides_tau: bool
    """Whether its actions also have the tau of a training job."""
    takes_batches: bool
    """Whether it can play several episodes at once."""

    def start_episodes(self, seeds: Sequence[int], num_devices: int) -> None:
        """Start the episodes of these seeds."""

    def choose_for(
        self, raw: RawState, askers: Sequence[Asker]
    ) -> tuple[NDArray[np.int64], NDArray[np.int64] | None]:
        """Decide N observations: indices [N] into `decisions`, and taus [N] if it chooses them."""
