"""The network of a job: create and evaluate it."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.messages import FitJob
from drlctl.runtime.models.networks.factories import make_network

EVALUATION_BATCH = 256


def make_job_network(job: FitJob) -> nn.Module:
    """The job's network with its initial weights. Raises InvalidModel."""
    return make_network(job.network.factory, job.network.arguments, job.seed)


def evaluate_network(network: nn.Module, examples: Examples) -> tuple[float, float]:
    """(accuracy, mean cross entropy) of the last exit."""
    network.eval()
    right = 0
    loss = 0.0
    with torch.no_grad():
        for start in range(0, len(examples.labels), EVALUATION_BATCH):
            labels = torch.from_numpy(examples.labels[start : start + EVALUATION_BATCH])
            outputs = network(torch.from_numpy(examples.array[start : start + EVALUATION_BATCH, 0]))
            logits = outputs[-1] if isinstance(outputs, (list, tuple)) else outputs
            right += int((logits.argmax(dim=1) == labels).sum())
            loss += float(functional.cross_entropy(logits, labels, reduction="sum"))
    return right / len(examples.labels), loss / len(examples.labels)
