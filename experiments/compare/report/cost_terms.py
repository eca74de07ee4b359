"""The definition of the cost in words."""

from __future__ import annotations

from drlctl.envs.objective import JOB_TERMS, TERMS, Objective

_WORDS = {
    "latency": ("per second of latency", 1),
    "miss": ("for a missed deadline", 1),
    "error": ("for a wrong or missing prediction", 1),
    "energy": ("per joule of device energy", 1),
    "uplink": ("per MB sent by the device", 1e6),
    "leakage": ("for sending the raw input, less for features", 1),
    "memory": ("per GB of memory", 1e9),
    "wan": ("per MB sent to the cloud", 1e6),
}
"""Term -> the words that follow its weight, and the size of their unit in SI units."""


def format_cost_definition(objective: Objective) -> str:
    """The cost in words, such as `4 per second of latency + 1 for a missed deadline + ...`.

    Terms with weight 0 are left out.
    """
    terms = []
    for name, term in TERMS.items():
        weight = getattr(objective, term.weight)
        words, unit = _WORDS.get(name, (f"per unit of {name}", 1))
        if weight:
            terms.append(f"{weight * unit:g} {words}")

    gains = [
        f" - {weight:g} per unit by which the training loss falls"
        for term in JOB_TERMS.values()
        if (weight := getattr(objective, term.weight))
    ]
    return (" + ".join(terms) or "0") + "".join(gains)


def describe_own_price(name: str) -> list[str]:
    """A line for a run whose costs come from the user's function `name`; none if that is empty."""
    line = (
        f"Costs are those of your price {name}. Built-in policies still minimise the scenario's"
        " [objective], and are tuned for it."
    )
    return [line] if name else []
