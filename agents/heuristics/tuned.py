"""Tuned heuristics as text: a name, a space, and the constants that a simulator has found.

With this text, a device needs no simulator to run them.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.selection import Static, select
from drlctl.agents.policy import BatchPolicy
from drlctl.envs.cost.model import CostModel
from drlctl.envs.scenario import FleetFactors, LoadFactors, QueueFactors

TUNED_NAMES = ("best-fixed", "queue-price-tuned")
"""Names of the heuristics that agents/tuning/rules.py tunes."""


class _Factors(msgspec.Struct, array_like=True):
    queue: QueueFactors
    fleet: FleetFactors | None
    load: LoadFactors | None = None


def format_tuned(heuristic: BatchPolicy) -> str:
    """The text of a tuned heuristic, such as `best-fixed fp32 x2 d0-e7`."""
    if not isinstance(heuristic, QueuePrice):
        return f"{heuristic.name} {heuristic.decisions[0].label()}"

    model = heuristic.cost_model
    factors = _Factors(model.queue_factors, model.fleet_factors, model.load_factors)
    return f"{heuristic.name} {msgspec.json.encode(factors).decode()}"


def parse_tuned(text: str, decisions: CostModel, action_set: CostModel) -> BatchPolicy:
    """Make the heuristic that a text from `format_tuned` describes.

    Raises InvalidDecision if its decision is not allowed, MsgspecError for invalid factors.
    """
    name, _, constants = text.partition(" ")
    if name == "best-fixed":
        matching = select(decisions, lambda decision, _: decision.label() == constants, text)
        return Static(name, matching[0])

    factors = msgspec.json.decode(constants, type=_Factors)
    tuned = replace(
        action_set,
        queue_factors=factors.queue,
        fleet_factors=factors.fleet,
        load_factors=factors.load,
    )
    return QueuePrice(tuned, name)
