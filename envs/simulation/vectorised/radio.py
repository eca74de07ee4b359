"""Promotion and tail of the radios of N devices, as in runtime/energy/radio.py."""

from __future__ import annotations

import numpy as np

from drlctl.envs.simulation.vectorised.rows import RequestTable, TableRow, WaitingList
from drlctl.runtime.energy.model import RadioStates
from drlctl.runtime.energy.radio import waking


class Radios:
    """Charges each request with the energy that its transmissions add before and after them."""

    def __init__(self, states: RadioStates, requests: RequestTable, free_at_s: np.ndarray) -> None:
        """`free_at_s` [N]: the end of each radio's last transmission, which is updated in place."""
        self._states = states
        self._requests = requests
        self.free_at_s = free_at_s
        self.payloads, self.answers = WaitingList(requests), WaitingList(requests)
        """Transmissions that are not charged yet, with the times at which the radio gets them."""

    def advance(self, until_s: np.ndarray) -> None:
        """Charge the transmissions up to `until_s` [N], the earliest of each environment at a time."""
        table = self._requests.table
        (sent, sent_s), (received, received_s) = self.payloads.due(until_s), self.answers.due(until_s)
        entries = np.concatenate((sent, received))
        at_s = np.concatenate((sent_s, received_s))
        duration_s = np.concatenate((table[TableRow.sending_s][sent], np.zeros(len(received))))
        left = at_s.argsort(kind="stable")
        while len(left):
            envs, first = np.unique(entries[left] & self._requests.env_mask, return_index=True)
            now = left[first]
            left = np.delete(left, first)
            start_s = np.maximum(at_s[now], self.free_at_s[envs])
            promotion_s, joules = waking(self._states, start_s - self.free_at_s[envs])
            table[TableRow.radio_joules][entries[now]] += joules
            self.free_at_s[envs] = start_s + promotion_s + duration_s[now]
