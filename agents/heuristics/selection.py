"""Functions that select decisions from a cost model, and a policy with one fixed decision.

A cost model lists decisions with their times, bytes and errors. A decision's `cuts` (p, q) put the
stages before p on the device, those from p to q on the edge, and the rest in the cloud. Its `exit`
says where the network stops.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Literal

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from drlctl.envs.cost.model import CostModel
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.messages import Decision, Observation
from drlctl.runtime.transport.codecs import is_for_images

Server = Literal["edge", "cloud"]
"""The one server that a published heuristic uses."""
FULL_VARIANT = "fp32"
"""The only variant that the published heuristics and the static policies use."""
MAX_ACCURACY_LOSS = 0.01
"""The most accuracy that an image format may lose, for published heuristics and static policies."""


class Static:
    """Returns the same decision for every request, even if it uses an unreachable tier."""

    def __init__(self, name: str, decision: Decision) -> None:
        self.name = name
        self.decision = decision
        self.decisions = (decision.to_candidate(),)

    def reset(self, seed: int) -> None:
        """Does nothing, because the policy is deterministic."""

    def choose(self, raw: RawState) -> NDArray[np.int64]:
        """Zeros [N], the index of the fixed decision."""
        return np.zeros(len(raw), np.int64)

    def decide(self, observation: Observation) -> Decision:
        """The fixed decision."""
        return self.decision


def find_pinned_decision(policy: object) -> Decision | None:
    """The one decision of a baseline that stands for serving without drlctl; else None."""
    if isinstance(policy, Static) and policy.decision.pin is not None:
        return policy.decision
    return None


def select(
    cost_model: CostModel, keep: Callable[[Decision, int], bool], what: str
) -> tuple[Decision, ...]:
    """Return the decisions for which `keep(decision, end)` is true.

    Args:
        cost_model: The decisions to select from.
        keep: Gets a decision, and the number of stages up to its exit.
        what: Describes the wanted decisions in the error message.

    Raises:
        InvalidDecision: No decision is kept.
    """
    found = tuple(
        decision
        for decision in cost_model.decisions
        if keep(decision, cost_model.exit_ends[decision.exit])
    )
    if not found:
        raise InvalidDecision(
            f"none of the {cost_model.num_decisions} decisions for model {cost_model.model!r} is"
            f" suitable for {what}"
        )
    return found


def select_single_cuts(
    cost_model: CostModel, exits: Sequence[int], server: Server, name: str
) -> CostModel:
    """Restrict the cost model to fp32 decisions that split the model between device and `server`.

    They have a single partition point, and one of these `exits`. An image can be sent in every
    accurate format. Raises InvalidDecision, with the policy's `name`, if there is no such decision.
    """

    def is_suitable(decision: Decision, end: int) -> bool:
        edge_stop = end if server == "edge" else decision.cuts[0]
        return is_plain(decision) and decision.exit in exits and decision.cuts[1] == edge_stop

    found = select(cost_model, is_suitable, f"{name} (fp32, one cut between device and {server})")
    return cost_model.restrict(
        [each for decision in found for each in list_accurate_formats(cost_model, decision)]
    )


def list_accurate_formats(cost_model: CostModel, plain: Decision) -> list[Decision]:
    """List the decision `plain` in each image format that loses at most MAX_ACCURACY_LOSS.

    The unchanged image is one of these formats. The published heuristics have no codecs, and
    without this choice they would send much more than a learned policy.
    """
    # Once the device has computed a stage, it sends no image.
    if plain.cuts[0] > 0:
        return [plain]

    codecs = dict.fromkeys(
        decision.codec for decision in cost_model.decisions if is_for_images(decision.codec)
    )
    encoded = [replace(plain, codec=codec) for codec in codecs]
    options = cost_model.restrict(
        [plain, *(decision for decision in encoded if decision in cost_model)]
    )

    errors = options.mean("expected_error")
    max_error = errors[0] + MAX_ACCURACY_LOSS
    return [
        decision
        for decision, error in zip(options.decisions, errors, strict=True)
        if error <= max_error
    ]


def is_plain(decision: Decision) -> bool:
    """Whether the decision is for fp32 without codec, early exit and cascade."""
    return (
        decision.variant == FULL_VARIANT
        and decision.codec == "identity"
        and not (decision.early_exit or decision.first)
    )
