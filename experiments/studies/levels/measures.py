"""The measurements of a level, with the same names for training and for inference."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.experiments.studies.fit.summary import FitSummary
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Outcome


class Measures(msgspec.Struct, frozen=True, kw_only=True):
    """The measurements of a whole training job, or of one request."""

    offloaded_bytes: float
    """Sent by the devices.  Training: by all.  Inference: mean per request."""
    num_links: int
    """Links that offloaded data crossed."""
    transfer_s: float
    """Training: of the slowest client, over all rounds.  Inference: median over requests, both ways."""
    compute_s: float
    """The same for computing, summed over the tiers."""
    device_joules: float
    """Modelled.  Training: all devices.  Inference: mean per request."""
    exposed: float
    """Privacy.  Training: bytes of raw examples that left their owner.  Inference: mean distance correlation of sent data and input."""
    wan_bytes: float
    """Both ways."""
    accuracy: float | None


class Served(msgspec.Struct, frozen=True, kw_only=True):
    """One request of a level, as in records.jsonl."""

    level: str
    request: int
    example: int
    """Index in the test examples."""
    correct: bool
    """False also without an answer."""
    leakage: float
    """Distance correlation of sent data and input: 0 nothing sent, 1 the input itself."""
    outcome: Outcome


class LevelSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a level."""

    key: str
    name: str
    trained: str
    """The training as text: `hierarchical, root cloud`."""
    placement: str
    """The label of the decision for all requests, without the model."""
    training: Measures
    inference: Measures
    latency_s: float
    """Median over answered requests."""
    requests: int
    failed: int
    served_accuracy: float
    """Accuracy of the served network on the test split; mean over the devices if each has its own network."""
    accuracy_range: tuple[float, float]
    """Lowest and highest accuracy over the devices' networks; equal if all have the same network."""


def training_measures(summary: FitSummary) -> Measures:
    """The measurements of a training job."""
    return Measures(
        offloaded_bytes=float(summary.uplink_up_bytes),
        num_links=(summary.uplink_up_bytes > 0) + (summary.wan_up_bytes > 0),
        transfer_s=summary.transfer_s,
        compute_s=summary.compute_s,
        device_joules=summary.device_joules,
        exposed=float(summary.raw_bytes),
        wan_bytes=float(summary.wan_up_bytes + summary.wan_down_bytes),
        accuracy=summary.accuracy,
    )


def inference_measures(served: Sequence[Served]) -> Measures:
    """The measurements of a level's requests; times are those of answered ones.  Raises InvalidInput if none was answered."""
    answered = [one.outcome for one in served if one.outcome.status == "ok"]
    if not answered:
        why = served[0].outcome.message or served[0].outcome.status if served else "there were no requests"
        raise InvalidInput(f"no request was answered: {why}")
    outcomes = [one.outcome for one in served]
    return Measures(
        offloaded_bytes=float(np.mean([outcome.link_bytes[0] for outcome in outcomes])),
        num_links=max(sum(count > 0 for count in outcome.link_bytes) for outcome in outcomes),
        transfer_s=float(np.median([sum(outcome.breakdown.transfer_s) for outcome in answered])),
        compute_s=float(np.median([sum(outcome.breakdown.compute_s) for outcome in answered])),
        device_joules=float(np.mean([outcome.energy_joules for outcome in outcomes])),
        exposed=float(np.mean([one.leakage for one in served])),
        wan_bytes=float(np.mean([outcome.link_bytes[1] + outcome.down_bytes[1] for outcome in outcomes])),
        accuracy=float(np.mean([one.correct for one in served])),
    )
