"""The cost of a request, and so the reward.

The price of a request is the sum of its quantities (seconds, bytes, joules, ...) times the weights
of the objective. This price is also called the cost, and the reward is minus it.

Outcomes, simulators and predictions have the quantities as attributes, and only this module applies
weights. To add a term, add a weight to `Objective` and a line to `TERMS`.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping
from functools import reduce
from typing import Any, NamedTuple, Protocol

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.core.topology import require
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import ANSWERED, Breakdown, Outcome, Status
from drlctl.runtime.messages.common import NotNegative


class Objective(Config, kw_only=True):
    """Weights: the price of one unit of each quantity."""

    latency_per_s: NotNegative = 4.0
    """Cost of a second of latency."""
    miss: NotNegative = 1.0
    """Cost of a missed deadline."""
    error: NotNegative = 2.0
    """Cost of a wrong prediction."""
    energy_per_joule: NotNegative = 0.2
    """Cost of a joule that the device consumes (modelled).

    With a table of measured energies, it is the cost of every joule in the table.
    """
    uplink_per_byte: NotNegative = 0.0
    """Cost of a byte that the device sends."""
    leakage: NotNegative = 0.0
    """Cost of sending the raw input.

    Features cost less, by their distance correlation with the input.
    """
    memory_per_byte: NotNegative = 0.0
    """Cost of a byte of peak memory on the tiers that computed."""
    loss_drop: NotNegative = 0.0
    """Reward per unit of loss reduction in the training job that runs alongside inference."""
    wan_per_byte: NotNegative = 0.0
    """Cost of a byte that the edge sends to the cloud."""

    def __post_init__(self) -> None:
        super().__post_init__()
        used_weights = {term.weight for term in (*TERMS.values(), *JOB_TERMS.values())}
        for field in self.__struct_fields__:
            require(
                field in used_weights,
                f"objective.{field} has no term, so it would have no effect: add one to TERMS in"
                " envs/objective.py",
            )


class Quantities[Value](Protocol):
    """The quantities of a request, or as arrays of several. Predictions have expected values."""

    @property
    def latency_s(self) -> Value:
        """Time from arrival until the client had the response.

        A failed request counts at least its deadline, even if rejected at once.
        """

    @property
    def miss(self) -> Value:
        """1 if there was no response by the deadline."""

    @property
    def error(self) -> Value:
        """1 if the prediction was wrong or the request failed.

        In the cost model's estimates, it is the probability of that. A late response is a miss, but
        it may still be correct.
        """

    @property
    def energy_joules(self) -> Value:
        """Energy of the device, from the energy model (runtime/energy/model.py)."""

    @property
    def uplink_bytes(self) -> Value:
        """Bytes sent from the device."""

    @property
    def leakage(self) -> Value:
        """1 if the raw input left the device, and 0 if nothing did.

        For intermediate tensors, it is their measured distance correlation with the input.
        """

    @property
    def memory_bytes(self) -> Value:
        """Peak memory of the tiers that computed, encoded or decoded anything for the request."""

    @property
    def wan_bytes(self) -> Value:
        """Bytes sent to the cloud; 0 after a miss, because their number comes with the response."""


class JobProgress(NamedTuple):
    """Progress of the training job between two decisions, or in an episode.

    For several environments, its values are arrays.
    """

    loss_drop: Any
    """First loss minus last loss."""


class Term(NamedTuple):
    """A term of the price: weight times quantity."""

    weight: str
    """Name of the field of `Objective`."""
    quantity: str | Callable[[Any], Any]
    """Name of a quantity, or a function of all quantities.

    The function must also work on arrays, like `lambda request: request.wan_bytes > 0`.
    """


OwnPrice = Callable[[Any], Mapping[str, Any]]
"""A custom price that replaces the objective's.

It is a function from the `Quantities` of requests, floats or arrays, to the price by term.
"""

TERMS: dict[str, Term] = {
    "latency": Term("latency_per_s", "latency_s"),
    "miss": Term("miss", "miss"),
    "error": Term("error", "error"),
    "energy": Term("energy_per_joule", "energy_joules"),
    "uplink": Term("uplink_per_byte", "uplink_bytes"),
    "leakage": Term("leakage", "leakage"),
    "memory": Term("memory_per_byte", "memory_bytes"),
    "wan": Term("wan_per_byte", "wan_bytes"),
}
"""Terms of a request, functions of `Quantities`. Add new ones at the end."""
JOB_TERMS: dict[str, Term] = {"loss": Term("loss_drop", lambda job: -job.loss_drop)}
"""Terms of the training job, functions of `JobProgress`."""
CONSTRAINED = ("miss", "error", "uplink_bytes", "energy_joules")
"""The quantities that goals can limit.

Environments give their sums in `info["costs"]`, for constrained learning.
"""
TRAINING_TERM = "training"
"""Name of the job's price in rewards and records."""
ROUNDING_S = 1e-9
"""Durations up to this one are rounding errors."""


def price_terms(
    objective: Objective, quantities: object, terms: Mapping[str, Term] = TERMS
) -> dict[str, Any]:
    """Compute the price by term, leaving out the terms whose weight is 0.

    The values are floats or arrays, like the quantities.

    Raises InvalidConfig if `quantities` lacks the quantity of a term with a weight.
    """
    return {
        name: weight * _get_quantity(quantities, term)
        for name, term in terms.items()
        if (weight := getattr(objective, term.weight))
    }


def price(objective: Objective, quantities: Quantities[Any]) -> Any:
    """Compute the price of requests: the sum of the terms, with the shape of the quantities.

    Raises InvalidConfig like `price_terms`.
    """
    return sum_terms(price_terms(objective, quantities), quantities)


def price_miss(objective: Objective, deadline_s: float) -> float:
    """Compute the price of a request that gets no response.

    It pays for a latency of the whole deadline, a miss and an error. Other terms do not count.

    Callers use this price as a unit, for example for the prices of goals, and divide by it. So it
    is 1 if all three weights are 0.
    """
    total = objective.latency_per_s * deadline_s + objective.miss + objective.error
    return total if total != 0 else 1.0


def sum_terms(terms: Mapping[str, Any], quantities: Quantities[Any]) -> Any:
    """Sum a price's terms. The result has the shape of the quantities, even without any term."""
    if terms:
        return reduce(operator.add, terms.values())
    return 0.0 * quantities.latency_s


def price_job(objective: Objective, progress: JobProgress) -> Any:
    """Compute the price of the training job, which is negative if its loss fell."""
    return sum(price_terms(objective, progress, JOB_TERMS).values())


def is_linear(objective: Objective) -> bool:
    """Whether the price is linear in the quantities.

    Then `price` also maps the coefficients of quantities to those of the price.
    """
    weighted = [term for term in TERMS.values() if getattr(objective, term.weight)]
    return all(isinstance(term.quantity, str) for term in weighted)


def _get_quantity(quantities: object, term: Term) -> Any:
    """Read or compute a term's quantity, and raise InvalidConfig if `quantities` lacks it."""
    try:
        if isinstance(term.quantity, str):
            return getattr(quantities, term.quantity)
        return term.quantity(quantities)
    except AttributeError as exc:
        if exc.obj is not quantities:
            raise
        kind = type(quantities)
        raise InvalidConfig(
            f"objective.{term.weight} has a weight, but {kind.__module__}.{kind.__qualname__} has"
            f" no attribute {exc.name}; add it there, or set the weight to 0"
        ) from exc


# ---------------------------------------------------------------- outcomes


def is_miss(status: Status, latency_s: float, deadline_s: float) -> bool:
    """Whether a request failed, or its response was late on the device or at the client."""
    is_past_deadline = deadline_s > 0 and latency_s > deadline_s + ROUNDING_S
    return status != "ok" or is_past_deadline


class OutcomeQuantities:
    """Quantities of one request that has ended, live or simulated.

    Args:
        outcome: How the request has ended.
        wrong: The probability that its prediction is wrong. By default the prediction is compared
            with the label, and counts as correct if there is none.
    """

    def __init__(self, outcome: Outcome, wrong: float | None = None) -> None:
        self._outcome = outcome
        if wrong is None:
            wrong = 1.0 if outcome.correct is False else 0.0
        self._wrong = wrong
        self._failed = outcome.status not in ANSWERED

        self.latency_s = outcome.latency_s
        if self._failed:
            self.latency_s = max(outcome.latency_s, outcome.deadline_s)
        self.energy_joules = outcome.energy_joules
        self.leakage = outcome.leakage
        self.uplink_bytes, self.wan_bytes = outcome.link_bytes

    @property
    def miss(self) -> float:
        """1 if the request failed or its response came after the deadline, else 0."""
        outcome = self._outcome
        return float(is_miss(outcome.status, outcome.latency_s, outcome.deadline_s))

    @property
    def error(self) -> float:
        """1 if the request failed, else the probability that its prediction is wrong."""
        return 1.0 if self._failed else self._wrong

    @property
    def memory_bytes(self) -> int:
        """Peak memory of the tiers that computed, encoded or decoded anything for the request.

        The result is 0 without a decision.
        """
        if self._outcome.decision is None:
            return 0
        return sum_used_memory_bytes(self._outcome.memory_bytes, self._outcome.breakdown)


def sum_used_memory_bytes(memory_bytes: tuple[int, int, int], breakdown: Breakdown) -> int:
    """Sum the memory of the tiers that computed, encoded or decoded anything for the request."""
    seconds = zip(breakdown.compute_s, breakdown.codec_s, strict=True)
    return sum(
        memory
        for memory, (compute_s, codec_s) in zip(memory_bytes, seconds, strict=True)
        if compute_s + codec_s > ROUNDING_S
    )


def compute_cost_terms(objective: Objective, outcome: Outcome) -> dict[str, float]:
    """Compute the price of one outcome by term, with 0 for the terms without a weight."""
    return dict.fromkeys(TERMS, 0.0) | price_terms(objective, OutcomeQuantities(outcome))


def compute_cost(objective: Objective, outcome: Outcome) -> float:
    """Compute the price of one outcome."""
    return float(price(objective, OutcomeQuantities(outcome)))
