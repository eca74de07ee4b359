"""An answer as plain values, for JSON."""

from __future__ import annotations

from drlctl.system.answers import Answer


def findings(answer: Answer) -> dict[str, object]:
    """What the model has found, and the parts of the input that it did not get."""
    return {
        "answer": answer.answer,
        "confidence": answer.confidence,
        "classes": answer.classes,
        "objects": answer.objects,
        "notes": answer.notes,
    }


def circumstances(answer: Answer) -> dict[str, str | float | bool]:
    """Where, how and how fast the answer was computed.  A repeated answer has no decision."""
    outcome = answer.outcome
    decision = outcome.decision
    return {
        "computed_on": answer.computed_on,
        "variant": decision.variant if decision is not None else "",
        "decision": decision.label() if decision is not None else "",
        "decided_by": outcome.decided_by,
        "reused": outcome.reused,
        "latency_s": outcome.latency_s,
        "uplink_bytes": outcome.link_bytes[0],
        "emulated": answer.emulated,
    }
