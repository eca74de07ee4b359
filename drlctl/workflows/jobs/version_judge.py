"""Compare versions of a model on this host, for a job that divides one data set.

Needs the `train` extra.
"""

from __future__ import annotations

from pathlib import Path

from safetensors.torch import load_file

from drlctl.runtime.messages import FitJob, VersionOutcomes
from drlctl.runtime.training.common.network import (
    compute_logits,
    count_outcomes,
    load_weights,
    make_job_network,
)
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.federated.versions import VersionComparison, compare_versions
from drlctl.runtime.training.model import build_model_job


class VersionJudge:
    """Compares new weights with each accepted version on the job's held-out data.

    The first version is the job's model.
    """

    def __init__(self, job: FitJob) -> None:
        """Raises InvalidDataset, and like `build_model_job`."""
        self._job = job
        self._held_back = load_job_data(job).test
        self._network = make_job_network(job)
        load_weights(self._network, *build_model_job(job).start)
        self._logits = compute_logits(self._network, self._held_back)
        self._accepted = [(self._logits, job.model_facts.new_classes)]

    def compare(self, weights: Path) -> VersionComparison:
        """Compare a state dict with the last accepted version.

        If it does harm against an earlier version, the result is that comparison instead. That way,
        a class cannot be lost in many small steps.
        """
        self._network.load_state_dict(load_file(weights))
        self._logits = compute_logits(self._network, self._held_back)
        for old, new_classes in self._accepted:
            outcomes = count_outcomes(old, self._logits, self._held_back.labels, new_classes)
            comparison = compare_versions(self._job, VersionOutcomes(outcomes.tolist()))
            if comparison.harms:
                break
        return comparison

    def accept(self) -> None:
        """Record that the weights that were compared last are in use now."""
        self._accepted.append((self._logits, []))
