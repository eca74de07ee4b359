"""The formulas of adaptive tau.

It chooses the local steps per round (tau) from the clients' estimates of the loss surface.

This module computes the server's means, h and G. Clients measure rho_i and beta_i
(common/local.py), and control.py computes T and tau. F_i is the loss of client i, g_i its gradient,
and g the mean gradient. w_i are the client's own weights, and w the global ones. t is a candidate
for tau, and G(t) bounds the final loss. eta is the learning rate, and phi a tuning constant of the
bound. c is the cost of a local step, and b that of an aggregation.

    each client, at an aggregation, on one minibatch:
              rho_i  = |F_i(w_i) - F_i(w)| / |w_i - w|
              beta_i = |g_i(w_i) - g_i(w)| / |w_i - w|
    server:   rho, beta = means weighted by examples
              delta = mean of |g_i(w) - g(w)| weighted by examples
              h(t)  = delta / beta ((eta beta + 1)^t - 1) - eta delta t  gap to centralised training
              T(t)  = R t / (c t + b)                                    local steps within budget R
              G(t)  = (1 + sqrt(1 + 4 T^2 phi eta rho h / t)) / (2 eta phi T) + rho h
              tau   = argmin G(t) over t in 1 .. min(SEARCH_FACTOR tau, max_tau)

Source: Wang et al., "Adaptive Federated Learning in Resource Constrained Edge Computing Systems",
JSAC 2019, Algorithms 2 and 3.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.runtime.training.aggregation.update import Update, compute_shares

MIN_SMOOTHNESS = 1e-5
"""Lower bound of beta, because h divides by it."""


class LossSurface(msgspec.Struct, frozen=True):
    """Estimate of the global loss surface. NaN if a client's loss diverged."""

    lipschitz: float
    """rho, the Lipschitz constant of the loss."""
    smoothness: float
    """beta, the Lipschitz constant of the gradient."""
    divergence: float
    """delta: mean distance of local gradients from the global one."""

    def is_finite(self) -> bool:
        """Whether tau can be computed from it."""
        return all(map(math.isfinite, (self.lipschitz, self.smoothness, self.divergence)))


def combine_estimates(updates: Sequence[Update]) -> LossSurface | None:
    """rho, beta and delta from the estimates in a round's updates; None if no update has one."""
    known = [update for update in updates if update.estimate]
    if not known:
        return None

    rhos, betas, sketches = zip(*(update.estimate for update in known), strict=True)
    shares = compute_shares(known)
    gradients = np.stack(sketches).astype(np.float64)
    distances = np.linalg.norm(gradients - shares @ gradients, axis=1)
    return LossSurface(
        lipschitz=float(shares @ rhos),
        smoothness=float(max(shares @ betas, MIN_SMOOTHNESS)),
        divergence=float(shares @ distances),
    )


def compute_gap(surface: LossSurface, learning_rate: float, num_steps: int) -> float:
    """Compute h(t) >= 0, the gap to centralised training after t local steps; inf on overflow.

    Source: Wang et al., Theorem 1.
    """
    try:
        growth = math.expm1(num_steps * math.log1p(learning_rate * surface.smoothness))
    except OverflowError:
        return math.inf
    return max(
        0.0,
        surface.divergence / surface.smoothness * growth
        - learning_rate * surface.divergence * num_steps,
    )


def compute_objective(
    surface: LossSurface, *, learning_rate: float, phi: float, total_steps: float, num_steps: int
) -> float:
    """G(t), the bound on the loss after `total_steps` local steps with an aggregation every t.

    Source: Wang et al., from Theorem 2.
    """
    loss_gap = surface.lipschitz * compute_gap(surface, learning_rate, num_steps)
    root = math.sqrt(1.0 + 4.0 * total_steps**2 * phi * learning_rate * loss_gap / num_steps)
    return (1.0 + root) / (2.0 * learning_rate * phi * total_steps) + loss_gap
