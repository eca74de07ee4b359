"""The trainer for a node's role in a job.

Needs the `train` extra, so the training thread imports this module when a job starts.

A trainer holds a node's networks and data. Its attribute `prepared` is its reply to `Prepare`. It
has a method for each task of its role (`METHODS` in worker.py), and only one thread may use it.
"""

from __future__ import annotations

import torch

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.limits import count_usable_cores
from drlctl.runtime.messages.training_job import AVERAGED
from drlctl.runtime.training.averaging import make_server_trainer
from drlctl.runtime.training.central.trainer import CentralTrainer, ExampleSource
from drlctl.runtime.training.common.tasks import ONE_CORE, AfterStep, Hardware, Prepare
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.federated.redundant_trainer import RedundantTrainer
from drlctl.runtime.training.federated.server_trainer import ServerTrainer
from drlctl.runtime.training.federated.trainer import ClientTrainer, describe_own_data
from drlctl.runtime.training.gossip.trainer import ObserverTrainer, PeerTrainer
from drlctl.runtime.training.secure.trainer import MaskingTrainer
from drlctl.runtime.training.split.trainer import SplitDevice, SplitServer


class CheckedData:
    """Stands in for a client's trainer until all clients have read their own data."""

    def __init__(self, prepare: Prepare) -> None:
        self.data = load_job_data(prepare.job)
        self.prepared = describe_own_data(prepare.job, self.data)


Trainer = (
    CheckedData
    | ClientTrainer
    | ServerTrainer
    | ExampleSource
    | CentralTrainer
    | SplitDevice
    | SplitServer
    | PeerTrainer
    | ObserverTrainer
)


def make_trainer(prepare: Prepare, after_step: AfterStep) -> Trainer:
    """Create the trainer for the node's role.

    Raises a DrlctlError if the job cannot run here: an unknown factory, data set, compressor or
    aggregator, or another job's saved state. The role `root` is the job's server, and `server` is
    the edge in split learning. Gossip has `peer`s that train and an `observer`.
    """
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
            return ObserverTrainer(prepare)
        case "client":
            return _make_federated_client(prepare, after_step)
        case _:
            return make_server_trainer(prepare)


def _make_federated_client(prepare: Prepare, after_step: AfterStep) -> Trainer:
    job = prepare.job
    if prepare.checks_data:
        return CheckedData(prepare)
    if job.secure_aggregation:
        return MaskingTrainer(prepare, after_step)
    if job.stragglers is not None and job.stragglers.copies:
        return RedundantTrainer(prepare, after_step)
    return ClientTrainer(prepare, after_step)


def choose_hardware(prepare: Prepare, train_on: str) -> tuple[Hardware, str]:
    """Choose the hardware on which the node trains, and return it with a name for users.

    `train_on` is the operator's choice: `cpu`, `cpu:THREADS`, `cuda`, `cuda:INDEX` or `mps`. If it
    is empty, a job on the clients' own data gets a CUDA GPU or else all cores, and any other job
    gets one core. Only the clients of federated and hierarchical jobs may use a GPU or more than
    one core.

    Raises InvalidConfig for a missing GPU.
    """
    job = prepare.job
    may_choose = prepare.role == "client" and job.architecture in AVERAGED
    choice = train_on
    if not choice:
        choice = "cuda" if torch.cuda.is_available() else "cpu"
    if not may_choose or not (train_on or job.data.is_own):
        return ONE_CORE, _name_cores(ONE_CORE)

    kind, _, number = choice.partition(":")
    if kind == "cpu":
        hardware = Hardware(threads=int(number or count_usable_cores()))
        return hardware, _name_cores(hardware)
    if kind == "cuda":
        index = number or "0"
        if int(index) < torch.cuda.device_count():
            return Hardware(device=f"cuda:{index}"), torch.cuda.get_device_name(int(index))
    if kind == "mps" and torch.backends.mps.is_available():
        return Hardware(device=kind), "Apple GPU"
    raise InvalidConfig(
        f"torch {torch.__version__} finds no {train_on} on this node; install a build of torch"
        " for it, or --train-on cpu"
    )


def _name_cores(hardware: Hardware) -> str:
    return f"{hardware.threads} core{'s' if hardware.threads > 1 else ''}"
