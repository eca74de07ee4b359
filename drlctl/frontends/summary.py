"""A response as plain values, for JSON."""

from __future__ import annotations

from drlctl.client.responses import InferenceResponse
from drlctl.frontends.inference_protocol import encode_outputs
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import BOXES, CLASS, LABELS


def report_findings(response: InferenceResponse, manifest: Manifest) -> dict[str, object]:
    """What the model has found: classes or objects, or else its outputs and the image's placement.

    The `notes` name the parts of the input that the model did not get. A list of texts has all
    that for each text, in `items`.
    """
    if response.items:
        return {"items": [report_findings(item, manifest) for item in response.items]}

    if manifest.prediction_type in (CLASS, LABELS, BOXES):
        outputs: dict[str, object] = {}
    else:
        outputs = {
            "outputs": encode_outputs(response.tensors, None, manifest).described,
            "placement": response.placement,
        }

    return {
        "prediction": response.prediction,
        "confidence": response.confidence,
        "classes": response.classes,
        "objects": response.objects,
        "notes": response.notes,
        **outputs,
    }


def report_computation(response: InferenceResponse) -> dict[str, str | float | bool]:
    """Where, how and how fast the response was computed. A repeated response has no decision."""
    outcome = response.outcome
    decision = outcome.decision
    return {
        "status": outcome.status,
        "exact": response.exact,
        "produced_by": response.produced_by,
        "computed_on": response.computed_on,
        **({"neighbour": outcome.route} if outcome.is_on_neighbour else {}),
        "variant": decision.variant if decision is not None else "",
        "decision": decision.label() if decision is not None else "",
        "decided_by": outcome.decided_by,
        "reused": outcome.reused,
        "latency_s": outcome.latency_s,
        "uplink_bytes": outcome.link_bytes[0],
        "emulated": response.emulated,
    }
