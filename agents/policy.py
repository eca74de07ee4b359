"""The interface of all policies, heuristic and learned: an observation in, a decision out."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from drlctl.envs.observation_batch import RawState
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.messages import Decision, Observation, Outcome


class NoDecision(DrlctlError):
    """The policy cannot decide a request, and its caller must use another policy."""


class Policy(Protocol):
    """Decides one request at a time.

    Decisions come from the cost model that the policy was made with. They use no tier that the
    observation marks as unreachable, unless the policy is static. After `reset(seed)` they depend
    only on the seed and on what the policy is given.

    A class of your own needs only `decide`. drlctl constructs it with two CostModels: one of all
    valid decisions, and one of the action set, the at most 64 decisions among which learned
    policies choose.
    """

    @property
    def name(self) -> str:
        """Its name in reports and on the command line."""

    def reset(self, seed: int) -> None:
        """Start an episode. Only policies that draw random numbers use the seed."""

    def decide(self, observation: Observation) -> Decision:
        """Partition point, exit, variant and codec of the observed request.

        Raises NoDecision when the policy cannot decide.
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
    """A policy without memory that also decides many requests at once, which makes its evaluation
    in the simulator fast.
    """

    @property
    def decisions(self) -> tuple[Decision, ...]:
        """The decisions among which it chooses."""

    def choose(self, raw: RawState) -> NDArray[np.int64]:
        """Indices [N] into `decisions`, for N observations.

        `decide` would make the same decisions.
        """
