"""Masking of weighted updates over several rounds, and unmasking of their mean.

In secure aggregation, each client hides its vector under random masks, which the server can remove
only from the sum. The clients of a round have numbers. They exchange keys, and secret shares that
are sealed (encrypted) for each other. The survivors are the clients whose masked vectors arrive.
They reveal the shares with which the server removes the masks.

Each client adds w_i x_i, its update times its weight in (0, 1]. The weighted mean is the sum over
the survivors divided by the sum of their weights. In 32-bit fixed point, a client declines unless
|w_i x_i| <= LARGEST. With K clients the rounding error of one summand is about LARGEST K / 2^32,
3e-8 for 8 clients.

The running statistics of batch normalisation can exceed LARGEST, so each travels as several digits,
whose sums are exact.

A client's `MaskingTrainer` (trainer.py) uses `Masker`. The server's `UnmaskingTrainer` uses
`read_masked` and `unmask_mean`.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidInput, InvalidTensor
from drlctl.runtime.messages import (
    FitJob,
    KeyBook,
    KeyPair,
    KeyShares,
    Masking,
    MaskKeys,
    Revealed,
    Survivors,
)
from drlctl.runtime.training.aggregation.update import Update, Vector, find_defect
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.training.federated.tasks import Decode, Decoded
from drlctl.runtime.training.secure.masking.client import SecureClient, SecureConfig
from drlctl.runtime.training.secure.masking.server import remove_masks
from drlctl.runtime.training.secure.masking.shamir import Entropy
from drlctl.runtime.training.secure.tasks import Unmask
from drlctl.runtime.transport.codecs.payload import Payload, unpack

LARGEST = 16
"""Largest allowed magnitude of a masked value.

A weight that changes by more in one round has probably diverged.
"""
UNIT = 2.0**-17
"""Scale for integers up to 2^20.

Scaled, they stay below LARGEST and are exact in fixed point with up to MAX_HIDDEN clients.
"""
PLACES = 2.0 ** np.array([40, 20, 0, -20, -40])
"""Place values of the digits that encode a running statistic. They cover 1e-12 to 1e18."""


def count_masked(job: FitJob, num_parameters: int, num_trained: int) -> tuple[int, int, int]:
    """The lengths of the three parts of a masked vector.

    The parts are the outcomes of the classes, the trained weights, and the digits of running
    statistics.

    A class has four outcomes. They count its examples by whether the model is correct before the
    job, and whether it is after the job.
    """
    return 4 * len(job.data.classes), num_trained, len(PLACES) * (num_parameters - num_trained)


def make_secure_config(num_clients: int, threshold: int, num_parameters: int) -> SecureConfig:
    """The settings of a round, equal at server and clients.

    Uses as many fractional bits as the sum allows.
    """
    bits = 31 - math.ceil(math.log2(LARGEST * num_clients))
    return SecureConfig(
        num_clients=num_clients,
        threshold=threshold,
        num_parameters=num_parameters,
        fraction_bits=bits,
    )


class Masker:
    """A client's secrets, in memory only.

    A restarted client has therefore dropped out of the round.

    Every method raises the errors of `SecureClient`, and InvalidInput for a round other than the
    current one.
    """

    def __init__(self, num_parameters: int, entropy: Entropy = os.urandom) -> None:
        self._num_parameters = num_parameters
        self._entropy = entropy
        self._round = -1
        self._weight = 0.0
        self._client: SecureClient | None = None

    def answer(self, message: Masking | KeyBook | Survivors) -> MaskKeys | KeyShares | Revealed:
        """The next message to the server. A `Masking` creates new secrets."""
        round_number = message.round
        match message:
            case Masking():
                return MaskKeys(keys=self._begin(message))
            case KeyBook():
                return KeyShares(sealed=self._get_client(round_number).share_keys(message.keys))
            case Survivors():
                return self._get_client(round_number).unmask(message.numbers)

    def mask(
        self,
        update: Vector,
        round_number: int,
        sealed: Mapping[int, bytes],
        num_statistics: int = 0,
    ) -> Payload:
        """Weight and mask the update of a round.

        Its last `num_statistics` values are sent as digits. `sealed` has the shares that the other
        clients have sent to this one. The payload is int32 with the bits of uint32.
        """
        values, rest = np.split(
            update.astype(np.float64) * self._weight, [update.size - num_statistics]
        )
        digits = []  # one array [num_statistics] for each place, from the highest down
        for place in PLACES:
            digits.append(np.trunc(rest / place) * UNIT)
            rest = np.fmod(rest, place)
        masked = self._get_client(round_number).mask(np.concatenate([values, *digits]), sealed)
        return pack_weights([masked.view(np.int32)])

    def _begin(self, place: Masking) -> KeyPair:
        self._client = SecureClient(
            make_secure_config(place.num_clients, place.threshold, self._num_parameters),
            place.number,
            self._entropy,
        )
        self._round = place.round
        self._weight = place.weight
        return self._client.get_public_keys()

    def _get_client(self, round_number: int) -> SecureClient:
        if self._client is None or round_number != self._round:
            raise InvalidInput(f"this client has no secrets of round {round_number}")
        return self._client


def read_masked(task: Decode, num_parameters: int) -> Decoded:
    """Decode a masked contribution as an update of uint32 [P].

    Raises InvalidTensor and MalformedMessage.
    """
    assert task.contribution.header is not None
    tensors = unpack(task.payload).tensors
    if len(tensors) != 1 or find_defect(tensors[0], num_parameters, np.dtype(np.int32)) is not None:
        forms = [f"{tensor.dtype}{list(tensor.shape)}" for tensor in tensors]
        raise InvalidTensor(f"expected one masked int32 [{num_parameters}], got {forms}")
    return Decoded(update=Update(header=task.contribution.header, delta=tensors[0].view(np.uint32)))


def unmask_mean(task: Unmask, num_parameters: int) -> Update:
    """The survivors' weighted mean, in the form of one client's update.

    Raises RoundFailed if too few survivors revealed shares, MalformedMessage for shares that do not
    give a key, InvalidTensor if the mean is not finite in float32.
    """
    updates = task.masked.updates
    config = make_secure_config(len(task.numbers), task.threshold, num_parameters)
    masked = {task.numbers[update.header.client]: update.delta for update in updates}
    total = remove_masks(config, task.keys, task.sharers, masked, task.revealed)
    weight = math.fsum(task.weights[update.header.client] for update in updates)
    mean = (total / weight).astype(np.float32)
    if (defect := find_defect(mean, num_parameters)) is not None:
        raise InvalidTensor(f"the unmasked mean is {defect}")
    return Update(header=replace(updates[0].header, client="sum", num_examples=1), delta=mean)
