"""Requests that have ended, with their quantities as defined in envs/objective.py, as arrays.

A quantity is a number that the cost puts a price on, such as latency, error or energy. The compiled
loop records some of them itself. This module looks the others up in the tables of `Setup`, by exit
path: a decision together with the exit at which the request leaves. `decided_path` is the exit path
of the decision. `final_path` differs from it after a failover.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np

from drlctl.envs.simulation.compiled.setup import Setup


class EndedQuantities:
    """The quantities of the records `ended`, which are EndedRequests (state.py); arrays [n].

    `Quantities` defines them.
    """

    def __init__(self, setup: Setup, ended: np.ndarray) -> None:
        self._setup = setup
        self._ended = ended
        self.latency_s = ended["latency_s"]
        self.miss = ended["miss"]
        self.uplink_bytes = ended["uplink_bytes"]
        self.wan_bytes = ended["wan_bytes"]

    @property
    def error(self) -> np.ndarray:
        """1 if the prediction is wrong or missing, or the probability of that."""
        wrong = self._setup.predictions.get_errors(
            self._ended["final_path"], self._ended["example"]
        )
        return np.maximum(wrong, ~self._ended["is_answered"])

    @property
    def energy_joules(self) -> np.ndarray:
        """Energy of the device's computations and of its radio; or that of the profile's table."""
        table = self._setup.joules
        return (
            table[self._ended["final_path"]] * self._ended["is_decided"]
            if len(table)
            else self._ended["joules"]
        )

    @property
    def leakage(self) -> np.ndarray:
        """Leakage of requests that were sent, as in `Profile.find_leakage`."""
        return self._setup.leakage[self._ended["decided_path"]] * (self.uplink_bytes > 0)

    @property
    def memory_bytes(self) -> np.ndarray:
        """Memory of the tiers that answered.

        Without a response, it is that of the device, if the device has computed.
        """
        of_device = self._setup.profile.memory_bytes.get("device", 0) * self._ended["has_computed"]
        return np.where(
            self._ended["is_answered"],
            self._setup.memory_bytes[self._ended["final_path"]],
            of_device,
        )


class EndedBatch(msgspec.Struct, frozen=True, kw_only=True):
    """Requests that ended, arrays [n] in any order."""

    env: np.ndarray
    request: np.ndarray
    """Id of the request in its episode (envs/workload.py)."""
    cost: np.ndarray
    terms: Mapping[str, np.ndarray]
    """`cost` by term."""
    latency_s: np.ndarray
    answered: np.ndarray
    """bool: whether there was a response by the deadline."""
    quantities: Any
    """All quantities of the requests; in the event-driven simulator only the CONSTRAINED ones."""
