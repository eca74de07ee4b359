"""The trainer for a node's role in a job. Needs the `train` extra, so the training thread imports this module when a job starts.

A trainer has a node's networks and data, and its answer to `Prepare` as `prepared`. It has a method for each task of its role
(`ANSWERS` in worker.py), and is for one thread.
"""

from __future__ import annotations

from drlctl.runtime.training.central.trainer import CentralTrainer, ExampleSource
from drlctl.runtime.training.common.tasks import AfterStep, Prepare
from drlctl.runtime.training.federated.redundant_trainer import RedundantTrainer
from drlctl.runtime.training.federated.trainer import ClientTrainer, ServerTrainer
from drlctl.runtime.training.gossip.trainer import ObserverTrainer, PeerTrainer
from drlctl.runtime.training.secure.trainer import MaskingTrainer, UnmaskingTrainer
from drlctl.runtime.training.split.trainer import SplitDevice, SplitServer

Trainer = ClientTrainer | ServerTrainer | ExampleSource | CentralTrainer | SplitDevice | SplitServer | PeerTrainer | ObserverTrainer


def make_trainer(prepare: Prepare, after_step: AfterStep) -> Trainer:
    """Raises DrlctlErrors for a job that cannot run here: an unknown factory, data set, compressor or aggregator, or foreign state."""
    job = prepare.job
    match prepare.role:
        case "root" if job.architecture == "centralised":
            return CentralTrainer(prepare, after_step)
        case "client" if job.architecture == "centralised":
            return ExampleSource(prepare)
        case "client" if job.architecture == "split":
            return SplitDevice(prepare, after_step)
        case "server":
            return SplitServer(prepare, after_step)
        case "peer":
            return PeerTrainer(prepare, after_step)
        case "observer":
            return ObserverTrainer(job)
        case "root" if job.secure_aggregation:
            return UnmaskingTrainer(prepare, after_step)
        case "client" if job.secure_aggregation:
            return MaskingTrainer(prepare, after_step)
        case "client" if job.stragglers is not None and job.stragglers.copies:
            return RedundantTrainer(prepare, after_step)
        case "client":
            return ClientTrainer(prepare, after_step)
        case _:
            return ServerTrainer(prepare, after_step)
