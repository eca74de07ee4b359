"""Two custom strategies for federated training.

One is an aggregation rule, and the other is an architecture without averaging.

    drlctl fit calm --clients 4 --strategy examples/own_strategy.py:FedNova

Weights are one float32 vector. `yield weights, clients` lets those clients train from these
weights, and gives the valid updates that arrive on time, which may be none. drlctl handles
sampling, retries, evaluation and checkpoints.
"""

import numpy as np


class FedNova:
    """Normalises each update by its number of local steps (Wang et al., NeurIPS 2020).

    That way, clients with more steps do not dominate.
    """

    def run_round(self, weights, clients):
        """All clients train in parallel."""
        updates = yield weights, clients
        if not updates:
            return weights
        examples = [update.header.num_examples for update in updates]
        steps = [update.header.num_local_steps for update in updates]
        directions = [update.delta / update.header.num_local_steps for update in updates]
        mean_steps = np.average(steps, weights=examples)
        mean_direction = np.average(directions, axis=0, weights=examples)
        return weights + mean_steps * mean_direction


class Cyclic:
    """Cyclic weight transfer (Chang et al., JAMIA 2018).

    The model travels from client to client.
    """

    def run_round(self, weights, clients):
        """Each client continues from the weights of the one before."""
        for client in clients:
            updates = yield weights, [client]
            if updates:
                weights = weights + updates[0].delta
        return weights
