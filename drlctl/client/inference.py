"""Decisions as text, the model that a device serves, and the steps of a request's latency.

The text `int8 x1 d2-e5` means the variant int8 up to exit 1. The device computes the stages before
2, the edge those from 2 to before 5, and the cloud the rest. With `x<1`, an earlier exit may answer
if it is confident. A further word names the codec for the links. `int8 x0 then fp32 x1 d0-e5` is a
cascade.
"""

from __future__ import annotations

import re

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidDecision, InvalidInput, UnknownModel
from drlctl.runtime.messages import TIERS, Decision, Outcome, StatusReport

FIRST_STEP = r"(?:(?P<first>\S+) x(?P<first_exit>\d+) then )?"
LABEL = re.compile(
    FIRST_STEP
    + r"(?P<variant>\S+) x(?P<early><?)(?P<exit>\d+) d(?P<p>\d+)-e(?P<q>\d+)(?: (?P<codec>\S+))?"
)
"""A decision as text, as written by `Decision.label`."""


def parse_decision(text: str, manifest: Manifest) -> Decision:
    """Read the text that `Decision.label` writes.

    Raises InvalidDecision or UnknownModel for one that the model cannot carry out.
    """
    match = LABEL.fullmatch(" ".join(text.split()))
    if match is None:
        raise InvalidDecision(
            "a decision is written like 'int8 x1 d2-e5': variant, exit, and the ends of device and"
            f" edge; got {text!r}"
        )

    decision = Decision(
        model=manifest.model,
        variant=match["variant"],
        cuts=(int(match["p"]), int(match["q"])),
        exit=int(match["exit"]),
        early_exit=bool(match["early"]),
        codec=match["codec"] or "identity",
        first=(match["first"], int(match["first_exit"])) if match["first"] else None,
    )
    manifest.check(decision)
    return decision


def get_served_model(status: StatusReport, address: str) -> str:
    """The first model of the device at `address`.

    Raises InvalidInput for another node, UnknownModel for a device without models.
    """
    if status.tier != "device":
        raise InvalidInput(
            f"requests are sent to a device, but {address} is {status.name!r}, a node of the"
            f" {status.tier}"
        )
    if not status.models:
        raise UnknownModel(f"the device at {address} serves no model: start its node with one")
    return status.models[0]


def list_latency_steps(outcome: Outcome) -> list[tuple[str, float]]:
    """(name, seconds) of each step of the breakdown that took time, in order."""
    breakdown = outcome.breakdown
    rows = [
        ("client", breakdown.client_s),
        ("preprocess", breakdown.preprocess_s),
        ("decision", breakdown.decision_s),
    ]
    for index, tier in enumerate(TIERS):
        rows += [
            (f"{tier} reuse", breakdown.reuse_s[index]),
            (f"{tier} queue", breakdown.queue_s[index]),
            (f"{tier} compute", breakdown.compute_s[index]),
            (f"{tier} codec", breakdown.codec_s[index]),
            (f"{tier} serialise", breakdown.serialise_s[index]),
        ]
        if index < len(breakdown.transfer_s):
            rows.append((("uplink", "wan")[index] + " transfer", breakdown.transfer_s[index]))

    rows.append(("postprocess", breakdown.postprocess_s))
    return [(name, seconds) for name, seconds in rows if seconds > 0]
