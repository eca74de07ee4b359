"""Types, value ranges and checks that all messages share."""

from __future__ import annotations

import sys
from enum import IntEnum
from typing import Annotated, Literal, dataclass_transform

import msgspec

from drlctl.runtime.errors import InvalidTensor

WIRE_VERSION = 11
"""The protocol number.

Raise it for a change that is not only an addition (runtime/transport/compatibility.py).
"""

WantsObjects = bool | Literal["all"]
"""Whether a request wants a detector's objects in place of its tensors.

`all` keeps the duplicates.
"""
OmittedOutputs = Annotated[tuple[int, ...], msgspec.Meta(max_length=128)]
"""The indices of the outputs that a request does not need. Empty tensors travel in their place."""
Tier = Literal["device", "edge", "cloud"]
TIERS: tuple[Tier, Tier, Tier] = ("device", "edge", "cloud")

Status = Literal["ok", "late", "deadline", "overload", "peer_lost", "bad_input", "internal"]
"""`ok`: answered on time.

`late`: answered after its SLO, which counts as a miss. Otherwise the reason why the request failed.
"""
ANSWERED: tuple[Status, ...] = ("ok", "late")
"""The statuses of a request that has a response."""

DecidedBy = Literal["policy", "controller", "fallback", "client", "nobody"]
"""`policy`: the release's policy.

`controller`: the client of an episode, when asked. `client`: the decision came with the request.
"""

Reason = Literal[
    "policy",
    "drift",
    "no_decision",
    "bad_decision",
    "peer_lost",
    "overdue",
    "late_decision",
    "no_policy",
    "refused",
]
"""`policy`, or why a rule decided in its place. drlctl/controller/metrics.py has the meanings."""

Reused = Literal["no", "cache-exact", "cache-similar", "filter-unchanged"]
"""Why a request needed no computation.

Either the result cache had an equal or a similar input, or the frame filter found the frame
unchanged. `no` means that the response was computed.
"""

MAX_NAME_CHARS = 128
REQUEST_BITS = 50
NUM_REQUEST_IDS = 1 << REQUEST_BITS
"""Request and measurement ids are below this.

Probes have negative transfer ids, training transfers have ids from here on.
"""
# A comparison with it also refuses NaN, and takes a tenth of the time of math.isfinite.
INF = float("inf")


# Ranges of fields that only programs fill in. They are checked when a message is decoded, not when
# it is built. NaN is outside every range.

LARGEST = sys.float_info.max
Finite = Annotated[float, msgspec.Meta(ge=-LARGEST, le=LARGEST)]
NotNegative = Annotated[float, msgspec.Meta(ge=0.0, le=LARGEST)]
Positive = Annotated[float, msgspec.Meta(gt=0.0, le=LARGEST)]
Fraction = Annotated[float, msgspec.Meta(ge=0.0, le=1.0)]
Count = Annotated[int, msgspec.Meta(ge=0)]
AtLeastOne = Annotated[int, msgspec.Meta(ge=1)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME_CHARS)]
RequestId = Annotated[int, msgspec.Meta(ge=0, lt=NUM_REQUEST_IDS)]
Software = Annotated[str, msgspec.Meta(max_length=64)]
"""The version of drlctl that a process runs; empty if it is unknown."""
Version = Annotated[str, msgspec.Meta(max_length=64)]
"""`Manifest.version`; empty if it is unknown."""


# ----------------------------------------------------------------
# Clients choose their request ids freely, so two clients may use the same one. Nodes therefore have
# ids of their own. A local id has the client's request id in bits 0..49, and the client's number
# from bit 51 on. Bit 50 is set if there is no client.

NOBODY = -1
"""Client number of probes, training transfers and model files, which belong to no client."""


class LossLevel(IntEnum):
    """When a decision may be taken (`Allowance.classify`).

    A request that accepts one level also accepts the lower ones.
    """

    EXACT = 0
    NAMED = 1
    """Lossy, and allowed at any time."""
    DEGRADED = 2
    """Lossy, and allowed only if nothing more accurate meets the SLO and the budgets."""
    FORBIDDEN = 3


@dataclass_transform(frozen_default=True)
class Tagged(msgspec.Struct, frozen=True, tag=True):
    """The base class of all messages.

    A message is immutable. It is encoded with the name of its class, by which the receiver tells
    messages apart.
    """


def make_local_id(client: int, request_id: int) -> int:
    """The node's own id of a client's request.

    It equals `request_id` for client 0 and for training transfers.

    The bit between client number and request id is set in the ids of training transfers and probes.
    """
    return (client << (REQUEST_BITS + 1)) + request_id


def extract_client(transfer_id: int) -> int:
    """The number of the client whose request has this local id; NOBODY for every other transfer."""
    if (transfer_id >> REQUEST_BITS) & 1:  # also true for the negative ids of probes
        return NOBODY
    return transfer_id >> (REQUEST_BITS + 1)


def extract_request_id(local_id: int) -> int:
    """The id that the client gave the request."""
    return local_id & (NUM_REQUEST_IDS - 1)


def check_not_negative(owner: object, *names: str) -> None:
    """Raise ValueError for the first of these fields that is negative, infinite or NaN."""
    for name in names:
        value = getattr(owner, name)
        if not 0.0 <= value < INF:
            raise ValueError(
                f"{type(owner).__name__}.{name} must be finite and >= 0, got {value!r}"
            )


# ----------------------------------------------------------------
# Tensors on the wire

DType = Literal[
    "float32",
    "float16",
    "uint8",
    "int8",
    "int32",
    "int64",
    "float64",
    "bool",
    "int16",
    "uint16",
    "uint32",
    "uint64",
]


class TensorSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Shape and dtype of one tensor. Its raw bytes follow in a frame of their own."""

    shape: tuple[int, ...]
    dtype: DType

    def __post_init__(self) -> None:
        if len(self.shape) > 8 or min(self.shape, default=0) < 0:
            raise InvalidTensor(
                f"expected a shape of at most 8 dimensions, none of them negative, got {self.shape}"
            )
