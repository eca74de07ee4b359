"""Create the trainer for a node's role in a job. The training thread imports this module when a job starts."""

from __future__ import annotations

import importlib

from drlctl.runtime.training.central.trainer import CentralRootTrainer, ExampleSource
from drlctl.runtime.training.common.steps import AfterStep
from drlctl.runtime.training.federated.redundant_trainer import RedundantTrainer
from drlctl.runtime.training.federated.tasks import Prepare
from drlctl.runtime.training.federated.trainer import Trainer
from drlctl.runtime.training.split.trainer import SplitDevice, SplitServer


def make_trainer(prepare: Prepare, after_step: AfterStep) -> Trainer | ExampleSource | SplitDevice | SplitServer:
    """The trainer. Raises DrlctlErrors for a job that cannot run here, MissingExtra if secure aggregation needs a package."""
    match prepare.job.architecture, prepare.role:
        case "centralised", "root":
            return CentralRootTrainer(prepare, after_step)
        case "centralised", "client":
            return ExampleSource(prepare)
        case "split", "client":
            return SplitDevice(prepare, after_step)
        case "split", "server":
            return SplitServer(prepare, after_step)
        case "federated", _ if prepare.job.secure_aggregation:
            secure: Trainer = importlib.import_module("drlctl.runtime.training.secure.trainer").SecureTrainer(prepare, after_step)
            return secure
        case "federated", "client" if prepare.job.stragglers is not None and prepare.job.stragglers.copies:
            return RedundantTrainer(prepare, after_step)
        case _:
            return Trainer(prepare, after_step)
