"""Aggregation at a node: new weights from a round's updates, and checkpoints of the server's state."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load as load_tensors
from safetensors.numpy import save as save_tensors

from drlctl.runtime.errors import InvalidCheckpoint, InvalidTensor, MalformedMessage
from drlctl.runtime.files import write_atomically
from drlctl.runtime.messages import AirCost, FitJob, Role, RoundRecord
from drlctl.runtime.training.aggregation import find_aggregator
from drlctl.runtime.training.aggregation.differential_privacy import account, private_mean
from drlctl.runtime.training.aggregation.drift import measure_drift
from drlctl.runtime.training.aggregation.gradient_code import decode, encoding
from drlctl.runtime.training.aggregation.over_the_air import receive
from drlctl.runtime.training.aggregation.rules import values_of
from drlctl.runtime.training.aggregation.server_optimiser import Plain, ServerState, decode_state, encode_state
from drlctl.runtime.training.aggregation.update import StateVector, Update, find_defect
from drlctl.runtime.training.federated.sampling import num_drawn
from drlctl.runtime.training.federated.tasks import Aggregate, Save
from drlctl.runtime.training.tau.adaptive import LossSurface, combine_estimates
from drlctl.runtime.training.tau.control import TauState

WEIGHTS_NAME, RECORDS_NAME, RELEASES_NAME = "state.safetensors", "rounds.json", "releases.json"

AIR_SEED = 1
"""Distinguishes the random numbers of the modelled air from others of the job."""

_Releases = dict[Annotated[float, msgspec.Meta(gt=0, le=1)], Annotated[int, msgspec.Meta(ge=0)]]


class ServerCheckpoint(msgspec.Struct, frozen=True, kw_only=True):
    """The checkpoint of a server, without its weights."""

    records: tuple[RoundRecord, ...]
    attempt: int
    tau: TauState
    weights_name: str
    """The weights' file. A crash between the two writes leaves the older pair valid."""


class Combined(NamedTuple):
    """The result of one round's aggregation."""

    weights: np.ndarray
    surface: LossSurface | None
    epsilon: float | None
    drift: float | None
    air: AirCost | None = None


class Server:
    """Aggregation of one job at one node. Raises InvalidConfig for an unknown aggregator.

    Edges apply only the aggregation rule. The server optimiser runs only at the server, because an edge gets new weights in every round.
    The first `num_trained` of the `num_parameters` values have gradients, or all if it is None. The others are running statistics.
    """

    def __init__(self, job: FitJob, num_parameters: int, role: Role = "root", num_trained: int | None = None) -> None:
        self._job, self._num_parameters = job, num_parameters
        self._num_trained = num_parameters if num_trained is None else num_trained
        aggregator = find_aggregator(job.aggregator)
        self._aggregator = aggregator if role == "root" else msgspec.structs.replace(aggregator, optimiser=Plain())
        self._state: ServerState = self._aggregator.start(num_parameters)
        self._releases: dict[float, int] = {}
        """Share of clients sampled -> number of private sums released with it, including rounds without a record."""
        stragglers, num_clients = job.stragglers, job.data.num_clients
        is_coded = stragglers is not None and stragglers.rule == "coded"
        self._code = encoding(num_clients, stragglers.tolerated) if stragglers is not None and is_coded else None
        self._air_rng = np.random.default_rng([job.seed, AIR_SEED])
        self._noise = np.random.default_rng()  # not from job.seed: every node has it, and a restart would repeat the noise

    def combine(self, task: Aggregate, folder: Path | None = None) -> Combined:
        """New weights float32 [P]. Raises what aggregators raise; the state is then unchanged.

        Under differential privacy, the release is counted in `folder` before the weights are returned, because a round repeated after a
        crash spends privacy twice. Raises OSError if the count cannot be written; nothing is released then.
        """
        surface = combine_estimates(task.estimates, task.gradients) if task.estimates else None
        privacy = self._job.privacy
        if privacy is None:
            start, (updates, air) = StateVector.of(task.weights, self._num_trained), self._received(task)
            weights, self._state = self._aggregator.aggregate(start, updates, self._state)
            return Combined(weights, surface, None, measure_drift(values_of(updates, slice(self._num_trained))), air)
        num_expected = num_drawn(self._job.sample_fraction, self._job.data.num_clients)  # public: independent of who took part
        mean = private_mean(task.updates, privacy, float(num_expected), self._noise, self._num_trained)
        weights = np.add(task.weights, mean, dtype=np.float32)
        if (defect := find_defect(weights, self._num_parameters)) is not None:
            raise InvalidTensor(f"new weights are {defect}")
        self._count_release(task.sampled, folder)
        epsilon = account(privacy, self._releases).epsilon if privacy.noise_multiplier else None
        return Combined(weights, surface, epsilon, None)  # no drift, which would reveal more about single updates

    def _received(self, task: Aggregate) -> tuple[Sequence[Update], AirCost | None]:
        """The updates that the aggregator gets. With a gradient code, or over the air, it gets only their sum."""
        if self._code is not None:
            return [decode(task.updates, task.places, self._code)], None
        if self._job.air is None:
            return task.updates, None
        total, cost = receive(task.updates, self._job.air, self._air_rng, self._num_trained)
        return [total], cost

    def _count_release(self, sampled: float, folder: Path | None) -> None:
        releases = self._releases | {sampled: self._releases.get(sampled, 0) + 1}
        if folder is not None:
            write_atomically(folder / RELEASES_NAME, msgspec.json.encode(releases))
        self._releases = releases

    def save(self, task: Save, folder: Path) -> None:
        """Write the weights, then the records that name their file, then remove older weights. Raises OSError."""
        name = f"{task.attempt}.{WEIGHTS_NAME}"
        tensors = {"weights": task.weights, "server": np.frombuffer(encode_state(self._state), dtype=np.uint8)}
        write_atomically(folder / name, save_tensors(tensors))
        kept = ServerCheckpoint(records=task.records, attempt=task.attempt, tau=task.tau, weights_name=name)
        write_atomically(folder / RECORDS_NAME, msgspec.json.encode(kept))
        for old in folder.glob(f"*.{WEIGHTS_NAME}"):
            if old.name != name:
                old.unlink(missing_ok=True)

    def load(self, folder: Path) -> tuple[ServerCheckpoint, np.ndarray] | None:
        """The saved state and weights of the job, or None if there are none. Raises InvalidCheckpoint for another job's state."""
        path, counted = folder / RECORDS_NAME, folder / RELEASES_NAME
        try:
            if self._job.privacy is not None and (path.is_file() or counted.is_file()):
                self._releases = msgspec.json.decode(counted.read_bytes(), type=_Releases)
            if not path.is_file():
                return None
            kept = msgspec.json.decode(path.read_bytes(), type=ServerCheckpoint)
            tensors = load_tensors((folder / Path(kept.weights_name).name).read_bytes())
            weights = tensors["weights"]
            state = decode_state(tensors["server"].tobytes(), self._aggregator.start(self._num_parameters))
        except (OSError, KeyError, ValueError, msgspec.MsgspecError, SafetensorError, MalformedMessage) as exc:
            raise InvalidCheckpoint(
                f"cannot resume job {self._job.name!r} from {folder}: {exc}; remove that folder to start again"
            ) from exc
        if (defect := find_defect(weights, self._num_parameters)) is not None:
            raise InvalidCheckpoint(f"weights in {folder} are {defect}, expected finite float32 [{self._num_parameters}]")
        self._state = state
        return kept, weights
