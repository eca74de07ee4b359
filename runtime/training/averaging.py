"""The trainer of a node that averages updates. It imports torch only if the node also evaluates."""

from __future__ import annotations

from drlctl.runtime.training.common.tasks import Prepare
from drlctl.runtime.training.federated.server_trainer import ServerTrainer, StrategyTrainer
from drlctl.runtime.training.secure.server_trainer import UnmaskingTrainer


def make_server_trainer(prepare: Prepare) -> ServerTrainer:
    """Build the trainer of a server, one that unmasks updates for secure aggregation.

    Raises like `make_trainer` (trainers.py).
    """
    if prepare.job.has_strategy and prepare.role == "root":
        return StrategyTrainer(prepare)
    kind = UnmaskingTrainer if prepare.job.secure_aggregation else ServerTrainer
    return kind(prepare)
