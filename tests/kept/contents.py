"""The content of a version's folder.

messages.json     frames, and the values that they had
model/            a model folder; answers.json has an input and its outputs
bundle/           a bundle; decisions.json has observations and its decisions
profile.json      a profile; profile-values.json has the values that it had
settings.json     a site's configuration, and the limits that its nodes got; from 0.3.0 on
site/             a site's members and first release, and a device's machine file and ledger; from
                  0.3.0 on
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import numpy as np

import drlctl
from drlctl.runtime.messages import Decision, Observation

KEPT = Path(__file__).parent
PRESENT = KEPT / drlctl.__version__.partition(".dev")[0]


class KeptMessage(msgspec.Struct):
    kind: str
    frames: list[bytes]
    values: Any
    tensors: Any


class KeptMessages(msgspec.Struct):
    protocol: int
    notice: bytes
    messages: list[KeptMessage]


class KeptPredictions(msgspec.Struct):
    version: str
    image: bytes = msgspec.field(name="picture")
    outputs: dict[str, list[float]]
    """By variant."""


class KeptDecisions(msgspec.Struct):
    digest: str
    cases: list[tuple[Observation, Decision, float]]
    """With the decision's score."""


class KeptSettings(msgspec.Struct):
    stored: str
    """A configuration as a release has it, without default values."""
    complete: str
    """The same configuration with every key."""
    limits: str
    """Its limits, as a controller sends them and a node stores them."""


def plain(value: object) -> Any:
    """The value as JSON, with the name of every field, also of those that have their default or are
    sent without a name.
    """
    if isinstance(value, msgspec.Struct):
        fields = zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True)
        return {name: plain(part) for name, part in fields if part is not msgspec.UNSET}
    if isinstance(value, np.ndarray):
        return {
            "dtype": value.dtype.name,
            "shape": list(value.shape),
            "values": value.ravel().tolist(),
        }
    if isinstance(value, dict):
        return {str(key): plain(part) for key, part in value.items()}
    if isinstance(value, tuple | list):
        return [plain(part) for part in value]
    if isinstance(value, bytes):
        return value.hex()
    return str(value) if isinstance(value, float) and not np.isfinite(value) else value
