"""Two custom strategies for federated training: an aggregation rule, and an architecture without
averaging.

    drlctl fit calm --clients 4 --strategy examples/own_strategy.py:FedNova

Weights are one float32 vector. `yield weights, clients` lets those clients train from these
weights, and gives the valid updates that arrive in time, which may be none. drlctl handles
sampling, retries, evaluation and checkpoints.
"""

import numpy as np


class FedNova:
    """Normalises each update by its number of local steps, so that clients with more steps do not
    dominate (Wang et al., NeurIPS 2020).
    """

    def run_round(self, weights, clients):
        """All clients train in parallel."""
        updates = yield weights, clients
        if not updates:
            return weights
        examples = [update.header.num_examples for update in updates]
        steps = [update.header.num_local_steps for update in updates]
        directions = [update.delta / update.header.num_local_steps for update in updates]
        return weights + np.average(steps, weights=examples) * np.average(
            directions, axis=0, weights=examples
        )


class Cyclic:
    """Cyclic weight transfer: the model travels from client to client (Chang et al., JAMIA 2018)."""

    def run_round(self, weights, clients):
        """Each client continues from the weights of the one before."""
        for client in clients:
            updates = yield weights, [client]
            if updates:
                weights = weights + updates[0].delta
        return weights
