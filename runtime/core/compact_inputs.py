"""The codec `compact` on the request path: who reads it, and what it would save.

A device knows the size of an encoded input only once it has paid for the encoding. So it predicts
size and time from its last inputs of the same kind, and offers the codec to the policy if that is
clearly smaller than the input as it has arrived.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from drlctl.runtime.core.node_spec import CLOUD
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.request import Request
from drlctl.runtime.messages import TIERS, TensorSpec
from drlctl.runtime.messages.offers import CodecOffer
from drlctl.runtime.transport.codecs.compact import COMPACT
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.codecs.raw import count_elements, count_raw_bytes
from drlctl.runtime.transport.frames import HEADER_BYTES, count_frame_bytes

# The tuning constants are judgements, and do not come from measurements.
MIN_INPUT_BYTES = 1 << 13
"""A smaller input takes only a few packets."""
MAX_SHARE = 0.85
"""The codec is offered if it takes at most this share of the input's bytes."""
FIRST_BYTES_PER_COLOUR = 0.5
FIRST_SHARE = 0.4
"""The first guesses of the size: for each value of an image, and of other tensors' raw size.

They are low, so that the codec is tried wherever it may help.
"""
FIRST_S_PER_VALUE = 1e-8
"""The first guess of the time to encode a value, or to decode it."""
SMOOTHING = 0.3
"""The weight of the latest input."""
FORGET_S = 30.0
"""The age at which a measurement is dropped. Otherwise a few noisy inputs would end the offers."""
MAX_KINDS = 256
"""The most kinds of inputs that are remembered. Each release may add some."""

_Kind = tuple[str, bool, str]
"""`HostedModel.key`, whether the input is a file, and the type of its first tensor."""


@dataclass(slots=True)
class _Rates:
    """What the encoding takes for each value of an input."""

    num_bytes: float
    encode_s: float
    measured_at_s: float = -math.inf


class CompactForecast(NamedTuple):
    """What the codec would make of an input."""

    num_bytes: int
    encode_s: float
    """It does not include the decoding of an image file."""


class CompactForecasts:
    """The expected size and encoding time of a device's inputs."""

    def __init__(self) -> None:
        self.slowdown = 1.0
        """That of an emulated device."""
        self._rates: dict[_Kind, _Rates] = {}

    def forecast(self, request: Request) -> CompactForecast:
        """The forecast for a request's input."""
        num_values, guessed = _guess_rates(_list_specs(request))
        rates = self._rates.get(_classify(request)) if self._rates else None
        if rates is None or request.arrived_at_s > rates.measured_at_s + FORGET_S:
            rates = guessed
        encode_s = rates.encode_s * num_values * self.slowdown
        return CompactForecast(round(rates.num_bytes * num_values), encode_s)

    def record(self, request: Request, encoded: Payload, at_s: float) -> None:
        """Learn from a request's encoded input."""
        num_values = max(1, sum(map(count_elements, encoded.specs)))
        num_bytes = count_frame_bytes(encoded.frames) / num_values
        encode_s = encoded.encode_s / num_values

        kind = _classify(request)
        last = self._rates.pop(kind, None)
        if last is not None and at_s <= last.measured_at_s + FORGET_S:
            num_bytes = last.num_bytes + SMOOTHING * (num_bytes - last.num_bytes)
            # A busy host only ever adds time.
            encode_s = min(encode_s, last.encode_s + SMOOTHING * (encode_s - last.encode_s))
        if len(self._rates) >= MAX_KINDS:
            self._rates.clear()
        self._rates[kind] = _Rates(num_bytes, encode_s, at_s)

    def list_offers(self, request: Request, up: Connection) -> tuple[CodecOffer, ...]:
        """The offers for the servers of a route that read the codec; none if it saves little."""
        if request.input_bytes < MIN_INPUT_BYTES:
            return ()
        num_bytes, encode_s = self.forecast(request)
        if num_bytes > MAX_SHARE * request.input_bytes:
            return ()

        decode_s = FIRST_S_PER_VALUE * sum(map(count_elements, _list_specs(request)))
        return tuple(
            CodecOffer(COMPACT, seen, num_bytes + HEADER_BYTES, decode_s, encode_s)
            for seen, tier in up.seen_tiers.items()
            if has_compact(up, tier)
        )


def has_compact(up: Connection, top: int) -> bool:
    """Whether the server `top` of a route reads the codec, and so does an edge on the way."""
    if TIERS[top] not in up.servers:
        return False
    on_the_way = [each for each in up.servers.values() if top == CLOUD or each.tier != "cloud"]
    return all(each.has_compact for each in on_the_way)


def sends_class_maps(up: Connection | None) -> bool:
    """Whether no server of a route is so old that it would send a segmenter's logits."""
    return up is None or all(each.has_compact for each in up.servers.values())


def _list_specs(request: Request) -> tuple[TensorSpec, ...]:
    """The tensors that are encoded. For an image file, those are its resized pixels."""
    return request.hosted.manifest.inputs if request.is_file else request.payload.specs


def _classify(request: Request) -> _Kind:
    specs = _list_specs(request)
    return request.hosted.key, request.is_file, specs[0].dtype if specs else ""


@lru_cache(maxsize=32)
def _guess_rates(specs: tuple[TensorSpec, ...]) -> tuple[int, _Rates]:
    """The number of values in these tensors, and the rates before any measurement."""
    num_values = max(1, sum(map(count_elements, specs)))
    if all(len(spec.shape) == 4 for spec in specs):
        return num_values, _Rates(FIRST_BYTES_PER_COLOUR, FIRST_S_PER_VALUE)
    num_bytes = FIRST_SHARE * sum(map(count_raw_bytes, specs)) / num_values
    return num_values, _Rates(num_bytes, FIRST_S_PER_VALUE)
