"""A short way to cut a graph."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import onnx

from drlctl.runtime.models.graph.cut_points import MAX_STAGES
from drlctl.runtime.models.graph.partition import find_stages, stage_at
from drlctl.runtime.models.graph.staged_graph import StagedGraph


def stage(
    model: onnx.ModelProto,
    after: Sequence[str] = (),
    max_stages: int = MAX_STAGES,
    examples: Sequence[np.ndarray] = (),
) -> StagedGraph:
    """The graph with the cuts that `find_stages` chooses."""
    return stage_at(model, find_stages(model, after, max_stages, examples)[1])
