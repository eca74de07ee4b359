"""An answer as plain values, for JSON."""

from __future__ import annotations

from drlctl.client.answers import Answer
from drlctl.frontends.inference_protocol import encode_outputs
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import BOXES, CLASS, LABELS


def report_findings(answer: Answer, manifest: Manifest) -> dict[str, object]:
    """The classes or objects, or the outputs of another kind of model, and the parts of the input that the model did not get."""
    if manifest.answer in (CLASS, LABELS, BOXES):
        outputs = {}
    else:
        outputs = {"outputs": encode_outputs(answer.tensors, None, manifest).described}
    return {
        "answer": answer.answer,
        "confidence": answer.confidence,
        "classes": answer.classes,
        "objects": answer.objects,
        "notes": answer.notes,
        **outputs,
    }


def report_computation(answer: Answer) -> dict[str, str | float | bool]:
    """Where, how and how fast the answer was computed.  A repeated answer has no decision."""
    outcome = answer.outcome
    decision = outcome.decision
    return {
        "status": outcome.status,
        "exact": answer.exact,
        "produced_by": answer.produced_by,
        "computed_on": answer.computed_on,
        "variant": decision.variant if decision is not None else "",
        "decision": decision.label() if decision is not None else "",
        "decided_by": outcome.decided_by,
        "reused": outcome.reused,
        "latency_s": outcome.latency_s,
        "uplink_bytes": outcome.link_bytes[0],
        "emulated": answer.emulated,
    }
