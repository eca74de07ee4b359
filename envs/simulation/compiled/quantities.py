"""Requests that have ended, with their quantities as defined in envs/objective.py, as arrays."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import numpy as np

from drlctl.envs.simulation.compiled.setup import Setup
from drlctl.envs.simulation.compiled.state import UPLINK, WAN


class EndedQuantities:
    """The quantities of the records `ended` (state.py), whose inputs are `examples`; arrays [n].  `Quantities` defines them."""

    def __init__(self, setup: Setup, ended: np.ndarray, examples: np.ndarray) -> None:
        self._setup = setup
        self._ended = ended
        self._examples = examples
        self._answered = ended["is_answered"]
        self._has_backup = ended["backup_path"] >= 0
        self._exit_paths = np.where(self._has_backup, ended["backup_path"], ended["exit_path"])
        self.latency_s = np.where(self._answered, ended["duration_s"], setup.constants.deadline_s)

    @property
    def miss(self) -> np.ndarray:
        """float64, 0 or 1."""
        miss: np.ndarray = 1.0 - self._answered
        return miss

    @property
    def error(self) -> np.ndarray:
        """1 if the answer is wrong or missing, or the probability of that."""
        answers = self._setup.answers
        wrong = answers.wrong(self._exit_paths, self._examples)
        if self._setup.profile.models:
            is_late = self._has_backup & self._ended["demand"]["is_unsure"]
            wrong = np.where(is_late, answers.wrong_if_late(self._exit_paths, self._examples), wrong)
        return np.where(self._answered, wrong, 1.0)

    @property
    def energy_joules(self) -> np.ndarray:
        """Energy of the device's computations and of its radio; or that of the profile's table."""
        table = self._setup.joules
        joules: np.ndarray = table[self._exit_paths] * self._ended["is_decided"] if len(table) else self._ended["joules"]
        return joules

    @property
    def uplink_bytes(self) -> np.ndarray:
        """Bytes of requests that were sent."""
        return np.where(self._ended["was_sent"], self._ended["demand"]["sent_bytes"][:, UPLINK], 0.0)

    @property
    def wan_bytes(self) -> np.ndarray:
        """Bytes of requests that the cloud answered in time."""
        return np.where(self._answered & ~self._has_backup, self._ended["demand"]["sent_bytes"][:, WAN], 0.0)

    @property
    def leakage(self) -> np.ndarray:
        """Leakage of requests that were sent, as in `Profile.leakage_of`."""
        leakage: np.ndarray = self._setup.leakage[self._ended["exit_path"]] * self._ended["was_sent"]
        return leakage

    @property
    def memory_bytes(self) -> np.ndarray:
        """Memory of the tiers that answered; without an answer that of the device, if it has computed."""
        of_device = self._setup.profile.memory_bytes.get("device", 0) * (self._ended["busy_s"] > 0)
        return np.where(self._answered, self._setup.memory_bytes[self._exit_paths], of_device)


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
    """bool: whether there was an answer by the deadline."""
    quantities: EndedQuantities | None = None
    """All quantities of the requests; None in the event-driven simulator."""
