"""The clients of a training job other than the device with the requests.

A round waits for the last of their updates.
"""

from __future__ import annotations

import math

from drlctl.runtime.core.topology import Topology, make_node_name
from drlctl.runtime.transport.emulated_link import draw_rates
from drlctl.runtime.transport.tcp_model import compute_sent_at_s


class OtherClients:
    """The other clients of one episode's job.

    They have no requests, and each has an uplink with its own rates, as on live nodes.
    """

    def __init__(self, topology: Topology, num_clients: int, seed: int, zero_s: float) -> None:
        """`num_clients` includes the device with the requests."""
        links = (
            topology.get_uplink(make_node_name("device", index), "edge")
            for index in range(1, num_clients)
        )
        traces = (draw_rates(link.config.rate, seed, link.name, "up", zero_s) for link in links)
        self._uplinks = [(trace, rates.tolist()) for trace, rates in traces]
        self._delay_s = topology.uplink.delay_s

    def compute_last_arrival_s(self, num_bytes: float, at_s: float) -> float:
        """When the edge has all their updates, if they send them at `at_s`.

        Without other clients, the result is -inf.
        """
        sent_at_s = [
            compute_sent_at_s(trace, rates, num_bytes, at_s) for trace, rates in self._uplinks
        ]
        return max(sent_at_s, default=-math.inf) + self._delay_s
