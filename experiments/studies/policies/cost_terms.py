"""The terms of the cost in words: the definition of the cost, and the labels of its parts in figures."""

from __future__ import annotations

from typing import NamedTuple

from drlctl.envs.objective import JOB_TERMS, TERMS, TRAINING_TERM, Objective


class _Words(NamedTuple):
    label: str
    price: str
    """The words that follow the weight in the definition of the cost."""
    units: float = 1.0
    """The size of the unit that `price` names, in SI units: 1e6 for MB."""


_WORDS = {
    "latency": _Words("latency", "per second of latency"),
    "miss": _Words("missed deadlines", "for a missed deadline"),
    "error": _Words("wrong answers", "for a wrong or missing answer"),
    "energy": _Words("device energy", "per joule of device energy"),
    "uplink": _Words("uplink bytes", "per MB sent by the device", 1e6),
    "leakage": _Words("leakage", "for sending the raw input, less for features"),
    "memory": _Words("memory", "per GB of memory", 1e9),
    "wan": _Words("WAN bytes", "per MB sent to the cloud", 1e6),
}


def get_term_label(term: str) -> str:
    """The label of a cost term in figures."""
    if term == TRAINING_TERM:
        return "training job"
    if term in _WORDS:
        return _WORDS[term].label
    return term


def format_cost_definition(objective: Objective) -> str:
    """The cost in words, such as `4 per second of latency + 1 for a missed deadline + ...`.  Terms with weight 0 are left out."""
    terms = []
    for name, term in TERMS.items():
        weight = getattr(objective, term.weight)
        words = _WORDS.get(name, _Words(name, f"per unit of {name}"))
        if weight:
            terms.append(f"{weight * words.units:g} {words.price}")
    gains = [
        f" - {weight:g} per unit by which the training loss falls"
        for term in JOB_TERMS.values()
        if (weight := getattr(objective, term.weight))
    ]
    return (" + ".join(terms) or "0") + "".join(gains)
