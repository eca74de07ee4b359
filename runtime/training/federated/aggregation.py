"""Aggregation at a node: new weights from a round's updates.

A release is here one noisy sum that the server publishes under differential privacy, and not a
release of a site. Each one spends privacy, so the server counts them, also on its disk. A `task` is
a piece of work for the training thread.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidTensor, MalformedMessage
from drlctl.runtime.messages import AirCost, FitJob, Role
from drlctl.runtime.storage.files import write_atomically
from drlctl.runtime.training.aggregation import find_aggregator
from drlctl.runtime.training.aggregation.differential_privacy import account, compute_private_mean
from drlctl.runtime.training.aggregation.drift import measure_drift
from drlctl.runtime.training.aggregation.gradient_code import decode, make_encoding
from drlctl.runtime.training.aggregation.over_the_air import receive
from drlctl.runtime.training.aggregation.rules import slice_updates
from drlctl.runtime.training.aggregation.server_optimiser import (
    ServerOptimiser,
    ServerState,
    decode_state,
    encode_state,
)
from drlctl.runtime.training.aggregation.update import Update, find_defect
from drlctl.runtime.training.common.checkpoint import (
    RECORDS_NAME,
    find_weights_file,
    make_resume_error,
    read_array,
    save_checkpoint,
)
from drlctl.runtime.training.common.tasks import Save
from drlctl.runtime.training.federated.sampling import count_drawn
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated
from drlctl.runtime.training.tau.adaptive import combine_estimates

RELEASES_NAME = "releases.json"

AIR_SEED = 1
"""Combined with the job's seed, so that over-the-air aggregation has its own random numbers."""

_Releases = dict[Annotated[float, msgspec.Meta(gt=0, le=1)], Annotated[int, msgspec.Meta(ge=0)]]


class Aggregation:
    """Aggregation of one job at one node. Raises InvalidConfig for an unknown aggregator.

    Edges apply only the aggregation rule. The server optimiser runs only at the server, because an
    edge gets new weights in every round. The first `num_trained` of the `num_parameters` values
    have gradients, or all if it is None. The others are running statistics.
    """

    def __init__(
        self, job: FitJob, num_parameters: int, role: Role = "root", num_trained: int | None = None
    ) -> None:
        self._job = job
        self._num_parameters = num_parameters
        self._num_trained = num_parameters if num_trained is None else num_trained
        aggregator = find_aggregator(job.aggregator)
        self._aggregator = (
            aggregator if role == "root" else replace(aggregator, optimiser=ServerOptimiser())
        )
        self._state: ServerState = self._aggregator.start(num_parameters)
        self._releases: dict[float, int] = {}
        """The number of private sums released with each share of sampled clients.

        It includes rounds without a record.
        """
        stragglers = job.stragglers
        num_clients = job.data.num_clients
        self._code = (
            make_encoding(num_clients, stragglers.tolerated)
            if stragglers is not None and stragglers.rule == "coded"
            else None
        )
        """The gradient code, which gives the sum of all updates although some clients are late.

        It is None if the job has none.
        """
        self._air_rng = np.random.default_rng([job.seed, AIR_SEED])
        # Not from job.seed: every node has it, and a restart would repeat the noise.
        self._noise = np.random.default_rng()

    def combine(self, task: Aggregate, folder: Path | None = None) -> Aggregated:
        """New weights float32 [P]. Raises what aggregators raise; the state is then unchanged.

        Under differential privacy, the release is counted in `folder` before the weights are
        returned, because a round repeated after a crash spends privacy twice. Raises OSError if the
        count cannot be written; nothing is released then.
        """
        surface = combine_estimates(task.updates)
        privacy = self._job.privacy
        if privacy is None:
            updates, air = self._receive_updates(task)
            weights, self._state = self._aggregator.aggregate(
                task.weights, updates, self._state, self._num_trained
            )
            drift = measure_drift(slice_updates(updates, slice(self._num_trained)))
            return Aggregated(weights=weights, surface=surface, drift=drift, air=air)

        # public: independent of who took part.
        num_expected = count_drawn(self._job.sample_fraction, self._job.data.num_clients)
        mean = compute_private_mean(
            task.updates, privacy, float(num_expected), self._noise, self._num_trained
        )
        weights = np.add(task.weights, mean, dtype=np.float32)
        if (defect := find_defect(weights, self._num_parameters)) is not None:
            raise InvalidTensor(f"new weights are {defect}")

        self._count_release(task.sampled, folder)
        epsilon = account(privacy, self._releases) if privacy.noise_multiplier else None
        # Drift would reveal more about single updates.
        return Aggregated(weights=weights, surface=surface, epsilon=epsilon)

    def _receive_updates(self, task: Aggregate) -> tuple[Sequence[Update], AirCost | None]:
        """The updates that the aggregator gets, and the radio's cost.

        With a gradient code, or over the air, it gets only their sum.

        Over the air, all clients send at once on a modelled radio channel, which adds up their
        signals.
        """
        if self._code is not None:
            return [decode(task.updates, task.code_rows, self._code)], None
        if self._job.air is None:
            return task.updates, None
        total, cost = receive(task.updates, self._job.air, self._air_rng, self._num_trained)
        return [total], cost

    def _count_release(self, sampled: float, folder: Path | None) -> None:
        releases = self._releases | {sampled: self._releases.get(sampled, 0) + 1}
        if folder is not None:
            write_atomically(folder / RELEASES_NAME, msgspec.json.encode(releases))
        self._releases = releases

    def save(self, task: Save, folder: Path, arrays: Mapping[str, np.ndarray]) -> None:
        """Write a checkpoint, with the server optimiser's state and `arrays`. Raises OSError."""
        state = np.frombuffer(encode_state(self._state), dtype=np.uint8)
        save_checkpoint(folder, task, {"server": state, **arrays}, {})

    def restore(self, folder: Path) -> None:
        """Load the optimiser's state and the count of releases, if the job has saved them.

        Raises InvalidCheckpoint.
        """
        has_checkpoint = (folder / RECORDS_NAME).is_file()
        try:
            if self._job.privacy is not None and (
                has_checkpoint or (folder / RELEASES_NAME).is_file()
            ):
                self._releases = msgspec.json.decode(
                    (folder / RELEASES_NAME).read_bytes(), type=_Releases
                )
            if has_checkpoint:
                self._state = decode_state(
                    read_array(find_weights_file(folder), "server").tobytes(), self._state
                )
        except (OSError, ValueError, msgspec.MsgspecError, MalformedMessage) as exc:
            raise make_resume_error(folder, exc) from exc
