"""Client-level differential privacy.

It clips the updates, adds Gaussian noise to their sum, and accounts for the privacy loss.

    sensitivity of a sum of clipped updates      C, if one client joins or leaves
    with running statistics                      C / sqrt(2) for them, and as much for the
                                                 gradients: together C
    noise on the sum                             N(0, (z C)^2), where z is the noise multiplier
    Renyi DP of one round, Poisson sampling q    eps(a) = 1/(a-1) log sum_k C(a,k) (1-q)^(a-k) q^k
                                                                            exp((k^2-k)/(2 z^2))
    several rounds                               the sum of their eps(a); q may differ
    (epsilon, delta)                             min over a of the sum + log(1/delta)/(a-1)

The guarantee assumes a trusted server that adds the noise, and clients that take part in each round
independently with probability q, which no one else can observe. This implementation samples a fixed
number of clients, which is not Poisson sampling. The figures are then customary, not proven. The
noise is drawn in floating point from the generator passed in, whose seed must be secret and
unpredictable. An adversary who sees all bits of the result can exploit floating-point noise
(Mironov, CCS 2012), and numpy's generators are not cryptographically secure.

Source: McMahan et al., ICLR 2018 (DP-FedAvg, with its per-layer clipping for the two parts of an
update); Mironov, "Renyi Differential Privacy", CSF 2017, Propositions 1 and 3; Mironov, Talwar,
Zhang, "Renyi Differential Privacy of the Sampled Gaussian Mechanism", 2019, section 3.3 (integer
orders).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import PrivacyConfig
from drlctl.runtime.training.aggregation.blocks import (
    count_coordinates,
    iterate_blocks,
    measure_norms,
)
from drlctl.runtime.training.aggregation.rules import (
    compute_clipping_factors,
    slice_updates,
    sort_updates,
)
from drlctl.runtime.training.aggregation.update import Update, Vector

ORDERS: tuple[int, ...] = (*range(2, 65), 80, 96, 128, 192, 256, 512, 1024)
"""Integer Renyi orders to minimise over.

Small orders are best for a large privacy loss, large orders for a small one.

Without fractional orders epsilon is still an upper bound: 3 % too high at noise 0.7 and epsilon 9,
less for smaller epsilon.
"""


def compute_private_mean(
    updates: Sequence[Update],
    config: PrivacyConfig,
    num_expected: float,
    rng: np.random.Generator,
    num_trained: int | None = None,
) -> Vector:
    """(sum of clipped updates + noise) / `num_expected`, float32 [P].

    Running statistics, after the first `num_trained` values, are clipped separately, because they
    change more than all weights at first. `num_expected` is q times the number of clients, a public
    constant. Dividing by the actual number would reveal who took part. All clients have equal
    weight. Raises InvalidInput for num_expected <= 0.
    """
    if not 0.0 < num_expected < math.inf:
        raise InvalidInput(f"num_expected must be finite and > 0, got {num_expected}")
    in_order = sort_updates(updates)
    size = count_coordinates(in_order)
    has_statistics = num_trained is not None and 0 < num_trained < size
    parts = [slice(num_trained), slice(num_trained, None)] if has_statistics else [slice(None)]
    bound = config.max_norm / math.sqrt(len(parts))
    deviation = config.noise_multiplier * config.max_norm

    mean = np.empty(size, np.float32)
    for part in parts:
        sliced = slice_updates(in_order, part)
        factors = compute_clipping_factors(measure_norms(sliced), bound)
        for columns, block in iterate_blocks(sliced):
            noise = rng.normal(0.0, deviation, size=block.shape[1])
            mean[part][columns] = (factors @ block + noise) / num_expected
    return mean


def renyi_epsilon(noise_multiplier: float, sampling_fraction: float, order: int) -> float:
    """Renyi DP of one round of the sampled Gaussian at an integer order >= 2; inf without noise.

    Source: Mironov, Talwar, Zhang 2019, section 3.3; for q = 1 it is a / (2 z^2) (Mironov 2017,
    Proposition 7).
    """
    if order < 2:
        raise InvalidInput(f"the Renyi order must be an integer >= 2, got {order}")
    if noise_multiplier == 0.0:
        return math.inf
    if sampling_fraction == 1.0:
        return order / (2.0 * noise_multiplier**2)

    log_q = math.log(sampling_fraction)
    log_p = math.log1p(-sampling_fraction)
    terms = [
        math.lgamma(order + 1)
        - math.lgamma(k + 1)
        - math.lgamma(order - k + 1)
        + k * log_q
        + (order - k) * log_p
        + (k * k - k) / (2.0 * noise_multiplier**2)
        for k in range(order + 1)
    ]
    return max(0.0, float(np.logaddexp.reduce(terms)) / (order - 1))


def account(config: PrivacyConfig, releases: Mapping[float, int]) -> float:
    """Epsilon at `config.delta` for `releases`: sampling fraction -> number of rounds.

    It is inf without noise, 0 before the first round.

    Pass the fractions actually drawn. They can differ from `config.sampling_fraction`, because the
    number of clients is whole.
    Source: Mironov 2017, Proposition 1 (composition) and Proposition 3 (conversion).
    """
    if any(
        not 0.0 < fraction <= 1.0 or num_rounds < 0 for fraction, num_rounds in releases.items()
    ):
        raise InvalidInput(
            f"sampling fractions must be in (0, 1] and numbers of rounds >= 0, got {dict(releases)}"
        )
    if not any(releases.values()):
        return 0.0

    def compute_epsilon(order: int) -> float:
        spent = math.fsum(
            count * renyi_epsilon(config.noise_multiplier, fraction, order)
            for fraction, count in releases.items()
            if count
        )
        return spent - math.log(config.delta) / (order - 1)

    return min(map(compute_epsilon, ORDERS))
