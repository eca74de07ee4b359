"""A user's own price of a request, as the score of an evaluation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from drlctl.envs.objective import TRAINING_TERM, OwnPrice, Quantities
from drlctl.runtime.config.factories import import_factory, import_from_here
from drlctl.runtime.errors import InvalidInput


class CheckedPrice:
    """An `OwnPrice` whose terms are finite and have the shape of the quantities.

    It keeps a function by its name if it was given so, which lets other processes import it.
    """

    def __init__(self, target: str | OwnPrice) -> None:
        """`target` is a function, `module:NAME` or `FILE.py:NAME`. Raises InvalidInput."""
        self._target = target
        if isinstance(target, str):
            import_from_here()
            self.name = target
            self._price: OwnPrice = import_factory(target)
        else:
            self.name = getattr(target, "__name__", type(target).__name__)
            self._price = target

        for value in (0.1, np.full(2, 0.1)):  # so that a mistake shows before the episodes
            self(_Example(value))

    def __reduce__(self) -> tuple[Any, ...]:
        return CheckedPrice, (self._target,)

    def __call__(self, quantities: Any) -> dict[str, Any]:
        """The price by term. Raises InvalidInput if the function fails or returns no terms."""
        try:
            terms = self._price(quantities)
        except Exception as exc:
            raise InvalidInput(
                f"the price {self.name} raised {type(exc).__name__}: {exc}; it gets the quantities"
                f" {', '.join(_Example.NAMES)}, as numbers or as arrays, so write `np.where` in"
                " place of `if`"
            ) from exc

        if not isinstance(terms, Mapping) or not terms or TRAINING_TERM in terms:
            raise InvalidInput(
                f"the price {self.name} must return a dictionary of terms, none of which is named"
                f" {TRAINING_TERM!r}, got {terms!r:.80}; for a reward r, return {{'reward': -r}}"
            )
        shape = np.shape(quantities.latency_s)
        return {str(name): self._convert(name, value, shape) for name, value in terms.items()}

    def _convert(self, name: str, value: Any, shape: tuple[int, ...]) -> Any:
        costs = np.asarray(value)
        is_numeric = costs.dtype.kind in "biuf" and costs.shape in ((), shape)
        if not (is_numeric and np.isfinite(costs).all()):
            raise InvalidInput(
                f"the term {name!r} of the price {self.name} must be a finite number for each"
                f" request, got {value!r:.80}; mind that a quantity can be 0"
            )
        return np.broadcast_to(costs, shape).astype(float) if shape else float(costs)


class _Example:
    """`Quantities` that all have one value."""

    NAMES = tuple(name for name, each in vars(Quantities).items() if isinstance(each, property))

    def __init__(self, value: Any) -> None:
        vars(self).update(dict.fromkeys(self.NAMES, value))
