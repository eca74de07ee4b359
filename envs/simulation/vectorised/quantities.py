"""The quantities of ended requests, as defined in envs/objective.py, as arrays."""

from __future__ import annotations

import numpy as np

from drlctl.envs.simulation.vectorised.rows import RequestTable, TableRow
from drlctl.envs.simulation.vectorised.setup import Setup
from drlctl.runtime.energy.model import request_energy_joules


class EndedQuantities:
    """The quantities of the requests in `entries`, arrays [n].  `Quantities` defines them."""

    def __init__(self, setup: Setup, requests: RequestTable, entries: np.ndarray) -> None:
        self._setup = setup
        self._requests = requests
        self._entries = entries
        columns = requests.table[TableRow.outcome].take(entries, axis=1)
        arrival_s, self._sending_s, finish_s, end_s, self._computing_s, self.uplink_bytes, self._wrong, self._exit_path = columns
        self.duration_s = end_s - arrival_s
        """Time until the outcome."""
        self.answered = finish_s == end_s
        """bool: whether the answer came by the deadline."""
        self.latency_s = np.where(self.answered, self.duration_s, setup.deadline_s)
        self._finish_s = finish_s

    @property
    def miss(self) -> np.ndarray:
        """float64, 0 or 1."""
        return 1.0 - self.answered

    @property
    def error(self) -> np.ndarray:
        """1 if the answer is wrong or missing, or the probability of that."""
        return np.where(self.answered, self._wrong, 1.0)

    @property
    def energy_joules(self) -> np.ndarray:
        """Energy of computing before the deadline, of sending, and of receiving an answer; or that of the profile's table."""
        if self._setup.cost_model.joules:
            return self._setup.joules[self._exit_paths] * (self._finish_s > -np.inf)
        compute = self._setup.scenario.topology.compute_power
        radio = self._setup.scenario.topology.radio_power
        busy_s = self._computing_s
        received_bytes = 0.0
        if self._setup.look_s:
            busy_s = busy_s + self._setup.look_s * (self._finish_s > -np.inf)  # not for refused requests
        if radio.radio_states.receive_slope_watts_per_byte_per_s:
            received_bytes = self._setup.result_bytes * (self.answered & (self.uplink_bytes > 0))
        joules = request_energy_joules(compute, radio, busy_s, self.uplink_bytes, self._sending_s, received_bytes)
        return joules + self._requests.table[TableRow.radio_joules][self._entries] if radio.radio_states.has_memory else joules

    @property
    def wan_bytes(self) -> np.ndarray:
        """Bytes of requests that the cloud answered in time."""
        return self._requests.table[TableRow.wan_bytes][self._entries] * self.answered

    @property
    def leakage(self) -> np.ndarray:
        """Leakage of requests whose payload was sent on the uplink."""
        return self._setup.leakage[self._exit_paths] * (self.uplink_bytes > 0)

    @property
    def memory_bytes(self) -> np.ndarray:
        """Memory of the device if it computed, plus that of edge and cloud if there was an answer."""
        device_bytes, above_bytes = self._setup.memory_bytes[:, self._exit_paths]
        return device_bytes * (self._computing_s > 0) + above_bytes * self.answered

    @property
    def _exit_paths(self) -> np.ndarray:
        return self._exit_path.astype(np.int64)
