"""Random messages of every type, made from the types themselves.

Most are valid, many are absurd.
"""

from __future__ import annotations

import functools
import math
import random
import typing
from collections.abc import Callable
from typing import Any

import numpy as np
from msgspec import inspect

from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.messages import FitJob, Message, Submit, Work
from tests.support.core.machines import decision, features, image, tiny_manifest
from tests.support.faults.machines import EDGES

_type_info = functools.cache(inspect.type_info)
TYPES: tuple[type[Any], ...] = typing.get_args(Message)
WHOLE = [
    0,
    1,
    2,
    3,
    7,
    255,
    10_000,
    2**31 - 1,
    2**50 - 1,
    2**50,
    2**53,
    2**63 - 1,
    2**64 - 1,
    -1,
    -(2**31),
    -(2**63),
]
REAL = [0.0, 1e-320, 1e-9, 0.001, 0.5, 1.0, 60.0, 1e9, 1e18, 1.7e308, -1.0, math.inf, math.nan]
TEXTS = [
    "",
    "a",
    "device",
    "edge",
    "x" * 128,
    "/tmp/x",
    "\0",
    "é" * 100,
    "tcp://127.0.0.1:1",
    "tcp://",
    "nonsense",
]
NAMES = ("device", "edge", "cloud", "a")


def _job(rng: random.Random) -> FitJob:
    architecture = rng.choice(
        ["federated", "hierarchical", "split", "gossip", "local", "centralised"]
    )
    return FitJob(
        name="j",
        architecture=architecture,
        cut=int(architecture == "split"),
        secure_aggregation=rng.random() < 0.1,
    )


LIKELY: dict[str, Callable[[random.Random], object]] = {
    "request_id": lambda rng: rng.randrange(20),
    "sequence": lambda rng: rng.randrange(20),
    "client": lambda rng: rng.randrange(3),
    "model": lambda rng: "tiny",
    "variant": lambda rng: "fp32",
    "codec": lambda rng: rng.choice(["identity", "fp16", "topk5+zstd"]),
    "decision": lambda rng: decision(
        (rng.randrange(2), rng.randrange(1, 4)), exit=rng.randrange(2)
    ),
    "job": lambda rng: "j",
    "round": lambda rng: rng.randrange(4),
    "clients": lambda rng: tuple(rng.sample(NAMES, rng.choice([0, 2, 4]))),
    "tenant": lambda rng: "",
    "sha256": lambda rng: rng.choice("0123") * 64,
}
"""Values with which a message reaches the inner states of a machine, by the name of the field."""


def random_message(kind: type[Any], rng: random.Random) -> tuple[Message, list[np.ndarray]] | None:
    """A message of this type and its tensors; None if its values contradict each other."""
    try:
        message = _value(_type_info(kind), "", rng)
    except ValueError, DrlctlError:
        return None

    tensors = (
        [image()]
        if isinstance(message, Submit | Work)
        else [np.zeros(rng.choice([1, 100]), np.float32)] * rng.randrange(2)
    )
    if isinstance(message, Work) and message.stage:
        tensors = [features()]
    return message, tensors


def _value(kind: inspect.Type, name: str, rng: random.Random) -> Any:
    """A random value of this type, for the field `name`."""
    if name in LIKELY and rng.random() < 0.9:
        return _likely_value(kind, name, rng)

    match kind:
        case inspect.StructType(cls=cls):
            return _struct(cls, kind, rng)
        case inspect.UnionType(types=types):
            return _value(rng.choice(types), "", rng)
        case inspect.VarTupleType(item_type=item) | inspect.ListType(item_type=item):
            return tuple(_value(item, "", rng) for _ in range(rng.randrange(4)))
        case inspect.TupleType(item_types=items):
            return tuple(_value(item, "", rng) for item in items)
        case inspect.DictType() if name == "models" and rng.random() < 0.8:
            return {"tiny": tiny_manifest().version}
        case inspect.DictType(key_type=key, value_type=item):
            return {_value(key, "", rng): _value(item, "", rng) for _ in range(rng.randrange(3))}
        case inspect.Metadata(type=inner):
            return _value(inner, name, rng)
    return _scalar(kind, name, rng)


def _likely_value(kind: inspect.Type, name: str, rng: random.Random) -> Any:
    """A value from LIKELY. The fields `job` and `client` have other types in some messages."""
    likely = LIKELY[name](rng)
    if name == "job" and not isinstance(kind, inspect.StrType):
        return _job(rng)
    if name == "client" and not isinstance(kind, inspect.IntType):
        return rng.choice(NAMES)
    return likely


def _scalar(kind: inspect.Type, name: str, rng: random.Random) -> Any:
    """A random value of a type that contains no other types."""
    match kind:
        case inspect.LiteralType(values=values):
            return rng.choice(values)
        case inspect.EnumType(cls=members):
            return rng.choice(list(members))
        case inspect.NoneType():
            return None
        case inspect.BoolType():
            return rng.random() < 0.5
        case inspect.IntType() | inspect.FloatType():
            return _number(kind, rng)
        case inspect.StrType(pattern=pattern):
            is_address = pattern is not None and rng.random() < 0.8
            return rng.choice(EDGES if is_address else TEXTS)
        case inspect.AnyType():
            return rng.choice([None, 1, 0.5, "a", [1], {"a": 1}])
        case inspect.BytesType():
            return rng.randbytes(rng.randrange(40))
    raise AssertionError(f"{name}: no values for {kind}")


def _number(kind: inspect.IntType | inspect.FloatType, rng: random.Random) -> float:
    """Mostly an ordinary number, and sometimes an extreme one."""
    may_be_extreme = rng.random() < 0.3
    if isinstance(kind, inspect.IntType):
        return rng.choice(WHOLE if may_be_extreme else WHOLE[:5])
    return rng.choice(REAL if may_be_extreme else REAL[3:7])


def _struct(cls: type[Any], kind: inspect.StructType, rng: random.Random) -> Any:
    """Optional fields mostly keep their defaults."""
    fields = [field for field in kind.fields if field.required or rng.random() < 0.3]
    return cls(**{field.name: _value(field.type, field.name, rng) for field in fields})


def mutated(frames: list[bytes], rng: random.Random) -> list[bytes]:
    """The same message, or one with a few other bytes."""
    if rng.random() < 0.8:
        return frames
    header = bytearray(frames[0])
    for _ in range(rng.choice([1, 1, 2, 8])):
        header[rng.randrange(4, len(header))] = rng.randrange(256)
    return [bytes(header), *frames[1:]]
