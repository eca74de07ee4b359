"""Segments: the parts of a model that a node loads and runs.

A model is cut into consecutive stages. An exit is a point at which it can answer, and its head is
the layers that give that prediction. A variant is a form of the model, such as fp32 or int8. A
graph is the ONNX file of a segment. The graphs of a variant share one file of large weights. A node
may run a segment as a chain of single stages, and `list_sessions` names the graphs that it then
needs.
"""

from __future__ import annotations

from collections.abc import Container

import msgspec

from drlctl.runtime.artifacts.manifest import Manifest, StoredFile, name_segment
from drlctl.runtime.messages import Tier


class Segment(msgspec.Struct, frozen=True, kw_only=True):
    """Stages [start, stop) of a variant, and the head of `exit` if it is set."""

    model: str
    variant: str
    start: int
    stop: int
    exit: int | None


def list_files(manifest: Manifest, tier: Tier, absent: Container[str] = ()) -> list[StoredFile]:
    """The graphs and weights that a tier needs for all variants but the absent ones.

    Each file is listed once.
    """
    files: dict[str, StoredFile] = {}
    for info in (info for name, info in manifest.variants.items() if name not in absent):
        segments = manifest.list_segments(tier, early_exit=bool(info.exit_thresholds))
        keys = {
            name_segment(*part) for segment in segments for part in info.list_sessions(*segment)
        }
        # Faster than its stages, if it can share their weights.
        keys.add(name_segment(*manifest.whole_segment))
        for key in sorted(keys & info.segments.keys()):
            graph = info.segments[key]
            files[graph.sha256] = graph
            if graph.weights and info.weights is not None:
                files[info.weights.sha256] = info.weights
    return list(files.values())
