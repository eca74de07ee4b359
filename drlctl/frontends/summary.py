"""A response as plain values, for JSON."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.client.responses import InferenceResponse
from drlctl.frontends.inference_protocol import encode_outputs
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import BOXES, CLASS, CLASS_MAP, LABELS


class ClassArea(msgspec.Struct, frozen=True):
    """A class in a segmenter's map, and its share of the pixels."""

    name: str
    """Its number if the model has no names."""
    number: int
    share: float


def list_areas(class_map: np.ndarray, classes: Sequence[str]) -> list[ClassArea]:
    """The classes in a map, the largest first."""
    numbers, counts = np.unique(class_map, return_counts=True)
    names = dict(enumerate(classes))
    areas = [
        ClassArea(names.get(number, str(number)), number, count / class_map.size)
        for number, count in zip(numbers.tolist(), counts.tolist(), strict=True)
    ]
    return sorted(areas, key=lambda area: -area.share)


def report_findings(
    response: InferenceResponse, manifest: Manifest, *, with_outputs: bool = False
) -> dict[str, object]:
    """What the model has found: classes or objects, or else its outputs and the image's placement.

    The `notes` name the parts of the input that the model did not get. A list of texts has all
    that for each text, in `items`. `with_outputs` adds the outputs to classes and objects too.
    """
    if response.items:
        items = [
            report_findings(one, manifest, with_outputs=with_outputs) for one in response.items
        ]
        return {"items": items}

    if manifest.prediction_type in (CLASS, LABELS, BOXES) and not with_outputs:
        outputs: dict[str, object] = {}
    else:
        outputs = {
            "outputs": encode_outputs(response.tensors, None, manifest).described,
            "placement": response.placement,
        }
    if manifest.is_segmenter and CLASS_MAP in response.tensors:
        outputs["areas"] = list_areas(response.tensors[CLASS_MAP], manifest.classes)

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
