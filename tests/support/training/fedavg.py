"""FedAvg, computed by hand."""

from __future__ import annotations

import numpy as np

from tests.support.training.cluster import examples, optimum


def fedavg_by_hand(num_rounds: int, tau: int, clients: int, rate: float = 0.5) -> list[np.ndarray]:
    """Weights after each round: the mean of the clients' results, weighted by their examples."""
    weights = np.zeros(3)
    share = np.array([examples(client) for client in range(clients)], dtype=np.float64)
    trajectory = []
    for _ in range(num_rounds):
        local = [
            optimum(client) + (1 - rate) ** tau * (weights - optimum(client))
            for client in range(clients)
        ]
        weights = share / share.sum() @ np.stack(local)
        trajectory.append(weights)
    return trajectory
