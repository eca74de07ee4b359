"""The pretrained network for tau, a training job's local steps per round.

It decides for every network for requests that has none of its own. It knows nothing about a job but
the overhead of its last round, counted in local steps, and so fits any model and any link.
experiments/pretraining/tau.py trains it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from drlctl.agents.learned.network import Float32, ScoringNetwork
from drlctl.agents.learned.weight_files import load_weights
from drlctl.envs.features.names import FeatureNames
from drlctl.envs.observation_batch import JOB_ROW, RawState

TAU_WEIGHTS = Path(__file__).parents[1] / "pretrained-tau.safetensors"
TAU_FEATURES = FeatureNames(
    state=("log_overhead",), candidates=("overhead_share", "log_tau", "log_ratio")
)
SITE_TAUS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000)
"""The choices for a job that names none. Its server keeps a decided tau within its own limits."""
MAX_OVERHEAD_STEPS = 10_000.0
"""The largest overhead in the network's training. More counts as this much."""


def encode_taus(
    overhead_steps: NDArray[np.float64], taus: Sequence[int]
) -> tuple[Float32, Float32]:
    """The TAU_FEATURES of N jobs: the state [N, 1], and the candidates [N, taus, 3]."""
    overhead = np.minimum(overhead_steps, MAX_OVERHEAD_STEPS)[:, None]
    steps = np.broadcast_to(np.array(taus, np.float64), (len(overhead), len(taus)))
    candidates = [
        overhead / (overhead + steps),
        np.log(steps) / 4,
        np.log1p(steps / (1 + overhead)),
    ]
    return (np.log1p(overhead) / 4).astype(np.float32), np.stack(candidates, -1, dtype=np.float32)


def choose_default_taus(raw: RawState, taus: Sequence[int]) -> NDArray[np.int64]:
    """One of `taus` for each of N jobs. A job whose overhead is unknown keeps its present tau."""
    assert raw.job is not None, "a tau needs a training job"
    overhead_steps = raw.job[JOB_ROW["overhead_steps"]]
    state, candidates = encode_taus(overhead_steps, taus)
    logits = _load_network().compute_logits(state, candidates, np.ones(candidates.shape[:2], bool))
    present = raw.job[JOB_ROW["tau"]].astype(np.int64)
    return np.where(overhead_steps > 0, np.array(taus)[logits.argmax(axis=1)], present)


@cache
def _load_network() -> ScoringNetwork:
    return ScoringNetwork(*load_weights(TAU_WEIGHTS, TAU_FEATURES))
