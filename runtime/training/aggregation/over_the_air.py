"""Over-the-air aggregation, which is MODELLED.

Clients send their updates at the same time as analog signals, which add up at the receiver.

Each client's channel fades anew in every round (Rayleigh) and is known to the client, which
compensates it. Clients in a deep fade stay silent. The others use one common scale, chosen so that
none exceeds its power; the receiver adds white noise. Numbers of examples and running statistics
are sent without errors. Sources: Amiri and Gündüz, "Federated Learning over Wireless Fading
Channels", IEEE TWC 2020 (channel inversion above a threshold); Yang et al., "Federated Learning via
Over-the-Air Computation", IEEE TWC 2020 (common scale).
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.messages import AirCost, AirSpec
from drlctl.runtime.training.aggregation.blocks import measure_norms, split_columns
from drlctl.runtime.training.aggregation.rules import slice_updates, sort_updates, weighted_mean
from drlctl.runtime.training.aggregation.update import Update, compute_shares

WEAKEST_GAIN = 0.1
"""Power gain, relative to the mean, below which a client is silent: one in ten."""
BITS = 32
"""Bits per value in an ordinary upload."""


def fade(num_clients: int, rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """(power gain [K] with mean 1, whether the client sends [K]).

    At least the strongest one sends.
    """
    gains = rng.exponential(size=num_clients)
    return gains, gains >= min(WEAKEST_GAIN, float(gains.max()))


def receive(
    updates: Sequence[Update], spec: AirSpec, rng: np.random.Generator, num_trained: int
) -> tuple[Update, AirCost]:
    """The noisy mean of a round's updates as the server receives it, and the MODELLED durations."""
    gains, sends = fade(len(updates), rng)
    sent = [update for update, is_sent in zip(sort_updates(updates), sends, strict=True) if is_sent]
    mean = weighted_mean(sent)
    amplitudes = compute_shares(sent) * measure_norms(slice_updates(sent, slice(num_trained)))
    power = np.square(amplitudes) / num_trained
    noise_power = float((power / gains[sends]).max()) / compute_snr(spec)
    for columns in split_columns(num_trained):
        noise = rng.normal(scale=np.sqrt(noise_power), size=columns.stop - columns.start)
        mean[columns] += noise.astype(np.float32)

    num_examples = sum(update.header.num_examples for update in sent)
    header = replace(sent[0].header, client="air", num_examples=num_examples)
    return Update(header=header, delta=mean), compute_upload_cost(spec, num_trained, gains, sends)


def compute_upload_cost(
    spec: AirSpec, num_values: int, gains: np.ndarray, sends: np.ndarray
) -> AirCost:
    """The MODELLED durations.

    Over the air, a symbol carries two values of every client. Ordinary uploads take turns, at
    Shannon's rate.
    """
    bits_per_s = spec.bandwidth_hz * np.log2(1.0 + compute_snr(spec) * gains[sends])
    return AirCost(
        upload_s=num_values / (2.0 * spec.bandwidth_hz),
        ordinary_s=float((BITS * num_values / bits_per_s).sum()),
        num_values=num_values,
        num_silent=int((~sends).sum()),
    )


def compute_snr(spec: AirSpec) -> float:
    """Signal-to-noise ratio as a factor."""
    return float(10.0 ** (spec.snr_db / 10.0))
