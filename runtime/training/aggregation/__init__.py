"""Aggregators: named combinations of an aggregation rule and a server optimiser."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec
import numpy as np

from drlctl.runtime.errors import InvalidConfig, InvalidTensor, describe_unknown_name
from drlctl.runtime.training.aggregation.rules import (
    AggregationRule,
    coordinate_median,
    krum,
    norm_clipped,
    slice_updates,
    trimmed_mean,
    weighted_mean,
)
from drlctl.runtime.training.aggregation.server_optimiser import (
    Adam,
    Momentum,
    ServerOptimiser,
    ServerState,
)
from drlctl.runtime.training.aggregation.update import Update, Vector, find_defect


class Aggregator(msgspec.Struct, frozen=True, kw_only=True):
    """An aggregation rule, followed by a server optimiser.

    Stateless: callers pass the state in and get the next one back.

    Both apply to values with gradients. Running statistics become the clients' mean, or their
    median in a robust aggregator.
    """

    rule: AggregationRule
    optimiser: ServerOptimiser = ServerOptimiser()
    robust: bool = False
    """Whether honest updates bound the result as long as attackers are a minority."""

    def start(self, num_parameters: int) -> ServerState:
        """The state before the first round."""
        return self.optimiser.start(num_parameters)

    def aggregate(
        self,
        weights: Vector,
        updates: Sequence[Update],
        state: ServerState,
        num_trained: int | None = None,
    ) -> tuple[Vector, ServerState]:
        """Aggregate the accepted updates of one round.

        Returns the new global weights, float32 [P], and the next state.

        Values after the first `num_trained` are running statistics; by default there are none.
        Raises InvalidInput for too few updates, and InvalidTensor for updates that differ in shape
        or are not finite, or if the new weights exceed float32's range. Then keep the old weights
        and the old state.
        """
        num_trained = weights.size if num_trained is None else num_trained
        with np.errstate(over="ignore"):
            combined = self._combine(updates, num_trained)
            new_weights, next_state = self.optimiser.apply(weights, combined, state)
            # Running statistics bypass the optimiser.
            new_weights[num_trained:] = weights[num_trained:] + combined[num_trained:]

        defect = find_defect(new_weights, weights.size)
        if defect is not None:
            raise InvalidTensor(
                f"new weights are {defect} after {len(updates)} updates; keep the weights and state"
                " before this round"
            )
        return new_weights, next_state

    def _combine(self, updates: Sequence[Update], num_trained: int) -> Vector:
        if not updates or num_trained == updates[0].delta.size:
            return self.rule(updates)
        average = coordinate_median if self.robust else weighted_mean
        trained = slice_updates(updates, slice(num_trained))
        statistics = slice_updates(updates, slice(num_trained, None))
        return np.concatenate([self.rule(trained), average(statistics)])


AGGREGATORS: dict[str, Aggregator] = {
    "fedadam": Aggregator(rule=weighted_mean, optimiser=Adam()),
    "fedavg": Aggregator(rule=weighted_mean),
    "fedavgm": Aggregator(rule=weighted_mean, optimiser=Momentum()),
    "krum": Aggregator(rule=krum, robust=True),
    "median": Aggregator(rule=coordinate_median, robust=True),
    "multi_krum": Aggregator(rule=partial(krum, several=True), robust=True),
    "norm_clipped": Aggregator(rule=norm_clipped, robust=True),
    "trimmed_mean": Aggregator(rule=trimmed_mean, robust=True),
}
"""Name -> aggregator with its usual settings. `fedavg` is the baseline."""


def find_aggregator(name: str) -> Aggregator:
    """The aggregator of that name. Raises InvalidConfig, which lists the names."""
    aggregator = AGGREGATORS.get(name)
    if aggregator is None:
        raise InvalidConfig(describe_unknown_name("aggregator", name, AGGREGATORS))
    return aggregator
