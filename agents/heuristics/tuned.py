"""Tuned rules as text: a name, a space, and the constants that a simulator has found.

So a device needs no simulator to run them.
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
"""Names of the rules that agents/tuning/rules.py tunes."""


class _Factors(msgspec.Struct, array_like=True):
    queue: QueueFactors
    fleet: FleetFactors | None
    load: LoadFactors | None = None


def format_tuned(rule: BatchPolicy) -> str:
    """The text of a tuned rule, such as `best-fixed fp32 x2 d0-e7`."""
    if isinstance(rule, QueuePrice):
        model = rule.cost_model
        factors: list[object] = [model.queue_factors, model.fleet_factors]
        if model.load_factors is not None:  # version 0.3.0 reads only the first two
            factors.append(model.load_factors)
        return f"{rule.name} {msgspec.json.encode(factors).decode()}"
    return f"{rule.name} {rule.decisions[0].label()}"


def parse_tuned(text: str, decisions: CostModel, action_set: CostModel) -> BatchPolicy:
    """The rule in a text from `format_tuned`.

    Raises InvalidDecision if its decision is not allowed, MsgspecError for invalid factors.
    """
    name, _, constants = text.partition(" ")
    if name == "best-fixed":
        return Static(
            name, select(decisions, lambda decision, _: decision.label() == constants, text)[0]
        )

    factors = msgspec.json.decode(constants, type=_Factors)
    return QueuePrice(
        replace(
            action_set,
            queue_factors=factors.queue,
            fleet_factors=factors.fleet,
            load_factors=factors.load,
        ),
        name,
    )
