"""The problems of a site, and the condition that each node reports.

drlctl/monitoring/health.py has the rules.
"""

from __future__ import annotations

from typing import Annotated, Literal, get_args

import msgspec

from drlctl.runtime.messages.common import Count

MAX_ERROR_CHARS = 500
Error = Annotated[str, msgspec.Meta(max_length=MAX_ERROR_CHARS)]
UNREACHED = "cannot connect to the {}; is it running, and is its port open?"
"""The text of a fault of the kind `link`, after the node's name.

It takes the peer, such as "cloud".
"""

ProblemKind = Literal[
    "down",
    "upgrade",
    "backup",
    "key",
    "requests",
    "restarts",
    "release",
    "membership",
    "disk",
    "link",
    "provider",
    "fallback",
    "limit",
    "goal",
    "drift",
]
PROBLEM_KINDS: tuple[ProblemKind, ...] = get_args(ProblemKind)
"""The worst first."""


class Problem(msgspec.Struct, frozen=True):
    """Something that the owner should know or fix."""

    kind: ProblemKind
    machine: str
    text: str
    """A sentence with the machine, the fault and the remedy."""
    is_starting: bool = False
    """Whether it is a usual stage of the machine's start, which has not yet lasted too long."""

    @property
    def topic(self) -> str:
        """A key that stays the same while the problem's figures change.

        It is the problem's kind, or a goal with its state.
        """
        if self.kind == "goal":
            # The text begins like "SLO violated on ...".
            return self.text.partition(" on ")[0]
        return self.kind

    @property
    def is_unreached_peer(self) -> bool:
        """Whether the machine has reported that it cannot connect to a peer."""
        return self.text.startswith(f"{self.machine} {UNREACHED.partition('{')[0]}")


class Condition(msgspec.Struct, frozen=True, array_like=True):
    """What only a node itself knows about its health."""

    instance: Annotated[str, msgspec.Meta(max_length=16)] = ""
    """A random id of the node's process."""
    membership: Count = 0
    """The number of the membership that it has applied; 0 outside a site."""
    faults: dict[ProblemKind, Error] = {}
    """The description of each kind of problem.

    It is the rest of a sentence that begins with the node's name.
    """
